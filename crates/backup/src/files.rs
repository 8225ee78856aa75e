//! Backups in a directory. Every file first gets a temporary name that ends with `.part`, so that
//! it appears complete or not at all.

use std::fs::{self, File};
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use super::deadline::in_time;
use super::error::BackupError;
use super::streams::SteadyFile;

/// The end of the names of files that are not complete.
pub(super) const PART: &str = ".part";

/// Begins the last part of the temporary name of a small file, before a random number.
const SMALL: &str = "kelson-";

/// A small file is written quickly. One with a temporary name is left over after this time.
const LEFT_OVER: Duration = Duration::from_secs(24 * 3600);

/// Bytes that are read or written in one step.
const STEP: usize = 256 << 10;

/// Names and sizes of all files, also of those that are not complete.
pub(super) fn names(dir: &Path) -> Result<Vec<(String, u64)>, BackupError> {
    in_time(dir, list)
}

fn list(dir: &Path) -> Result<Vec<(String, u64)>, BackupError> {
    let failed = BackupError::io("read", dir);
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(&failed)? {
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

pub(super) fn has(dir: &Path, name: &str) -> Result<bool, BackupError> {
    let path = dir.join(name);
    in_time(dir, move |dir| {
        let found = fs::metadata(dir).and_then(|_| path.try_exists());
        found.map_err(BackupError::io("read", dir))
    })
}

pub(super) fn read(dir: &Path, name: &str) -> Result<Box<dyn Read + Send>, BackupError> {
    let path = dir.join(name);
    let opened = in_time(dir, move |dir| match File::open(&path) {
        Ok(file) => Ok(OpenFile { dir: dir.to_owned(), path, file: Arc::new(file) }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(BackupError::damaged(&path, "it is missing"))
        }
        Err(error) => Err(BackupError::io("open", &path)(error)),
    });
    Ok(Box::new(BufReader::with_capacity(STEP, opened?)))
}

/// A file that is being read.
struct OpenFile {
    dir: PathBuf,
    path: PathBuf,
    file: Arc<File>,
}

impl Read for OpenFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let file = self.file.clone();
        let path = self.path.clone();
        let most = buffer.len().min(STEP);
        let step = move |_: &Path| {
            let mut bytes = Vec::with_capacity(most);
            let read = file.take(most as u64).read_to_end(&mut bytes);
            read.map(|_| bytes).map_err(BackupError::io("read", &path))
        };
        let bytes = in_time(&self.dir, step).map_err(io::Error::other)?;
        buffer[..bytes.len()].copy_from_slice(&bytes);
        Ok(bytes.len())
    }
}

/// Writes a small file.
pub(super) fn write(dir: &Path, name: &str, content: &[u8]) -> Result<(), BackupError> {
    small(dir, name, content)?.finish()
}

/// Writes a small file unless its name is taken, and tells whether it did. It needs hard links.
pub(super) fn write_new(dir: &Path, name: &str, content: &[u8]) -> Result<bool, BackupError> {
    let new = small(dir, name, content)?;
    let part = new.part.clone();
    let name = new.name.clone();
    let linked = new.step(move |file, dir| {
        file.sync()?;
        fs::hard_link(dir.join(part), dir.join(name))?;
        File::open(dir)?.sync_all()
    });
    match linked {
        Err(BackupError::Io { source, .. }) if source.kind() == io::ErrorKind::AlreadyExists => {
            Ok(false)
        }
        linked => linked.map(|()| true),
    }
}

fn small(dir: &Path, name: &str, content: &[u8]) -> Result<NewFile, BackupError> {
    let failed = BackupError::io("write a backup to", dir);
    let random = getrandom::u64().map_err(|error| failed(io::Error::other(error.to_string())))?;
    let mut new = NewFile::create(dir, name, &format!("{SMALL}{random:016x}"))?;
    new.write_all(content).map_err(failed)?;
    Ok(new)
}

/// Removes a file, unless it is gone already.
fn remove(path: &Path) -> Result<(), BackupError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BackupError::io("remove", path)(error))
        }
        _ => Ok(()),
    }
}

/// Like [`remove`], in a directory that may hang.
pub(super) fn remove_in(dir: &Path, name: &str) -> Result<(), BackupError> {
    let path = dir.join(name);
    in_time(dir, move |_| remove(&path))
}

/// Removes the incomplete files of these owners, and old ones of anybody's [`write`].
pub(super) fn remove_parts(dir: &Path, owners: &[String]) -> Result<(), BackupError> {
    for (name, _) in names(dir)? {
        let Some((_, owner)) = name.strip_suffix(PART).and_then(|name| name.rsplit_once('.'))
        else {
            continue;
        };
        let path = dir.join(&name);
        let is_left_over = || in_time(dir, move |_| Ok(is_old(&path)));
        if owners.iter().any(|id| id == owner) || (owner.starts_with(SMALL) && is_left_over()?) {
            remove_in(dir, &name)?;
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
    dir: PathBuf,
    part: String,
    name: String,
    /// Shared with the step that writes it, which may be left behind.
    file: Arc<Mutex<SteadyFile>>,
}

impl NewFile {
    pub(super) fn create(dir: &Path, name: &str, owner: &str) -> Result<Self, BackupError> {
        let part = format!("{name}.{owner}{PART}");
        let path = dir.join(&part);
        // The message names the directory, so that it is the same for each attempt.
        let file = in_time(dir, move |dir| {
            SteadyFile::create(&path).map_err(BackupError::io("write a backup to", dir))
        });
        let file = Arc::new(Mutex::new(file?));
        Ok(Self { dir: dir.to_owned(), part, name: name.to_owned(), file })
    }

    fn step(
        &self,
        step: impl FnOnce(&mut SteadyFile, &Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), BackupError> {
        let file = self.file.clone();
        in_time(&self.dir, move |dir| {
            let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
            step(&mut file, dir).map_err(BackupError::io("write a backup to", dir))
        })
    }

    /// Syncs the file and gives it its name.
    pub(super) fn finish(self) -> Result<(), BackupError> {
        let part = self.part.clone();
        let name = self.name.clone();
        self.step(move |file, dir| {
            file.sync()?;
            file.forget();
            fs::rename(dir.join(part), dir.join(name))?;
            File::open(dir)?.sync_all()
        })
    }
}

impl Write for NewFile {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let bytes = buffer[..buffer.len().min(STEP)].to_vec();
        let length = bytes.len();
        self.step(move |file, _| file.write_all(&bytes)).map_err(io::Error::other)?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // If this fails, `remove_parts` removes it later.
        let _is_renamed = remove_in(&self.dir, &self.part);
    }
}
