//! Encodes, decodes and checks log records.
//!
//! All functions work on byte slices, without I/O, and invalid input never makes them panic.
//! docs/internals/STORAGE_FORMAT.md describes the layout, and tests/storage/log_format.rs fixes it
//! with golden bytes.

use crate::base::types::LogId;

/// Length of a record header; the payload follows.
pub(super) const RECORD_HEADER: usize = 32;

/// Records start at multiples of this many bytes, so recovery need not look for a record at every
/// byte.
pub(super) const ALIGN: usize = 8;

/// Type of a record. The numbers are stored on disk: never change or reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum RecordType {
    /// One Raft entry.
    Entry = 1,
    /// The current vote, opaque bytes of the raft crate.
    Vote = 2,
    /// All entries after the record's `index` were removed by a truncation.
    TruncateAfter = 3,
    /// All entries up to (term, index) are no longer needed.
    Purge = 4,
    /// Entries up to (term, index) are known to be committed.
    Committed = 5,
    /// The segment ended properly, because the next one was begun or the log was shut down.
    Close = 6,
}

impl RecordType {
    pub(super) fn from_byte(byte: u8) -> Option<RecordType> {
        Some(match byte {
            1 => RecordType::Entry,
            2 => RecordType::Vote,
            3 => RecordType::TruncateAfter,
            4 => RecordType::Purge,
            5 => RecordType::Committed,
            6 => RecordType::Close,
            _ => return None,
        })
    }
}

/// Initial value of all checksums in one segment.
///
/// The seed depends on the segment number and on the member's identity. Stale bytes in a recycled
/// file and bytes from another member's log therefore never pass as valid records, and a client
/// cannot forge a record inside a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChecksumSeed(u32);

impl ChecksumSeed {
    pub(super) fn new(sequence: u64, identity: &[u8; 16]) -> ChecksumSeed {
        ChecksumSeed(crc32c::crc32c_append(crc32c::crc32c(&sequence.to_le_bytes()), identity))
    }
}

/// One decoded record that borrows its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    /// The raw type byte, because a newer version may have written a type that this version lacks.
    pub(super) type_byte: u8,
    /// The payload kind, as defined by the raft crate. The kind is 0 in records that are not
    /// entries.
    pub(super) kind: u8,
    /// Offset in the segment at which the write of this record began. Everything before that offset
    /// was durable when this record was written.
    pub(super) batch: u32,
    pub(super) id: LogId,
    pub(super) payload: &'a [u8],
}

/// Length of a record with this payload length, padding included.
pub(super) fn record_bytes(payload: usize) -> usize {
    RECORD_HEADER + payload.next_multiple_of(ALIGN)
}

/// Appends one record to the buffer. The payload must be shorter than 4 GiB; segments are shorter
/// still.
pub(super) fn encode(
    buffer: &mut Vec<u8>,
    seed: ChecksumSeed,
    batch: u32,
    kind: (RecordType, u8),
    id: LogId,
    payload: &[u8],
) {
    let start = buffer.len();
    let length = u32::try_from(payload.len()).expect("append refuses payloads over a segment");
    buffer.extend_from_slice(&length.to_le_bytes());
    buffer.extend_from_slice(&[0; 4]);
    buffer.extend_from_slice(&[kind.0 as u8, kind.1, 0, 0]);
    buffer.extend_from_slice(&batch.to_le_bytes());
    buffer.extend_from_slice(&id.term.to_le_bytes());
    buffer.extend_from_slice(&id.index.to_le_bytes());
    buffer.extend_from_slice(payload);
    buffer.resize(start + record_bytes(payload.len()), 0);
    let check = header_check(seed, &buffer[start..start + RECORD_HEADER]);
    buffer[start + 10..start + 12].copy_from_slice(&check.to_le_bytes());
    let crc = record_crc(seed, &buffer[start..]);
    buffer[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Decodes the record at the start of `bytes`; `position` is its offset in the segment. Returns
/// `None` if no valid record of this segment starts here.
pub(super) fn decode(bytes: &[u8], position: usize, seed: ChecksumSeed) -> Option<Record<'_>> {
    let header = bytes.get(..RECORD_HEADER)?;
    let type_byte = header[8];
    let batch = u32_at(header, 12);
    if type_byte == 0 || batch as usize > position {
        return None;
    }
    // The 16-bit header check comes first. Without it, hostile bytes could claim a huge length at
    // every eighth byte, and the search for records after a torn write would take quadratic time.
    if u16::from_le_bytes([header[10], header[11]]) != header_check(seed, header) {
        return None;
    }
    let length = u32_at(header, 0) as usize;
    let whole = bytes.get(..RECORD_HEADER.checked_add(length.checked_next_multiple_of(ALIGN)?)?)?;
    if u32_at(header, 4) != record_crc(seed, whole) {
        return None;
    }
    Some(Record {
        type_byte,
        kind: header[9],
        batch,
        id: LogId { term: u64_at(header, 16), index: u64_at(header, 24) },
        payload: &whole[RECORD_HEADER..RECORD_HEADER + length],
    })
}

/// A 16-bit checksum of the header without its two checksum fields.
fn header_check(seed: ChecksumSeed, header: &[u8]) -> u16 {
    let crc = crc32c::crc32c_append(seed.0, &header[0..4]);
    let crc = crc32c::crc32c_append(crc, &header[8..10]);
    let crc = crc32c::crc32c_append(crc, &header[12..RECORD_HEADER]);
    (crc >> 16) as u16 ^ crc as u16
}

/// crc32c of the length field and of everything after the checksum field, padding included.
fn record_crc(seed: ChecksumSeed, whole: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(seed.0, &whole[0..4]);
    crc32c::crc32c_append(crc, &whole[8..])
}

/// Reads a little-endian u32 at `at`. The caller has checked the bounds.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("a slice of four bytes"))
}

/// Reads a little-endian u64 at `at`. The caller has checked the bounds.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("a slice of eight bytes"))
}
