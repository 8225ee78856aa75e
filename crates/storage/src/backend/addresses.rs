//! The file `addresses`, which holds the new peer URLs of the members after all of them were moved
//! while the cluster was stopped. The file is a local hint and is not part of the replicated data.
//! The file applies until the state contains a newer membership change.

use std::collections::BTreeMap;
use std::fs;
use std::io;

use super::dir::{DataDir, replace_file};
use crate::base::error::OpenError;
use crate::base::types::LogId;

/// First line of the file.
const MAGIC: &str = "kelson addresses 1";
const LAST_KNOWN: &str = "peers";

/// New peer URLs of the members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The last log entry at the time when the addresses were set. A membership change after this
    /// entry supersedes the addresses.
    pub since: LogId,
    /// The peer URLs of each member, by its ID.
    pub peer_urls: BTreeMap<u64, Vec<String>>,
}

impl Addresses {
    /// Returns true if these addresses still apply to a state whose newest membership change is the
    /// log entry `membership`.
    pub fn count_after(&self, membership: Option<LogId>) -> bool {
        membership.is_none_or(|membership| membership <= self.since)
    }

    /// Reads the file `addresses` of a member. Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file cannot be read, or is damaged.
    pub fn read(dir: &DataDir) -> Result<Option<Self>, OpenError> {
        Self::read_file(dir, "addresses")
    }

    /// Reads the last known peer URLs, which were saved from the member's state. A member whose
    /// state is damaged uses them to find the other members. Returns `None` if they were never
    /// saved or cannot be read.
    #[must_use]
    pub fn read_last_known(dir: &DataDir) -> Option<Self> {
        Self::read_file(dir, LAST_KNOWN).ok().flatten()
    }

    /// Durably saves these addresses as the last known peer URLs; see [`Self::read_last_known`].
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_last_known(&self, dir: &DataDir) -> Result<(), OpenError> {
        replace_file(&dir.member_dir().join(LAST_KNOWN), self.text().as_bytes())
    }

    fn read_file(dir: &DataDir, name: &str) -> Result<Option<Self>, OpenError> {
        let path = dir.member_dir().join(name);
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => String::new(),
            other => other.map_err(|error| OpenError::unread("read", &path, error))?,
        };
        let damaged = || OpenError::Damaged {
            path: path.clone(),
            reason: "its contents or its checksum are wrong".to_owned(),
            advice: "delete it, and run `kelson readdress` again if the members have moved",
        };
        parse(&text).map(Some).ok_or_else(damaged)
    }

    /// Writes these addresses to the member's file `addresses`. The file is durable when this call
    /// returns.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, dir: &DataDir) -> Result<(), OpenError> {
        replace_file(&dir.member_dir().join("addresses"), self.text().as_bytes())
    }

    fn text(&self) -> String {
        let mut text = format!("{MAGIC}\nsince {} {}\n", self.since.term, self.since.index);
        for (id, urls) in &self.peer_urls {
            text += &format!("{id:016x} {}\n", urls.join(","));
        }
        let crc = crc32c::crc32c(text.as_bytes());
        text + &format!("crc {crc:08x}\n")
    }
}

fn parse(text: &str) -> Option<Addresses> {
    let (body, crc) = text.split_at(text.rfind("crc ")?);
    if crc != format!("crc {:08x}\n", crc32c::crc32c(body.as_bytes())) {
        return None;
    }
    let mut lines = body.lines();
    if lines.next()? != MAGIC {
        return None;
    }
    let (term, index) = lines.next()?.strip_prefix("since ")?.split_once(' ')?;
    let since = LogId { term: term.parse().ok()?, index: index.parse().ok()? };
    let member = |line: &str| {
        let (id, urls) = line.split_once(' ')?;
        let urls = urls.split(',').map(str::to_owned).collect();
        Some((u64::from_str_radix(id, 16).ok()?, urls))
    };
    Some(Addresses { since, peer_urls: lines.map(member).collect::<Option<_>>()? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_survive_and_damage_is_noticed() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = DataDir::open(temp.path()).expect("creates");
        assert_eq!(Addresses::read(&dir).expect("there is none"), None);
        let urls = |list: &[&str]| list.iter().map(|url| (*url).to_owned()).collect();
        let peer_urls = BTreeMap::from([
            (1, urls(&["http://a:1"])),
            (u64::MAX, urls(&["http://b:1", "http://c:1"])),
        ]);
        let addresses = Addresses { since: LogId { term: 3, index: 70 }, peer_urls };
        addresses.write(&dir).expect("writes");
        assert_eq!(Addresses::read(&dir).expect("reads"), Some(addresses));
        let path = temp.path().join("member/addresses");
        let good = fs::read(&path).expect("reads");
        for at in 0..good.len() {
            let mut bytes = good.clone();
            bytes[at] ^= 1;
            fs::write(&path, &bytes).expect("writes");
            Addresses::read(&dir).expect_err("damaged");
        }
    }

    #[test]
    fn a_later_change_of_the_members_replaces_them() {
        let at = |term, index| LogId { term, index };
        let addresses = Addresses { since: at(3, 70), ..Addresses::default() };
        assert!(addresses.count_after(None) && addresses.count_after(Some(at(3, 70))));
        // A change in a later term supersedes the addresses even at a lower index, because the last
        // entries of this member's log may have been discarded.
        assert!(!addresses.count_after(Some(at(4, 60))));
    }
}
