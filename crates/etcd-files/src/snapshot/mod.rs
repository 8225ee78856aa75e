//! Snapshots of the whole state at one revision, in the format of an etcd database file. A snapshot
//! is neither copied to a file nor held in memory: a first pass over the rows plans the file, and a
//! second pass sends it. Every method here blocks.

mod bbolt;
mod content;

use std::io;

use bytes::Bytes;
use kelson_storage::hooks::{MeasuredRow, StateView};
use kelson_storage::{Fatal, HashKv, Position, Reader};

pub(crate) use bbolt::{FIRST_PAGE, PAGE, RowPages, file_of};
pub use content::storage_version;
pub(crate) use content::{Buckets, KEY_BUCKET, is_left_out_of_hash, member_json};

/// The content of a snapshot file, without the digest that tools expect at its end.
pub struct SnapshotFile {
    /// Exact size of all chunks together. Unit: bytes.
    pub total_bytes: u64,
    /// The store revision that the file contains.
    pub revision: i64,
    /// The content, in order. Blocking. After an error there are no more chunks.
    pub chunks: Box<dyn Iterator<Item = io::Result<Bytes>> + Send>,
}

impl SnapshotFile {
    /// A snapshot file with everything applied so far. Blocking.
    ///
    /// # Errors
    /// The store was shut down.
    pub fn of(reader: &Reader) -> Result<Self, Fatal> {
        let view = reader.view()?;
        let buckets = Buckets::new(&view.tables);
        Self::new(view, &buckets)
    }

    /// As [`Self::of`], with the hash of its key space and its position. Calls `after_read` with the number of
    /// bytes after each step of the first pass, so that the caller can pause or stop. The first pass takes the
    /// hash from stored checksums, and the second pass verifies each value against those. Blocking.
    ///
    /// # Errors
    /// An error of `after_read`, or the store was shut down.
    pub fn hashed(
        reader: &Reader,
        mut after_read: impl FnMut(u64) -> io::Result<()>,
    ) -> io::Result<(Self, HashKv, Position)> {
        let ((file, at), hash) = reader.read_hashed(|view, add_to_hash| {
            let buckets = Buckets::new(&view.tables);
            let at = Position { revision: view.revision, entry: view.tables.applied.index };
            let file = Self::watched(view, &buckets, |rows| {
                add_to_hash(rows);
                after_read(rows.iter().map(|row| row.len as u64).sum())
            })?;
            Ok((file, at))
        })?;
        Ok((file, hash, at))
    }

    /// The file with these buckets and the rows of the view.
    pub(super) fn new(view: StateView, buckets: &Buckets) -> Result<Self, Fatal> {
        Self::watched(view, buckets, |_| Ok(()))
    }

    /// Like `new`, and calls `each` for all rows. Ends at its first error.
    pub(super) fn watched<E: From<Fatal>>(
        view: StateView,
        buckets: &Buckets,
        each: impl FnMut(&[MeasuredRow]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let revision = view.revision;
        let layout = bbolt::FileLayout::new(&view.rows, buckets, each)?;
        let total_bytes = layout.total_bytes();
        let chunks = Box::new(layout.into_chunks(view.rows));
        Ok(Self { total_bytes, revision, chunks })
    }
}

/// Hashes everything that a snapshot file would contain, except values that differ between members. Blocking.
///
/// # Errors
/// The store was shut down.
pub fn database_hash(reader: &Reader) -> Result<u32, Fatal> {
    let view = reader.view()?;
    let mut hash = 0;
    for (name, pairs) in &Buckets::new(&view.tables).0 {
        hash = crc32c::crc32c_append(hash, name.as_bytes());
        if *name == KEY_BUCKET {
            view.rows.verify(|rows| rows.iter().for_each(|row| hash = row.append_to(hash)))?;
        }
        for (key, value) in pairs.iter().filter(|(key, _)| !is_left_out_of_hash(name, key)) {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
        }
    }
    Ok(hash)
}
