//! Remembers the row without a key that `etcdutl snapshot restore --bump-revision` has left in a
//! database. Kelson does not take it over, but etcd keeps it for good and includes it in its hashes. To
//! compare hashes with the members that run etcd, and to give them its state, a member needs to know
//! its revision.

use std::path::Path;
use std::{fs, io};

use crate::backend::dir::replace_file;
use crate::base::error::OpenError;
use crate::base::types::Fatal;
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::reader::Reader;

/// Name of the file in the directory of the state.
const FILE: &str = "etcd-marker";

impl Reader {
    /// The revision of the row, for a member that gets this one's state; 0 = there is none. Blocking.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub fn etcd_marker(&self) -> Result<i64, Fatal> {
        Ok(load(&self.state.storage.state_dir.path)?.unwrap_or(0))
    }
}

impl StoreMaintenance {
    /// Records the revision that came with another member's state. Blocking.
    ///
    /// # Errors
    /// Its file cannot be written.
    pub fn keep_etcd_marker(&self, revision: i64) -> Result<(), OpenError> {
        save(&self.state.storage.state_dir.path, revision)
    }
}

/// Records the revision of the row; 0 = there is none.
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
