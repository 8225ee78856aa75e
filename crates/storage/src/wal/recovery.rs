//! Log recovery. When a log is opened, this module reads all segments, and then either continues
//! the log, cuts off an unfinished write at its end, or refuses to open it.
//!
//! Only data that cannot have been acknowledged is cut off; any other damage is refused. A bad
//! record counts as an unfinished (torn) write only in the last segment, and only if all valid
//! records after it belong to the same write. No byte changes before all segments have been
//! accepted.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use super::options::SEGMENT_BYTES_MAX;
use crate::base::foreign::is_foreign;
use crate::base::types::LogId;

use super::disk::{Disk, LogFile, read_all, write_all};
use super::memory::truncate_segments;
use super::record::{ALIGN, ChecksumSeed, Record, RecordType, decode, record_bytes};
use super::segment::{
    EntryLocation, SEGMENT_HEADER, SPARES_MAX, Segment, SegmentHeader, UNFINISHED_NAME,
    parse_segment_name, segment_path, spare_name,
};
use super::writer::{ActiveSegment, create_first};
use super::{LogError, LogOptions};

/// Size of the chunks in which the end of a segment is zeroed. Chunks that are already zero are
/// skipped.
const WIPE_STEP_BYTES: usize = 64 << 10;

/// The contents of the log as read from its files.
pub(super) struct RecoveredLog {
    pub(super) segments: VecDeque<Segment>,
    pub(super) active: ActiveSegment,
    pub(super) vote: Option<Bytes>,
    pub(super) purged: LogId,
    pub(super) last: LogId,
    pub(super) committed: Option<LogId>,
    pub(super) spares: Vec<PathBuf>,
}

/// A log whose segments were all read and accepted. No byte has changed yet.
pub(super) struct AcceptedLog {
    pub(super) log: RecoveredLog,
    /// The offset and the bytes of the last write to the log, which may not be durable yet.
    last_write: (usize, Vec<u8>),
    /// The byte ranges after the last valid record that contain remains of an unfinished write.
    torn: Vec<Range<usize>>,
    has_unfinished: bool,
}

/// Reads and verifies all segments without modifying any file. Returns `None` if there is no log.
pub(super) fn accept(
    disk: &dyn Disk,
    options: &LogOptions,
) -> Result<Option<AcceptedLog>, LogError> {
    let dir = options.dir.as_path();
    let names = match disk.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        listed => listed.map_err(|error| LogError::io("list", dir, error))?,
    };
    let sequences = segment_numbers(dir, &names)?;
    let spares = (0..=SPARES_MAX).map(spare_name).filter(|name| names.contains(name));
    let spares: Vec<PathBuf> = spares.map(|name| dir.join(name)).collect();
    let Some(&newest_sequence) = sequences.last() else {
        let missing = LogError::Missing { file: segment_path(dir, 1) };
        return if spares.is_empty() { Ok(None) } else { Err(missing) };
    };
    let mut replay = Replay::default();
    let mut read = |sequence| {
        let loaded = load(disk, options, sequence)?;
        replay.begin(&loaded, sequence == sequences[0])?;
        let end = scan(&loaded, sequence == newest_sequence, &mut replay)?;
        Ok::<_, LogError>((loaded, end))
    };
    (sequences[0]..newest_sequence).try_for_each(|sequence| read(sequence).map(drop))?;
    let (loaded, end) = read(newest_sequence)?;
    replay.check(dir, sequences[0])?;
    let last_write = (end.last_write, loaded.bytes[end.last_write..end.position].to_vec());
    let torn = if end.torn { written_after(&loaded.bytes, end.position) } else { Vec::new() };
    let active = ActiveSegment {
        file: loaded.file,
        header: loaded.header,
        position: end.position as u64,
        ends_with_close: end.closed,
    };
    let has_unfinished = names.iter().any(|name| name == UNFINISHED_NAME);
    let log = replay.into_recovered(active, spares);
    Ok(Some(AcceptedLog { log, last_write, torn, has_unfinished }))
}

/// Prepares an accepted log for writing. If `accepted` is `None`, creates the directory and the
/// first segment instead.
pub(super) fn resume(
    disk: &dyn Disk,
    options: &LogOptions,
    accepted: Option<AcceptedLog>,
) -> Result<RecoveredLog, LogError> {
    let dir = options.dir.as_path();
    disk.create_dir(dir).map_err(|error| LogError::io("create", dir, error))?;
    let Some(accepted) = accepted else {
        let active = create_first(options, disk)
            .map_err(|error| LogError::io("create a segment in", dir, error))?;
        let path = segment_path(dir, active.header.sequence);
        let mut replay = Replay::default();
        replay.segments.push_back(Segment::new(path, Arc::clone(&active.file), &active.header));
        return Ok(replay.into_recovered(active, Vec::new()));
    };
    make_durable(disk, options, &accepted)?;
    if accepted.has_unfinished {
        let path = dir.join(UNFINISHED_NAME);
        disk.remove(&path).map_err(|error| LogError::io("remove", &path, error))?;
    }
    Ok(accepted.log)
}

/// Returns the numbers of all segments in ascending order. Fails if the numbers have a gap, or if a
/// `.wal` file is not named like a segment.
pub(super) fn segment_numbers(dir: &Path, names: &[String]) -> Result<Vec<u64>, LogError> {
    let mut numbers = BTreeSet::new();
    for name in names.iter().filter(|name| name.ends_with(".wal") && !is_foreign(name)) {
        let foreign = || LogError::Foreign { file: dir.join(name) };
        numbers.insert(parse_segment_name(name).ok_or_else(foreign)?);
    }
    let numbers: Vec<u64> = numbers.into_iter().collect();
    match numbers.windows(2).find(|pair| pair[1] != pair[0] + 1) {
        Some(pair) => Err(LogError::Missing { file: segment_path(dir, pair[0] + 1) }),
        None => Ok(numbers),
    }
}

/// A whole segment in memory. Its header was checked against the file's name and length.
pub(super) struct LoadedSegment {
    pub(super) path: PathBuf,
    file: Arc<dyn LogFile>,
    pub(super) header: SegmentHeader,
    pub(super) bytes: Vec<u8>,
}

fn load(disk: &dyn Disk, options: &LogOptions, sequence: u64) -> Result<LoadedSegment, LogError> {
    let loaded = load_any(disk, &options.dir, sequence)?;
    if loaded.header.identity != options.identity {
        return Err(LogError::OtherMember { file: loaded.path });
    }
    Ok(loaded)
}

/// Like [`load`], but accepts the segment of any member.
pub(super) fn load_any(
    disk: &dyn Disk,
    dir: &Path,
    sequence: u64,
) -> Result<LoadedSegment, LogError> {
    let path = segment_path(dir, sequence);
    let failed = |error| LogError::io("read", &path, error);
    let file = disk.open(&path).map_err(failed)?;
    let size = file.size().map_err(failed)?;
    let mut head = vec![0; SEGMENT_HEADER.min(usize::try_from(size).unwrap_or(usize::MAX))];
    read_all(file.as_ref(), &mut head, 0).map_err(failed)?;
    let header = SegmentHeader::decode(&head, &path)?;
    if header.sequence != sequence {
        return Err(LogError::corrupt(&path, 0, "the header has the number of another segment"));
    }
    if size != header.bytes || size > SEGMENT_BYTES_MAX {
        let reason = "the file does not have the length in its header";
        return Err(LogError::corrupt(&path, size as usize, reason));
    }
    let mut bytes = vec![0; size as usize];
    read_all(file.as_ref(), &mut bytes, 0).map_err(failed)?;
    Ok(LoadedSegment { path, file, header, bytes })
}

/// Describes where the valid records of a segment end.
struct SegmentEnd {
    position: usize,
    /// Offset at which the write that contains the last record began. Everything before it was
    /// durable when that record was written.
    last_write: usize,
    /// The last record is a close record.
    closed: bool,
    /// Bytes of an unfinished write may follow.
    torn: bool,
}

/// Reads all records of one segment in order.
fn scan(
    loaded: &LoadedSegment,
    is_last: bool,
    replay: &mut Replay,
) -> Result<SegmentEnd, LogError> {
    let bytes = loaded.bytes.as_slice();
    let seed = loaded.header.seed();
    let mut position = SEGMENT_HEADER;
    let mut last_write = position;
    let mut closed = false;
    while let Some(record) = bytes.get(position..).and_then(|rest| decode(rest, position, seed)) {
        closed = record.type_byte == RecordType::Close as u8;
        replay.apply(&loaded.path, position, &record)?;
        last_write = position.min(record.batch as usize);
        position += record_bytes(record.payload.len());
    }
    if !is_last && !closed {
        let reason = "a record is bad, and later segments follow";
        return Err(LogError::corrupt(&loaded.path, position, reason));
    }
    let later_record = find_record(bytes, position, seed);
    if let Some((at, batch)) = later_record
        && (batch as usize > position || !is_last)
    {
        tracing::error!(bad = position, valid = at, "a bad log record is followed by a valid one");
        let reason = "a record is bad, but it is followed by valid ones that were written later";
        return Err(LogError::corrupt(&loaded.path, position, reason));
    }
    let torn = is_last && (!closed || later_record.is_some());
    Ok(SegmentEnd { position, last_write, closed, torn })
}

/// Searches for valid records after `position`, and picks the record whose write began last.
/// Returns the offset of that record and the offset at which its write began.
fn find_record(bytes: &[u8], position: usize, seed: ChecksumSeed) -> Option<(usize, u32)> {
    let mut at = position + ALIGN;
    let mut latest: Option<(usize, u32)> = None;
    while at < bytes.len() {
        match decode(&bytes[at..], at, seed) {
            Some(record) => {
                if latest.is_none_or(|(_, batch)| record.batch > batch) {
                    latest = Some((at, record.batch));
                }
                at += record_bytes(record.payload.len());
            }
            None => at += ALIGN,
        }
    }
    latest
}

/// Makes the log that was just read durable, before anything relies on it.
///
/// The previous process may have exited between a write and its fdatasync, or because an fdatasync
/// failed. In both cases the page cache still returns the bytes. After a failed fdatasync the
/// kernel may have marked the pages clean, so a later fdatasync would not write them. This function
/// therefore repeats the last write. Everything before that write had been synced, unless the
/// previous process ran with `fsync` off; to cover that case, all segments are synced here.
///
/// The directory is synced as well, because the names of the segments may not be durable either,
/// and because segments are removed when a purge record is found.
fn make_durable(
    disk: &dyn Disk,
    options: &LogOptions,
    accepted: &AcceptedLog,
) -> Result<(), LogError> {
    let AcceptedLog { log, last_write: (offset, bytes), torn, .. } = accepted;
    let path = segment_path(&options.dir, log.active.header.sequence);
    let failed = |error| LogError::io("make durable", &path, error);
    wipe(&log.active, &path, torn)?;
    if options.fsync {
        write_all(log.active.file.as_ref(), bytes, *offset as u64).map_err(failed)?;
        for segment in &log.segments {
            let synced = segment.file.sync_data();
            synced.map_err(|error| LogError::io("make durable", &segment.path, error))?;
        }
    } else if !torn.is_empty() {
        log.active.file.sync_data().map_err(failed)?;
    }
    disk.sync_dir(&options.dir).map_err(|error| LogError::io("sync", &options.dir, error))
}

/// Returns the byte ranges from `position` onward, in steps of `WIPE_STEP_BYTES`, that contain any
/// nonzero byte.
fn written_after(bytes: &[u8], position: usize) -> Vec<Range<usize>> {
    let starts = (position..bytes.len()).step_by(WIPE_STEP_BYTES);
    let chunks = starts.map(|start| start..bytes.len().min(start + WIPE_STEP_BYTES));
    chunks.filter(|chunk| bytes[chunk.clone()].iter().any(|&byte| byte != 0)).collect()
}

/// Overwrites the remains of an unfinished write with zeros. Otherwise complete records from that
/// write could end up following new, shorter records, and the next recovery would accept them.
fn wipe(active: &ActiveSegment, path: &Path, torn: &[Range<usize>]) -> Result<(), LogError> {
    let zeros = vec![0; WIPE_STEP_BYTES];
    for chunk in torn {
        write_all(active.file.as_ref(), &zeros[..chunk.len()], chunk.start as u64)
            .map_err(|error| LogError::io("cut the torn tail of", path, error))?;
    }
    if !torn.is_empty() {
        let position = active.position;
        tracing::info!(file = %path.display(), position, "cleared what followed the last log record");
    }
    Ok(())
}

/// The state of the log after the records that have been read so far.
#[derive(Default)]
struct Replay {
    segments: VecDeque<Segment>,
    /// Entries up to this index are missing from the files. Once all records are read, the last
    /// purged index must be at or above this index.
    missing_up_to: u64,
    /// The ID of the last entry read so far. While its index equals `missing_up_to`, its term is
    /// unknown and is set to 0, until a purge record supplies the term.
    last: LogId,
    purged: LogId,
    vote: Option<Bytes>,
    committed: Option<LogId>,
}

impl Replay {
    fn begin(&mut self, loaded: &LoadedSegment, oldest: bool) -> Result<(), LogError> {
        let Some(before) = loaded.header.first_index.checked_sub(1) else {
            return Err(LogError::corrupt(&loaded.path, 24, "the first index is 0"));
        };
        if oldest {
            self.missing_up_to = before;
            self.last = LogId { term: 0, index: before };
        } else if before != self.last.index {
            let reason = "the segment does not continue the one before it";
            return Err(LogError::corrupt(&loaded.path, 24, reason));
        }
        let file = Arc::clone(&loaded.file);
        self.segments.push_back(Segment::new(loaded.path.clone(), file, &loaded.header));
        Ok(())
    }

    fn apply(&mut self, path: &Path, at: usize, record: &Record<'_>) -> Result<(), LogError> {
        let Some(record_type) = RecordType::from_byte(record.type_byte) else {
            return Err(LogError::corrupt(path, at, "a record has a type that is not known"));
        };
        match record_type {
            RecordType::Entry => self.entry(at, record),
            RecordType::Vote => {
                self.vote = Some(Bytes::copy_from_slice(record.payload));
                Ok(())
            }
            RecordType::TruncateAfter => self.truncate_after(record.id.index),
            RecordType::Purge => {
                self.purge(record.id);
                Ok(())
            }
            RecordType::Committed => {
                self.committed = self.committed.max(Some(record.id));
                Ok(())
            }
            RecordType::Close => Ok(()),
        }
        .map_err(|reason| LogError::corrupt(path, at, reason))
    }

    fn entry(&mut self, at: usize, record: &Record<'_>) -> Result<(), &'static str> {
        if self.last.index.checked_add(1) != Some(record.id.index) {
            return Err("an entry does not continue the log");
        }
        if record.id.term < self.last.term {
            return Err("an entry has a lower term than the one before it");
        }
        let location = EntryLocation {
            position: u32::try_from(at).map_err(|_| "the segment is too long")?,
            payload_bytes: record.payload.len() as u32,
            term: record.id.term,
        };
        let segment = self.segments.back_mut().expect("begin has pushed this segment");
        segment.push(record.id.index, location);
        self.last = record.id;
        Ok(())
    }

    fn truncate_after(&mut self, index: u64) -> Result<(), &'static str> {
        if index < self.purged.index {
            return Err("a truncation goes below the purge mark");
        }
        if index >= self.last.index {
            return Ok(());
        }
        self.missing_up_to = self.missing_up_to.min(index);
        self.last = match self.segments.iter().rev().find_map(|segment| segment.location(index)) {
            _ if index == self.purged.index => self.purged,
            Some(location) => LogId { term: location.term, index },
            None => LogId { term: 0, index },
        };
        truncate_segments(&mut self.segments, index);
        Ok(())
    }

    fn purge(&mut self, upto: LogId) {
        if upto.index <= self.purged.index {
            return;
        }
        self.purged = upto;
        self.missing_up_to = self.missing_up_to.max(upto.index);
        if upto.index > self.last.index {
            truncate_segments(&mut self.segments, 0);
        }
        if upto.index >= self.last.index {
            self.last = upto;
        }
    }

    /// Performs the checks that are possible only after all records have been read.
    fn check(&self, dir: &Path, oldest: u64) -> Result<(), LogError> {
        if self.purged.index < self.missing_up_to {
            let file = segment_path(dir, oldest.saturating_sub(1));
            return Err(LogError::Missing { file });
        }
        if self.vote.is_none() && self.last.index > 0 {
            return Err(LogError::NoVote { dir: dir.to_owned() });
        }
        Ok(())
    }

    fn into_recovered(self, active: ActiveSegment, spares: Vec<PathBuf>) -> RecoveredLog {
        let last = self.last;
        RecoveredLog {
            segments: self.segments,
            active,
            vote: self.vote,
            purged: self.purged,
            last,
            committed: self.committed.filter(|id| id.index <= last.index),
            spares,
        }
    }
}
