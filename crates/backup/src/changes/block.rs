//! The format of change files. Each block holds everything that has changed since the previous
//! block. A file is a plain sequence of blocks, so that files can be concatenated.

use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::authpb::{Role, User};
use kelson_storage::{Position, Reader, Row, TableChange};

use super::current_timeline::CurrentTimeline;
use crate::error::BackupError;
use crate::streams::sha256;
use crate::utc::UtcTime;

/// The first bytes of a block. The last of them is the version of the format.
const MAGIC: &[u8; 8] = b"KELSONC1";
/// Length of the magic, two sizes and the SHA-256 of what follows them.
const HEADER_LEN: usize = 8 + 8 + 8 + 32;
/// Largest block that is read. A revision is never split, and one deletion may be about all keys.
const BYTES_MAX: u64 = 1 << 33;
/// Level of the compression, as for backups.
const LEVEL: i32 = 3;

/// The changes of some revisions.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Block {
    /// Id of the cluster, in hexadecimal digits.
    #[prost(string, tag = "1")]
    pub cluster_id: String,
    /// Id of the data directory of the member that wrote the block.
    #[prost(string, tag = "2")]
    pub data_dir: String,
    /// The revision before the first one.
    #[prost(int64, tag = "3")]
    pub after: i64,
    /// The last revision. If it is `after`, the block has only times, leases and users.
    #[prost(int64, tag = "4")]
    pub last: i64,
    /// When which revision was the newest one, by ascending revision.
    #[prost(message, repeated, tag = "5")]
    pub marks: Vec<TimeIndexEntry>,
    /// The compaction revision after the last revision; -1 = never compacted.
    #[prost(int64, tag = "6")]
    pub compacted: i64,
    /// Only format version 1 has written this, in place of `tables`. `None`: as before.
    #[prost(message, optional, tag = "7")]
    pub leases: Option<LeaseChanges>,
    /// As `leases`.
    #[prost(message, optional, tag = "8")]
    pub users: Option<Users>,
    /// By ascending revision.
    #[prost(message, repeated, tag = "9")]
    pub rows: Vec<ChangedRow>,
    /// With `after`, the position before the block.
    #[prost(uint64, tag = "10")]
    pub after_entry: u64,
    /// With `last`, the position at its end.
    #[prost(uint64, tag = "11")]
    pub last_entry: u64,
    /// The changes of leases, users and roles, by ascending position.
    #[prost(message, repeated, tag = "12")]
    pub tables: Vec<TableChange>,
    /// What its writer had before the block.
    #[prost(message, optional, tag = "13")]
    pub after_seal: Option<StateDigest>,
    /// What its writer had at its end.
    #[prost(message, optional, tag = "14")]
    pub last_seal: Option<StateDigest>,
}

/// Digests that tell whether two members had the same state at a position.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct StateDigest {
    /// Of the rows of its revision; `None` if a compaction may have removed some.
    #[prost(fixed64, optional, tag = "1")]
    pub rows: Option<u64>,
    /// Of leases, users and roles.
    #[prost(fixed64, tag = "2")]
    pub tables: u64,
    /// The hash chain of the log, which covers all earlier changes; `None` if the writer lacks it for this entry.
    #[prost(fixed64, optional, tag = "3")]
    pub log: Option<u64>,
    /// The entry after which that chain begins.
    #[prost(uint64, tag = "4")]
    pub log_since: u64,
    /// Identifies the last request in the Raft log, and thereby all before it. Unlike `log`, a member
    /// still knows it after a restart.
    #[prost(fixed64, optional, tag = "5")]
    pub request: Option<u64>,
}

impl StateDigest {
    pub(super) fn new(
        reader: &Reader,
        current_timeline: &CurrentTimeline,
        at: Position,
        rows: Option<u64>,
        tables: u64,
    ) -> Self {
        let log = reader.chain_at(at.entry).filter(|_| at.entry > 0);
        Self {
            rows,
            tables,
            log,
            log_since: reader.chain_since(),
            request: current_timeline.request_at(at.entry),
        }
    }

    /// The digest of those rows that have this revision.
    pub(super) fn of_rows(rows: &[Row], revision: i64) -> u64 {
        let rows = rows.iter().filter(|row| row.key.main == revision);
        let digest = sha256(rows.map(|row| &row.kv[..]));
        digest.as_ref()[..8].iter().fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    /// The hashes of both logs, if they can be compared.
    pub(super) fn logs(&self, other: &Self) -> Option<(u64, u64)> {
        let chains = self.log.zip(other.log).filter(|_| self.log_since == other.log_since);
        chains.or(self.request.zip(other.request))
    }

    pub(super) fn has_other_past(&self, other: &Self) -> bool {
        [self.rows.zip(other.rows), self.logs(other)]
            .into_iter()
            .flatten()
            .any(|(own, other)| own != other)
    }

    pub(super) fn differs(&self, other: &Self) -> bool {
        self.has_other_past(other) || self.tables != other.tables
    }
}

/// A time, and a position that has everything that was acknowledged before.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct TimeIndexEntry {
    /// Unit: seconds since 1970.
    #[prost(uint64, tag = "1")]
    pub time: u64,
    /// The revision.
    #[prost(int64, tag = "2")]
    pub revision: i64,
    /// With `revision`, the position.
    #[prost(uint64, tag = "3")]
    pub entry: u64,
    /// The digest of leases, users and roles there.
    #[prost(fixed64, tag = "4")]
    pub tables: u64,
}

/// One change of a key, as in etcd's bucket `key`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ChangedRow {
    /// The revision of the change.
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// Its place among the changes of that revision.
    #[prost(int64, tag = "2")]
    pub sub: i64,
    /// Whether the key was deleted.
    #[prost(bool, tag = "3")]
    pub tombstone: bool,
    /// The encoded `KeyValue`.
    #[prost(bytes = "bytes", tag = "4")]
    pub kv: Bytes,
}

/// Leases that were granted and ended.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LeaseChanges {
    /// `granted` are all leases, and others do not exist.
    #[prost(bool, tag = "1")]
    pub is_complete: bool,
    /// The new leases, and those whose TTL has changed.
    #[prost(message, repeated, tag = "2")]
    pub granted: Vec<Lease>,
    /// The ids of those that have ended.
    #[prost(int64, repeated, tag = "3")]
    pub ended: Vec<i64>,
}

/// A lease.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct Lease {
    /// Its id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Unit: seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}

/// All users and roles.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Users {
    /// Whether authentication is on.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The revision of users and roles.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The users.
    #[prost(message, repeated, tag = "3")]
    pub users: Vec<User>,
    /// The roles.
    #[prost(message, repeated, tag = "4")]
    pub roles: Vec<Role>,
}

impl Block {
    /// The position before the block.
    pub(crate) fn from(&self) -> Position {
        Position { revision: self.after, entry: self.after_entry }
    }

    /// The position at its end.
    pub(crate) fn to(&self) -> Position {
        Position { revision: self.last, entry: self.last_entry }
    }

    /// The bytes for a file.
    pub(crate) fn compress(&self) -> std::io::Result<Vec<u8>> {
        let content = self.encode_to_vec();
        let compressed = zstd::encode_all(content.as_slice(), LEVEL)?;
        let sizes = [content.len() as u64, compressed.len() as u64].map(u64::to_le_bytes).concat();
        let digest = sha256([&sizes[..], &compressed]);
        Ok([MAGIC.as_slice(), &sizes, digest.as_ref(), &compressed].concat())
    }

    /// Why the block cannot be what a member has written.
    fn flaw(&self) -> Option<&'static str> {
        let Self { after, last, .. } = *self;
        let is_valid =
            |entry: &TimeIndexEntry| entry.position() <= self.to() && entry.utc().is_some();
        let is_change = |change: &TableChange| {
            self.from() < change.position() && change.position() <= self.to()
        };
        let is_row =
            |row: &ChangedRow| row.revision > after && row.revision <= last && row.sub >= 0;
        if after < 0 || self.to() < self.from() {
            Some("its revisions are invalid")
        } else if !self.marks.iter().all(is_valid)
            || !self.rows.iter().all(is_row)
            || !self.tables.iter().all(is_change)
        {
            Some("its revision differs from the recorded revision")
        } else if !self.rows.is_sorted_by_key(|row| (row.revision, row.sub))
            || !self.marks.is_sorted_by_key(TimeIndexEntry::position)
            || !self.tables.is_sorted_by_key(TableChange::position)
        {
            Some("its revisions are out of order")
        } else {
            None
        }
    }
}

impl TimeIndexEntry {
    /// The position at that time.
    pub(crate) fn position(&self) -> Position {
        Position { revision: self.revision, entry: self.entry }
    }

    /// The time for people. `None` if it is not possible.
    pub(crate) fn utc(&self) -> Option<UtcTime> {
        UtcTime::from_seconds(self.time)
    }
}

/// Reads the blocks of a file. It ends after the first error.
pub(crate) struct Blocks<R> {
    /// For messages.
    path: PathBuf,
    input: Option<R>,
}

impl<R: Read> Blocks<R> {
    /// Reads from `input`. Errors name `path`.
    pub(crate) fn new(path: &Path, input: R) -> Self {
        Self { path: path.to_owned(), input: Some(input) }
    }

    /// Up to `len` bytes; less only at the end of the file.
    fn bytes(&self, input: &mut R, len: u64) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        let read = input.take(len).read_to_end(&mut bytes);
        read.map_err(BackupError::io("read", &self.path))?;
        Ok(bytes)
    }

    fn read(&self, input: &mut R) -> Result<Option<Block>, BackupError> {
        let damaged = |reason: &str| BackupError::damaged(&self.path, reason);
        let header = self.bytes(input, HEADER_LEN as u64)?;
        if header.is_empty() {
            return Ok(None);
        }
        if header.len() < HEADER_LEN {
            return Err(damaged("its end is missing"));
        }
        let (magic, rest) = header.split_at(MAGIC.len());
        let (sizes, digest) = rest.split_at(16);
        if magic != MAGIC {
            return Err(damaged("it has no changes that this version can read"));
        }
        let size = |bytes: &[u8]| {
            bytes.iter().rev().fold(0, |size: u64, byte| (size << 8) | u64::from(*byte))
        };
        let content_len = size(&sizes[..8]);
        let compressed_len = size(&sizes[8..]);
        if content_len.max(compressed_len) > BYTES_MAX {
            return Err(damaged("a block in it is too large"));
        }
        let compressed = self.bytes(input, compressed_len)?;
        if (compressed.len() as u64) < compressed_len {
            return Err(damaged("its end is missing"));
        }
        if *sha256([sizes, &compressed]).as_ref() != *digest {
            return Err(damaged("a block in it does not match its SHA-256"));
        }
        let mut content = Vec::new();
        let decompressed = zstd::Decoder::new(compressed.as_slice())
            .and_then(|decoder| decoder.take(content_len + 1).read_to_end(&mut content));
        if decompressed.is_err() || content.len() as u64 != content_len {
            return Err(damaged("a block in it cannot be decompressed"));
        }
        let block = Block::decode(Bytes::from(content));
        let block = block.map_err(|_| damaged("a block in it cannot be decoded"))?;
        match block.flaw() {
            Some(flaw) => Err(damaged(flaw)),
            None => Ok(Some(block)),
        }
    }
}

impl<R: Read> Iterator for Blocks<R> {
    type Item = Result<Block, BackupError>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut input = self.input.take()?;
        let read = self.read(&mut input);
        if matches!(read, Ok(Some(_))) {
            self.input = Some(input);
        }
        read.transpose()
    }
}

/// Body of the fuzz target `backup_changes`: reads arbitrary bytes as a file, and as the content of a
/// block with a correct header. What is accepted is the same after it was written again. Returns the
/// number of accepted blocks.
pub fn fuzz(data: &[u8]) -> usize {
    let read = |file: &[u8]| Blocks::new(Path::new("changes"), file).collect::<Vec<_>>();
    let mut accepted = read(data).into_iter().flatten().count();
    let Ok(compressed) = zstd::encode_all(data, 1) else { return accepted };
    let sizes = [data.len() as u64, compressed.len() as u64].map(u64::to_le_bytes).concat();
    let digest = sha256([&sizes[..], &compressed]);
    let file = [MAGIC.as_slice(), &sizes, digest.as_ref(), &compressed].concat();
    for block in read(&file).into_iter().flatten() {
        let again = block.compress().map(|file| read(&file)).unwrap_or_default();
        assert!(matches!(&again[..], [Ok(same)] if *same == block), "nothing is lost");
        accepted += 1;
    }
    accepted
}

#[cfg(test)]
pub(super) mod tests {
    use kelson_api::mvccpb::KeyValue;

    use super::*;

    /// A block with one put of `key` for each revision.
    pub(crate) fn block(after: i64, last: i64, key: &str) -> Block {
        let row = |revision| {
            let key = Bytes::copy_from_slice(key.as_bytes());
            let kv = KeyValue { key, mod_revision: revision, version: 1, ..KeyValue::default() };
            ChangedRow { revision, sub: 0, tombstone: false, kv: kv.encode_to_vec().into() }
        };
        let entry = |revision: i64| TimeIndexEntry {
            time: 1_798_137_000 + revision.cast_unsigned(),
            revision,
            ..TimeIndexEntry::default()
        };
        Block {
            cluster_id: "c1".to_owned(),
            data_dir: "a".to_owned(),
            after,
            last,
            marks: (after..=last).map(entry).collect(),
            compacted: -1,
            rows: (after + 1..=last).map(row).collect(),
            ..Block::default()
        }
    }

    fn read(file: &[u8]) -> Vec<Result<Block, String>> {
        let blocks = Blocks::new(Path::new("x.changes"), file);
        blocks.map(|block| block.map_err(|error| error.to_string())).collect()
    }

    #[test]
    fn a_file_has_its_blocks_in_order() {
        let blocks = [block(1, 5, "a"), block(5, 5, "a"), block(5, 9, "b")];
        let file: Vec<u8> =
            blocks.iter().flat_map(|block| block.compress().expect("packs")).collect();
        assert_eq!(read(&file), blocks.map(Ok));
        assert_eq!(read(&[]), []);
    }

    #[test]
    fn each_changed_byte_and_each_cut_is_noticed() {
        let first = block(1, 5, "a").compress().expect("packs");
        let file = [first.clone(), block(5, 6, "a").compress().expect("packs")].concat();
        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            let read = read(&changed);
            let error = read.last().expect("a block").as_ref().expect_err("it is changed");
            assert!(error.starts_with("x.changes is damaged: "), "{at}: {error}");
        }
        for len in (1..file.len()).filter(|len| *len != first.len()) {
            let error = read(&file[..len]).pop().expect("a block").expect_err("it is cut");
            assert!(error.ends_with("its end is missing"), "{len}: {error}");
        }
    }

    #[test]
    fn a_block_with_other_revisions_than_it_says_is_refused() {
        let refused = |change: &dyn Fn(&mut Block)| {
            let mut block = block(1, 5, "a");
            change(&mut block);
            read(&block.compress().expect("packs"))
                .pop()
                .expect("a block")
                .expect_err("it is wrong")
        };
        assert!(refused(&|block| block.last = 0).contains("revisions are invalid"));
        assert!(refused(&|block| block.last = 4).contains("revision differs"));
        assert!(refused(&|block| block.rows.swap(0, 1)).contains("out of order"));
        assert!(refused(&|block| block.marks[0].time = u64::MAX).contains("revision differs"));
    }
}
