//! The bytes of one revision of one key: an encoded `KeyValue`, byte for byte what etcd stores. The
//! index, the persister's queue and the feed share one allocation of them; keys and values in
//! replies are slices of it. Decoding never panics on bytes that were read from a file.

use std::ops::{Deref, Range};

use bytes::Bytes;
use kelson_api::mvccpb::KeyValue;
use prost::encoding::{decode_varint, encode_varint};
use triomphe::ThinArc;

use super::address::Address;

/// The size of the header that precedes the row in a `SharedRow` allocation: the reference count,
/// the length and the optional pointer to an `Address`. Unit: bytes.
pub(crate) const HEAD_BYTES: usize = 24;

/// A reference-counted row in memory. A row that is stored without its value may also carry the
/// address of the value in a value file. Clones share the allocation, and each clone takes 8 bytes.
#[derive(Clone, Debug)]
pub(crate) struct SharedRow(ThinArc<Option<Box<Address>>, u8>);

impl SharedRow {
    /// Copies a row into a new allocation.
    pub(crate) fn new(row: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice(None, row))
    }

    /// Returns a copy of this row, which must be stored without its value, that carries the
    /// `address` of the value.
    pub(crate) fn with_address(&self, address: Address) -> Self {
        Self(ThinArc::from_header_and_slice(Some(Box::new(address)), self))
    }

    pub(crate) fn address(&self) -> Option<&Address> {
        self.0.header.header.as_deref()
    }
}

impl Deref for SharedRow {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.slice
    }
}

impl AsRef<[u8]> for SharedRow {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

/// Largest size of a row that the index can store; larger rows count as this size.
const SIZE_MAX: u32 = u32::MAX >> 1;

/// Returns the size of a row for the index, capped at `SIZE_MAX`.
pub(crate) fn size(row: &[u8]) -> u32 {
    u32::try_from(row.len()).unwrap_or(SIZE_MAX).min(SIZE_MAX)
}

/// The fields of a row. Key and value are positions within the row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ParsedRow {
    pub key: Range<usize>,
    pub value: Range<usize>,
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

const KEY: u8 = 0x0a;
const CREATE: u8 = 0x10;
const MOD: u8 = 0x18;
const VERSION: u8 = 0x20;
pub(crate) const VALUE: u8 = 0x2a;
const LEASE: u8 = 0x30;

/// The fields of a row to be encoded.
pub(crate) struct RowFields<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) create_revision: i64,
    pub(crate) mod_revision: i64,
    pub(crate) version: i64,
    pub(crate) lease: i64,
}

/// Encodes a row into an allocation of exactly its size. `scratch` is reused between calls. Key and
/// value are copied on purpose: in a command they are slices of a whole log batch, which would stay
/// in memory as long as the row.
pub(crate) fn encode(scratch: &mut Vec<u8>, fields: &RowFields<'_>) -> SharedRow {
    put_fields(scratch, fields);
    SharedRow::new(scratch)
}

/// Returns a copy of the row without its value. The size of the complete row is appended to the
/// copy as four bytes.
pub(crate) fn without_value(
    scratch: &mut Vec<u8>,
    row: &SharedRow,
    parsed: &ParsedRow,
) -> SharedRow {
    let fields = RowFields {
        key: &row[parsed.key.clone()],
        value: &[],
        create_revision: parsed.create_revision,
        mod_revision: parsed.mod_revision,
        version: parsed.version,
        lease: parsed.lease,
    };
    put_fields(scratch, &fields);
    scratch.extend_from_slice(&size(row).to_le_bytes());
    SharedRow::new(scratch)
}

/// Builds the same layout as [`without_value`] from a row whose value has already been removed.
/// `size` is the size of the complete row.
pub(crate) fn with_size(row: &[u8], size: usize) -> SharedRow {
    let size = u32::try_from(size).unwrap_or(SIZE_MAX).min(SIZE_MAX);
    SharedRow::new(&[row, &size.to_le_bytes()].concat())
}

/// Splits the result of `without_value` into the row without its value and the size of the complete
/// row.
pub(crate) fn split_size(row: &SharedRow) -> (&[u8], u32) {
    let (row, size) = row.split_last_chunk().expect("`without_value` has added the size");
    (row, u32::from_le_bytes(*size))
}

fn put_fields(scratch: &mut Vec<u8>, fields: &RowFields<'_>) {
    scratch.clear();
    put_bytes(scratch, KEY, fields.key);
    put_number(scratch, CREATE, fields.create_revision);
    put_number(scratch, MOD, fields.mod_revision);
    put_number(scratch, VERSION, fields.version);
    put_bytes(scratch, VALUE, fields.value);
    put_number(scratch, LEASE, fields.lease);
}

/// Encodes a tombstone: the row that records a deletion, which contains only the key.
pub(crate) fn encode_tombstone(scratch: &mut Vec<u8>, key: &[u8]) -> SharedRow {
    scratch.clear();
    put_bytes(scratch, KEY, key);
    SharedRow::new(scratch)
}

/// Returns the size of the row that [`encode_tombstone`] produces for `key`.
pub(crate) fn tombstone_size(key: &[u8]) -> u32 {
    1 + prost::length_delimiter_len(key.len()) as u32 + size(key)
}

fn put_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(tag);
        encode_varint(bytes.len() as u64, out);
        out.extend_from_slice(bytes);
    }
}

fn put_number(out: &mut Vec<u8>, tag: u8, number: i64) {
    if number != 0 {
        out.push(tag);
        encode_varint(number.cast_unsigned(), out);
    }
}

/// Returns the key of a row without parsing the other fields. The result is empty if the key is not
/// the row's first field.
pub(crate) fn leading_key(row: &[u8]) -> &[u8] {
    let Some((&KEY, mut rest)) = row.split_first() else { return &[] };
    let len = match rest.split_first() {
        Some((&byte, after)) if byte < 0x80 => {
            rest = after;
            usize::from(byte)
        }
        _ => {
            let len =
                decode_varint(&mut rest).expect("a row is checked before it enters the index");
            usize::try_from(len).expect("checked, too")
        }
    };
    &rest[..len]
}

/// Parses the fields of a row. `None` if the bytes are not a `KeyValue`.
pub fn parse(row: &[u8]) -> Option<ParsedRow> {
    let mut parsed = ParsedRow::default();
    let mut rest = row;
    while let Some((&tag, after)) = rest.split_first() {
        rest = after;
        let number = match rest.first() {
            Some(&byte) if byte < 0x80 => {
                rest = &rest[1..];
                u64::from(byte)
            }
            _ => decode_varint(&mut rest).ok()?,
        };
        match tag {
            CREATE => parsed.create_revision = number.cast_signed(),
            MOD => parsed.mod_revision = number.cast_signed(),
            VERSION => parsed.version = number.cast_signed(),
            LEASE => parsed.lease = number.cast_signed(),
            KEY | VALUE => {
                let len = usize::try_from(number).ok().filter(|len| *len <= rest.len())?;
                let start = row.len() - rest.len();
                rest = &rest[len..];
                let range = start..start + len;
                if tag == KEY {
                    parsed.key = range;
                } else {
                    parsed.value = range;
                }
            }
            _ => return None,
        }
    }
    Some(parsed)
}

/// Builds the `KeyValue` of a row from its already parsed fields, without copying the key or the
/// value.
pub(crate) fn parsed_key_value(row: &SharedRow, parsed: ParsedRow) -> KeyValue {
    slices(&share(row), parsed)
}

/// The `KeyValue` of a row read from disk. `None` if the bytes are not a `KeyValue`.
pub fn key_value_of(row: &Bytes) -> Option<KeyValue> {
    Some(slices(row, parse(row)?))
}

fn slices(row: &Bytes, parsed: ParsedRow) -> KeyValue {
    KeyValue {
        key: row.slice(parsed.key),
        create_revision: parsed.create_revision,
        mod_revision: parsed.mod_revision,
        version: parsed.version,
        value: row.slice(parsed.value),
        lease: parsed.lease,
    }
}

/// Returns a row as `Bytes` without copying it.
pub(crate) fn share(row: &SharedRow) -> Bytes {
    Bytes::from_owner(row.clone())
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    fn sample(key: &[u8], value: &[u8], lease: i64) -> KeyValue {
        KeyValue {
            key: Bytes::copy_from_slice(key),
            create_revision: 2,
            mod_revision: 300,
            version: 7,
            value: Bytes::copy_from_slice(value),
            lease,
        }
    }

    #[test]
    fn rows_are_what_prost_writes_and_reads() {
        let long = vec![b'k'; 300];
        for (key, value, lease) in
            [(&b"a"[..], &b""[..], 0), (b"", b"v", -5), (&long, &long, i64::MAX)]
        {
            let kv = sample(key, value, lease);
            let fields =
                RowFields { key, value, create_revision: 2, mod_revision: 300, version: 7, lease };
            let row = encode(&mut Vec::new(), &fields);
            assert_eq!(row.as_ref(), kv.encode_to_vec().as_slice());
            assert_eq!(leading_key(&row), key);
            assert_eq!(key_value_of(&share(&row)), Some(kv));
        }
    }

    #[test]
    fn a_damaged_row_is_refused() {
        let row = sample(b"key", b"value", 1).encode_to_vec();
        assert!(parse(&row[..row.len() - 5]).is_none(), "cut inside the value");
        assert!(parse(&[0xff; 12]).is_none(), "no such field");
        assert!(parse(&[KEY]).is_none(), "no length");
    }
}
