//! Reads the content of etcd's database: its rows and compactions, the summary that
//! `snapshot status` prints, and the hash of the key space. This module never writes to the
//! database.

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender};
use std::time::Duration;

use bytes::Bytes;
use kelson_storage::Access;
use kelson_storage::hooks::{Timeout, parse_revision, parse_row};
use kelson_storage::{HashKv, LogId, RevisionKey, Row, pipeline};
use rustix::fs::flock;

use super::EtcdFileError;
use super::bolt::{Bolt, BucketLocation};
use super::digest::has_digest;
use super::key_hash::KeyHash;
use crate::last_writer::has_current_member;

/// Limit for indexes, terms and auth revisions in a file. No store reaches it, and later increments
/// cannot overflow.
pub(super) const COUNT_MAX: u64 = u64::MAX / 4;

/// The rows that are read ahead: this many batches, each of about `BATCH_BYTES`.
const BATCHES_AHEAD: usize = 4;
const BATCH_BYTES: usize = 256 << 10;

/// How long to wait for another process to release the file.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(1);
/// Pause between two attempts to lock it.
const LOCK_RETRY: Duration = Duration::from_millis(10);

/// An open database.
#[derive(Debug)]
pub struct Database {
    bolt: Bolt,
    buckets: BTreeMap<Vec<u8>, BucketLocation>,
}

/// The output of `etcdutl snapshot status`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DatabaseStatus {
    /// CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// Revision of the last row.
    pub revision: i64,
    /// Number of keys that are not deleted.
    pub total_key: u64,
    /// Size of the database without the digest. Unit: bytes.
    pub total_size: u64,
    /// `storageVersion`; empty before etcd 3.6.
    pub version: String,
}

/// The compactions recorded in the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Compactions {
    /// Revision of the compaction that is in force for readers.
    pub scheduled: Option<i64>,
    /// Revision of the last completed compaction.
    pub finished: Option<i64>,
}

impl Compactions {
    /// The revision up to which readers find the history compacted, or -1.
    pub(super) fn in_force(self) -> i64 {
        self.scheduled.max(self.finished).unwrap_or(-1)
    }
}

/// A row as stored in the file.
#[derive(Debug)]
pub(super) struct FileRow<'a> {
    pub(super) key: RevisionKey,
    pub(super) tombstone: bool,
    /// Encoded `KeyValue`; empty in the row that `--bump-revision` writes.
    pub(super) kv: &'a [u8],
    /// Estimated share of all rows that come before this one, from 0 to 1.
    pub(super) passed: f64,
}

impl Database {
    /// Opens a database for reading.
    ///
    /// # Errors
    /// The file is not a bbolt file, or the pages of its bucket list are damaged. All other pages
    /// are only checked when they are read. `NotCurrent` for the file of a member that runs Kelson.
    pub fn open(path: &Path) -> Result<Self, EtcdFileError> {
        let file = File::open(path).map_err(|error| EtcdFileError::io("open", path, error))?;
        let real = path.canonicalize().unwrap_or_default();
        let member_dir = real.parent().filter(|dir| dir.ends_with("snap")).and_then(Path::parent);
        let is_kelsons =
            member_dir.is_some_and(|dir| !matches!(has_current_member(dir), Ok(false)));
        let not_current = || EtcdFileError::NotCurrent { path: path.to_owned() };
        if is_kelsons && !has_digest(path) {
            return Err(not_current());
        }
        let database = Self::read(path, file)?;
        if database.is_stand_in() { Err(not_current()) } else { Ok(database) }
    }

    /// Whether this is the file that only holds the place of the database within a rollback window.
    #[must_use]
    pub fn is_stand_in(&self) -> bool {
        self.buckets.contains_key(super::stand_in::BUCKET.as_bytes())
    }

    /// Visits each page that holds a pair.
    pub(super) fn check_pages(&self) -> Result<(), EtcdFileError> {
        self.buckets.values().try_for_each(|bucket| self.bolt.for_each(bucket, |_, _| Ok(())))
    }

    /// Whether it has no row. A damaged one may have some.
    pub(super) fn is_empty(&self) -> bool {
        self.pairs("key", |_, _| Err(EtcdFileError::Unanswerable("it has a row"))).is_ok()
    }

    /// As [`Database::open`], but locks the file, so that neither etcd nor another Kelson can use it
    /// while it is open. Waits a second for a process that is about to end. It may be a stand-in.
    ///
    /// # Errors
    /// As above; `InUse` if another process is running on it.
    pub fn open_locked(path: &Path) -> Result<Self, EtcdFileError> {
        Self::open_locked_for(path, Access::Write)
    }

    /// As [`Self::open_locked`]. Nothing is written with either access, but readers share their lock.
    pub(crate) fn open_locked_for(path: &Path, access: Access) -> Result<Self, EtcdFileError> {
        let file = access.open(path);
        let file = file.map_err(|error| EtcdFileError::io("open", path, error))?;
        // Nothing is read before the file is locked, because each commit of etcd moves the root and
        // lets etcd write to the old pages.
        let mut timeout = Timeout::new(LOCK_WAIT_MAX, LOCK_RETRY);
        loop {
            match flock(&file, access.lock()) {
                Ok(()) => return Self::read(path, file),
                Err(rustix::io::Errno::WOULDBLOCK) if !timeout.is_over() => {
                    std::thread::sleep(LOCK_RETRY);
                }
                Err(rustix::io::Errno::WOULDBLOCK) => {
                    return Err(EtcdFileError::InUse { path: path.to_owned() });
                }
                Err(error) => return Err(EtcdFileError::io("lock", path, error.into())),
            }
        }
    }

    pub(super) fn read(path: &Path, file: File) -> Result<Self, EtcdFileError> {
        Self::on(Bolt::open(path, file)?)
    }

    pub(super) fn on(bolt: Bolt) -> Result<Self, EtcdFileError> {
        let buckets = bolt.buckets()?;
        Ok(Self { bolt, buckets })
    }

    /// The file.
    pub fn path(&self) -> &Path {
        self.bolt.path()
    }

    pub(super) fn invalid(
        &self,
        bucket: &str,
        key: &[u8],
        reason: impl Into<String>,
    ) -> EtcdFileError {
        EtcdFileError::Content {
            path: self.bolt.path().to_owned(),
            bucket: bucket.to_owned(),
            key: key.escape_ascii().to_string(),
            reason: reason.into(),
        }
    }

    /// Calls `each` for all pairs of a bucket in key order; does nothing if the bucket is missing.
    pub(super) fn pairs(
        &self,
        bucket: &str,
        each: impl FnMut(&[u8], &[u8]) -> Result<(), EtcdFileError>,
    ) -> Result<(), EtcdFileError> {
        match self.buckets.get(bucket.as_bytes()) {
            Some(found) => self.bolt.for_each(found, each),
            None => Ok(()),
        }
    }

    /// Calls `each` for all rows in revision order.
    pub(super) fn rows(
        &self,
        mut each: impl FnMut(FileRow<'_>) -> Result<(), EtcdFileError>,
    ) -> Result<(), EtcdFileError> {
        let Some(bucket) = self.buckets.get(b"key".as_slice()) else { return Ok(()) };
        self.bolt.for_each_with_share(bucket, |key, kv, passed| {
            let parsed = parse_revision(key);
            let (revision, tombstone) =
                parsed.ok_or_else(|| self.invalid("key", key, "it is not a revision"))?;
            each(FileRow { key: revision, tombstone, kv, passed })
        })
    }

    /// Whether a row has a key and a value that pass the test. Reads no further than that row.
    ///
    /// # Errors
    /// The file is damaged.
    pub fn has_row(&self, test: impl Fn(&[u8], &[u8]) -> bool) -> Result<bool, EtcdFileError> {
        let mut is_found = false;
        let read = self.rows(|FileRow { kv, .. }| {
            is_found = parse_row(kv).is_some_and(|row| test(&kv[row.key], &kv[row.value]));
            if is_found { Err(EtcdFileError::Unanswerable("a row has passed")) } else { Ok(()) }
        });
        if is_found { Ok(true) } else { read.map(|()| false) }
    }

    /// Calls `each` for all rows in revision order. Another thread reads ahead.
    ///
    /// # Errors
    /// The file is damaged, or an error of `each`.
    pub fn for_each_row<E: From<EtcdFileError>>(
        &self,
        each: impl FnMut(Row) -> Result<(), E>,
    ) -> Result<(), E> {
        let consume =
            |batches: Receiver<Vec<Row>>| batches.into_iter().flatten().try_for_each(each);
        let ended = pipeline("row-reader", BATCHES_AHEAD, |to| self.send_rows(&to), consume);
        let (read, consumed) =
            ended.map_err(|error| EtcdFileError::io("read", self.path(), error))?;
        consumed?;
        Ok(read?)
    }

    /// Sends all rows in batches. Ends early if nobody receives them.
    fn send_rows(&self, batches: &SyncSender<Vec<Row>>) -> Result<(), EtcdFileError> {
        let unwanted = |_| EtcdFileError::Unanswerable("the rows are not wanted");
        let mut batch = Vec::new();
        let mut bytes = 0;
        let read = self.rows(|FileRow { key, tombstone, kv, .. }| {
            batch.push(Row { key, tombstone, kv: Bytes::copy_from_slice(kv) });
            bytes += size_of::<Row>() + kv.len();
            if bytes >= BATCH_BYTES {
                bytes = 0;
                batches.send(std::mem::take(&mut batch)).map_err(unwanted)?;
            }
            Ok(())
        });
        batches.send(batch).map_err(unwanted)?;
        read
    }

    /// Computes the summary. Reads the whole file, and keeps every key that is not deleted in
    /// memory.
    ///
    /// # Errors
    /// The file is damaged, or it is not a database of etcd.
    pub fn status(&self) -> Result<DatabaseStatus, EtcdFileError> {
        let mut status = DatabaseStatus {
            hash: 0,
            revision: 0,
            total_key: 0,
            total_size: self.bolt.bytes(),
            version: String::new(),
        };
        if !self.buckets.contains_key(b"meta".as_slice()) {
            return Err(self.invalid(
                "meta",
                b"",
                "the bucket is missing, so this is not a database of etcd",
            ));
        }
        let mut live = HashSet::new();
        let mut hash = 0;
        for (name, bucket) in &self.buckets {
            hash = crc32c::crc32c_append(hash, name);
            let is_rows = name == b"key";
            self.bolt.for_each(bucket, |key, value| {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
                if is_rows {
                    let parsed = parse_revision(key);
                    let (revision, tombstone) =
                        parsed.ok_or_else(|| self.invalid("key", key, "it is not a revision"))?;
                    let malformed = || self.invalid("key", key, "it is not a key-value record");
                    let parsed = parse_row(value).ok_or_else(malformed)?;
                    let key = &value[parsed.key];
                    status.revision = revision.main;
                    match tombstone {
                        true => live.remove(key),
                        false => live.insert(key.to_vec()),
                    };
                } else if name == b"meta" && key == b"storageVersion" {
                    status.version = String::from_utf8_lossy(value).into_owned();
                }
                Ok(())
            })?;
        }
        status.hash = hash;
        status.total_key = live.len() as u64;
        Ok(status)
    }

    /// The hash of the key space at a revision, as etcd computes it. 0 = the newest revision.
    ///
    /// # Errors
    /// The file is damaged, or the revision is compacted or in the future.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, EtcdFileError> {
        let mut hash = KeyHash::new(revision, self.applied_and_compactions()?.1.in_force());
        self.rows(|row| {
            hash.add(row.key, row.tombstone, row.kv).ok_or_else(|| self.bad_row(row.key))
        })?;
        hash.finish()
    }

    /// See [`Bolt::pages_before`].
    pub(super) fn row_leaves_before(&self, end: u64) -> Result<Vec<u64>, EtcdFileError> {
        let rows = self.buckets.get(b"key".as_slice());
        rows.map_or(Ok(Vec::new()), |rows| self.bolt.pages_before(rows, end))
    }

    pub(super) fn bad_row(&self, key: RevisionKey) -> EtcdFileError {
        let key = format!("{}_{}", key.main, key.sub);
        self.invalid("key", key.as_bytes(), "it is not a key-value record")
    }

    /// The last applied entry, and the compactions.
    pub(super) fn applied_and_compactions(&self) -> Result<(LogId, Compactions), EtcdFileError> {
        let mut applied = LogId::default();
        let mut compactions = Compactions::default();
        self.pairs("meta", |key, value| {
            let number = || {
                count(value).ok_or_else(|| self.invalid("meta", key, "it is not a valid number"))
            };
            let revision = || {
                let parsed = parse_revision(value).map(|(revision, _)| revision.main);
                parsed.map(Some).ok_or_else(|| self.invalid("meta", key, "it is not a revision"))
            };
            match key {
                b"consistent_index" => applied.index = number()?,
                b"term" => applied.term = number()?,
                b"scheduledCompactRev" => compactions.scheduled = revision()?,
                b"finishedCompactRev" => compactions.finished = revision()?,
                _ => {}
            }
            Ok(())
        })?;
        Ok((applied, compactions))
    }
}

/// Decodes eight bytes as a number. `None` if the number is above `COUNT_MAX`.
pub(super) fn count(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().map(u64::from_be_bytes).ok().filter(|count| *count <= COUNT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_read_before_the_file_is_locked() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("db");
        // Pages that a running etcd is writing may look like damage.
        std::fs::write(&path, "half a page").expect("writes");
        let etcd = File::open(&path).expect("opens");
        flock(&etcd, Access::Write.lock()).expect("nobody else uses it");
        let refused = Database::open_locked(&path).expect_err("etcd uses it");
        assert!(matches!(refused, EtcdFileError::InUse { .. }), "{refused}");
    }

    /// Two processes that take over the same files would build the new member in the same place.
    #[test]
    fn a_file_is_locked_against_a_second_kelson_too() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().join("db");
        // An empty leaf page: there are no buckets.
        let page = [0, 0, 0, 0, 0, 0, 0, 0, 2, 0];
        std::fs::write(&path, crate::bolt::with_valid_meta(&page)).expect("writes");
        let _first = Database::open_locked(&path).expect("nobody else uses it");
        let refused = Database::open_locked(&path).expect_err("the first one uses it");
        assert!(matches!(refused, EtcdFileError::InUse { .. }), "{refused}");
    }
}
