//! Backups in a folder. Every file first gets a temporary name that ends with `.part`, so that it
//! appears complete or not at all.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::error::BackupError;
use super::streams::SteadyFile;

/// The end of the names of files that are not complete.
pub const PART: &str = ".part";

/// Begins the last part of the temporary name of a small file, before a random number.
const SMALL: &str = "kelson-";

/// A small file is written in moments. One with a temporary name is left over after this time.
const LEFT_OVER: Duration = Duration::from_secs(24 * 3600);

/// Names and sizes of all files, also of those that are not complete.
pub(super) fn names(folder: &Path) -> Result<Vec<(String, u64)>, BackupError> {
    let failed = BackupError::io("read", folder);
    let mut names = Vec::new();
    for entry in fs::read_dir(folder).map_err(&failed)? {
        let entry = entry.map_err(&failed)?;
        let Ok(name) = entry.file_name().into_string() else { continue };
        match fs::metadata(entry.path()) {
            Ok(metadata) if metadata.is_file() => names.push((name, metadata.len())),
            Ok(_) => {}
            // It was removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(BackupError::io("read", &entry.path())(error)),
        }
    }
    Ok(names)
}

pub(super) fn read(path: &Path) -> Result<Box<dyn Read + Send>, BackupError> {
    match File::open(path) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(BackupError::damaged(path, "it is missing"))
        }
        Err(error) => Err(BackupError::io("open", path)(error)),
    }
}

/// Writes a small file.
pub(super) fn write(folder: &Path, name: &str, content: &[u8]) -> Result<(), BackupError> {
    let failed = BackupError::io("write a backup to", folder);
    let random = getrandom::u64().map_err(|error| failed(io::Error::other(error.to_string())))?;
    let mut new = NewFile::create(folder, name, &format!("{SMALL}{random:016x}"))?;
    new.write_all(content).map_err(failed)?;
    new.finish()
}

/// Removes a file, unless it is gone already.
pub fn remove(path: &Path) -> Result<(), BackupError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BackupError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Removes the incomplete files of these owners, and old ones of anybody's [`write`].
pub(super) fn remove_parts(folder: &Path, owners: &[String]) -> Result<(), BackupError> {
    for (name, _) in names(folder)? {
        let Some((_, owner)) = name.strip_suffix(PART).and_then(|name| name.rsplit_once('.'))
        else {
            continue;
        };
        let path = folder.join(&name);
        if owners.iter().any(|id| id == owner) || (owner.starts_with(SMALL) && is_old(&path)) {
            remove(&path)?;
        }
    }
    Ok(())
}

fn is_old(path: &Path) -> bool {
    let changed = fs::metadata(path).and_then(|metadata| metadata.modified()).ok();
    changed.and_then(|time| time.elapsed().ok()).is_some_and(|age| age > LEFT_OVER)
}

/// A file with a temporary name. It is removed when this is dropped, unless it was finished.
#[derive(Debug)]
pub(super) struct NewFile {
    folder: PathBuf,
    part: PathBuf,
    path: PathBuf,
    file: SteadyFile,
}

impl NewFile {
    pub(super) fn create(folder: &Path, name: &str, owner: &str) -> Result<Self, BackupError> {
        let part = folder.join(format!("{name}.{owner}{PART}"));
        // The message names the folder, so that it is the same for each attempt.
        let file = SteadyFile::create(&part);
        let file = file.map_err(BackupError::io("write a backup to", folder))?;
        Ok(Self { folder: folder.to_owned(), part, path: folder.join(name), file })
    }

    /// Syncs the file and gives it its name.
    pub(super) fn finish(self) -> Result<(), BackupError> {
        let finished = self.file.sync().and_then(|()| {
            self.file.forget();
            fs::rename(&self.part, &self.path)?;
            File::open(&self.folder)?.sync_all()
        });
        finished.map_err(BackupError::io("write a backup to", &self.folder))
    }
}

impl Write for NewFile {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.file.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // If this fails, `remove_parts` removes it later.
        let _is_renamed = fs::remove_file(&self.part);
    }
}
