//! Hashes for comparing the stores of members: CRC-32C over the bytes that an etcd snapshot file
//! would contain, so they equal etcd's hashes for the same history. Every method blocks and reads
//! the whole history; writes continue.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_api::Error;

use super::marker;
use crate::backend::measured::MeasuredRow;
use crate::backend::persist::Persister;
use crate::base::types::RevisionKey;
use crate::mvcc::index::Visible;
use crate::mvcc::reader::Reader;
use crate::mvcc::view::{StateView, ViewRows};

/// Name of the bucket in which etcd keeps the rows. Each hash of the key space begins with this
/// name.
const KEY_BUCKET: &str = "key";
/// Longest wait until the persister has received the rows of a visible revision.
const HAND_OVER_MAX: Duration = Duration::from_secs(5);
/// Polling interval while waiting for the persister to receive the rows of a revision.
const HAND_OVER_POLL: Duration = Duration::from_millis(1);

/// Hash of the key space at a revision.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashKv {
    /// CRC-32C of the rows that are retained at the revision.
    pub hash: u32,
    /// The hashed revision.
    pub hash_revision: i64,
    /// The compaction revision at the time of hashing, or -1 if the store was never compacted. Only
    /// hashes with equal compaction revisions can be compared.
    pub compact_revision: i64,
}

impl Reader {
    /// Hashes the key space at `revision`, or at the newest revision if `revision` is 0. Blocking.
    ///
    /// # Errors
    /// `Compacted` below the compaction revision, `FutureRevision` above the newest; `Stopped` if
    /// this member is failing.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, Error> {
        self.hash_kv_with(revision, None)
    }

    /// Like [`Reader::hash_kv`], but includes the marker row: a row without a key that `etcdutl
    /// snapshot restore --bump-revision` leaves behind, and that only etcd members store. See the
    /// module `marker`.
    ///
    /// # Errors
    /// As [`Reader::hash_kv`].
    pub fn hash_kv_as_etcd(&self, revision: i64) -> Result<HashKv, Error> {
        let marker = marker::load(&self.state.storage.state_dir.path).map_err(|fatal| {
            tracing::error!(%fatal, "hashing the key space failed");
            Error::Stopped
        })?;
        self.hash_kv_with(revision, marker)
    }

    fn hash_kv_with(&self, revision: i64, marker: Option<i64>) -> Result<HashKv, Error> {
        loop {
            let persister = self.state.persister();
            let hashed = self.hash_rows(persister.clone(), revision, marker);
            // While this lock is held, the state cannot be replaced. If it was replaced during the
            // hashing, the result mixes two states: hash again.
            let _index = self.state.loaded_index();
            if Arc::ptr_eq(&persister, &self.state.persister()) {
                return hashed;
            }
        }
    }

    fn hash_rows(
        &self,
        persister: Arc<Persister>,
        revision: i64,
        marker: Option<i64>,
    ) -> Result<HashKv, Error> {
        let newest = self.revision();
        let revision = if revision == 0 { newest } else { revision };
        if revision > newest {
            return Err(Error::FutureRevision);
        }
        // The pin keeps the index entries that are visible at the revision. `ViewRows` also keeps
        // older rows on disk.
        let _pin = self.pin(revision)?;
        let until = Instant::now() + HAND_OVER_MAX;
        while persister.newest_revision() < revision {
            if Instant::now() > until {
                return Err(Error::Stopped);
            }
            std::thread::sleep(HAND_OVER_POLL);
        }
        let mut rows = ViewRows::new(persister, revision);
        let compacted = self.compacted();
        if revision < compacted {
            return Err(Error::Compacted);
        }
        let mut hashing = KeySpaceHash::begin(self, revision, compacted);
        rows.marker = marker;
        rows.verify(|rows| hashing.add(rows)).map_err(|fatal| {
            tracing::error!(%fatal, "hashing the key space failed");
            Error::Stopped
        })?;
        Ok(hashing.result())
    }

    /// Calls `read` with a view of everything applied so far, and returns the result of `read`
    /// together with the hash of the view's key space. `read` must pass each row of the view to its
    /// second argument once, in order. If a snapshot replaces the state in the meantime, `read` is
    /// called again. Blocking.
    ///
    /// # Errors
    /// `read` has failed, or the store was shut down.
    pub fn read_hashed<T>(
        &self,
        mut read: impl FnMut(StateView, &mut dyn FnMut(&[MeasuredRow])) -> io::Result<T>,
    ) -> io::Result<(T, HashKv)> {
        loop {
            let persister = self.state.persister();
            // The pin keeps the index entries that are visible at the revision.
            let (view, Some(_pin)) = StateView::pinned_for_etcd(&self.state)? else { continue };
            let compacted = view.tables.compacted().unwrap_or(-1);
            let mut hashing = KeySpaceHash::begin(self, view.revision, compacted);
            let result = read(view, &mut |rows| hashing.add(rows))?;
            // As in `hash_kv`, the result is only valid if the state was not replaced during the
            // read.
            let _index = self.state.loaded_index();
            if Arc::ptr_eq(&persister, &self.state.persister()) {
                return Ok((result, hashing.result()));
            }
        }
    }
}

/// An incremental hash of the key space, to which rows are added in order.
struct KeySpaceHash<'a> {
    reader: &'a Reader,
    result: HashKv,
    has_keys: bool,
}

impl<'a> KeySpaceHash<'a> {
    /// Starts a hash of the key space at `revision`. The caller must have pinned that revision.
    fn begin(reader: &'a Reader, revision: i64, compacted: i64) -> Self {
        let index = reader.state.loaded_index();
        let has_keys = index.iter().any(|entry| index.visible(entry, revision) != Visible::Absent);
        let hash = crc32c::crc32c(KEY_BUCKET.as_bytes());
        let result = HashKv { hash, hash_revision: revision, compact_revision: compacted };
        Self { reader, result, has_keys }
    }

    fn add(&mut self, rows: &[MeasuredRow]) {
        let HashKv { hash, hash_revision, compact_revision } = &mut self.result;
        let index = self.reader.state.loaded_index();
        for row in rows {
            let is_kept = || !self.has_keys || row.len == 0 || index.shows(row, *hash_revision);
            if is_hashed(row.key, row.tombstone, *compact_revision, is_kept) {
                *hash = row.append_to(*hash);
            }
        }
    }

    fn result(self) -> HashKv {
        self.result
    }
}

/// Whether the hash of the key space includes a row, by etcd's rules. `is_kept` returns whether a
/// compaction at the hashed revision would keep the row. `is_kept` is only called for rows up to
/// the revision of the last compaction, because etcd may not have removed them yet.
pub fn is_hashed(
    key: RevisionKey,
    tombstone: bool,
    compacted: i64,
    is_kept: impl FnOnce() -> bool,
) -> bool {
    let is_compacted_deletion = tombstone && key.main == compacted;
    !is_compacted_deletion && (key.main > compacted || is_kept())
}
