//! The encoding of the chunks of a transfer. Each chunk has a header with its kind, the id of its
//! transfer and its number, and a checksum over all of it. Decoding never panics on invalid bytes.
//! docs/internals/STORAGE_FORMAT.md specifies the layout.

use std::sync::Arc;

use bytes::{Buf, Bytes};

use crate::backend::chain::ContentHasher;
use crate::backend::engine::{CompressedRow, Pair};
use crate::backend::keys::{decode_chain, decode_log_id, encode_chain, encode_log_id};
use crate::backend::pointer::{self, Pointer};
use crate::base::compressed::{CompressedValue, DICTIONARY_MAX, Dictionary};
use crate::base::types::{HashChain, LogId};

/// The newest version of the encoding of pairs in a transfer. This store can both send and receive
/// it.
pub const TRANSFER_VERSION: u32 = 4;
/// The last transfer version without compressed values. Every member can receive this version.
pub(super) const PLAIN_VERSION: u32 = 3;
/// The maximum number of dictionaries in one transfer. The number is limited because the receiver
/// keeps all dictionaries in memory.
pub(super) const DICTIONARIES_MAX: usize = 256;

/// First bytes of each chunk.
const MAGIC: &[u8] = b"KLST";
/// Version of the format that this module defines.
const VERSION: u8 = 1;
/// The length of a chunk header: magic, version, kind, two zero bytes, transfer id and chunk
/// number.
const HEADER_LEN: usize = 24;
/// The length of the checksum at the end of a chunk.
const CRC_LEN: usize = 4;
/// The length of the header before each pair, which holds the key's length and the value's length.
const PAIR_HEADER_LEN: usize = 8;
/// Largest size of a chunk, unless a single pair is larger. Unit: bytes.
const CHUNK_MAX: usize = 1 << 20;

const HEAD: u8 = 1;
const PAIRS: u8 = 2;
const TRAILER: u8 = 3;
const DICTIONARY: u8 = 4;

/// A decoded chunk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Chunk {
    /// Random id of the transfer.
    pub(super) transfer_id: u64,
    /// Number of the chunk, from 0.
    pub(super) number: u64,
    pub(super) content: ChunkContent,
}

/// What a chunk holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ChunkContent {
    /// The first chunk.
    Head(Head),
    /// Pairs of the database, to be decoded with `next_pair`: first all tables, then all rows, both
    /// in key order.
    Pairs(Bytes),
    /// A compression dictionary that later rows refer to. Dictionaries are numbered from 0 in the
    /// order in which they are sent.
    Dictionary(Bytes),
    /// The last chunk.
    Trailer(Trailer),
}

/// Describes the transferred state.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Head {
    /// Version of the encoding of keys and values.
    pub(super) schema: u32,
    pub(super) applied: LogId,
    /// The hash chain at `applied`.
    pub(super) chain: HashChain,
    /// Store revision.
    pub(super) revision: i64,
}

/// Totals over all chunks, by which the receiver checks that it has everything.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Trailer {
    /// Number of pairs of tables.
    pub(super) tables: u64,
    /// Number of rows.
    pub(super) rows: u64,
    /// Digest of the bodies of all previous chunks.
    pub(super) digest: u64,
}

/// Accumulates the counts and the digest that make up the `Trailer`.
#[derive(Clone, Debug)]
pub(super) struct Totals {
    pub(super) tables: u64,
    pub(super) rows: u64,
    digest: ContentHasher,
}

impl Totals {
    pub(super) fn new(head: &Head) -> Self {
        let mut digest = ContentHasher::new(0);
        digest.add_bytes(&encode_head(head));
        Self { tables: 0, rows: 0, digest }
    }

    /// Adds pairs or a dictionary to the digest.
    pub(super) fn add(&mut self, pairs: &[u8]) {
        self.digest.add_bytes(pairs);
    }

    pub(super) fn trailer(&self) -> Trailer {
        Trailer { tables: self.tables, rows: self.rows, digest: self.digest.finish() }
    }
}

/// Builds the body of a chunk of pairs.
pub(super) struct ChunkBuilder(Vec<u8>);

impl ChunkBuilder {
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(CHUNK_MAX))
    }

    /// Adds a pair. Returns false if the chunk would become too large; the first pair always fits.
    pub(super) fn add(&mut self, (key, value): &Pair) -> bool {
        let len = PAIR_HEADER_LEN + key.len() + value.len();
        if !self.0.is_empty() && HEADER_LEN + self.0.len() + len + CRC_LEN > CHUNK_MAX {
            return false;
        }
        for part in [key, value] {
            let len = u32::try_from(part.len()).expect("keys and values are shorter than 4 GiB");
            self.0.extend_from_slice(&len.to_be_bytes());
        }
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(value);
        true
    }

    /// Returns the pairs added so far; `None` if there are none.
    pub(super) fn take(&mut self) -> Option<Bytes> {
        let full = std::mem::take(&mut self.0);
        (!full.is_empty()).then(|| Bytes::from(full))
    }
}

/// Removes the next pair from the body of a chunk of pairs. `Err` if the pair is incomplete.
pub(super) fn next_pair(rest: &mut Bytes) -> Result<Option<(Bytes, Bytes)>, &'static str> {
    if rest.is_empty() {
        return Ok(None);
    }
    if rest.len() < PAIR_HEADER_LEN {
        return Err("it ends within a pair");
    }
    let key_len = rest.get_u32() as usize;
    let value_len = rest.get_u32() as usize;
    if key_len.checked_add(value_len).is_none_or(|len| len > rest.len()) {
        return Err("it ends within a pair");
    }
    Ok(Some((rest.split_to(key_len), rest.split_to(value_len))))
}

/// Encodes a compressed row as the value of a transferred pair: the pointer, the compressed bytes,
/// their length, and the number of the dictionary.
pub(super) fn encode_compressed(row: &CompressedRow, dictionary: u32) -> Vec<u8> {
    let len = u32::try_from(row.value.bytes.len()).expect("it is shorter than the value");
    [&row.pointer, &*row.value.bytes, &len.to_be_bytes(), &dictionary.to_be_bytes()].concat()
}

/// Decodes the result of `encode_compressed`, or returns `None` if it is invalid. Everything is
/// validated except the compressed data that follows the zstd frame header.
pub(super) fn decode_compressed(
    key: &[u8],
    pair: &Bytes,
    dictionaries: &[Arc<Dictionary>],
) -> Option<CompressedRow> {
    let (rest, dictionary) = pair.split_last_chunk()?;
    let dictionary = dictionaries.get(u32::from_be_bytes(*dictionary) as usize)?.clone();
    let (rest, stored_len) = rest.split_last_chunk()?;
    let stored_len = u32::from_be_bytes(*stored_len);
    let (pointer, bytes) = rest.split_at(rest.len().checked_sub(stored_len as usize)?);
    let location = Pointer::decode(key, pointer).filter(Pointer::has_compressed_value)?.location;
    let value = CompressedValue { bytes: pair.slice_ref(bytes), len: location.len, dictionary };
    (location.stored_len == stored_len && value.has_its_len())
        .then(|| CompressedRow { pointer: pair.slice_ref(pointer), value })
}

impl Chunk {
    /// Encodes the chunk with its checksum.
    pub(super) fn encode(&self) -> Bytes {
        let (kind, body) = match &self.content {
            ChunkContent::Head(head) => (HEAD, Bytes::from(encode_head(head))),
            ChunkContent::Pairs(pairs) => (PAIRS, pairs.clone()),
            ChunkContent::Dictionary(bytes) => (DICTIONARY, bytes.clone()),
            ChunkContent::Trailer(trailer) => (TRAILER, Bytes::from(encode_trailer(trailer))),
        };
        let mut chunk = Vec::with_capacity(HEADER_LEN + body.len() + CRC_LEN);
        chunk.extend_from_slice(MAGIC);
        chunk.extend_from_slice(&[VERSION, kind, 0, 0]);
        chunk.extend_from_slice(&self.transfer_id.to_be_bytes());
        chunk.extend_from_slice(&self.number.to_be_bytes());
        chunk.extend_from_slice(&body);
        let crc = crc32c::crc32c(&chunk);
        chunk.extend_from_slice(&crc.to_be_bytes());
        Bytes::from(chunk)
    }

    /// Checks and decodes a chunk. Does not check the pairs in it.
    pub(super) fn decode(chunk: Bytes) -> Result<Self, &'static str> {
        if chunk.len() < HEADER_LEN + CRC_LEN {
            return Err("it is too short");
        }
        if &chunk[..4] != MAGIC {
            return Err("it is not a chunk of a state");
        }
        if chunk[4] != VERSION {
            return Err("its version is unknown");
        }
        let mut body = chunk.slice(..chunk.len() - CRC_LEN);
        let mut crc = chunk.slice(body.len()..);
        if crc.get_u32() != crc32c::crc32c(&body) {
            return Err("its checksum does not match");
        }
        let kind = chunk[5];
        let zeros = [chunk[6], chunk[7]];
        body.advance(8);
        let transfer_id = body.get_u64();
        let number = body.get_u64();
        let content = match kind {
            HEAD => decode_head(body).map(ChunkContent::Head),
            PAIRS => Some(ChunkContent::Pairs(body)),
            DICTIONARY if body.len() <= DICTIONARY_MAX => Some(ChunkContent::Dictionary(body)),
            TRAILER => decode_trailer(body).map(ChunkContent::Trailer),
            _ => None,
        };
        let content = content.filter(|_| zeros == [0, 0]).ok_or("it cannot be decoded")?;
        Ok(Self { transfer_id, number, content })
    }
}

fn encode_head(head: &Head) -> Vec<u8> {
    let mut body = head.schema.to_be_bytes().to_vec();
    body.extend_from_slice(&encode_log_id(head.applied));
    body.extend_from_slice(&encode_chain(head.chain));
    body.extend_from_slice(&head.revision.to_be_bytes());
    body
}

fn decode_head(mut body: Bytes) -> Option<Head> {
    if body.len() != 4 + 16 + 16 + 8 {
        return None;
    }
    let schema = body.get_u32();
    let applied = decode_log_id(&body.split_to(16)).ok()?;
    let chain = decode_chain(&body.split_to(16)).ok()?;
    Some(Head { schema, applied, chain, revision: body.get_i64() })
}

fn encode_trailer(trailer: &Trailer) -> Vec<u8> {
    let words = [trailer.tables, trailer.rows, trailer.digest];
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

fn decode_trailer(mut body: Bytes) -> Option<Trailer> {
    let is_whole = body.len() == 3 * 8;
    is_whole.then(|| Trailer {
        tables: body.get_u64(),
        rows: body.get_u64(),
        digest: body.get_u64(),
    })
}

/// Fuzz target: decodes arbitrary bytes. A chunk that is accepted must encode to the same bytes
/// again.
pub(crate) fn fuzz(data: &[u8]) {
    // The second attempt has a correct checksum, so that the decoders after the check are reached
    // too.
    let crc = crc32c::crc32c(data).to_be_bytes();
    for chunk in [data.to_vec(), [data, &crc].concat()] {
        let chunk = Bytes::from(chunk);
        let Ok(decoded) = Chunk::decode(chunk.clone()) else { continue };
        assert_eq!(decoded.encode(), chunk);
        if let ChunkContent::Pairs(mut rest) = decoded.content {
            while let Ok(Some((key, value))) = next_pair(&mut rest) {
                fuzz_compressed(&key, &value);
                // Also try the key as a pointer with a correct checksum, and the value as the
                // compressed bytes of that pointer's row.
                let pointer = pointer::with_valid_checksum(b"k", &key);
                let len = value.len() as u32;
                fuzz_compressed(b"k", &[&pointer, &*value, &len.to_be_bytes(), &[0; 4]].concat());
            }
        }
    }
}

fn fuzz_compressed(key: &[u8], value: &[u8]) {
    if let Some(row) =
        decode_compressed(key, &Bytes::copy_from_slice(value), &[Dictionary::new(Vec::new())])
    {
        assert_eq!(encode_compressed(&row, 0), value);
    }
}

#[cfg(test)]
mod tests {
    use kelson_testkit::hex;

    use super::*;

    #[test]
    fn chunks_have_these_bytes() {
        let chain = HashChain { hash: 0x0102_0304_0506_0708, since: 1 };
        let applied = LogId { term: 2, index: 3 };
        let head = Head { schema: 2, applied, chain, revision: 4 };
        let mut builder = ChunkBuilder::new();
        assert!(builder.add(&(b"key".to_vec(), b"value".to_vec())));
        let pairs = builder.take().expect("there is one");
        let trailer = Trailer { tables: 5, rows: 6, digest: 7 };
        let wanted = [
            "4b4c5354010100000000000000000009000000000000000000000002000000000000000200000000000000\
             030102030405060708000000000000000100000000000000044084898f",
            "4b4c5354010200000000000000000009000000000000000100000003000000056b657976616c7565",
            "4b4c5354010300000000000000000009000000000000000200000000000000050000000000000006000000\
             0000000007",
        ];
        let contents =
            [ChunkContent::Head(head), ChunkContent::Pairs(pairs), ChunkContent::Trailer(trailer)];
        for ((number, content), wanted) in (0..).zip(contents).zip(wanted) {
            let chunk = Chunk { transfer_id: 9, number, content };
            let bytes = chunk.encode();
            assert!(hex(&bytes).starts_with(wanted), "{}", hex(&bytes));
            assert_eq!(Chunk::decode(bytes), Ok(chunk));
        }
    }

    #[test]
    fn chunks_are_limited_in_size() {
        let mut builder = ChunkBuilder::new();
        let pair = (vec![1; 100], vec![2; 60_000]);
        let mut count = 0;
        while builder.add(&pair) {
            count += 1;
        }
        assert_eq!(count, 17);
        let mut pairs = builder.take().expect("there are some");
        assert!(pairs.len() < CHUNK_MAX && builder.take().is_none());
        while let Some(found) = next_pair(&mut pairs).expect("whole") {
            assert_eq!((found.0.to_vec(), found.1.to_vec()), pair);
            count -= 1;
        }
        assert_eq!(count, 0);
        assert!(builder.add(&(vec![1], vec![0; 2 * CHUNK_MAX])), "one pair may be larger");
        assert!(!builder.add(&(vec![2], vec![])), "but stays alone");
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_refused() {
        let content = ChunkContent::Pairs(Bytes::from_static(b"\0\0\0\x01\0\0\0\x01kv"));
        let chunk = Chunk { transfer_id: 1, number: 2, content }.encode();
        for bit in 0..chunk.len() * 8 {
            let mut bad = chunk.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Chunk::decode(Bytes::from(bad)).is_err(), "bit {bit}");
        }
        for len in 0..chunk.len() {
            assert!(Chunk::decode(chunk.slice(..len)).is_err());
        }
        for len in 1..10 {
            assert!(next_pair(&mut chunk.slice(24..24 + len)).is_err());
        }
    }

    #[test]
    fn a_compressed_row_with_a_wrong_length_is_refused() {
        let compressed = zstd::bulk::compress(&[7; 1000], 1).expect("zstd packs it");
        let stored_len = compressed.len() as u32;
        for (len, is_accepted) in [(1000, true), (999, false), (u32::MAX, false)] {
            let mut fields = Vec::new();
            for number in [1, 0, stored_len, len, 1] {
                prost::encoding::encode_varint(number.into(), &mut fields);
            }
            let pointer = pointer::with_valid_checksum(b"k", &[&fields[..], &[0; 4]].concat());
            let value = [&pointer[..], &compressed, &stored_len.to_be_bytes(), &[0; 4]].concat();
            let row = decode_compressed(b"k", &value.into(), &[Dictionary::new(Vec::new())]);
            assert_eq!(row.is_some(), is_accepted, "{len}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_decoded_or_refused(mut data: Vec<u8>, kind in 0_u8..6) {
            fuzz(&data);
            data.splice(..0, [&b"KLST\x01"[..], &[kind, 0, 0]].concat());
            fuzz(&data);
        }
    }
}
