//! `kelson readdress`: records the new addresses of the other members in the data directory of a
//! stopped member, after all machines of the cluster have changed their addresses.
//!
//! The command writes no log entry. The logs of stopped members may end at different indexes, so an
//! entry that each member appended on its own could have the same index and term as a different
//! entry on another member. Instead, each member stores the addresses next to its data, and the
//! first leader writes them into the log.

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
