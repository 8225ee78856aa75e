//! Numbers that a member keeps about its move from etcd and back, each in a file of its own in `member`.
//! They are no part of the state: other members do not get them, and a member starts without them.

use std::path::PathBuf;
use std::{fs, io};

use crate::backend::dir::replace_file;
use crate::base::error::OpenError;
use crate::mvcc::maintenance::StoreMaintenance;
use crate::mvcc::reader::Reader;

/// What a number says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Note {
    /// A majority has confirmed the keys of the state whose hash chain begins at this index.
    Compared,
    /// The `--quota-backend-bytes` of the last start; 0 = none was given.
    Quota,
}

impl Note {
    pub(super) fn file(self) -> &'static str {
        match self {
            Self::Compared => "compared",
            Self::Quota => "quota",
        }
    }
}

impl Reader {
    /// The number; `None` if it was never written, or is no number. Blocking.
    ///
    /// # Errors
    /// Its file cannot be read.
    pub fn note(&self, note: Note) -> Result<Option<i64>, OpenError> {
        let path = self.note_path(note);
        match fs::read(&path) {
            Ok(bytes) => Ok(String::from_utf8_lossy(&bytes).trim().parse().ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(OpenError::unread("read", &path, error)),
        }
    }

    fn note_path(&self, note: Note) -> PathBuf {
        self.state.storage.state_dir.path.with_file_name(note.file())
    }
}

impl StoreMaintenance {
    /// Writes the number, unless its file has it. Blocking.
    ///
    /// # Errors
    /// Its file cannot be written.
    pub fn keep_note(&self, note: Note, number: i64) -> Result<(), OpenError> {
        let reader = self.reader();
        if reader.note(note).is_ok_and(|kept| kept == Some(number)) {
            return Ok(());
        }
        replace_file(&reader.note_path(note), format!("{number}\n").as_bytes())
    }
}
