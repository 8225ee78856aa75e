//! Exchanges two directories atomically, so that a starting member never finds a data directory
//! whose `member` directory is missing.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, CWD, RenameFlags, StatxAttributes, StatxFlags, renameat_with, statx};

use super::dir::{is_there, make_dir, sync_dir};
use crate::base::error::OpenError;

/// Returns true if the path is a mount point or a symbolic link. Such a directory cannot be moved
/// by a rename, which would leave its contents behind or replace only the link.
pub fn is_fixed(path: &Path) -> Result<bool, OpenError> {
    let unread = |error| OpenError::unread("read", path, error);
    let found = match fs::symlink_metadata(path) {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            return Ok(false);
        }
        found => found.map_err(unread)?,
    };
    if found.is_symlink() {
        return Ok(true);
    }
    match statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::BASIC_STATS) {
        Ok(stat) if stat.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) => {
            Ok(stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
        }
        // Fall back to comparing device numbers. Linux has `statx` only since 4.11, and reports
        // mount points through it only since 5.8.
        _ => is_on_other_device(path, &found).map_err(unread),
    }
}

/// Returns true if the directory is on a different device than its parent. This check misses a bind
/// mount from the same file system, which is harmless: renaming such a mount point fails and
/// changes nothing.
fn is_on_other_device(path: &Path, found: &fs::Metadata) -> io::Result<bool> {
    Ok(found.is_dir() && found.dev() != fs::metadata(path.join(".."))?.dev())
}

/// Atomically exchanges two directories. Returns false if the file system does not support the
/// exchange.
pub fn exchange(one: &Path, other: &Path) -> Result<bool, OpenError> {
    use rustix::io::Errno;
    match renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE) {
        Ok(()) => Ok(true),
        Err(Errno::INVAL | Errno::NOSYS | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(OpenError::io("exchange", one, error.into())),
    }
}

/// Checks that [`place_member`] can move the member of a data directory.
///
/// # Errors
/// `member` is a mount point or a link, or cannot be read.
pub fn check_movable(data_dir: &Path) -> Result<(), OpenError> {
    let member = data_dir.join("member");
    if !is_fixed(&member)? {
        return Ok(());
    }
    let error = io::Error::other("it is a mount point or a link");
    Err(OpenError::io("rename", &member, error))
}

/// Moves the `member` directory from the data directory `from` into the data directory `to`. If
/// `to` already has a `member` directory, the two are exchanged atomically. The caller must have
/// locked both data directories.
///
/// # Errors
/// After an error, either nothing was moved, or the move happened but may not be durable yet.
pub fn place_member(from: &Path, to: &Path) -> Result<(), OpenError> {
    let new = from.join("member");
    let old = to.join("member");
    if !is_there(&old)? {
        make_dir(to)?;
        fs::rename(&new, &old).map_err(|error| OpenError::io("rename", &new, error))?;
    } else if !exchange(&new, &old)? {
        let error = io::Error::other("this file system cannot exchange two directories");
        return Err(OpenError::io("rename", &old, error));
    }
    sync_dir(to)?;
    sync_dir(from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_change_places_unless_one_is_a_link() {
        let temp = tempfile::tempdir().expect("a directory");
        let dirs = ["one", "other"].map(|name| temp.path().join(name));
        for dir in &dirs {
            fs::create_dir_all(dir.join("member")).expect("creates");
            fs::write(dir.join("member/from"), dir.display().to_string()).expect("writes");
        }
        let from = |dir: &Path| fs::read_to_string(dir.join("member/from")).expect("reads");
        let [one, other] = &dirs;
        check_movable(one).expect("a plain directory");
        place_member(one, other).expect("exchanges");
        assert_eq!(from(one), other.display().to_string());
        assert_eq!(from(other), one.display().to_string());
        let empty = temp.path().join("empty");
        place_member(one, &empty).expect("moves");
        assert_eq!(from(&empty), other.display().to_string());
        place_member(&empty, one).expect("moves back");

        fs::rename(one.join("member"), temp.path().join("elsewhere")).expect("renames");
        std::os::unix::fs::symlink("../elsewhere", one.join("member")).expect("links");
        let error = check_movable(one).expect_err("a link").to_string();
        assert!(error.contains("mount point or a link"), "{error}");
    }

    #[test]
    fn a_mount_point_is_found_with_and_without_statx() {
        let temp = tempfile::tempdir().expect("a directory");
        for (path, is_mounted) in [(Path::new("/proc"), true), (temp.path(), false)] {
            let found = fs::metadata(path).expect("exists");
            assert_eq!(is_on_other_device(path, &found).expect("reads"), is_mounted);
            assert_eq!(is_fixed(path).expect("reads"), is_mounted);
        }
        assert!(!is_fixed(&temp.path().join("missing")).expect("reads"));
    }
}
