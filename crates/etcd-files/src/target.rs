//! The target directory of an import. The member is built in `import.part` inside the data
//! directory. When it is completely on disk, it is renamed to `member`, so after a crash there is
//! either a complete member or none.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use kelson_storage::hooks::{has_etcd_log, has_etcd_snap, is_there, make_dir, names, sync_dir};
use kelson_storage::{DataDir, OpenError, check_movable, place_member};
use rustix::fs::{FlockOperation, flock};

use crate::last_writer::has_current_member;

/// Name of the directory while the member is built.
pub(super) const PART_DIR: &str = "import.part";
/// Name of etcd's member directory after a takeover.
pub(super) const OLD_MEMBER_DIR: &str = "member.etcd";
/// Empty file in `member` that lets one takeover use the uuid in the exported log.
pub(super) const EXPORTED_FILE: &str = "exported";
/// How the names begin under which Kelson keeps former members beside `member`. Scripts that were
/// written for etcd delete only `member`.
const FORMER_MEMBERS: [&str; 4] =
    [OLD_MEMBER_DIR, "before-heal-", "before-rejoin-", "before-restore-"];

/// A data directory that is being filled. Dropping it before `finish` or `keep` removes what was
/// built, also if the disk is full: the old member, which may have to start again, needs the space.
#[derive(Debug)]
pub struct ImportTarget {
    part_dir: PathBuf,
    /// `None` only after `finish` or `keep`.
    built: Option<DataDir>,
}

impl ImportTarget {
    /// Checks that a directory is missing, empty, or has only former members. With `aside`, it may have any
    /// content, but not that path, where its member will go.
    ///
    /// # Errors
    /// The directory is not empty, or it is in use.
    pub fn check(data_dir: &Path, aside: Option<&Path>) -> Result<(), OpenError> {
        refuse_used(data_dir)?;
        if let Some(aside) = aside {
            if is_there(aside)? {
                let reason =
                    "an earlier restore has used this name: choose another one with --replace=NAME";
                return Err(OpenError::io("create", aside, io::Error::other(reason)));
            }
            return if is_there(&data_dir.join("member"))? {
                check_movable(data_dir)
            } else {
                Ok(())
            };
        }
        let is_former = |name: &str| FORMER_MEMBERS.iter().any(|former| name.starts_with(former));
        if names(data_dir)?.iter().any(|name| name != PART_DIR && !is_former(name)) {
            return Err(OpenError::NotEmpty { path: data_dir.to_owned() });
        }
        Ok(())
    }

    /// Prepares a directory that is missing, empty, or has only former members.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn empty(data_dir: &Path) -> Result<Self, OpenError> {
        Self::beside(data_dir, None)
    }

    /// Prepares a directory that passes [`Self::check`].
    ///
    /// # Errors
    /// As there.
    pub fn beside(data_dir: &Path, aside: Option<&Path>) -> Result<Self, OpenError> {
        Self::check(data_dir, aside)?;
        make_dir(data_dir)?;
        Self::build_in(&data_dir.join(PART_DIR))
    }

    /// Makes an empty part directory. Removes what an interrupted import has left there.
    pub(super) fn build_in(part_dir: &Path) -> Result<Self, OpenError> {
        refuse_used(part_dir)?;
        if is_etcd_dir(part_dir) {
            return Err(OpenError::NotEmpty { path: part_dir.to_owned() });
        }
        // This loses nothing, because the source of the import is still complete.
        remove_part(part_dir)?;
        let built = DataDir::open(part_dir)?;
        Ok(Self { part_dir: part_dir.to_owned(), built: Some(built) })
    }

    /// Opens what an interrupted import has left, so that `import` goes on there. Returns `None` if
    /// it cannot be used. If it has an identity, it is complete.
    pub(super) fn reopen(part_dir: &Path) -> Result<Option<Self>, OpenError> {
        refuse_used(part_dir)?;
        let Ok(built) = DataDir::open(part_dir) else { return Ok(None) };
        let wal_dir = built.wal_dir();
        if built.identity().is_none() && is_there(&wal_dir)? {
            // It is written after the state, and quickly, so it is simply written again.
            fs::remove_dir_all(&wal_dir)
                .map_err(|error| OpenError::io("remove", &wal_dir, error))?;
        }
        Ok(Some(Self { part_dir: part_dir.to_owned(), built: Some(built) }))
    }

    /// Gives the new member the UUID under which the others know it. Call this before its log is
    /// written.
    ///
    /// # Errors
    /// The directory cannot be written.
    pub fn set_storage_uuid(&mut self, storage_uuid: [u8; 16]) -> Result<(), OpenError> {
        self.built.iter_mut().try_for_each(|dir| dir.set_storage_uuid(storage_uuid))
    }

    /// The directory to be filled. It is open, and has no identity unless it is complete.
    ///
    /// # Errors
    /// `finish` or `keep` was already called.
    pub fn dir(&self) -> Result<&DataDir, OpenError> {
        self.built.as_ref().ok_or_else(|| OpenError::NotEmpty { path: self.part_dir.clone() })
    }

    /// The data directory of the new member until `finish` is called; it contains the directory
    /// `member`.
    pub fn part_dir(&self) -> &Path {
        &self.part_dir
    }

    /// Moves the member to its final place.
    ///
    /// # Errors
    /// The directory cannot be renamed.
    pub fn finish(mut self) -> Result<(), OpenError> {
        let built = self.built.take();
        sync_dir(&self.part_dir.join("member"))?;
        sync_dir(&self.part_dir)?;
        let data_dir = self.part_dir.parent().unwrap_or(Path::new("."));
        let from = self.part_dir.join("member");
        let to = data_dir.join("member");
        fs::rename(&from, to).map_err(|error| OpenError::io("rename", &from, error))?;
        sync_dir(data_dir)?;
        // Keeps the lock until the directory has its final name.
        drop(built);
        // It is empty now.
        fs::remove_dir_all(&self.part_dir)
            .map_err(|error| OpenError::io("remove", &self.part_dir, error))?;
        sync_dir(data_dir)
    }

    /// Exchanges the member with that of the data directory, in one step. `aside` becomes the data directory of the
    /// former member, and stays empty if there is none.
    ///
    /// # Errors
    /// The former member is in use, or a directory cannot be renamed.
    pub fn replace(mut self, aside: &Path) -> Result<(), OpenError> {
        let data_dir = self.part_dir.parent().unwrap_or(Path::new("."));
        Self::check(data_dir, Some(aside))?;
        sync_dir(&self.part_dir.join("member"))?;
        // First, because the former member must never lie in a part directory, which the next import removes.
        fs::rename(&self.part_dir, aside)
            .map_err(|error| OpenError::io("rename", &self.part_dir, error))?;
        let _lock = self.built.take();
        sync_dir(data_dir)?;
        place_member(aside, data_dir)
    }

    /// Leaves the complete member where it was built.
    pub(super) fn keep(mut self) -> Result<(), OpenError> {
        sync_dir(&self.part_dir.join("member"))?;
        sync_dir(&self.part_dir)?;
        self.built = None;
        Ok(())
    }
}

impl Drop for ImportTarget {
    fn drop(&mut self) {
        if self.built.take().is_some()
            && let Err(error) = remove_part(&self.part_dir)
        {
            // The next attempt removes it.
            tracing::warn!(path = %self.part_dir.display(), %error, "cannot remove a part");
        }
    }
}

/// Removes a part directory, if there is one. The records about it go first, because they must not
/// outlast what they describe if the process ends on the way.
fn remove_part(part_dir: &Path) -> Result<(), OpenError> {
    let failed = |error| OpenError::io("remove", part_dir, error);
    if !is_there(part_dir)? {
        return Ok(());
    }
    for path in names(part_dir)?.iter().map(|name| part_dir.join(name)) {
        if path.is_file() {
            fs::remove_file(&path).map_err(failed)?;
        }
    }
    sync_dir(part_dir)?;
    fs::remove_dir_all(part_dir).map_err(failed)
}

/// Whether a data directory contains a member of etcd that was not moved aside. Returns false if
/// the permissions do not allow to check: the directory may belong to this store, and opening it
/// will report the error.
pub fn is_etcd_dir(data_dir: &Path) -> bool {
    let member = data_dir.join("member");
    matches!(has_current_member(&member), Ok(false))
        && (matches!(has_etcd_snap(&member), Ok(true))
            || matches!(has_etcd_log(&member.join("wal")), Ok(true)))
}

/// `name` in `parent`, or `name.2` and so on if that is taken.
pub(super) fn unused(parent: &Path, name: &str) -> Result<PathBuf, OpenError> {
    let mut path = parent.join(name);
    let mut number = 1;
    while is_there(&path)? {
        number += 1;
        path = parent.join(format!("{name}.{number}"));
    }
    Ok(path)
}

/// The directories that takeovers have left beside `member`.
pub(super) fn kept(data_dir: &Path) -> Result<Vec<PathBuf>, OpenError> {
    let names = names(data_dir)?.into_iter().filter(|name| name.starts_with(OLD_MEMBER_DIR));
    Ok(names.map(|name| data_dir.join(name)).collect())
}

/// Moves them into a directory within `member` when the member goes back to etcd, whose tools restore
/// only into an empty directory. The member is whole without that, so a failure is only logged.
pub(super) fn gather_kept(data_dir: &Path, dir: &Path) {
    let gather = || {
        for path in kept(data_dir)? {
            let to = unused(dir, OLD_MEMBER_DIR)?;
            fs::rename(&path, to).map_err(|error| OpenError::io("rename", &path, error))?;
            [dir, data_dir].into_iter().try_for_each(sync_dir)?;
        }
        Ok::<_, OpenError>(())
    };
    if let Err(error) = gather() {
        tracing::warn!(%error, "the files from before the takeover stay where they are");
    }
}

/// Fails if a running member uses the directory.
fn refuse_used(data_dir: &Path) -> Result<(), OpenError> {
    let path = data_dir.join("member").join("lock");
    let file = match fs::File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other.map_err(|error| OpenError::unread("open", &path, error))?,
    };
    match flock(&file, FlockOperation::NonBlockingLockShared) {
        Err(rustix::io::Errno::WOULDBLOCK) => Err(OpenError::Locked { path: data_dir.to_owned() }),
        _ => Ok(()),
    }
}
