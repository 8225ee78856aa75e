//! Guards the directory of etcd's `--wal-dir`, in which Kelson keeps no log. If etcd is started by
//! mistake, it must not find its old log there, because it would then serve data without Kelson's
//! writes. It must not find an empty directory either, because it would then bootstrap a new
//! cluster.
//!
//! Kelson therefore leaves a note file there. etcd treats any file name that ends with `.wal` as
//! evidence of a log, but reads only the files with numbered names. So etcd fails to start if only
//! the note is present, and ignores the note once its log has been restored.

use std::fs;
use std::path::{Path, PathBuf};

use kelson_storage::hooks::{
    NOTE_FILE, has_etcd_log, is_there, make_dir, names, replace_file, sync_dir,
};
use kelson_storage::{Identity, OpenError};

use super::target::unused;
use super::wal::owner;

const NOTE: &str = "This member runs Kelson, whose log is in the data directory.\n\
                    This file keeps etcd from starting here until it has a log again.\n";
/// Subdirectory to which etcd's log moves.
const ASIDE_DIR: &str = "wal.etcd";

/// A directory for etcd's log that is not `member/wal`.
#[derive(Clone, Debug)]
pub struct OutsideLog {
    dir: PathBuf,
}

impl OutsideLog {
    /// `None` if `wal_dir` is the usual place of the log in `data_dir`.
    #[must_use]
    pub fn at(data_dir: &Path, wal_dir: &Path) -> Option<Self> {
        let dir = resolved(wal_dir);
        (dir != resolved(&data_dir.join("member")).join("wal")).then_some(Self { dir })
    }

    /// The directory, without links.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Whether it has log files of etcd.
    ///
    /// # Errors
    /// It cannot be read.
    pub fn is_in_use(&self) -> Result<bool, OpenError> {
        has_etcd_log(&self.dir)
    }

    /// Keeps etcd from starting as the member that Kelson runs. The log of another member stays as it
    /// is.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    pub fn close(&self, identity: Identity) -> Result<(), OpenError> {
        if !self.is_in_use()? {
            return write_note(&self.dir);
        }
        if owner(&self.dir).is_ok_and(|owner| owner == Some(identity)) {
            self.move_to(&self.next_aside()?)?;
        }
        Ok(())
    }

    /// Moves the log of an export here from `data_dir`, also to another file system. Can be repeated.
    ///
    /// # Errors
    /// A file cannot be copied, or another log is here.
    pub fn receive(&self, data_dir: &Path) -> Result<(), OpenError> {
        let from = data_dir.join("member/wal");
        let exported = log_files(&from)?;
        let Some(name) = exported.first() else { return Ok(()) };
        let source = from.join(name);
        let target = self.dir.join(name);
        let read =
            |path: &Path| fs::read(path).map_err(|error| OpenError::unread("read", path, error));
        let bytes = read(&source)?;
        let here = log_files(&self.dir)?;
        if exported.len() > 1 || !here.is_empty() && (here != exported || read(&target)? != bytes) {
            let reason = format!(
                "etcd has written to it or to {}: keep only the newer log",
                self.dir.display()
            );
            return Err(OpenError::io("move", &from, std::io::Error::other(reason)));
        }
        make_dir(&self.dir)?;
        replace_file(&target, &bytes)?;
        fs::remove_file(&source).map_err(|error| OpenError::io("remove", &source, error))?;
        sync_dir(&from)
    }

    pub(super) fn next_aside(&self) -> Result<PathBuf, OpenError> {
        unused(&self.dir, ASIDE_DIR)
    }

    /// Moves the oldest file first, so that etcd finds either all that it needs or no beginning.
    pub(super) fn move_to(&self, aside: &Path) -> Result<(), OpenError> {
        write_note(&self.dir)?;
        make_dir(aside)?;
        log_files(&self.dir)?.iter().try_for_each(|name| move_file(name, &self.dir, aside))
    }
}

pub(super) fn write_note(dir: &Path) -> Result<(), OpenError> {
    let note = dir.join(NOTE_FILE);
    if is_there(&note)? {
        return Ok(());
    }
    make_dir(dir)?;
    replace_file(&note, NOTE.as_bytes())
}

/// Undoes [`OutsideLog::move_to`], wherever it has stopped.
pub(super) fn move_back(aside: &Path) -> Result<(), OpenError> {
    let (Some(dir), true) = (aside.parent(), is_there(aside)?) else { return Ok(()) };
    for name in log_files(aside)?.iter().rev() {
        // A log that somebody has put there since is not replaced.
        if is_there(&dir.join(name))? {
            return Ok(());
        }
        move_file(name, aside, dir)?;
    }
    fs::remove_dir(aside).map_err(|error| OpenError::io("remove", aside, error))
}

/// The names of etcd's log files in a directory, oldest first.
pub(super) fn log_files(dir: &Path) -> Result<Vec<String>, OpenError> {
    let mut files = names(dir)?;
    files.retain(|name| name.ends_with(".wal") && name != NOTE_FILE);
    files.sort_unstable();
    Ok(files)
}

fn move_file(name: &str, from: &Path, to: &Path) -> Result<(), OpenError> {
    let path = from.join(name);
    fs::rename(&path, to.join(name)).map_err(|error| OpenError::io("rename", &path, error))?;
    sync_dir(to)?;
    sync_dir(from)
}

/// The path without links, as far as it exists.
fn resolved(path: &Path) -> PathBuf {
    let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Ok(real), ..) => real,
        (_, Some(parent), Some(name)) => resolved(parent).join(name),
        _ => path,
    }
}
