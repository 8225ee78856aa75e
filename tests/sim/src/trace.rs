//! The recorded trace of a run: its file system calls in the order in which the kernel carried them
//! out, with marks between them that tell what the run requested and what was acknowledged. A trace
//! can be saved to a file to reproduce a failed crash point. Paths are relative to the recorded
//! directory.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

/// One call that changed files or made data durable, or a mark.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Call {
    /// A directory was made.
    MakeDir(String),
    /// A new file was created. The number identifies the file from now on, even after a rename.
    Create(String, u32),
    /// Bytes were written at an offset.
    Write(u32, u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// The length of a file was set: it was truncated, or extended with zeros.
    SetLen(u32, u64),
    /// A hole was punched: offset and length.
    Punch(u32, u64, u64),
    /// `fsync` or `fdatasync` of a file.
    Sync(u32),
    /// `sync_file_range` of a file. It guarantees nothing after a power cut.
    SyncRange(u32),
    /// `fsync` of a directory.
    SyncDir(String),
    /// `sync` or `syncfs`, which sync everything.
    SyncAll,
    /// A file or directory was renamed within its directory.
    Rename(String, String),
    /// The name of a file was removed.
    Unlink(String),
    /// An empty directory was removed.
    RemoveDir(String),
    /// A line that the run wrote to its marks file, not a call of the storage.
    Mark(String),
}

impl Call {
    /// The name of this kind of call, for tables.
    pub fn kind(&self) -> &'static str {
        match self {
            Call::MakeDir(_) => "mkdir",
            Call::Create(..) => "create",
            Call::Write(..) => "write",
            Call::SetLen(..) => "set length",
            Call::Punch(..) => "punch hole",
            Call::Sync(_) => "sync of a file",
            Call::SyncRange(_) => "sync_file_range",
            Call::SyncDir(_) => "sync of a directory",
            Call::SyncAll => "sync of all",
            Call::Rename(..) => "rename",
            Call::Unlink(_) => "unlink",
            Call::RemoveDir(_) => "rmdir",
            Call::Mark(_) => "mark",
        }
    }

    /// A short description of the call, without the written bytes.
    pub fn summary(&self) -> String {
        match self {
            Call::Write(file, offset, bytes) => {
                format!("write {} bytes to file {file} at {offset}", bytes.len())
            }
            Call::SetLen(file, len) => format!("set length of file {file} to {len}"),
            Call::Punch(file, offset, len) => {
                format!("punch {len} bytes of file {file} at {offset}")
            }
            Call::Create(path, file) => format!("create {path} as file {file}"),
            Call::Sync(file) | Call::SyncRange(file) => format!("{} {file}", self.kind()),
            Call::Rename(from, to) => format!("rename {from} to {to}"),
            Call::MakeDir(path) | Call::SyncDir(path) => format!("{} {path}", self.kind()),
            Call::Unlink(path) | Call::RemoveDir(path) => format!("{} {path}", self.kind()),
            Call::Mark(text) => format!("mark {text:?}"),
            Call::SyncAll => self.kind().to_owned(),
        }
    }
}

/// Writes a trace to a file.
pub fn save(path: &Path, calls: &[Call]) -> io::Result<()> {
    let mut out = BufWriter::new(File::create(path)?);
    ciborium::into_writer(calls, &mut out).map_err(io::Error::other)?;
    out.flush()
}

/// Reads a trace from a file.
pub fn load(path: &Path) -> Result<Vec<Call>, String> {
    let read = |file| ciborium::from_reader(BufReader::new(file)).map_err(io::Error::other);
    let calls = File::open(path).and_then(read);
    calls.map_err(|error| format!("cannot read the trace {}: {error}", path.display()))
}
