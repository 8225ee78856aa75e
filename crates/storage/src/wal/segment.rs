//! Segment files: their names, their header, and the in-memory positions of their entries.
//!
//! A segment gets its length when it is created. The header stores that length, so recovery notices
//! a truncated file.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::LogError;
use super::disk::LogFile;
use super::record::{ChecksumSeed, u32_at, u64_at};

/// First bytes of every segment.
pub(super) const MAGIC: [u8; 8] = *b"KELSNLOG";
/// The current format version.
pub(super) const VERSION: u32 = 1;
/// Bytes of the segment header; the first record follows.
pub(super) const SEGMENT_HEADER: usize = 64;
/// Limit for spare segments that are kept for reuse. Further purged segments are removed.
pub(super) const SPARES_MAX: usize = 3;
/// The name of a segment file while it is being filled with zeros. A file with this name that
/// survives a crash is useless and is removed.
pub(super) const UNFINISHED_NAME: &str = "unfinished.tmp";

/// The 64 bytes at the start of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Number of the segment, which is also its file name. The numbers have no gaps.
    pub(super) sequence: u64,
    /// Index of the next entry when the segment was begun.
    pub(super) first_index: u64,
    /// Identity of the member that owns the log.
    pub(super) identity: [u8; 16],
    /// Length of the whole file.
    pub(super) bytes: u64,
}

impl SegmentHeader {
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER] {
        let mut out = [0; SEGMENT_HEADER];
        out[0..8].copy_from_slice(&MAGIC);
        out[8..12].copy_from_slice(&VERSION.to_le_bytes());
        out[12..16].copy_from_slice(&(SEGMENT_HEADER as u32).to_le_bytes());
        out[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        out[24..32].copy_from_slice(&self.first_index.to_le_bytes());
        out[32..48].copy_from_slice(&self.identity);
        out[48..56].copy_from_slice(&self.bytes.to_le_bytes());
        let crc = crc32c::crc32c(&out[0..60]);
        out[60..64].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header. `path` is only used in errors.
    pub(super) fn decode(bytes: &[u8], path: &Path) -> Result<SegmentHeader, LogError> {
        if bytes.get(..8) != Some(&MAGIC) {
            return Err(LogError::Foreign { file: path.to_owned() });
        }
        let Some(bytes) = bytes.get(..SEGMENT_HEADER) else {
            return Err(LogError::corrupt(path, bytes.len(), "the segment header is cut off"));
        };
        let version = u32_at(bytes, 8);
        // If the checksum matches once the current version is substituted, the version field is
        // corrupt, and the segment is not from a newer version.
        let as_today = [&bytes[..8], &VERSION.to_le_bytes()[..], &bytes[12..60]].concat();
        if version != VERSION && u32_at(bytes, 60) != crc32c::crc32c(&as_today) {
            return Err(LogError::NewerVersion { file: path.to_owned(), version });
        }
        if u32_at(bytes, 60) != crc32c::crc32c(&bytes[0..60]) {
            return Err(LogError::corrupt(path, 0, "the segment header fails its checksum"));
        }
        Ok(SegmentHeader {
            sequence: u64_at(bytes, 16),
            first_index: u64_at(bytes, 24),
            identity: bytes[32..48].try_into().expect("a slice of sixteen bytes"),
            bytes: u64_at(bytes, 48),
        })
    }

    pub(super) fn seed(&self) -> ChecksumSeed {
        ChecksumSeed::new(self.sequence, &self.identity)
    }
}

/// Path of a segment. The number has 16 hexadecimal digits, so the names sort by number.
pub(super) fn segment_path(dir: &Path, sequence: u64) -> PathBuf {
    dir.join(format!("{sequence:016x}.wal"))
}

/// Returns the file name of a spare segment. A spare contains zeros, or the stale bytes of a purged
/// segment.
pub(super) fn spare_name(number: usize) -> String {
    format!("spare-{number}.next")
}

/// Parses the number in a segment's file name. Returns `None` for any other name.
pub(super) fn parse_segment_name(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".wal")?;
    let lower_hex = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
    if digits.len() != 16 || !digits.bytes().all(lower_hex) {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Position of one entry in its segment. This takes 16 bytes of memory for each entry of the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct EntryLocation {
    pub(super) position: u32,
    pub(super) payload_bytes: u32,
    pub(super) term: u64,
}

/// A segment and the positions of its live entries.
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn LogFile>,
    pub(super) seed: ChecksumSeed,
    pub(super) bytes: u64,
    /// Index of the entry in `locations[0]`; meaningless while `locations` is empty.
    first: u64,
    locations: Vec<EntryLocation>,
}

impl Segment {
    pub(super) fn new(path: PathBuf, file: Arc<dyn LogFile>, header: &SegmentHeader) -> Segment {
        let seed = header.seed();
        Segment { path, file, seed, bytes: header.bytes, first: 0, locations: Vec::new() }
    }

    /// Adds the position of the next entry.
    pub(super) fn push(&mut self, index: u64, location: EntryLocation) {
        if self.locations.is_empty() {
            self.first = index;
        }
        assert_eq!(
            index,
            self.first + self.locations.len() as u64,
            "entries of a segment are dense"
        );
        self.locations.push(location);
    }

    /// Removes the positions of all entries after `index`.
    pub(super) fn truncate_after(&mut self, index: u64) {
        let keep = (index + 1).saturating_sub(self.first);
        self.locations.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
    }

    pub(super) fn location(&self, index: u64) -> Option<EntryLocation> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.locations.get(at).copied()
    }

    /// Index of the newest live entry in this segment.
    pub(super) fn last_index(&self) -> Option<u64> {
        Some(self.first + (self.locations.len() as u64).checked_sub(1)?)
    }
}
