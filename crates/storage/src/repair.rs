//! Puts another member's state in the place of one that is damaged, while the member does not run.
//!
//! The new state is received in `member/state.new`. Only when it is whole does the damaged one get the name
//! `state.bad-N`. So an interrupted repair leaves the damaged state, or none, and the next start begins again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use crate::backend::dir::{DataDir, is_there, make_dir, names, sync_dir};
use crate::backend::disk_space::used_bytes;
use crate::backend::generation::{StateDir, make_current};
use crate::backend::recover::{SET_ASIDE, unused_path};
use crate::base::error::OpenError;
use crate::base::options::Options;
use crate::etcd::save_marker;
use crate::transfer::{ReceivedState, StateReceiver, TransferError};

const NEW: &str = "state.new";
/// A superseded state has this name while it is removed.
const SUPERSEDED: &str = "state.superseded";

/// The damaged states that were set aside in this `member` directory.
///
/// # Errors
/// The directory cannot be read.
pub fn damaged_states(member_dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let mut found = names(member_dir)?;
    found.retain(|name| name.starts_with(SET_ASIDE));
    found.sort();
    Ok(found.into_iter().map(|name| member_dir.join(name)).collect())
}

/// Removes what an interrupted repair has left.
///
/// # Errors
/// It cannot be removed.
pub fn clear(dir: &DataDir) -> Result<(), OpenError> {
    [NEW, SUPERSEDED].iter().try_for_each(|name| remove(&dir.member_dir().join(name)))
}

/// Prepares to receive a state for a member whose own is not open. Blocking.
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

/// Makes a state from [`receive`] the member's. Returns where its former one is now, if it had any.
/// `etcd_marker` is the sender's [`Reader::etcd_marker`](crate::Reader::etcd_marker). Blocking.
///
/// # Errors
/// A file cannot be written or renamed.
pub fn install(
    dir: &DataDir,
    received: ReceivedState,
    etcd_marker: i64,
) -> Result<Option<PathBuf>, OpenError> {
    let draft = received.keep();
    save_marker(&draft.state_dir.path, etcd_marker)?;
    make_current(&draft.state_dir, &draft.dir)?;
    let state = dir.state_dir();
    let mut aside = None;
    // A start that finds no state leaves an empty directory, which the second rename replaces.
    if is_there(&state)? && !names(&state).is_ok_and(|names| names.is_empty()) {
        rename(dir, &state, aside.insert(unused_path(dir.member_dir())?))?;
    }
    rename(dir, &draft.state_dir.path, &state)?;
    Ok(aside)
}

/// The disk space that the member's state takes. Blocking. Unit: bytes.
#[must_use]
pub fn state_bytes(dir: &DataDir) -> u64 {
    used_bytes(&dir.state_dir())
}

/// Removes the member's state, to make room for one that has all its entries. Blocking.
///
/// # Errors
/// It cannot be removed.
pub fn remove_superseded(dir: &DataDir) -> Result<(), OpenError> {
    clear(dir)?;
    rename(dir, &dir.state_dir(), &dir.member_dir().join(SUPERSEDED))?;
    clear(dir)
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
