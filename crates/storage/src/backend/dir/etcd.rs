//! Recognizes etcd's files in a data directory, and locates Kelson's log while the directory is
//! shared with etcd's files during a rollback window.

use std::fs;
use std::path::{Path, PathBuf};

use super::files::{is_absent, is_there, names};
use crate::base::error::OpenError;

/// The contents of the placeholder file `snap/db`, which Kelson writes at the path of etcd's
/// database.
pub const PLACEHOLDER: &[u8] =
    b"This is no database and no backup: the member runs Kelson. Use `etcdctl snapshot save`.\n";

/// The name of a file in `member` that exists only during a rollback window, the period in which
/// the member can return to etcd.
pub const RECORD_FILE: &str = "rollback-window";
/// The name of Kelson's log directory while etcd's log occupies `wal`. The two logs cannot share a
/// directory, because etcd would delete Kelson's files.
pub const KELSON_LOG_DIR: &str = "wal.kelson";
/// The name of a marker file in etcd's log directory. The marker makes etcd assume that a log
/// exists. So etcd fails to start, instead of creating a new log, if the directory has no real log
/// file.
pub const NOTE_FILE: &str = "taken-over-by-kelson.wal";

/// Returns the directory of Kelson's log within `member_dir`: `wal.kelson` if that exists, and
/// `wal` otherwise.
#[must_use]
pub fn log_dir(member_dir: &Path) -> PathBuf {
    let beside = member_dir.join(KELSON_LOG_DIR);
    // If the check fails, choose `wal.kelson`, so that reading the log reports the error.
    if beside.try_exists().unwrap_or(true) { beside } else { member_dir.join("wal") }
}

/// Renames `wal.kelson` to `wal` once the member can no longer roll back to etcd. The log stays in
/// `wal.kelson` if `wal` is a mount point or contains other files.
pub(super) fn move_log_into_place(member_dir: &Path) -> Result<(), OpenError> {
    let beside = member_dir.join(KELSON_LOG_DIR);
    let usual = member_dir.join("wal");
    if is_there(&beside)?
        && !is_there(&member_dir.join(RECORD_FILE))?
        && has_placeholder(member_dir)?
    {
        let _may_be_missing = fs::remove_file(usual.join(NOTE_FILE));
        let _both_names_work = fs::rename(beside, usual);
    }
    Ok(())
}

/// Refuses a data directory of etcd. etcd keeps a bbolt file in `snap`, and the names of its log
/// files consist of two numbers.
pub fn refuse_etcd(member_dir: &Path) -> Result<(), OpenError> {
    if has_etcd_snap(member_dir)? || has_etcd_log(&member_dir.join("wal"))? {
        return Err(OpenError::ForeignData { path: member_dir.to_owned() });
    }
    Ok(())
}

/// Returns true if `snap/db` is Kelson's placeholder, which shows that etcd has not run on this
/// directory since the placeholder was written.
pub fn has_placeholder(member_dir: &Path) -> Result<bool, OpenError> {
    let path = member_dir.join("snap/db");
    let has_length = fs::metadata(&path).map(|file| file.len() == PLACEHOLDER.len() as u64);
    match has_length.and_then(|has_length| Ok(has_length && fs::read(&path)? == PLACEHOLDER)) {
        Err(error) if is_absent(&error) => Ok(false),
        read => read.map_err(|error| OpenError::unread("read", &path, error)),
    }
}

/// Returns true if the directory `snap` exists and does not hold Kelson's placeholder, which means
/// that it belongs to etcd.
pub fn has_etcd_snap(member_dir: &Path) -> Result<bool, OpenError> {
    Ok(!has_placeholder(member_dir)? && is_there(&member_dir.join("snap"))?)
}

/// Whether a directory has a file of etcd's log.
pub fn has_etcd_log(wal_dir: &Path) -> Result<bool, OpenError> {
    Ok(names(wal_dir)?.iter().any(|name| {
        let stem = name.strip_suffix(".wal").and_then(|stem| stem.split_once('-'));
        let is_number =
            |text: &str| text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
        stem.is_some_and(|(sequence, index)| is_number(sequence) && is_number(index))
    }))
}
