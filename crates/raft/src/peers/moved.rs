//! The peer URLs that `kelson readdress` has set, until the log has them.
//!
//! Kelson alone writes all of them with one change of members. etcd's form has one change for each member,
//! so the addresses outlive such a change while others are still missing.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::sync::atomic::{AtomicBool, Ordering};

use kelson_api::command::MembersChange;
use kelson_api::etcdserverpb::Member;
use kelson_storage::{Addresses, DataDir, LogId, OpenError, Reader};
use parking_lot::Mutex;

/// etcd refuses a URL that another member has. If members have exchanged theirs, one of them has this one
/// for a moment.
pub const PARKED: &str = "http://127.0.0.1:0";

/// The peer URLs of each member.
pub type PeerUrls = BTreeMap<u64, Vec<String>>;

pub struct Moved {
    pub(crate) addresses: Mutex<Option<Addresses>>,
    /// Weak, because it holds the lock of the directory.
    pub(crate) data_dir: Weak<DataDir>,
    pub(crate) reader: Reader,
    /// This member has asked an etcd to write its new URLs, before it knew the rest of the log.
    pub has_asked: AtomicBool,
}

impl Moved {
    /// The addresses, as long as they count.
    pub(crate) fn peer_urls(&self) -> Option<PeerUrls> {
        let addresses = self.addresses.lock().clone()?;
        counting(addresses, &self.reader)
    }

    /// The members of the state, and addresses that are at least as new. The addresses take an update
    /// before the state does; older ones would undo it.
    pub fn beside_rows(&self) -> Option<(Vec<Member>, PeerUrls)> {
        let rows = self.reader.members();
        Some((rows, self.peer_urls()?))
    }

    /// Whether `kelson readdress` was ever used on this member.
    pub fn has_addresses(&self) -> bool {
        self.addresses.lock().is_some()
    }

    /// Whether the state has other addresses than those that count.
    pub fn is_under_way(&self) -> bool {
        self.beside_rows().is_some_and(|(rows, urls)| unwritten(&rows, &urls).next().is_some())
    }

    /// Lets the addresses count after the change in etcd's form that is applied next, unless it leaves
    /// none to write. `term` is the present one of this member. Blocks.
    pub(crate) fn outlive(
        &self,
        id: LogId,
        change: &MembersChange,
        term: u64,
    ) -> Result<(), OpenError> {
        let Some(addresses) = self.renewed(id) else { return Ok(()) };
        let before = self.reader.members();
        let kept = before.iter().filter(|row| !change.remove.contains(&row.id));
        let after = kept.map(|row| change.put.iter().find(|new| new.id == row.id).unwrap_or(row));
        // No term outlasts a move, so an entry of the present one is later.
        self.keep_for(addresses, &Vec::from_iter(after.cloned()), id.term == term)
    }

    /// As `outlive`, for the snapshot of a mixed cluster that is installed next, with these members.
    pub(crate) fn outlive_snapshot(&self, id: LogId, after: &[Member]) -> Result<(), OpenError> {
        let Some(addresses) = self.renewed(id).filter(|_| self.reader.is_mixed()) else {
            return Ok(());
        };
        let before = self.reader.members();
        let is_unwritten =
            |id| unwritten(after, &addresses.peer_urls).any(|(other, _)| other == id);
        let written = unwritten(&before, &addresses.peer_urls).filter(|(id, _)| !is_unwritten(*id));
        // The snapshot is later if another member has begun to write this move.
        let is_later = written.count() > usize::from(self.has_asked.load(Ordering::Relaxed));
        self.keep_for(addresses, after, is_later)
    }

    /// Takes the updates of the state's next members, and keeps the addresses if some are left to write.
    /// `is_later` says that these members are from after the move.
    fn keep_for(
        &self,
        mut addresses: Addresses,
        after: &[Member],
        is_later: bool,
    ) -> Result<(), OpenError> {
        let mut before = self.reader.members();
        // A row that did not have its new URLs yet may be changed by an earlier move, which this member missed.
        before.retain(|row| is_later || addresses.peer_urls.get(&row.id) == Some(&row.peer_ur_ls));
        take_updates(&mut addresses.peer_urls, &before, after);
        let has_unwritten = unwritten(after, &addresses.peer_urls).next().is_some();
        if let Some(dir) = self.data_dir.upgrade().filter(|_| has_unwritten) {
            addresses.write(&dir)?;
            *self.addresses.lock() = Some(addresses);
        }
        Ok(())
    }

    /// The addresses that count now, to count until after this entry. `None` if they do so already.
    fn renewed(&self, id: LogId) -> Option<Addresses> {
        let is_newer = self.addresses.lock().as_ref()?.since < id;
        Some(Addresses { since: id, peer_urls: self.peer_urls().filter(|_| is_newer)? })
    }
}

/// The addresses that count for a state.
pub fn counting(addresses: Addresses, reader: &Reader) -> Option<PeerUrls> {
    if addresses.count_after(reader.membership().map(|(id, _)| id)) {
        return Some(addresses.peer_urls);
    }
    unparked(&reader.members(), &addresses.peer_urls)
}

/// If a late request has parked a member, it gets the URLs of the move again. The others keep those of
/// their rows, and are listed because a further request may park them.
fn unparked(rows: &[Member], moved: &PeerUrls) -> Option<PeerUrls> {
    let of_move = |row: &Member| moved.get(&row.id).filter(|_| row.peer_ur_ls == [PARKED]);
    let urls = rows.iter().map(|row| (row.id, of_move(row).unwrap_or(&row.peer_ur_ls).clone()));
    rows.iter().any(|row| of_move(row).is_some()).then(|| urls.collect())
}

/// A later `member update` counts more than `kelson readdress`.
fn take_updates(peer_urls: &mut PeerUrls, before: &[Member], after: &[Member]) {
    for new in after.iter().filter(|new| new.peer_ur_ls != [PARKED]) {
        if before.iter().any(|row| row.id == new.id && row.peer_ur_ls != new.peer_ur_ls) {
            peer_urls.insert(new.id, new.peer_ur_ls.clone());
        }
    }
}

/// The members whose rows have other URLs, each with the right ones.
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
