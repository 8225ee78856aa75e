//! The storage backend of a repository: a directory or a bucket. All access to backup files goes
//! through this module.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use age::stream::StreamWriter;
use tokio::runtime::Handle;

use super::bucket::{Bucket, BucketSettings, NewObject};
use super::encryption::{Keys, plain_len};
use super::error::BackupError;
use super::files::{self, NewFile, PART};
use super::streams::Counted;

/// The end of the names of encrypted files.
pub(super) const ENCRYPTED: &str = ".age";

/// Where backups are kept. All calls block.
#[derive(Clone, Debug)]
pub enum Backend {
    /// A directory.
    Folder(PathBuf),
    /// A bucket of an S3-compatible store, or the names in it that begin with a prefix.
    Bucket(Bucket),
    /// One of them, with encrypted files. Those whose names end with `.json` stay readable: they must have
    /// no data of clients.
    Encrypted(Box<Backend>, Keys),
}

impl Backend {
    /// Takes the path of a directory, or `s3://BUCKET/PREFIX`. Nothing is read from it yet. `runtime` does
    /// the work for a bucket.
    ///
    /// # Errors
    /// The bucket has no valid name, settings or credentials.
    pub(crate) fn open(
        text: &str,
        settings: &BucketSettings,
        runtime: &Handle,
    ) -> Result<Self, BackupError> {
        match text.trim().strip_prefix("s3://") {
            Some(name) => Bucket::open(name, settings, runtime).map(Self::Bucket),
            None => Ok(Self::Folder(text.into())),
        }
    }

    /// Encrypts new files for the first key of a file of age, and for all its public keys. Without a path,
    /// nothing is encrypted.
    ///
    /// # Errors
    /// The file has no valid key.
    pub(crate) fn encrypted(self, key_file: &str) -> Result<Self, BackupError> {
        if key_file.is_empty() {
            return Ok(self);
        }
        let keys = Keys::read(key_file).map_err(io::Error::other);
        let keys = keys.map_err(BackupError::io("use the keys in", Path::new(key_file)))?;
        Ok(Self::Encrypted(Box::new(self), keys))
    }

    /// The path or the URL, for messages.
    #[must_use]
    pub fn path(&self) -> &Path {
        match self {
            Self::Folder(dir) => dir,
            Self::Bucket(bucket) => bucket.url(),
            Self::Encrypted(backend, _) => backend.path(),
        }
    }

    /// The directory; `None` for a bucket.
    #[must_use]
    pub fn folder(&self) -> Option<&Path> {
        match self {
            Self::Folder(dir) => Some(dir),
            Self::Bucket(_) => None,
            Self::Encrypted(backend, _) => backend.folder(),
        }
    }

    /// The directory, if a backup may be decompressed in it: one for encrypted backups must never hold
    /// plain text.
    #[must_use]
    pub fn plain_folder(&self) -> Option<&Path> {
        self.folder().filter(|_| !matches!(self, Self::Encrypted(..)))
    }

    /// Names and sizes of all files, sorted by name. Files that are not complete are left out. The size of
    /// an encrypted file is a little too high, because its header may have any length.
    ///
    /// # Errors
    /// The backend cannot be read.
    pub fn names(&self) -> Result<Vec<(String, u64)>, BackupError> {
        let mut names = self.stored_names()?;
        if self.keys().is_some() {
            names = names.into_iter().map(plain).collect();
        }
        names.sort_unstable();
        names.dedup_by(|one, other| one.0 == other.0);
        Ok(names)
    }

    /// Names and sizes of the complete files as the backend has them, in no order.
    pub(super) fn stored_names(&self) -> Result<Vec<(String, u64)>, BackupError> {
        let mut names = match self {
            Self::Folder(dir) => files::names(dir)?,
            Self::Bucket(bucket) => bucket.names()?,
            Self::Encrypted(backend, _) => backend.stored_names()?,
        };
        names.retain(|(name, _)| !name.ends_with(PART));
        Ok(names)
    }

    pub(super) fn keys(&self) -> Option<&Keys> {
        if let Self::Encrypted(_, keys) = self { Some(keys) } else { None }
    }

    /// Whether the backend has a file. A missing directory is an error.
    pub(super) fn has(&self, name: &str) -> Result<bool, BackupError> {
        match self {
            Self::Folder(dir) => files::has(dir, name),
            Self::Bucket(bucket) => bucket.has(name),
            Self::Encrypted(backend, _) => {
                Ok(backend.has(&format!("{name}{ENCRYPTED}"))? || backend.has(name)?)
            }
        }
    }

    /// Opens a file. If it cannot be read further later, the reader returns an [`io::Error`] with a
    /// [`BackupError`] in it.
    ///
    /// # Errors
    /// [`BackupError::Damaged`] if it is missing, others if it cannot be read.
    pub(crate) fn read(&self, name: &str) -> Result<Box<dyn Read + Send>, BackupError> {
        match self {
            Self::Folder(dir) => files::read(dir, name),
            Self::Bucket(bucket) => bucket.read(name),
            Self::Encrypted(backend, keys) if is_encrypted(name) => {
                let encrypted = match backend.read(&format!("{name}{ENCRYPTED}")) {
                    // It is older than the key.
                    Err(BackupError::Damaged { .. }) => return backend.read(name),
                    encrypted => encrypted?,
                };
                let decrypted = keys.decrypt(encrypted);
                let decrypted =
                    decrypted.map_err(BackupError::io("decrypt", &self.path().join(name)))?;
                Ok(Box::new(decrypted))
            }
            Self::Encrypted(backend, _) => backend.read(name),
        }
    }

    /// Writes a small file as a whole: it appears complete or not at all, and replaces an older one.
    ///
    /// # Errors
    /// It cannot be written.
    pub(crate) fn write(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        match self {
            Self::Folder(dir) => files::write(dir, name, content),
            Self::Bucket(bucket) => bucket.write(name, content.to_vec()),
            Self::Encrypted(backend, keys) if is_encrypted(name) => {
                // The leader writes its changes to one backend for as long as it leads.
                let encrypted = keys.read_again().and_then(|keys| {
                    let mut new = keys.encrypt(Vec::new())?;
                    new.write_all(content)?;
                    new.finish()
                });
                let encrypted =
                    encrypted.map_err(BackupError::io("encrypt", &self.path().join(name)))?;
                backend.write(&format!("{name}{ENCRYPTED}"), &encrypted)
            }
            Self::Encrypted(backend, _) => backend.write(name, content),
        }
    }

    /// Writes a small file without encryption unless its name is taken, and tells whether it did.
    pub(super) fn write_new(&self, name: &str, content: &[u8]) -> Result<bool, BackupError> {
        let written = match self {
            Self::Folder(dir) => files::write_new(dir, name, content),
            Self::Bucket(bucket) => bucket.write_new(name, content.to_vec()),
            Self::Encrypted(backend, _) => return backend.write_new(name, content),
        };
        // Some repositories cannot do both in one step. A file that is there now may be that of the failed attempt.
        written.or_else(|error| {
            if self.has(name)? { Err(error) } else { self.write(name, content).map(|()| true) }
        })
    }

    /// Begins a large file. It appears when it is finished.
    pub(super) fn create(&self, name: &str, owner: &str) -> Result<NewBackup, BackupError> {
        match self {
            Self::Folder(dir) => NewFile::create(dir, name, owner).map(NewBackup::File),
            Self::Bucket(bucket) => bucket.create(name, owner).map(NewBackup::Object),
            Self::Encrypted(backend, keys) => {
                let new = backend.create(&format!("{name}{ENCRYPTED}"), owner)?;
                let new = keys.encrypt(Counted(new, 0));
                let new = new.map_err(BackupError::io("write a backup to", self.path()))?;
                Ok(NewBackup::Encrypted(Box::new(new)))
            }
        }
    }

    /// Removes a file; one that is gone is no error.
    ///
    /// # Errors
    /// It cannot be removed.
    pub(crate) fn remove(&self, name: &str) -> Result<(), BackupError> {
        match self {
            Self::Folder(dir) => files::remove_in(dir, name),
            Self::Bucket(bucket) => bucket.remove(name),
            Self::Encrypted(backend, _) => {
                if is_encrypted(name) {
                    backend.remove(&format!("{name}{ENCRYPTED}"))?;
                }
                backend.remove(name)
            }
        }
    }

    /// Removes a file, also if it is encrypted and no key is given.
    pub(super) fn remove_any(&self, name: &str) -> Result<(), BackupError> {
        if self.keys().is_none() {
            self.remove(&format!("{name}{ENCRYPTED}"))?;
        }
        self.remove(name)
    }

    /// Removes what interrupted attempts of these owners have left.
    pub(super) fn remove_parts(&self, owners: &[String]) -> Result<(), BackupError> {
        match self {
            Self::Folder(dir) => files::remove_parts(dir, owners),
            Self::Bucket(bucket) => bucket.remove_parts(owners),
            Self::Encrypted(backend, _) => backend.remove_parts(owners),
        }
    }
}

fn is_encrypted(name: &str) -> bool {
    !name.ends_with(".json")
}

/// Name and size of a file before it was encrypted.
fn plain((name, size): (String, u64)) -> (String, u64) {
    match name.strip_suffix(ENCRYPTED) {
        Some(plain) => (plain.to_owned(), plain_len(size)),
        None => (name, size),
    }
}

/// A large file that is being written. If it is dropped before it is finished, it never appears.
pub(super) enum NewBackup {
    File(NewFile),
    Object(NewObject),
    Encrypted(Box<StreamWriter<Counted<NewBackup>>>),
}

impl NewBackup {
    /// Writes the end of an encrypted file, and tells its size then.
    pub(super) fn end(self) -> io::Result<(Self, Option<u64>)> {
        match self {
            Self::Encrypted(new) => new.finish().map(|Counted(new, size)| (new, Some(size))),
            plain => Ok((plain, None)),
        }
    }

    pub(super) fn finish(self) -> Result<(), BackupError> {
        match self {
            Self::File(file) => file.finish(),
            Self::Object(object) => object.finish(),
            encrypted => {
                encrypted.end().map_err(BackupError::io("write", Path::new("a backup")))?.0.finish()
            }
        }
    }
}

impl Write for NewBackup {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        match self {
            Self::File(file) => file.write(buffer),
            Self::Object(object) => object.write(buffer),
            Self::Encrypted(new) => new.write(buffer),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn files_are_complete_or_missing() {
        let dir = tempfile::tempdir().expect("a directory");
        let backend = Backend::Folder(dir.path().to_owned());
        backend.write("b", b"old").expect("writes");
        backend.write("b", b"new text").expect("replaces");
        backend.write("a", b"").expect("writes");
        fs::write(dir.path().join("c.1.part"), "half").expect("writes");
        fs::create_dir(dir.path().join("folder")).expect("a folder");
        let names = backend.names().expect("lists");
        assert_eq!(names, [("a".to_owned(), 0), ("b".to_owned(), 8)]);
        let mut text = String::new();
        backend.read("b").expect("opens").read_to_string(&mut text).expect("reads");
        assert_eq!(text, "new text");
        backend.remove("b").expect("removes");
        backend.remove("b").expect("it is gone");
        let missing = backend.read("b").err().expect("it is missing");
        assert!(missing.to_string().ends_with("b is damaged: it is missing"), "{missing}");
    }
}
