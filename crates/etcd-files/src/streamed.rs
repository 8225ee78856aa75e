//! Checks a snapshot file that Kelson has written while its bytes pass, without storing the file.
//!
//! In such a file, the leaves of the rows come first and in order. Those leaves are checked and
//! hashed as they arrive. The remaining pages are kept in memory, and are read at the end like
//! those of any database. The tree of the rows must then lead to exactly the leaves that have
//! passed, so the result is the same as for a stored file.

use std::io;
use std::path::{Path, PathBuf};

use kelson_storage::HashKv;
use kelson_storage::hooks::parse_revision;

use super::EtcdFileError;
use super::bolt::{Bolt, PageHeader, PageSource, WalkChecks};
use super::database::Database;
use super::key_hash::KeyHash;
use super::snapshot::{FIRST_PAGE, PAGE};

const METAS_LEN: usize = FIRST_PAGE as usize * PAGE;

/// The pages of a file without the leaves of its rows.
#[derive(Debug, Default)]
struct KeptPages {
    metas: Vec<u8>,
    /// The pages after the leaves, and their offset in the file.
    rest: Vec<u8>,
    rest_at: u64,
}

impl PageSource for KeptPages {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let (bytes, at) = match offset.checked_sub(self.rest_at) {
            Some(at) => (&self.rest, at),
            None => (&self.metas, offset),
        };
        let found = bytes.get(at as usize..).and_then(|bytes| bytes.get(..buffer.len()));
        let misplaced = || io::Error::new(io::ErrorKind::InvalidData, "a page is out of place");
        buffer.copy_from_slice(found.ok_or_else(misplaced)?);
        Ok(())
    }
}

/// The check of one snapshot file.
pub struct StreamedSnapshot {
    path: PathBuf,
    /// The file as its meta pages describe it, once they have arrived.
    bolt: Option<Bolt>,
    kept: KeptPages,
    /// The bytes of a page that is not complete yet.
    pending: Vec<u8>,
    next_page: u64,
    /// The page numbers of the leaves that have passed.
    leaves: Vec<u64>,
    order: WalkChecks,
    compacted: i64,
    hash: KeyHash,
}

impl StreamedSnapshot {
    /// Starts a check that hashes the key space at `revision`. The rows come before the revision of
    /// the last compaction in the file, so the caller must know `compacted`. `path` is for errors.
    #[must_use]
    pub fn new(path: &Path, revision: i64, compacted: i64) -> Self {
        Self {
            path: path.to_owned(),
            bolt: None,
            kept: KeptPages { rest_at: METAS_LEN as u64, ..KeptPages::default() },
            pending: Vec::new(),
            next_page: FIRST_PAGE,
            leaves: Vec::new(),
            order: WalkChecks::new(0),
            compacted,
            hash: KeyHash::new(revision, compacted),
        }
    }

    /// Adds the next bytes of the file. Bytes after the last page are ignored.
    ///
    /// # Errors
    /// The file is damaged, or Kelson has not written it.
    pub fn add(&mut self, bytes: &[u8]) -> Result<(), EtcdFileError> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend_from_slice(bytes);
        let mut rest = pending.as_slice();
        while let Some(len) = self.take(rest)? {
            rest = &rest[len..];
        }
        let taken = pending.len() - rest.len();
        pending.drain(..taken);
        self.pending = pending;
        Ok(())
    }

    /// Processes the page at the start of `bytes`, and returns its length. Returns `None` if more
    /// bytes are needed.
    fn take(&mut self, bytes: &[u8]) -> Result<Option<usize>, EtcdFileError> {
        let Some(bolt) = &self.bolt else {
            let Some(metas) = bytes.get(..METAS_LEN) else { return Ok(None) };
            self.kept.metas = metas.to_vec();
            let only_metas = KeptPages { metas: metas.to_vec(), rest: Vec::new(), ..self.kept };
            self.bolt = Some(Bolt::on(&self.path, Box::new(only_metas), u64::MAX)?);
            return Ok(Some(METAS_LEN));
        };
        let number = self.next_page;
        if number * PAGE as u64 >= bolt.bytes() {
            return Ok(Some(bytes.len()).filter(|len| *len > 0));
        }
        let Some(first) = bytes.get(..PAGE) else { return Ok(None) };
        let PageHeader { pages, is_leaf } = bolt.header(number, first)?;
        let Some(page) = bytes.get(..pages as usize * PAGE) else { return Ok(None) };
        self.next_page += pages;
        let has_rows = is_leaf && Bolt::first_key(page).and_then(parse_revision).is_some();
        if !has_rows || !self.kept.rest.is_empty() {
            self.kept.rest.extend_from_slice(page);
            return Ok(Some(page.len()));
        }
        bolt.walk_leaf(number, page, &mut self.order, &mut |key, kv, is_bucket, _| {
            let row = parse_revision(key).filter(|_| !is_bucket);
            let is_row = row.is_some_and(|(at, tombstone)| self.hash.add(at, tombstone, kv));
            is_row.ok_or_else(|| bolt.damaged(number, "it has a pair that is not a row"))
        })?;
        self.leaves.push(number);
        self.kept.rest_at = self.next_page * PAGE as u64;
        Ok(Some(page.len()))
    }

    /// Reads all other buckets as a restore does, and returns the hash of the key space.
    ///
    /// # Errors
    /// The file is damaged or incomplete, or it has another compaction or lacks the revision.
    pub fn finish(self) -> Result<HashKv, EtcdFileError> {
        let first_kept = self.kept.rest_at / PAGE as u64;
        let len = self.kept.rest_at + self.kept.rest.len() as u64;
        let database = Database::on(Bolt::on(&self.path, Box::new(self.kept), len)?)?;
        if database.row_leaves_before(first_kept)? != self.leaves {
            return Err(database.invalid("key", b"", "its tree does not lead to its leaves"));
        }
        if database.metadata()?.compactions.in_force() != self.compacted {
            return Err(database.invalid("meta", b"", "it has another compaction than expected"));
        }
        self.hash.finish()
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kelson_api::Message;
    use kelson_api::mvccpb::KeyValue;
    use kelson_storage::{RevisionKey, Row};

    use super::*;
    use crate::database::Compactions;
    use crate::{DatabaseMetadata, SnapshotWriter};

    const COMPACTED: i64 = 100;

    fn write(path: &Path, rows: i64) -> Vec<u8> {
        let mut writer = SnapshotWriter::create(path).expect("creates");
        for main in 2..2 + rows {
            let key = Bytes::from(format!("key{}", main % 70));
            let value = Bytes::from(vec![7; (main * 37 % 9000) as usize]);
            let kv = KeyValue { key, value, mod_revision: main, ..KeyValue::default() };
            let kv = kv.encode_to_vec().into();
            let row = Row { key: RevisionKey { main, sub: 0 }, tombstone: main % 9 == 0, kv };
            writer.add(row).expect("writes");
        }
        let compactions = Compactions { scheduled: Some(COMPACTED), finished: None };
        writer.finish(DatabaseMetadata { compactions, ..Default::default() }).expect("writes");
        std::fs::read(path).expect("reads")
    }

    fn streamed(file: &[u8], step: usize) -> Result<HashKv, EtcdFileError> {
        let mut check = StreamedSnapshot::new(Path::new("stream"), 0, COMPACTED);
        file.chunks(step).try_for_each(|bytes| check.add(bytes))?;
        check.finish()
    }

    fn stored(path: &Path) -> Result<HashKv, EtcdFileError> {
        let database = Database::open(path)?;
        database.metadata().and_then(|_| database.hash_kv(0))
    }

    #[test]
    fn a_stream_has_the_hash_of_the_stored_file() {
        let temp = tempfile::tempdir().expect("a directory");
        for rows in [0, 1, 3, 130, 600] {
            let path = temp.path().join(rows.to_string());
            let file = write(&path, rows);
            for step in [100, PAGE, 1 << 20] {
                assert_eq!(streamed(&file, step).expect("sound"), stored(&path).expect("sound"));
            }
            assert!(streamed(&file[..file.len() - PAGE], PAGE).is_err(), "{rows} rows, cut off");
        }
    }

    #[test]
    fn a_stream_passes_only_if_the_stored_file_has_the_same_hash() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("db");
        let sound = write(&path, 40);
        let mut random = fastrand::Rng::with_seed(1);
        let mut refused = 0;
        for _ in 0..500 {
            let mut file = sound.clone();
            // The headers of pages and elements are at the start of a page.
            let at = random.usize(..file.len() / PAGE) * PAGE + random.usize(..64);
            file[at] ^= 1 << random.u8(..8);
            std::fs::write(&path, &file).expect("writes");
            match streamed(&file, 10_000) {
                Ok(hash) => assert_eq!(stored(&path).ok(), Some(hash), "byte {at}"),
                Err(_) => refused += 1,
            }
        }
        assert!(refused > 100, "{refused}");
    }
}
