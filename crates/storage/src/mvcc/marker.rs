//! Records the revision of the marker row, a row without a key that
//! `etcdutl snapshot restore --bump-revision` leaves in a database. Kelson does not import the
//! marker row, but etcd keeps it permanently and includes it in its hashes. A member needs the
//! revision of the marker row to compare hashes with members that run etcd, and to send its state
//! to them.

use std::path::Path;
use std::{fs, io};

use crate::backend::dir::replace_file;
use crate::base::error::OpenError;
use crate::base::types::Fatal;
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::reader::Reader;

/// Name of the file in the state directory that stores the revision of the marker row.
const FILE: &str = "etcd-marker";

impl Reader {
    /// Returns the revision of etcd's marker row (a row without a key that a restore by etcd leaves
    /// behind), or 0 if there is none. A member that receives the state of this member needs that
    /// revision. Blocking.
    ///
    /// # Errors
    /// The marker file cannot be read.
    pub fn etcd_marker(&self) -> Result<i64, Fatal> {
        Ok(load(&self.state.storage.state_dir.path)?.unwrap_or(0))
    }
}

impl StoreMaintenance {
    /// Records the revision of etcd's marker row, as received with another member's state. The
    /// marker row is a row without a key that a restore by etcd leaves behind. Blocking.
    ///
    /// # Errors
    /// The marker file cannot be written.
    pub fn keep_etcd_marker(&self, revision: i64) -> Result<(), OpenError> {
        save(&self.state.storage.state_dir.path, revision)
    }
}

/// Writes the revision of the marker row to its file. Revision 0 means that there is no marker row.
pub(crate) fn save(state_dir: &Path, revision: i64) -> Result<(), OpenError> {
    let path = state_dir.join(FILE);
    if revision == 0 && matches!(load(state_dir), Ok(None)) {
        return Ok(());
    }
    replace_file(&path, format!("{revision}\n").as_bytes())
}

pub(crate) fn load(state_dir: &Path) -> Result<Option<i64>, Fatal> {
    let unread = |error: &dyn std::fmt::Display| Fatal(format!("read {FILE}: {error}"));
    match fs::read_to_string(state_dir.join(FILE)) {
        Ok(text) => Ok(Some(text.trim().parse().map_err(|e| unread(&e))?).filter(|at| *at > 0)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unread(&error)),
    }
}
