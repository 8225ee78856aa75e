//! What the tree has in place of a long row: the row without its value, and where that value is.
//!
//! A pointer begins with a zero, which begins no `KeyValue`. It ends with the checksum of the whole
//! row, so that the tally needs no value.

use std::ops::Range;
use std::sync::Weak;

use prost::encoding::{decode_varint, encode_varint, encoded_len_varint};

use crate::base::address::{Address, SharedFile};
use crate::base::row::{self, VALUE};

/// Longest value of a pair that stays in the tree. This bounds the bytes of a leaf, and so the
/// memory of sled's cache and the cost of a changed leaf. Unit: bytes.
pub(crate) const INLINE_MAX: usize = 512;
/// Longest part of a row that stays in its pointer. Unit: bytes.
const KEPT_MAX: usize = INLINE_MAX - 48;
const CHECKSUM_LEN: usize = 4;
/// Length of the zero and the pointer's own checksum.
const HEAD_LEN: usize = 1 + CHECKSUM_LEN;

/// Where a value is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Location {
    pub(crate) file: u64,
    /// Position of its first byte in the file.
    pub(crate) offset: u64,
    /// Its length in the file. It is compressed if this is below `len`.
    pub(crate) stored_len: u32,
    pub(crate) len: u32,
}

/// A decoded pointer.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct Pointer<'a> {
    pub(crate) location: Location,
    /// Where the field with the value belongs in `kept`. `None` if the file has the whole row.
    field_at: Option<usize>,
    /// The row without its value.
    pub(crate) kept: &'a [u8],
    row_checksum: &'a [u8; CHECKSUM_LEN],
}

/// Whether the value of a row's pair in the tree is a pointer.
pub(crate) fn is_pointer(stored: &[u8]) -> bool {
    stored.len() > CHECKSUM_LEN && stored[0] == 0
}

/// Whether a row with its checksum needs a pointer.
pub(crate) fn is_long(value: &[u8]) -> bool {
    value.len() > INLINE_MAX || is_pointer(value)
}

/// A row with its checksum, divided between the tree and a file.
pub(crate) struct SplitRow<'a> {
    value: &'a [u8],
    /// The bytes for the file.
    moved: Range<usize>,
    /// Where the tag and the length before them begin.
    field_at: Option<usize>,
}

impl<'a> SplitRow<'a> {
    /// `value` must be long. A row with a long key or an unusual form goes to the file as a whole.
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

    /// The pointer for the pair with this key.
    pub(crate) fn pointer(&self, key: &[u8], location: Location) -> Vec<u8> {
        let kept = [&self.value[..self.field_at.unwrap_or(0)], &self.value[self.moved.end..]];
        encode(key, location, self.field_at, kept)
    }
}

/// The parts of `rest` together are the row without its value, and the checksum of the whole row.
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
    /// Returns `None` if the pointer is damaged.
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

    /// Whether `kept` has the key and the revisions of the row.
    pub(crate) fn has_fields(&self) -> bool {
        self.field_at.is_some()
    }

    pub(crate) fn row_checksum(&self) -> u32 {
        u32::from_le_bytes(*self.row_checksum)
    }

    /// Whether the file has only the value, and has it compressed.
    pub(crate) fn has_compressed_value(&self) -> bool {
        self.has_fields() && self.location.stored_len < self.location.len
    }

    /// The pointer for the same row with its value in another place.
    pub(crate) fn moved_to(&self, key: &[u8], location: Location) -> Vec<u8> {
        encode(key, location, self.field_at, [self.kept, self.row_checksum])
    }

    /// The address of the value of the pair with this key, if its file has only the value.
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

    /// The row with its checksum. `read` appends the bytes from the file.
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

/// The tag and the length before a value.
fn field_head(len: usize) -> Vec<u8> {
    let mut head = vec![VALUE];
    encode_varint(len as u64, &mut head);
    head
}

fn checksum(key: &[u8], rest: &[u8]) -> [u8; CHECKSUM_LEN] {
    crc32c::crc32c_append(crc32c::crc32c(key), rest).to_le_bytes()
}

/// Any bytes as a pointer with a correct checksum, for fuzz targets.
pub(crate) fn with_valid_checksum(key: &[u8], rest: &[u8]) -> Vec<u8> {
    [&[0], checksum(key, rest).as_slice(), rest].concat()
}

/// Body of the fuzz target: any bytes come back from a pointer as they were, and no pointer causes
/// a panic.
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
