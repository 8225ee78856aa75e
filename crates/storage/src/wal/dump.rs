//! Prints all records of a log in the order in which they were written, for people and tools.
//!
//! Dumping takes no lock and modifies nothing, so it also works on the log of a running member,
//! where it shows the records written so far. Purged and truncated entries are included as long as
//! their segment exists.

use std::path::Path;

use bytes::Bytes;

use crate::base::types::LogId;

use super::disk::{Disk, ReadOnlyDisk};
use super::record::{ALIGN, ChecksumSeed, Record, RecordType, decode, record_bytes};
use super::recovery::{LoadedSegment, load_any, segment_numbers};
use super::segment::{SEGMENT_HEADER, parse_segment_name, segment_path};
use super::{Entry, LogError, LogOptions};

/// One record of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DumpedRecord {
    /// A log entry. The entry was later removed if a `TruncatedAfter` with a lower index follows.
    Entry(Entry),
    /// The vote that applies from here on, as opaque bytes of the raft crate.
    Vote(Bytes),
    /// All entries after this index were removed by a truncation.
    TruncatedAfter(u64),
    /// All entries up to here are no longer needed.
    Purged(LogId),
    /// Entries up to here are known to be committed.
    Committed(LogId),
}

impl LogOptions {
    /// Returns options for checking the log in `dir` when the owning member is not otherwise known.
    /// The member's identity is taken from the first segment that has a valid header.
    pub fn of_existing(dir: &Path) -> LogOptions {
        let sequences = list(dir).unwrap_or_default();
        let read = |sequence| load_any(&ReadOnlyDisk, dir, sequence).ok();
        let first = sequences.into_iter().find_map(read);
        LogOptions::new(dir, first.map_or([0; 16], |loaded| loaded.header.identity))
    }
}

/// Calls `each` for every record of the segments in `dir` (`<data>/member/wal`). Keeps one segment
/// in memory at a time. Leaves out segments that a running member purges before they are read.
///
/// # Errors
/// Fails if the directory or a segment cannot be read, if a segment is not one of Kelson's, or if
/// it is damaged before its end. In the newest segment, anything after the last valid record is
/// ignored, because it may be an unfinished write.
pub fn dump(dir: &Path, each: &mut dyn FnMut(DumpedRecord)) -> Result<(), LogError> {
    let mut sequences = list(dir)?;
    let mut last = None;
    while let Some(sequence) = sequences.iter().copied().find(|next| Some(*next) > last) {
        let is_newest = sequences.last() == Some(&sequence);
        match dump_segment(dir, sequence, is_newest, each) {
            // A running member renames or removes a purged segment before it reuses the file. By
            // now there may be newer segments than those in the list.
            Err(_) if is_gone(dir, sequence) => sequences = list(dir)?,
            dumped => dumped?,
        }
        last = Some(sequence);
    }
    Ok(())
}

/// Returns the numbers of all segments in order.
fn list(dir: &Path) -> Result<Vec<u64>, LogError> {
    let names = ReadOnlyDisk.list(dir).map_err(|error| LogError::io("list", dir, error))?;
    segment_numbers(dir, &names)
}

fn is_gone(dir: &Path, sequence: u64) -> bool {
    matches!(segment_path(dir, sequence).try_exists(), Ok(false))
}

fn dump_segment(
    dir: &Path,
    sequence: u64,
    is_newest: bool,
    each: &mut dyn FnMut(DumpedRecord),
) -> Result<(), LogError> {
    let loaded = load_any(&ReadOnlyDisk, dir, sequence)?;
    let end = print_records(&loaded, each)?;
    if !end.closed && !is_newest {
        let reason = "a record is bad, and later segments follow";
        return Err(LogError::corrupt(&loaded.path, end.position, reason));
    }
    Ok(())
}

struct RecordsEnd {
    position: usize,
    closed: bool,
}

fn print_records(
    loaded: &LoadedSegment,
    each: &mut dyn FnMut(DumpedRecord),
) -> Result<RecordsEnd, LogError> {
    let seed = loaded.header.seed();
    let mut end = RecordsEnd { position: SEGMENT_HEADER, closed: false };
    let at = |position| loaded.bytes.get(position..);
    while let Some(record) = at(end.position).and_then(|rest| decode(rest, end.position, seed)) {
        let Some(record_type) = RecordType::from_byte(record.type_byte) else {
            let reason = "a record has a type that is not known";
            return Err(LogError::corrupt(&loaded.path, end.position, reason));
        };
        end.closed = record_type == RecordType::Close;
        shown(&record).into_iter().for_each(&mut *each);
        end.position += record_bytes(record.payload.len());
    }
    Ok(end)
}

fn shown(record: &Record<'_>) -> Option<DumpedRecord> {
    let payload = || Bytes::copy_from_slice(record.payload);
    Some(match RecordType::from_byte(record.type_byte)? {
        RecordType::Entry => {
            DumpedRecord::Entry(Entry { id: record.id, kind: record.kind, payload: payload() })
        }
        RecordType::Vote => DumpedRecord::Vote(payload()),
        RecordType::TruncateAfter => DumpedRecord::TruncatedAfter(record.id.index),
        RecordType::Purge => DumpedRecord::Purged(record.id),
        RecordType::Committed => DumpedRecord::Committed(record.id),
        RecordType::Close => return None,
    })
}

/// Like [`dump`], but for a damaged log: missing segments, damaged headers and invalid records are
/// skipped.
///
/// # Errors
/// The system cannot read a file.
pub fn dump_readable(
    options: &LogOptions,
    each: &mut dyn FnMut(DumpedRecord),
) -> Result<(), LogError> {
    let dir = options.dir.as_path();
    let names = match ReadOnlyDisk.list(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(|error| LogError::io("list", dir, error))?,
    };
    let mut sequences = Vec::from_iter(names.iter().filter_map(|name| parse_segment_name(name)));
    sequences.sort_unstable();
    for sequence in sequences {
        let path = segment_path(dir, sequence);
        let bytes = std::fs::read(&path).map_err(|error| LogError::io("read", &path, error))?;
        // A record's checksum is seeded with the segment number and the member's identity, so stale
        // or foreign bytes are not mistaken for a record during this search.
        let seed = ChecksumSeed::new(sequence, &options.identity);
        let mut position = SEGMENT_HEADER;
        while position < bytes.len() {
            let record = decode(&bytes[position..], position, seed);
            record.iter().filter_map(shown).for_each(&mut *each);
            position += record.map_or(ALIGN, |record| record_bytes(record.payload.len()));
        }
    }
    Ok(())
}
