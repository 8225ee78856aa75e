//! Reads the content of etcd's database: its rows and compactions, the summary that
//! `snapshot status` prints, and the hash of the key space. This module never writes to the
//! database.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use kelson_storage::Access;
use kelson_storage::hooks::{Timeout, append_row, is_hashed, parse_revision, parse_row};
use kelson_storage::{HashKv, LogId, RevisionKey, Row};
use rustix::fs::flock;

use super::EtcdFileError;
use super::bolt::{Bolt, BucketLocation};
use crate::last_writer::has_current_member;

/// Length of the digest at the end of a snapshot file.
const DIGEST_LEN: u64 = 32;
/// etcd's tools assume a digest if the file length divided by this number leaves a remainder of
/// `DIGEST_LEN`.
const SECTOR: u64 = 512;
/// Limit for indexes, terms and auth revisions in a file. No store reaches it, and later increments
/// cannot overflow.
pub(super) const COUNT_MAX: u64 = u64::MAX / 4;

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

/// Result of checking the digest at the end of a snapshot file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DigestCheck {
    /// The digest matches the file.
    Fits,
    /// There is no digest: the file was copied from a data directory.
    Missing,
    /// The digest does not match: the file is not what was saved.
    Differs {
        /// The digest at the end of the file.
        expected: [u8; 32],
        /// The digest computed from the file.
        found: [u8; 32],
    },
}

/// The compactions recorded in the database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Compactions {
    /// Revision of the compaction that is in force for readers.
    pub scheduled: Option<i64>,
    /// Revision of the last completed compaction.
    pub finished: Option<i64>,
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

/// Whether a file has the length of a saved snapshot, which no database of a member has.
pub(super) fn has_digest(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() % SECTOR == DIGEST_LEN)
}

/// Checks the digest at the end of a snapshot file. Reads the whole file.
///
/// # Errors
/// The file cannot be read.
pub fn check_digest(path: &Path) -> Result<DigestCheck, EtcdFileError> {
    let failed = |error| EtcdFileError::io("read", path, error);
    let mut file = File::open(path).map_err(|error| EtcdFileError::io("open", path, error))?;
    let bytes = file.metadata().map_err(failed)?.len();
    if bytes % SECTOR != DIGEST_LEN {
        return Ok(DigestCheck::Missing);
    }
    let mut hash = Context::new(&SHA256);
    let mut left = bytes - DIGEST_LEN;
    let mut buffer = vec![0; 1 << 20];
    while left > 0 {
        let wanted = usize::try_from(left).unwrap_or(buffer.len()).min(buffer.len());
        file.read_exact(&mut buffer[..wanted]).map_err(failed)?;
        hash.update(&buffer[..wanted]);
        left -= wanted as u64;
    }
    let mut expected = [0; DIGEST_LEN as usize];
    file.read_exact(&mut expected).map_err(failed)?;
    let found: [u8; 32] = hash.finish().as_ref().try_into().expect("SHA-256 has 32 bytes");
    Ok(if found == expected { DigestCheck::Fits } else { DigestCheck::Differs { expected, found } })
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
        let bolt = Bolt::open(path, file)?;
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

    /// Calls `each` for all rows in revision order.
    ///
    /// # Errors
    /// The file is damaged, or an error of `each`.
    pub fn for_each_row<E: From<EtcdFileError>>(
        &self,
        mut each: impl FnMut(Row) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut failure = None;
        let read = self.rows(|row| {
            let FileRow { key, tombstone, kv, .. } = row;
            each(Row { key, tombstone, kv: Bytes::copy_from_slice(kv) }).map_err(|error| {
                failure = Some(error);
                EtcdFileError::Unanswerable("the rows are not wanted")
            })
        });
        match failure {
            Some(error) => Err(error),
            None => Ok(read?),
        }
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
        self.hash_kv_in_steps(revision, &mut |_| Ok(()))
    }

    /// Like [`Database::hash_kv`]. Calls `after_read` with the number of bytes after each row, so
    /// that the caller can pause or stop.
    ///
    /// # Errors
    /// As above, or an error of `after_read`.
    pub fn hash_kv_in_steps(
        &self,
        revision: i64,
        after_read: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<HashKv, EtcdFileError> {
        let mut after_row = |row: &FileRow<'_>| {
            let read = after_read(row.kv.len() as u64);
            read.map_err(|error| EtcdFileError::io("read", self.path(), error))
        };
        let Compactions { scheduled, finished } = self.applied_and_compactions()?.1;
        let compacted = scheduled.max(finished).unwrap_or(-1);
        let mut newest = compacted.max(1);
        self.rows(|row| {
            newest = newest.max(row.key.main);
            after_row(&row)
        })?;
        let revision = if revision == 0 { newest } else { revision };
        if revision > newest {
            return Err(EtcdFileError::Unanswerable(
                "mvcc: required revision is a future revision",
            ));
        }
        if revision < compacted {
            return Err(EtcdFileError::Unanswerable("mvcc: required revision has been compacted"));
        }
        let visible_rows = self.visible_rows(revision, &mut after_row)?;
        let mut hash = crc32c::crc32c(b"key");
        self.rows(|row| {
            let is_kept = || visible_rows.is_empty() || visible_rows.contains(&row.key);
            if row.key.main <= revision && is_hashed(row.key, row.tombstone, compacted, is_kept) {
                hash = append_row(hash, row.key, row.tombstone, row.kv);
            }
            after_row(&row)
        })?;
        Ok(HashKv { hash, hash_revision: revision, compact_revision: compacted })
    }

    /// Revision keys of the rows that readers at a revision see.
    fn visible_rows(
        &self,
        revision: i64,
        after_row: &mut dyn FnMut(&FileRow<'_>) -> Result<(), EtcdFileError>,
    ) -> Result<HashSet<RevisionKey>, EtcdFileError> {
        let mut newest: HashMap<Vec<u8>, RevisionKey> = HashMap::new();
        self.rows(|row| {
            if row.key.main > revision {
                return Ok(());
            }
            // The row written by `--bump-revision` counts as a row with an empty key, as in etcd.
            let parsed = parse_row(row.kv).ok_or_else(|| self.bad_row(row.key))?;
            let key = &row.kv[parsed.key];
            if row.tombstone {
                newest.remove(key);
            } else {
                newest.insert(key.to_vec(), row.key);
            }
            after_row(&row)
        })?;
        Ok(newest.into_values().collect())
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
