//! The settings of a log, and the lengths of segments that follow from them.

use std::path::PathBuf;

use super::error::LogError;
use super::record::{RECORD_HEADER, record_bytes};

/// The first write to a segment is padded to a whole block of this length.
pub(super) const HEAD_BYTES: usize = 4096;
/// Largest segment that can be configured or opened. File positions are stored in 32 bits.
pub(super) const SEGMENT_BYTES_MAX: u64 = 1 << 30;
/// The smallest allowed segment length. It leaves room for the first block, the space reserved for
/// votes, and a few records.
const SEGMENT_BYTES_MIN: u64 = 16 << 10;
/// The length of a log's first segment. The first segment is short, because the starting member
/// waits while the segment is filled with zeros.
const FIRST_SEGMENT_BYTES: u64 = 4 << 20;
/// A segment is no longer than the size of the volume divided by this number, because two or three
/// segments exist most of the time. The limit affects only small volumes; on larger volumes,
/// segments have the configured length.
const VOLUME_PART: u64 = 32;
/// Lower limit for segments that [`VOLUME_PART`] shortens. Unit: bytes.
const SMALL_SEGMENT_BYTES: u64 = 4 << 20;
/// Upper limit of the space that is reserved for votes at the end of a segment. Entries never use
/// that space. Unit: bytes.
const RESERVE_BYTES_MAX: u64 = 64 << 10;

/// Settings for opening a log.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Directory of the segments, `<data>/member/wal`. It is created if it is missing.
    pub dir: PathBuf,
    /// Length of a segment, a multiple of 4096 from 16 KiB to 1 GiB. Unit: bytes.
    pub segment_bytes: u64,
    /// The length to which a segment may be extended when a single entry needs the space, at most 1
    /// GiB. A value below `segment_bytes` has no effect. Unit: bytes.
    pub longest_segment_bytes: u64,
    /// The size of the file system. On a small file system, segments are shorter than
    /// `segment_bytes` unless an entry needs the space. Unit: bytes.
    pub volume_bytes: u64,
    /// Payload bytes of the newest entries that are kept in memory. Unit: bytes.
    pub tail_bytes: usize,
    /// If false, the log never calls fdatasync, and a power cut loses acknowledged entries.
    pub fsync: bool,
    /// Identity of the member that owns the log. A log with another identity is refused.
    pub identity: [u8; 16],
}

impl LogOptions {
    /// Production settings: 64 MiB segments, 8 MiB of entries in memory, fdatasync on.
    pub fn new(dir: impl Into<PathBuf>, identity: [u8; 16]) -> LogOptions {
        LogOptions {
            dir: dir.into(),
            segment_bytes: 64 << 20,
            longest_segment_bytes: 0,
            volume_bytes: u64::MAX,
            tail_bytes: 8 << 20,
            fsync: true,
            identity,
        }
    }

    /// Largest payload of one entry. Unit: bytes.
    pub fn payload_bytes_max(&self) -> usize {
        let reserved = self.reserve_bytes() + (HEAD_BYTES + RECORD_HEADER) as u64;
        let longest = self.segment_bytes.max(self.longest_segment_bytes.min(SEGMENT_BYTES_MAX));
        (longest - reserved) as usize - record_bytes(0)
    }

    pub(super) fn reserve_bytes(&self) -> u64 {
        (self.segment_bytes / 8).min(RESERVE_BYTES_MAX)
    }

    /// Returns the normal length of a segment on this volume. Only a large entry makes a segment
    /// longer.
    pub(super) fn usual_segment_bytes(&self) -> u64 {
        let part = (self.volume_bytes / VOLUME_PART).max(SMALL_SEGMENT_BYTES);
        self.segment_bytes.min(part / 4096 * 4096)
    }

    /// Length of a segment that begins with a record of this payload length.
    pub(super) fn segment_bytes_for(&self, payload: usize) -> u64 {
        let reserved = self.reserve_bytes() + (HEAD_BYTES + RECORD_HEADER) as u64;
        let needed = (record_bytes(payload) as u64 + reserved).next_multiple_of(4096);
        needed.max(self.usual_segment_bytes())
    }

    pub(super) fn first_segment_bytes(&self) -> u64 {
        self.segment_bytes.min(FIRST_SEGMENT_BYTES)
    }

    pub(super) fn validate(&self) -> Result<(), LogError> {
        let range = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
        if !range.contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(4096) {
            return Err(LogError::SegmentBytes { bytes: self.segment_bytes });
        }
        Ok(())
    }
}
