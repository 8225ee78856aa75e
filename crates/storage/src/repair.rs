//! Replaces the damaged state of a member that is not running with a copy of another member's
//! state.
//!
//! The new state is received into `member/state.new`. The damaged state is renamed to `state.bad-N`
//! only after the new state is complete. An interrupted repair therefore leaves either the damaged
//! state, or a complete new state that the next start moves into place.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crate::backend::dir::{DataDir, is_there, make_dir, names, sync_dir};
use crate::backend::disk_space::used_bytes;
use crate::backend::generation::{StateDir, make_current};
use crate::backend::recover::{SET_ASIDE, unused_path};
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::mvcc::marker;
use crate::transfer::{ReceivedState, StateReceiver, TransferError};

const NEW: &str = "state.new";

/// Returns the paths of the damaged states that were renamed to `state.bad-N` in `member_dir`.
///
/// # Errors
/// The directory cannot be read.
pub fn damaged_states(member_dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let mut found = names(member_dir)?;
    found.retain(|name| name.starts_with(SET_ASIDE));
    found.sort();
    Ok(found.into_iter().map(|name| member_dir.join(name)).collect())
}

/// Returns true if an interrupted repair left a complete new state in `state.new`. Such a state is
/// consistent with the member's vote and raft log.
///
/// # Errors
/// The directory cannot be read.
pub fn is_fetched(member_dir: &Path) -> Result<bool, OpenError> {
    is_there(&member_dir.join(NEW).join("CURRENT"))
}

/// Removes `state.new`, which an interrupted repair may have left behind. The caller must have made
/// sure that `state.new` is not the member's only undamaged state.
///
/// # Errors
/// The directory cannot be removed.
pub fn clear(dir: &DataDir) -> Result<(), OpenError> {
    let path = dir.member_dir().join(NEW);
    // Remove `CURRENT` first, so that a partly removed state is never mistaken for a complete
    // state.
    if is_fetched(dir.member_dir())? {
        let current = path.join("CURRENT");
        fs::remove_file(&current).map_err(|error| OpenError::io("remove", &current, error))?;
        sync_dir(&path)?;
    }
    remove(&path)
}

/// Prepares to receive a replacement state for a member whose own state is not open. This call
/// blocks.
///
/// # Errors
/// `NoSpace`, or `Storage` if the files cannot be made.
pub fn receive(dir: &DataDir, options: &Options) -> Result<StateReceiver, TransferError> {
    let path = dir.member_dir().join(NEW);
    let made = clear(dir).and_then(|()| make_dir(&path));
    made.map_err(|error| TransferError::Storage(error.to_string()))?;
    let state_dir =
        StateDir { path, cache_bytes: options.sled_cache_bytes, claimed: Arc::default() };
    StateReceiver::first_in(&state_dir, options.written_bytes)
}

/// Installs a state obtained through [`receive`] as the member's state. Returns the path to which
/// the previous state was moved, if there was one. `etcd_marker` is the sender's
/// [`Reader::etcd_marker`](crate::Reader::etcd_marker). This call blocks.
///
/// # Errors
/// A file cannot be written or renamed.
pub fn install(
    dir: &DataDir,
    received: ReceivedState,
    etcd_marker: i64,
) -> Result<Option<PathBuf>, OpenError> {
    let draft = received.keep();
    marker::save(&draft.state_dir.path, etcd_marker)?;
    make_current(&draft.state_dir, &draft.dir)?;
    place_fetched(dir)
}

/// Performs the last step of [`install`]: sets the old state aside and moves the new state into
/// place. [`is_fetched`] must be true.
///
/// # Errors
/// A directory cannot be renamed.
pub fn place_fetched(dir: &DataDir) -> Result<Option<PathBuf>, OpenError> {
    let aside = set_aside(dir)?;
    rename(dir, &dir.member_dir().join(NEW), &dir.state_dir())?;
    Ok(aside)
}

/// Renames the member's state directory to `state.bad-N` and returns the new path. Returns `None`
/// if the state directory is missing or empty.
///
/// # Errors
/// The state directory cannot be renamed.
pub fn set_aside(dir: &DataDir) -> Result<Option<PathBuf>, OpenError> {
    let state = dir.state_dir();
    if !is_there(&state)? || fs::read_dir(&state).is_ok_and(|mut all| all.next().is_none()) {
        return Ok(None);
    }
    let aside = unused_path(dir.member_dir())?;
    rename(dir, &state, &aside)?;
    Ok(Some(aside))
}

/// The disk space that the member's state takes. Blocking. Unit: bytes.
#[must_use]
pub fn state_bytes(dir: &DataDir) -> u64 {
    used_bytes(&dir.state_dir())
}

fn rename(dir: &DataDir, from: &Path, to: &Path) -> Result<(), OpenError> {
    fs::rename(from, to).map_err(|error| OpenError::io("rename", from, error))?;
    sync_dir(dir.member_dir())
}

fn remove(path: &Path) -> Result<(), OpenError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(OpenError::io("remove", path, error))
        }
        _ => Ok(()),
    }
}
