//! Puts another member's state in the place of one that is damaged, while the member does not run.
//!
//! The new state is received in `member/state.new`. Only when it is whole does the damaged one get the name
//! `state.bad-N`. So an interrupted repair leaves the damaged state, or a whole new one that the next start
//! puts in place.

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

/// Whether an interrupted repair has left a state that is whole, and that the vote and the log fit.
///
/// # Errors
/// The directory cannot be read.
pub fn is_fetched(member_dir: &Path) -> Result<bool, OpenError> {
    is_there(&member_dir.join(NEW).join("CURRENT"))
}

/// Removes what an interrupted repair has left. The caller knows that this is not the only sound state.
///
/// # Errors
/// It cannot be removed.
pub fn clear(dir: &DataDir) -> Result<(), OpenError> {
    let path = dir.member_dir().join(NEW);
    // First, so that a part of the state never passes for a whole one.
    if is_fetched(dir.member_dir())? {
        let current = path.join("CURRENT");
        fs::remove_file(&current).map_err(|error| OpenError::io("remove", &current, error))?;
        sync_dir(&path)?;
    }
    remove(&path)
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
    marker::save(&draft.state_dir.path, etcd_marker)?;
    make_current(&draft.state_dir, &draft.dir)?;
    place_fetched(dir)
}

/// The last step of [`install`], once [`is_fetched`] holds.
///
/// # Errors
/// A directory cannot be renamed.
pub fn place_fetched(dir: &DataDir) -> Result<Option<PathBuf>, OpenError> {
    let aside = set_aside(dir)?;
    rename(dir, &dir.member_dir().join(NEW), &dir.state_dir())?;
    Ok(aside)
}

/// Gives the member's state the name `state.bad-N`, and returns that. `None` if it has no files.
///
/// # Errors
/// It cannot be renamed.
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
