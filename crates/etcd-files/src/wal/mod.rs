//! Reads etcd's write-ahead log as written by etcd 3.4 to 3.7: files of framed records with a
//! running checksum. Returns the hard state and all entries after a position, translated by
//! `requests`. The log does not determine which of the last entries are committed; consensus does
//! that later. The raft crate turns the result into its own log entries.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufReader, Read};
use std::path::{Path, PathBuf};

use kelson_api::Message;
use kelson_storage::{Identity, LogId};

use super::EtcdFileError;
use super::database::COUNT_MAX;
use super::record::{CRC, ENTRY, METADATA, SNAPSHOT, STATE};
use super::record::{EtcdRecord, HardState, Metadata, RaftEntry, SnapshotMark, file_of};
use super::requests::{EtcdPayload, RequestTranslator, V2Write, entries_of};
use crate::last_writer::parse_log_name;

/// Length of the frame header, which contains the length of the record.
const FRAME: u64 = 8;
/// The disk writes in units of this size. A unit that contains only zeros was never written.
const SECTOR: u64 = 512;
/// Limit for the size of the entries after the position. etcd applies entries to its database
/// within a second, so there are few. Unit: bytes.
const HELD_BYTES_MAX: usize = 1 << 30;
/// Limit for the size of a record. etcd starts a new file after this many bytes, and no request is
/// nearly as large. Unit: bytes.
const RECORD_BYTES_MAX: u64 = 64 << 20;

/// The content of the log.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EtcdLog {
    /// Id of the member that wrote the log.
    pub member_id: u64,
    /// Id of its cluster.
    pub cluster_id: u64,
    /// The uuid of Kelson's data directory, if the log comes from `kelson export --in-place`.
    pub storage_uuid: Option<[u8; 16]>,
    /// Current raft term.
    pub term: u64,
    /// The member that got this member's vote in that term; 0 = none.
    pub vote: u64,
    /// Entries up to here are committed; later ones may be committed too.
    pub commit: u64,
    /// The entry at the requested position, if the log still contains it.
    pub at_position: Option<LogId>,
    /// Log id of the last entry.
    pub last: LogId,
    /// All entries after the position.
    pub entries: Vec<EtcdEntry>,
    /// The Raft snapshots up to the position after which the log has all entries, oldest first.
    pub snapshots: Vec<LogId>,
    /// The entries up to the position that concern the members or the cluster version, as far back
    /// as the log has no gap. They have no `original`.
    pub applied_to_cluster: Vec<EtcdEntry>,
    /// The writes of clients of the v2 API, each after the index of its entry.
    pub(super) v2_writes: Vec<(u64, V2Write)>,
}

/// One entry.
#[derive(Clone, PartialEq, Debug)]
pub struct EtcdEntry {
    /// Term and index.
    pub id: LogId,
    /// The effect of the entry.
    pub payload: EtcdPayload,
    /// The entry as etcd has it; `None` if it has a password in plain text.
    pub original: Option<RaftEntry>,
}

/// Reads the log in a directory, with all entries after `position`.
///
/// # Errors
/// A file is missing or damaged, or an entry is not supported. An incomplete write at the end of
/// the last file is not an error.
pub fn read_wal(dir: &Path, position: u64) -> Result<EtcdLog, EtcdFileError> {
    read(dir, position, RequestTranslator::default())
}

/// As [`read_wal`], with the given translator.
pub(super) fn read(
    dir: &Path,
    position: u64,
    translator: RequestTranslator,
) -> Result<EtcdLog, EtcdFileError> {
    read_files(dir, position, translator)?.finish(dir)
}

/// Reads a log without its database, so it has no entries.
pub(super) fn read_alone(dir: &Path) -> Result<EtcdLog, EtcdFileError> {
    Ok(read_files(dir, COUNT_MAX, RequestTranslator::default())?.log)
}

fn read_files(
    dir: &Path,
    position: u64,
    translator: RequestTranslator,
) -> Result<EtcdLogReader, EtcdFileError> {
    let files = files(dir)?;
    let mut reader = EtcdLogReader { position, translator, ..EtcdLogReader::default() };
    let last = files.len() - 1;
    for (index, (_, path)) in files.into_iter().enumerate() {
        reader.file(&path, index == last)?;
    }
    Ok(reader)
}

/// The member whose log is in a directory. Reads only its beginning.
pub(super) fn owner(dir: &Path) -> Result<Option<Identity>, EtcdFileError> {
    let Some((_, path)) = files(dir)?.pop_first() else { return Ok(None) };
    let mut file = File::open(&path).map_err(|error| EtcdFileError::io("open", &path, error))?;
    let end = file.metadata().map_err(|error| EtcdFileError::io("read", &path, error))?.len();
    let mut reader = EtcdLogReader::default();
    let mut offset = 0;
    while !reader.has_metadata {
        let Some(framed) = reader.record(&path, &mut file, &mut offset, end, true)? else {
            return Ok(None);
        };
        reader.take(&path, framed)?;
    }
    Ok(Some(Identity { cluster_id: reader.log.cluster_id, member_id: reader.log.member_id }))
}

/// What a writer has to know of the last file of a log.
#[derive(Default)]
pub(super) struct LogEnd {
    pub(super) path: PathBuf,
    pub(super) sequence: u64,
    /// The end of its last whole record.
    pub(super) offset: u64,
    pub(super) crc: u32,
    /// etcd demands the same bytes in each file.
    pub(super) metadata: Vec<u8>,
    /// Zeros if this file has none.
    pub(super) state: HardState,
    /// The index of its last snapshot; 0 = it has none.
    pub(super) snapshot: u64,
    /// The index of the last entry when the log was opened.
    pub(super) last_entry: u64,
}

/// Reads the last file of the log in a directory.
pub(super) fn end(dir: &Path) -> Result<LogEnd, EtcdFileError> {
    let (sequence, path) = files(dir)?.pop_last().expect("a log has a file");
    end_of(sequence, path, 0)
}

/// The index of the snapshot from which etcd would start; 0 = the log has none. Like etcd, it demands that each
/// file continues the one before.
pub(super) fn newest_snapshot(dir: &Path) -> Result<u64, EtcdFileError> {
    let mut newest = 0;
    let mut crc = 0;
    for (sequence, path) in files(dir)? {
        let end = end_of(sequence, path, crc)?;
        newest = newest.max(end.snapshot);
        crc = end.crc;
    }
    Ok(newest)
}

/// `crc` is the checksum at the end of the file before; 0 = unknown.
fn end_of(sequence: u64, path: PathBuf, crc: u32) -> Result<LogEnd, EtcdFileError> {
    let file = File::open(&path).map_err(|error| EtcdFileError::io("open", &path, error))?;
    let len = file.metadata().map_err(|error| EtcdFileError::io("read", &path, error))?.len();
    let mut input = BufReader::with_capacity(1 << 18, file);
    let mut reader = EtcdLogReader { crc, ..EtcdLogReader::default() };
    let mut end = LogEnd { path: path.clone(), sequence, ..LogEnd::default() };
    let mut last_entry = None;
    while let Some(framed) = reader.record(&path, &mut input, &mut end.offset, len, true)? {
        match framed.record.kind {
            ENTRY => {
                last_entry = Some(framed.record.data);
                continue;
            }
            METADATA => end.metadata.clone_from(&framed.record.data),
            _ => {}
        }
        reader.take(&path, framed)?;
    }
    if !reader.has_metadata {
        return Err(EtcdFileError::damaged(&path, 0, "the file does not say whose it is"));
    }
    let first = path.file_name().and_then(|name| parse_log_name(name.to_str()?));
    end.last_entry = match last_entry.map(|data| RaftEntry::decode(data.as_slice())) {
        Some(Ok(entry)) => entry.index,
        Some(Err(_)) => {
            return Err(EtcdFileError::damaged(&path, end.offset, "an entry does not decode"));
        }
        None => first.map_or(0, |(_, index)| index.saturating_sub(1)),
    };
    let EtcdLog { term, vote, commit, snapshots, .. } = reader.log;
    let snapshot = snapshots.last().map_or(0, |at| at.index);
    Ok(LogEnd { crc: reader.crc, state: HardState { term, vote, commit }, snapshot, ..end })
}

/// Log files by number. Fails if a number is missing.
fn files(dir: &Path) -> Result<BTreeMap<u64, PathBuf>, EtcdFileError> {
    let entries = fs::read_dir(dir).map_err(|error| EtcdFileError::io("read", dir, error))?;
    let mut files = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(|error| EtcdFileError::io("read", dir, error))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some((number, _)) = parse_log_name(&name) {
            files.insert(number, entry.path());
        }
    }
    let foreign = |reason: String| EtcdFileError::Foreign {
        path: dir.to_owned(),
        expected: "a whole log of etcd",
        reason,
    };
    let Some(first) = files.keys().next().copied() else {
        return Err(foreign("it holds no log file".to_owned()));
    };
    let mut last = first;
    for number in files.keys().skip(1) {
        // Cannot overflow, because there is a greater number.
        last += 1;
        if *number != last {
            return Err(foreign(format!("the file with number {last:016x} is missing")));
        }
    }
    Ok(files)
}

#[derive(Default)]
struct EtcdLogReader {
    position: u64,
    log: EtcdLog,
    has_metadata: bool,
    has_entry: bool,
    /// The log has all entries after this index.
    whole_after: u64,
    crc: u32,
    held_bytes: usize,
    translator: RequestTranslator,
}

/// A record and its offset in the file.
struct RecordAtOffset {
    record: EtcdRecord,
    offset: u64,
}

impl EtcdLogReader {
    fn file(&mut self, path: &Path, is_last: bool) -> Result<(), EtcdFileError> {
        let file = File::open(path).map_err(|error| EtcdFileError::io("open", path, error))?;
        let metadata = file.metadata().map_err(|error| EtcdFileError::io("read", path, error))?;
        let mut input = BufReader::with_capacity(1 << 18, file);
        let mut offset = 0;
        let end = metadata.len();
        while let Some(framed) = self.record(path, &mut input, &mut offset, end, is_last)? {
            self.take(path, framed)?;
        }
        Ok(())
    }

    /// The next record of a file; `None` at the end.
    fn record(
        &mut self,
        path: &Path,
        input: &mut impl Read,
        offset: &mut u64,
        end: u64,
        is_last: bool,
    ) -> Result<Option<RecordAtOffset>, EtcdFileError> {
        let failed = |error| EtcdFileError::io("read", path, error);
        let damaged = |reason: &str| EtcdFileError::damaged(path, *offset, reason);
        if end - *offset < FRAME {
            return Ok(None);
        }
        let mut frame = [0; FRAME as usize];
        input.read_exact(&mut frame).map_err(failed)?;
        let frame = u64::from_le_bytes(frame);
        if frame == 0 {
            return Ok(None);
        }
        let record_len = frame & 0x00ff_ffff_ffff_ffff;
        let padding = if frame >> 63 == 1 { frame >> 56 & 7 } else { 0 };
        let len = record_len + padding;
        if len > end - *offset - FRAME {
            // The length is written in one piece, so either it is damaged, or the file was
            // truncated.
            let reason = "a record reaches beyond the end of its file; if etcd can repair it, start \
                          etcd once and stop it in order";
            return Err(damaged(reason));
        }
        if len > RECORD_BYTES_MAX {
            return Err(damaged("a record is larger than 64 MiB: etcd writes none"));
        }
        let mut bytes = vec![0; len as usize];
        input.read_exact(&mut bytes).map_err(failed)?;
        let is_torn = || is_last && has_zero_sector(&bytes, *offset + FRAME);
        let Ok(record) = EtcdRecord::decode(&bytes[..record_len as usize]) else {
            return if is_torn() { Ok(None) } else { Err(damaged("a record does not decode")) };
        };
        if record.kind != CRC {
            let crc = crc32c::crc32c_append(self.crc, &record.data);
            if crc != record.crc {
                return match is_torn() {
                    true => Ok(None),
                    false => Err(damaged("the checksum of a record does not fit")),
                };
            }
            self.crc = crc;
        }
        let framed = RecordAtOffset { record, offset: *offset };
        *offset += FRAME + len;
        Ok(Some(framed))
    }

    fn take(&mut self, path: &Path, framed: RecordAtOffset) -> Result<(), EtcdFileError> {
        let RecordAtOffset { record, offset } = framed;
        let damaged = |reason: &str| EtcdFileError::damaged(path, offset, reason);
        match record.kind {
            CRC => {
                if self.crc != 0 && self.crc != record.crc {
                    return Err(damaged("the file does not continue the one before"));
                }
                self.crc = record.crc;
            }
            METADATA => {
                let metadata = Metadata::decode(record.data.as_slice());
                let metadata = metadata.map_err(|_| damaged("metadata do not decode"))?;
                let found = (metadata.member_id, metadata.cluster_id);
                if self.has_metadata && found != (self.log.member_id, self.log.cluster_id) {
                    return Err(damaged("the file belongs to another member"));
                }
                self.has_metadata = true;
                (self.log.member_id, self.log.cluster_id) = found;
                let uuid = Some(metadata.storage_uuid).filter(|uuid| !uuid.is_empty());
                self.log.storage_uuid = (uuid.map(<[u8; 16]>::try_from).transpose())
                    .map_err(|_| damaged("the uuid in the metadata does not have 16 bytes"))?;
            }
            STATE => {
                let state = HardState::decode(record.data.as_slice());
                let state = state.map_err(|_| damaged("a hard state does not decode"))?;
                if state.term.max(state.commit) > COUNT_MAX {
                    return Err(damaged("a hard state has an impossible term or index"));
                }
                self.log.term = state.term;
                self.log.vote = state.vote;
                self.log.commit = state.commit;
            }
            ENTRY => {
                let entry = RaftEntry::decode(record.data.as_slice());
                self.entry(path, offset, entry.map_err(|_| damaged("an entry does not decode"))?)?;
            }
            SNAPSHOT => {
                let mark = SnapshotMark::decode(record.data.as_slice());
                let mark = mark.map_err(|_| damaged("a snapshot mark does not decode"))?;
                if mark.term.max(mark.index) > COUNT_MAX {
                    return Err(damaged("a snapshot mark has an impossible term or index"));
                }
                self.snapshot(LogId { term: mark.term, index: mark.index });
            }
            _ => return Err(damaged("a record has a type that is not known")),
        }
        Ok(())
    }

    /// A snapshot with a higher index or term than the last entry replaces all entries.
    fn snapshot(&mut self, at: LogId) {
        if at.index == self.position && at.index > 0 {
            self.log.at_position = Some(at);
        }
        if at.index > self.log.last.index || at.term > self.log.last.term {
            self.log.last = at;
            self.truncate_entries(0);
            self.log.applied_to_cluster.clear();
            self.whole_after = at.index;
        }
        self.log.snapshots.push(at);
    }

    fn truncate_entries(&mut self, keep: usize) {
        self.log.entries.truncate(keep);
    }

    fn entry(&mut self, path: &Path, offset: u64, entry: RaftEntry) -> Result<(), EtcdFileError> {
        let id = LogId { term: entry.term, index: entry.index };
        let damaged = |reason: &str| EtcdFileError::damaged(path, offset, reason);
        if id.term.max(id.index) > COUNT_MAX {
            return Err(damaged("an entry has an impossible term or index"));
        }
        // A mark before the first entry does not tell where the purged files ended: its snapshot may be older.
        let is_first = !std::mem::replace(&mut self.has_entry, true);
        if id.index == 0 || (!is_first && id.index > self.log.last.index + 1) {
            return Err(damaged("entries are missing before this one"));
        }
        // An entry replaces an earlier one with the same index, and all after that one.
        self.log.last = id;
        if is_first || id.index <= self.whole_after {
            self.whole_after = id.index - 1;
        }
        if id.index == self.position {
            self.log.at_position = Some(id);
        }
        let writes = &mut self.log.v2_writes;
        writes.truncate(writes.partition_point(|(index, _)| *index < id.index));
        writes.extend(V2Write::of(&entry).map(|write| (id.index, write)));
        let untranslated = |source| {
            let path = path.to_owned();
            let index = id.index;
            EtcdFileError::Entry { path, offset, index, source }
        };
        let Some(preceding) = id.index.checked_sub(self.position + 1) else {
            self.truncate_entries(0);
            let applied = &mut self.log.applied_to_cluster;
            applied.truncate(applied.partition_point(|earlier| earlier.id.index < id.index));
            match self.translator.effect_on_cluster(&entry).map_err(untranslated)? {
                EtcdPayload::Blank => {}
                payload => applied.push(EtcdEntry { id, payload, original: None }),
            }
            return Ok(());
        };
        let preceding = usize::try_from(preceding).unwrap_or(usize::MAX);
        if preceding > self.log.entries.len() {
            let reason = format!(
                "the log begins with entry {}, but the database ends with entry {}",
                id.index, self.position
            );
            return Err(damaged(&reason));
        }
        self.truncate_entries(preceding);
        self.held_bytes += entry.data.len();
        if self.held_bytes > HELD_BYTES_MAX {
            let reason = "more than 1 GiB of entries wait to be applied: start etcd, let it catch \
                          up, and stop it in order";
            return Err(damaged(reason));
        }
        let passwords = self.translator.passwords();
        let payload = self.translator.translate(self.log.cluster_id, &entry);
        let payload = payload.map_err(untranslated)?;
        let original = (self.translator.passwords() == passwords).then_some(entry);
        self.log.entries.push(EtcdEntry { id, payload, original });
        Ok(())
    }

    fn finish(mut self, dir: &Path) -> Result<EtcdLog, EtcdFileError> {
        let foreign = |reason: String| EtcdFileError::Foreign {
            path: dir.to_owned(),
            expected: "the log that belongs to the database",
            reason,
        };
        if !self.has_metadata {
            return Err(foreign("it does not say whose it is".to_owned()));
        }
        if self.log.last.index < self.position {
            return Err(foreign(format!(
                "it ends with entry {}, but the database has applied entry {}",
                self.log.last.index, self.position
            )));
        }
        let expected = self.log.last.index - self.position;
        if self.log.entries.len() as u64 != expected {
            return Err(foreign(format!(
                "a snapshot up to entry {} was being received; the database still ends with entry \
                 {}: start etcd once so that it finishes, and stop it in order",
                self.log.last.index, self.position
            )));
        }
        self.log.snapshots.retain(|at| (self.whole_after..=self.position).contains(&at.index));
        self.log.snapshots.sort_unstable_by_key(|at| at.index);
        Ok(self.log)
    }
}

/// Whether a disk sector of the record was never written.
fn has_zero_sector(bytes: &[u8], start: u64) -> bool {
    let first = (SECTOR - start % SECTOR) as usize;
    let (first, rest) = bytes.split_at(first.min(bytes.len()));
    let is_zero = |sector: &[u8]| !sector.is_empty() && sector.iter().all(|byte| *byte == 0);
    is_zero(first) || rest.chunks(SECTOR as usize).any(is_zero)
}

/// For the fuzz target: makes records with correct checksums from arbitrary bytes. The first byte
/// of each record is its type, the second its length.
pub(super) fn with_valid_checksums(mut data: &[u8]) -> Vec<u8> {
    let mut records = Vec::new();
    while let [kind, len, rest @ ..] = data {
        let (body, rest) = rest.split_at(rest.len().min(usize::from(*len)));
        data = rest;
        records.push((i64::from(kind % 7), body.to_vec()));
    }
    records.retain(|(kind, _)| *kind != CRC);
    file_of(records)
}

/// For the fuzz target: makes a log whose entries contain arbitrary bytes. The first byte of each
/// entry is its length.
pub(super) fn with_valid_entries(data: &[u8]) -> Vec<u8> {
    let metadata = Metadata { member_id: 1, cluster_id: 2, ..Metadata::default() }.encode_to_vec();
    let entries = entries_of(data).into_iter().map(|entry| (ENTRY, entry.encode_to_vec()));
    file_of(std::iter::once((METADATA, metadata)).chain(entries))
}

#[cfg(test)]
mod tests;
