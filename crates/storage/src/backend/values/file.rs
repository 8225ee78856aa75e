//! A single value file, which consists of a header with a compression dictionary, followed by
//! entries. Like the tree, a value file changes on disk only at a flush, and new entries are
//! buffered in memory until then.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::backend::pointer::Location;
use crate::base::access::Access;
use crate::base::address::SharedFile;
use crate::base::compressed::{CompressedValue, DICTIONARY_MAX, Dictionary};
use crate::base::handle::Handle;

const MAGIC: &[u8; 8] = b"KELSONV1";
/// The length of a file's fixed header: the magic bytes, and the length and checksum of the
/// dictionary.
const HEAD_LEN: usize = 16;
/// The length of an entry's header, which holds the length of the key, and the stored and
/// uncompressed lengths of the value.
const ENTRY_HEAD_LEN: usize = 9;
/// The maximum length of a row's key in the database. Unit: bytes.
const KEY_MAX: usize = 19;

/// An open value file, which any number of threads can read concurrently.
pub(super) struct ValueFile {
    number: u64,
    path: PathBuf,
    pub(super) shared: Arc<SharedFile>,
    /// The number of bytes on disk. The buffered bytes in `tail` follow at this offset.
    written: u64,
    tail: Vec<u8>,
}

/// An entry of a file, whether or not a row still points to it.
pub(super) struct Entry {
    pub(super) key: Vec<u8>,
    pub(super) location: Location,
}

impl Entry {
    /// Position of the next entry.
    pub(super) fn end(&self) -> u64 {
        self.location.offset + u64::from(self.location.stored_len)
    }
}

/// Number of bytes that an entry takes in its file.
pub(super) fn entry_len(key: &[u8], location: Location) -> u64 {
    (ENTRY_HEAD_LEN + key.len()) as u64 + u64::from(location.stored_len)
}

pub(super) fn path_of(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:016x}"))
}

impl ValueFile {
    /// Creates a new value file in memory. The next flush creates the file on disk.
    pub(super) fn new(dir: &Path, number: u64, dictionary: &[u8]) -> Self {
        let len = dictionary.len() as u32;
        let sum = crc32c::crc32c(dictionary);
        let tail = [MAGIC.as_slice(), &len.to_le_bytes(), &sum.to_le_bytes(), dictionary].concat();
        let path = path_of(dir, number);
        Self { number, path, shared: Arc::default(), written: 0, tail }
    }

    /// Opens an existing value file whose length was `len` at the last completed flush.
    pub(super) fn open(dir: &Path, number: u64, len: u64, access: Access) -> io::Result<Self> {
        let path = path_of(dir, number);
        let file = access.open(&path)?;
        let found = file.metadata()?.len();
        if found < len {
            return Err(damaged(&format!("it has {found} of {len} bytes")));
        }
        let shared = Arc::new(SharedFile {
            handle: Handle::new(file, access).into(),
            ..SharedFile::default()
        });
        Ok(Self { number, path, shared, written: len, tail: Vec::new() })
    }

    pub(super) fn len(&self) -> u64 {
        self.written + self.tail.len() as u64
    }

    /// Reserves buffer capacity for entries whose values have these stored lengths.
    pub(super) fn reserve(&mut self, lens: impl Iterator<Item = usize>) {
        self.tail.reserve(lens.map(|len| ENTRY_HEAD_LEN + KEY_MAX + len).sum());
    }

    /// Adds an entry whose value has `len` bytes before compression.
    pub(super) fn append(&mut self, key: &[u8], stored: &[u8], len: usize) -> Location {
        let number = |len: usize| u32::try_from(len).expect("no row has 4 GiB");
        let stored_len = number(stored.len());
        let len = number(len);
        self.tail.push(u8::try_from(key.len()).expect("the key of a row is short"));
        self.tail.extend_from_slice(&stored_len.to_le_bytes());
        self.tail.extend_from_slice(&len.to_le_bytes());
        self.tail.extend_from_slice(key);
        let offset = self.len();
        self.tail.extend_from_slice(stored);
        Location { file: self.number, offset, stored_len, len }
    }

    /// Writes and syncs the buffered entries, while other threads may continue to read. Returns the
    /// open file if this call created it; the directory is not synced. The caller must call
    /// [`Self::mark_written`] afterwards.
    pub(super) fn write_tail(&self) -> io::Result<Option<File>> {
        let write = |file: &File| {
            file.write_all_at(&self.tail, self.written)?;
            file.sync_data()
        };
        if let Some(file) = self.shared.handle.get() {
            return file.with(&self.path, write).map(|()| None);
        }
        let mut options = File::options();
        let file = options.read(true).write(true).create_new(true).mode(0o600).open(&self.path)?;
        write(&file).map(|()| Some(file))
    }

    /// Returns true if the file exists only in memory, because no flush has created it yet.
    pub(super) fn is_new(&self) -> bool {
        self.shared.handle.get().is_none()
    }

    pub(super) fn has_tail(&self) -> bool {
        !self.tail.is_empty()
    }

    /// Drops the buffered entries after `write_tail` has written them to disk, and returns their
    /// length.
    pub(super) fn mark_written(&mut self, created: Option<File>) -> u64 {
        if let Some(file) = created {
            self.shared.handle.get_or_init(|| Handle::new(file, Access::Write));
        }
        let len = std::mem::take(&mut self.tail).len() as u64;
        self.written += len;
        len
    }

    /// Truncates the file to its recorded length, which removes any bytes that an interrupted flush
    /// has appended.
    pub(super) fn truncate(&self) -> io::Result<()> {
        match self.shared.handle.get() {
            Some(file) if self.path.metadata()?.len() > self.written => {
                file.with(&self.path, |file| file.set_len(self.written))
            }
            _ => Ok(()),
        }
    }

    /// Appends the `len` bytes at `offset` to `out`. The range must be entirely on disk or entirely
    /// in the buffer, which is true of every entry.
    fn read(&self, offset: u64, len: usize, out: &mut Vec<u8>) -> io::Result<()> {
        let end = offset.saturating_add(len as u64);
        match self.shared.handle.get() {
            Some(file) if end <= self.written => {
                let start = out.len();
                out.resize(start + len, 0);
                file.with(&self.path, |file| file.read_exact_at(&mut out[start..], offset))
            }
            _ if offset >= self.written && end <= self.len() => {
                out.extend_from_slice(&self.tail[(offset - self.written) as usize..][..len]);
                Ok(())
            }
            _ => Err(damaged(&format!("it has no {len} bytes at {offset}"))),
        }
    }

    pub(super) fn dictionary(&self) -> io::Result<&Arc<Dictionary>> {
        if let Some(dictionary) = self.shared.dictionary.get() {
            return Ok(dictionary);
        }
        let mut head = Vec::new();
        let mut dictionary = Vec::new();
        self.read(0, HEAD_LEN, &mut head)?;
        let len = (number_at(&head, 8) as usize).min(DICTIONARY_MAX);
        self.read(HEAD_LEN as u64, len, &mut dictionary)?;
        if !head.starts_with(MAGIC) || number_at(&head, 12) != crc32c::crc32c(&dictionary) {
            return Err(damaged("its head has a wrong checksum"));
        }
        Ok(self.shared.dictionary.get_or_init(|| Dictionary::new(dictionary)))
    }

    /// Position of the first entry.
    pub(super) fn first_entry(&self) -> io::Result<u64> {
        Ok((HEAD_LEN + self.dictionary()?.bytes.len()) as u64)
    }

    /// Reads the entry at offset `at`. Returns `None` at the end of the file, or if the bytes there
    /// are not a valid entry. An entry's header has no checksum, so the result can be trusted only
    /// if a pointer in the tree matches it.
    pub(super) fn entry(&self, at: u64) -> io::Result<Option<Entry>> {
        let end = if at < self.written { self.written } else { self.len() };
        let len = end.saturating_sub(at).min((ENTRY_HEAD_LEN + KEY_MAX) as u64) as usize;
        if len <= ENTRY_HEAD_LEN {
            return Ok(None);
        }
        let mut head = Vec::new();
        self.read(at, len, &mut head)?;
        let Some(key) = head[ENTRY_HEAD_LEN..].get(..usize::from(head[0])) else { return Ok(None) };
        let stored_len = number_at(&head, 1);
        let len = number_at(&head, 5);
        let offset = at + (ENTRY_HEAD_LEN + key.len()) as u64;
        let location = Location { file: self.number, offset, stored_len, len };
        Ok(Some(Entry { key: key.to_vec(), location }).filter(|entry| entry.end() <= end))
    }

    /// Appends the decompressed value to `out`.
    pub(super) fn read_value(&self, location: Location, out: &mut Vec<u8>) -> io::Result<()> {
        let Location { offset, stored_len, len, .. } = location;
        if stored_len >= len {
            return self.read(offset, len as usize, out);
        }
        match self.read_compressed(location)?.decompress(out) {
            true => Ok(()),
            false => Err(damaged(&format!("the value at {offset} cannot be decompressed"))),
        }
    }

    /// Reads a compressed value without decompressing it. Only the file's dictionary is verified,
    /// not the value.
    pub(super) fn read_compressed(&self, location: Location) -> io::Result<CompressedValue> {
        let mut bytes = Vec::with_capacity(location.stored_len.min(1 << 20) as usize);
        self.read(location.offset, location.stored_len as usize, &mut bytes)?;
        let dictionary = self.dictionary()?.clone();
        Ok(CompressedValue { bytes: bytes.into(), len: location.len, dictionary })
    }
}

fn number_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(*bytes[at..].first_chunk().expect("the caller has read the whole head"))
}

pub(super) fn damaged(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Body of the fuzz target, which reads arbitrary bytes as a value file. The second attempt uses a
/// valid header, so that the input also reaches zstd and the decoder of entries.
pub(super) fn fuzz(data: &[u8]) {
    let mut file = ValueFile::new(Path::new(""), 1, &[]);
    file.tail = data.to_vec();
    let _ = file.first_entry();
    let Some(rest) = data.get(HEAD_LEN..) else { return };
    let len = (number_at(data, 8) as usize).min(DICTIONARY_MAX).min(rest.len());
    let mut file = ValueFile::new(Path::new(""), 1, &rest[..len]);
    file.tail.extend_from_slice(&rest[len..]);
    let mut at = file.first_entry().expect("the head is right");
    while let Some(entry) = file.entry(at).expect("it is in memory") {
        assert!(entry.end() > at);
        at = entry.end();
        // Skip huge lengths. A member uses only lengths from a pointer, where a checksum protects
        // them.
        if entry.location.len < 1 << 20 {
            let _ = file.read_value(entry.location, &mut Vec::new());
        }
    }
}
