//! `kelson readdress`: tells a stopped member where the others can be reached, after all machines of
//! the cluster got new addresses.
//!
//! This writes no log entry. The logs of stopped members may end at different places, so an entry
//! that each of them appended could have the index and term of another one. Instead, each member
//! keeps the addresses beside its data, and the first leader writes them into the log.

use std::collections::BTreeMap;
use std::path::Path;

use kelson_storage::{Addresses, OpenError};

use super::survey::Survey;

/// Sets the peer URLs of all members, by their ids. `survey` describes the same directory.
///
/// # Errors
/// The directory is in use, or cannot be written.
pub fn readdress(
    data_dir: &Path,
    survey: &Survey,
    peer_urls: BTreeMap<u64, Vec<String>>,
) -> Result<(), OpenError> {
    let since = survey.last.unwrap_or_default();
    Addresses { since, peer_urls }.write(&kelson_etcd_files::open_member(data_dir)?)
}
