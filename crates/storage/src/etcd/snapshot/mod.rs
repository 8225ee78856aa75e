//! Snapshots of the whole state at one revision, in the format of an etcd database file. A snapshot
//! is neither copied to a file nor held in memory: a first pass over the rows plans the file, and a
//! second pass sends it. Every method here blocks.

mod bbolt;
mod content;

use std::io;

use bytes::Bytes;

use crate::base::types::{Fatal, Row};
use crate::mvcc::reader::Reader;
use crate::mvcc::view::StateView;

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

impl Reader {
    /// A snapshot file with everything applied so far. Blocking.
    ///
    /// # Errors
    /// The store was shut down.
    pub fn snapshot(&self) -> Result<SnapshotFile, Fatal> {
        let view = StateView::for_etcd(&self.state)?;
        let buckets = Buckets::new(&view.tables);
        SnapshotFile::new(view, &buckets)
    }
}

impl SnapshotFile {
    /// The file with these buckets and the rows of the view.
    pub(super) fn new(view: StateView, buckets: &Buckets) -> Result<Self, Fatal> {
        Self::watched(view, buckets, |_| Ok(()))
    }

    /// Like `new`, and calls `each` for all rows. Ends at its first error.
    pub(super) fn watched<E: From<Fatal>>(
        view: StateView,
        buckets: &Buckets,
        each: impl FnMut(&[Row]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let revision = view.revision;
        let layout = bbolt::FileLayout::new(&view.rows, buckets, each)?;
        let total_bytes = layout.total_bytes();
        let chunks = Box::new(layout.into_chunks(view.rows));
        Ok(Self { total_bytes, revision, chunks })
    }
}
