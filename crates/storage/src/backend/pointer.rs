//! Pointers, which the tree stores in place of long rows. A pointer consists of the row without its
//! value, and the location of the value in a value file.
//!
//! A pointer begins with a zero byte, which no encoded `KeyValue` begins with. A pointer ends with
//! the checksum of the whole row, so that the checksum over all rows (the tally) can be computed
//! without reading the value.

use std::ops::Range;
use std::sync::Weak;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use crate::base::address::{Address, SharedFile};
use crate::base::row::{self, VALUE};

/// The maximum length of a value that is stored inline in sled's tree instead of in a value file.
/// This limit bounds the size of a leaf, and therefore the memory of sled's cache and the cost of
/// rewriting a changed leaf. Unit: bytes.
pub(crate) const INLINE_MAX: usize = 512;
/// The maximum length of the part of a row that a pointer keeps in the tree, which is everything
/// except the value. Unit: bytes.
const KEPT_MAX: usize = INLINE_MAX - 48;
const CHECKSUM_LEN: usize = 4;
/// The length of a pointer's header: the leading zero byte and the pointer's own checksum.
const HEAD_LEN: usize = 1 + CHECKSUM_LEN;

/// The location of a value in the value files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Location {
    pub(crate) file: u64,
    /// The offset of the value's first byte in the file.
    pub(crate) offset: u64,
    /// The length of the value in the file. The value is compressed if `stored_len` is less than
    /// `len`.
    pub(crate) stored_len: u32,
    pub(crate) len: u32,
}

/// A decoded pointer.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Pointer<'a> {
    pub(crate) location: Location,
    /// The offset in `kept` at which the value field must be inserted to restore the row. `None` if
    /// the value file holds the whole row.
    field_at: Option<usize>,
    /// The row without its value.
    pub(crate) kept: &'a [u8],
    row_checksum: &'a [u8; CHECKSUM_LEN],
}

/// Whether the value of a row's pair in the tree is a pointer.
pub(crate) fn is_pointer(stored: &[u8]) -> bool {
    stored.len() > CHECKSUM_LEN && stored[0] == 0
}

/// Returns true if an encoded row, including its checksum, must be stored in a value file and
/// replaced by a pointer.
pub(crate) fn is_long(value: &[u8]) -> bool {
    value.len() > INLINE_MAX || is_pointer(value)
}

/// An encoded row and its checksum, split into the part that stays in the tree and the part that
/// moves to a value file.
pub(crate) struct SplitRow<'a> {
    value: &'a [u8],
    /// The range of the bytes that move to the value file.
    moved: Range<usize>,
    /// The offset of the protobuf tag and length that precede the moved value. `None` if the whole
    /// row moves.
    field_at: Option<usize>,
}

impl<'a> SplitRow<'a> {
    /// Splits an encoded row for which `is_long` is true. A row with a long key or a nonstandard
    /// encoding moves to the value file as a whole.
    pub(crate) fn of(value: &'a [u8]) -> Self {
        let row = &value[..value.len() - CHECKSUM_LEN];
        let field = row::parse(row).and_then(|parsed| {
            let head = field_head(parsed.value.len());
            let field_at = parsed.value.start.checked_sub(head.len())?;
            let kept = [&row[..field_at], &row[parsed.value.end..]];
            let is_usual = kept[0].len() + kept[1].len() <= KEPT_MAX
                && row[field_at..parsed.value.start] == head
                && row::leading_key(row) == &row[parsed.key]
                && row::parse(&kept.concat()).is_some_and(|rest| rest.value.is_empty());
            is_usual.then_some((parsed.value, Some(field_at)))
        });
        let (moved, field_at) = field.unwrap_or((0..row.len(), None));
        Self { value, moved, field_at }
    }

    pub(crate) fn moved(&self) -> &'a [u8] {
        &self.value[self.moved.clone()]
    }

    pub(crate) fn checksum(&self) -> u32 {
        u32::from_le_bytes(*self.value.last_chunk().expect("the row is long"))
    }

    /// Encodes the pointer that replaces this row under `key`, once the moved bytes are stored at
    /// `location`.
    pub(crate) fn pointer(&self, key: &[u8], location: Location) -> Vec<u8> {
        let kept = [&self.value[..self.field_at.unwrap_or(0)], &self.value[self.moved.end..]];
        encode(key, location, self.field_at, kept)
    }
}

/// Encodes a pointer. The two slices of `rest`, concatenated, are the row without its value
/// followed by the checksum of the whole row.
fn encode(key: &[u8], location: Location, field_at: Option<usize>, rest: [&[u8]; 2]) -> Vec<u8> {
    let mut out = Vec::with_capacity(32 + rest[0].len() + rest[1].len());
    out.resize(HEAD_LEN, 0);
    let Location { file, offset, stored_len, len } = location;
    let field_at = field_at.map_or(0, |at| at as u64 + 1);
    for number in [file, offset, stored_len.into(), len.into(), field_at] {
        encode_varint(number, &mut out);
    }
    rest.into_iter().for_each(|part| out.extend_from_slice(part));
    let sum = checksum(key, &out[HEAD_LEN..]);
    out[1..HEAD_LEN].copy_from_slice(&sum);
    out
}

impl<'a> Pointer<'a> {
    /// Decodes the pointer stored under `key`. Returns `None` if the pointer is damaged.
    pub(crate) fn decode(key: &[u8], stored: &'a [u8]) -> Option<Self> {
        let (head, mut rest) = stored.split_at_checked(HEAD_LEN)?;
        if head[1..] != checksum(key, rest) {
            return None;
        }
        let mut next = || decode_varint(&mut rest).ok();
        let file = next()?;
        let offset = next()?;
        let stored_len = next()?.try_into().ok()?;
        let len = next()?.try_into().ok()?;
        let field_at = usize::try_from(next()?).ok()?.checked_sub(1);
        let (kept, row_checksum) = rest.split_last_chunk()?;
        let fits = stored_len <= len && field_at.map_or(kept.is_empty(), |at| at <= kept.len());
        let location = Location { file, offset, stored_len, len };
        fits.then_some(Self { location, field_at, kept, row_checksum })
    }

    /// Returns true if `kept` holds the row's key and revisions, so that only the value is in the
    /// value file.
    pub(crate) fn has_fields(&self) -> bool {
        self.field_at.is_some()
    }

    pub(crate) fn row_checksum(&self) -> u32 {
        u32::from_le_bytes(*self.row_checksum)
    }

    /// Returns true if the value file holds only the row's value, and that value is compressed.
    pub(crate) fn has_compressed_value(&self) -> bool {
        self.has_fields() && self.location.stored_len < self.location.len
    }

    /// Encodes a new pointer for the same row, whose value has moved to `location`.
    pub(crate) fn moved_to(&self, key: &[u8], location: Location) -> Vec<u8> {
        encode(key, location, self.field_at, [self.kept, self.row_checksum])
    }

    /// Returns the address from which the value can be read directly. `key` is the key under which
    /// this pointer is stored. Returns `None` if the value file holds the whole row instead of only
    /// the value.
    pub(crate) fn address(&self, key: &[u8], file: Weak<SharedFile>) -> Option<Address> {
        let Location { offset, stored_len, len, .. } = self.location;
        let (front, rest) = self.kept.split_at(self.field_at?);
        let front =
            [key, front, &field_head(len as usize)].into_iter().fold(0, crc32c::crc32c_append);
        let checksums = [front, self.row_checksum()];
        let offset = offset.try_into().ok()?;
        let rest_len = rest.len().try_into().ok()?;
        Some(Address { file, offset, stored_len, len, checksums, rest_len })
    }

    /// Length of the whole row, without its checksum.
    pub(crate) fn row_len(&self) -> usize {
        let len = self.location.len;
        let head = if self.has_fields() { 1 + encoded_len_varint(len.into()) } else { 0 };
        self.kept.len() + head + len as usize
    }

    /// Reassembles the complete row, followed by its checksum. `read` must append the bytes from
    /// the value file to its argument.
    pub(crate) fn restore<E>(
        &self,
        read: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<Vec<u8>, E> {
        let mut value = Vec::with_capacity(self.row_len() + CHECKSUM_LEN);
        let (front, back) = self.kept.split_at(self.field_at.unwrap_or(0));
        value.extend_from_slice(front);
        if self.has_fields() {
            value.extend(field_head(self.location.len as usize));
        }
        read(&mut value)?;
        value.extend_from_slice(back);
        value.extend_from_slice(self.row_checksum);
        Ok(value)
    }
}

/// Encodes the protobuf tag and length that precede a value of `len` bytes.
fn field_head(len: usize) -> Vec<u8> {
    let mut head = vec![VALUE];
    encode_varint(len as u64, &mut head);
    head
}

fn checksum(key: &[u8], rest: &[u8]) -> [u8; CHECKSUM_LEN] {
    crc32c::crc32c_append(crc32c::crc32c(key), rest).to_le_bytes()
}

/// Prefixes arbitrary bytes with a pointer header that has a correct checksum. Fuzz targets use
/// this to get past the checksum.
pub(crate) fn with_valid_checksum(key: &[u8], rest: &[u8]) -> Vec<u8> {
    [&[0], checksum(key, rest).as_slice(), rest].concat()
}

/// Body of the fuzz target. It checks that decoding a pointer never panics, and that arbitrary
/// bytes survive the round trip through a pointer unchanged.
pub(crate) fn fuzz(data: &[u8]) {
    let _ =
        Pointer::decode(b"k", &with_valid_checksum(b"k", data)).map(|pointer| pointer.row_len());
    if data.len() <= CHECKSUM_LEN {
        return;
    }
    let split = SplitRow::of(data);
    let len = split.moved().len() as u32;
    let stored = split.pointer(b"k", Location { file: 1, offset: 2, stored_len: len, len });
    assert!(is_pointer(&stored) && stored.len() <= INLINE_MAX);
    let pointer = Pointer::decode(b"k", &stored).expect("it was just made");
    assert_eq!(pointer.row_len() + CHECKSUM_LEN, data.len());
    assert_eq!(pointer.moved_to(b"k", pointer.location), stored);
    let restored = pointer.restore(|out| {
        out.extend_from_slice(split.moved());
        Ok::<_, ()>(())
    });
    assert_eq!(restored.as_deref(), Ok(data));
}
