//! Numbers that a member records about its migration from etcd and back, each in a separate file in
//! the directory `member`. They are not part of the replicated state: other members do not receive
//! them, and a member can start without them.

use std::path::PathBuf;
use std::{fs, io};

use kelson_storage::hooks::replace_file;
use kelson_storage::{OpenError, Reader};

/// What a number says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// A majority has confirmed the keys of the state whose hash chain begins at this index.
    Compared,
    /// The `--quota-backend-bytes` of the last start; 0 = none was given.
    Quota,
    /// The revision that a restore could not raise, because another member runs etcd.
    NotRaised,
}

impl Note {
    pub(super) fn file(self) -> &'static str {
        match self {
            Self::Compared => "compared",
            Self::Quota => "quota",
            Self::NotRaised => "not-raised",
        }
    }

    /// The number; `None` if it was never written, or is no number. Blocking.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub fn read(self, reader: &Reader) -> Result<Option<i64>, OpenError> {
        let path = self.path(reader);
        match fs::read(&path) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).trim().parse().ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(OpenError::unread("read", &path, error)),
        }
    }

    /// Writes the number, unless its file has it. Blocking.
    ///
    /// # Errors
    /// Its file cannot be written.
    pub fn keep(self, reader: &Reader, number: i64) -> Result<(), OpenError> {
        if self.read(reader).is_ok_and(|kept| kept == Some(number)) {
            return Ok(());
        }
        replace_file(&self.path(reader), format!("{number}\n").as_bytes())
    }

    fn path(self, reader: &Reader) -> PathBuf {
        reader.state_dir().with_file_name(self.file())
    }
}
