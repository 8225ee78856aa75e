//! Holds the peer URLs that `kelson readdress` has set, until they are written to the log.
//!
//! A cluster of only Kelson members writes all URLs in one membership change. etcd's format needs
//! one change for each member, so the addresses stay in effect until the last of these changes is
//! written.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use kelson_api::command::MembersChange;
use kelson_api::etcdserverpb::Member;
use kelson_storage::{Addresses, DataDir, LogId, OpenError, Reader};
use parking_lot::Mutex;

/// A placeholder URL. etcd refuses a URL that another member has, so if members have swapped their
/// URLs, one of them is temporarily "parked" at this URL.
pub const PARKED: &str = "http://127.0.0.1:0";

/// The peer URLs of each member.
pub type PeerUrls = BTreeMap<u64, Vec<String>>;

pub struct Moved {
    pub(crate) addresses: Mutex<Option<Addresses>>,
    /// A weak reference, because `DataDir` holds the directory lock, which shutdown must release.
    pub(crate) data_dir: Weak<DataDir>,
    pub(crate) reader: Reader,
    /// Whether this member has asked an etcd to write this member's new URLs, before receiving the
    /// rest of the log.
    pub has_asked: AtomicBool,
}

impl Moved {
    /// Returns the peer URLs from `kelson readdress`, as long as they are in effect.
    pub(crate) fn peer_urls(&self) -> Option<PeerUrls> {
        let addresses = self.addresses.lock().clone()?;
        counting(addresses, &self.reader)
    }

    /// Returns the members table, and the addresses from `kelson readdress`. The addresses are read
    /// last, so that they are at least as new as the table: an update reaches the addresses before
    /// the state, and writing older addresses would undo it.
    pub fn beside_rows(&self) -> Option<(Vec<Member>, PeerUrls)> {
        let rows = self.reader.members();
        Some((rows, self.peer_urls()?))
    }

    /// Whether `kelson readdress` was ever used on this member.
    pub fn has_addresses(&self) -> bool {
        self.addresses.lock().is_some()
    }

    /// Whether the members table still differs from the addresses that `kelson readdress` has set.
    pub fn is_under_way(&self) -> bool {
        self.beside_rows().is_some_and(|(rows, urls)| unwritten(&rows, &urls).next().is_some())
    }

    /// Keeps the addresses from `kelson readdress` in effect after `change`, unless none is left to
    /// write. `change` is a membership change in etcd's format that is about to be applied. `term`
    /// is this member's current term. This method blocks.
    pub(crate) fn renew_for_change(
        &self,
        id: LogId,
        change: &MembersChange,
        term: u64,
    ) -> Result<(), OpenError> {
        let Some(addresses) = self.renewed(id) else { return Ok(()) };
        let before = self.reader.members();
        let kept = before.iter().filter(|row| !change.remove.contains(&row.id));
        let after = kept.map(|row| change.put.iter().find(|new| new.id == row.id).unwrap_or(row));
        // `kelson readdress` always ends the term, so an entry of the current term was written
        // after that command ran.
        self.keep_for(addresses, &Vec::from_iter(after.cloned()), id.term == term)
    }

    /// Keeps the addresses from `kelson readdress` in effect after a snapshot is installed, unless
    /// none is left to write. Call this before the installation, in a cluster with etcd members.
    /// `after` is the snapshot's members table.
    pub(crate) fn renew_for_snapshot(&self, id: LogId, after: &[Member]) -> Result<(), OpenError> {
        let Some(addresses) = self.renewed(id).filter(|_| self.reader.is_mixed()) else {
            return Ok(());
        };
        let before = self.reader.members();
        let is_unwritten =
            |id| unwritten(after, &addresses.peer_urls).any(|(other, _)| other == id);
        let written = unwritten(&before, &addresses.peer_urls).filter(|(id, _)| !is_unwritten(*id));
        // The snapshot was taken after `kelson readdress` if another member has begun to write the
        // new URLs.
        let is_later = written.count() > usize::from(self.has_asked.load(Ordering::Relaxed));
        self.keep_for(addresses, after, is_later)
    }

    /// Merges the URL updates in `after`, the next members table, into the addresses, and saves the
    /// addresses if some are left to write. `is_later` is true if `after` is newer than the run of
    /// `kelson readdress`.
    fn keep_for(
        &self,
        mut addresses: Addresses,
        after: &[Member],
        is_later: bool,
    ) -> Result<(), OpenError> {
        let mut before = self.reader.members();
        // Ignore updates of rows that did not have their new URLs yet: such an update may come from
        // an earlier readdress, which this member missed.
        before.retain(|row| is_later || addresses.peer_urls.get(&row.id) == Some(&row.peer_ur_ls));
        merge_updates(&mut addresses.peer_urls, &before, after);
        let has_unwritten = unwritten(after, &addresses.peer_urls).next().is_some();
        if let Some(dir) = self.data_dir.upgrade().filter(|_| has_unwritten) {
            addresses.write(&dir)?;
            *self.addresses.lock() = Some(addresses);
        }
        Ok(())
    }

    /// Returns the current addresses from `kelson readdress`, with their validity extended to the
    /// entry `id`. Returns `None` if there are none, or if they already cover that entry.
    fn renewed(&self, id: LogId) -> Option<Addresses> {
        let is_newer = self.addresses.lock().as_ref()?.since < id;
        Some(Addresses { since: id, peer_urls: self.peer_urls().filter(|_| is_newer)? })
    }
}

/// Returns the addresses from `kelson readdress` that are in effect for the state of `reader`, if
/// any.
pub fn counting(addresses: Addresses, reader: &Reader) -> Option<PeerUrls> {
    if addresses.count_after(reader.membership().map(|(id, _)| id)) {
        return Some(addresses.peer_urls);
    }
    unparked(&reader.members(), &addresses.peer_urls)
}

/// Returns the peer URLs to write if a delayed request has left a member at the placeholder URL
/// [`PARKED`]. That member gets its URLs from `moved` again. The other members keep the URLs of
/// their rows, and are included because a further request may park them too.
fn unparked(rows: &[Member], moved: &PeerUrls) -> Option<PeerUrls> {
    let of_move = |row: &Member| moved.get(&row.id).filter(|_| row.peer_ur_ls == [PARKED]);
    let urls = rows.iter().map(|row| (row.id, of_move(row).unwrap_or(&row.peer_ur_ls).clone()));
    rows.iter().any(|row| of_move(row).is_some()).then(|| urls.collect())
}

/// Copies the URLs that changed between `before` and `after` into `peer_urls`, because a later
/// `member update` takes precedence over `kelson readdress`.
fn merge_updates(peer_urls: &mut PeerUrls, before: &[Member], after: &[Member]) {
    for new in after.iter().filter(|new| new.peer_ur_ls != [PARKED]) {
        if before.iter().any(|row| row.id == new.id && row.peer_ur_ls != new.peer_ur_ls) {
            peer_urls.insert(new.id, new.peer_ur_ls.clone());
        }
    }
}

/// Returns the members whose rows differ from `peer_urls`, each with the URLs that its row should
/// have.
pub fn unwritten<'a>(
    rows: &'a [Member],
    peer_urls: &'a PeerUrls,
) -> impl Iterator<Item = (u64, &'a [String])> {
    rows.iter().filter_map(|row| {
        let urls = peer_urls.get(&row.id).filter(|urls| **urls != row.peer_ur_ls)?;
        Some((row.id, &urls[..]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_parked_member_brings_back_its_address_and_loses_none_of_the_others() {
        let table = |urls: [&str; 2]| -> PeerUrls {
            (1..).zip(urls.map(|url| vec![url.to_owned()])).collect()
        };
        let after = |urls| {
            let row = |(id, peer_ur_ls)| Member { id, peer_ur_ls, ..Member::default() };
            unparked(&Vec::from_iter(table(urls).into_iter().map(row)), &table(["a", "b"]))
        };
        assert_eq!(after(["a", "updated"]), None);
        assert_eq!(after([PARKED, "updated"]), Some(table(["a", "updated"])));
        assert_eq!(after([PARKED, PARKED]), Some(table(["a", "b"])));
    }
}
