//! Values compressed with zstd, and their dictionaries. A value has the same compressed form in the
//! value files and in a transfer to another member, so it is compressed only once.

use std::cell::RefCell;
use std::io::Cursor;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use zstd::zstd_safe::{DCtx, DDict, get_frame_content_size};

/// The maximum length of a compression dictionary. Unit: bytes.
pub(crate) const DICTIONARY_MAX: usize = 64 << 10;

/// The header of a zstd skippable frame with a four-byte payload, which holds a checksum. zstd
/// ignores skippable frames, so earlier versions of Kelson can still decompress the value.
const CHECKSUM_HEAD: [u8; 8] = [0x5b, 0x2a, 0x4d, 0x18, 4, 0, 0, 0];
/// The number of bytes that [`append_checksum`] appends.
pub(crate) const CHECKSUM_FRAME_LEN: usize = CHECKSUM_HEAD.len() + 4;

/// The SHA-256 hash of a dictionary. Dictionaries with the same bytes have the same id.
pub(crate) type DictionaryId = [u8; 32];

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// A zstd dictionary, which holds byte sequences that many values have in common. A dictionary may
/// be empty.
pub(crate) struct Dictionary {
    pub(crate) id: DictionaryId,
    pub(crate) bytes: Vec<u8>,
    /// The dictionary prepared for decompression, created on first use. Holds `None` if zstd
    /// rejects the dictionary's bytes.
    prepared: OnceLock<Option<DDict<'static>>>,
}

impl Dictionary {
    /// Returns the shared dictionary with these bytes, and creates it if it is not in use yet. Many
    /// value files have the same dictionary, and a single shared copy stays in the CPU cache while
    /// a range request reads from all of those files.
    pub(crate) fn new(bytes: Vec<u8>) -> Arc<Self> {
        static IN_USE: Mutex<Vec<Weak<Dictionary>>> = Mutex::new(Vec::new());
        let id = Sha256::digest(&bytes).into();
        let mut in_use = IN_USE.lock();
        in_use.retain(|known| known.strong_count() > 0);
        in_use.iter().filter_map(Weak::upgrade).find(|known| known.id == id).unwrap_or_else(|| {
            let new = Arc::new(Self { id, bytes, prepared: OnceLock::new() });
            in_use.push(Arc::downgrade(&new));
            new
        })
    }

    /// Decompresses `stored`, whose uncompressed length is `len`, and appends the result to `out`.
    /// Returns false if `stored` is damaged.
    pub(crate) fn decompress(&self, stored: &[u8], len: u32, out: &mut Vec<u8>) -> bool {
        let Some(prepared) = self.prepared.get_or_init(|| DDict::try_create(&self.bytes)) else {
            return false;
        };
        let start = out.len();
        out.reserve(len as usize);
        let mut out = Cursor::new(out);
        out.set_position(start as u64);
        CONTEXT
            .with_borrow_mut(|context| context.decompress_using_ddict(&mut out, stored, prepared))
            == Ok(len as usize)
    }
}

/// Appends a checksum to a compressed value, so that the value can be verified without
/// decompressing it. The checksum is seeded with `row_checksum`, which binds the value to its row.
pub(crate) fn append_checksum(compressed: &mut Vec<u8>, row_checksum: u32) {
    compressed.extend(CHECKSUM_HEAD);
    compressed.extend(crc32c::crc32c_append(row_checksum, compressed).to_le_bytes());
}

pub(crate) struct CompressedValue {
    pub(crate) bytes: Bytes,
    /// The length of the value before compression.
    pub(crate) len: u32,
    pub(crate) dictionary: Arc<Dictionary>,
}

impl CompressedValue {
    /// Returns true if the compressed bytes end with a valid checksum. A false result means that
    /// the value is damaged or was written without a checksum; only decompressing the value
    /// distinguishes the two cases.
    pub(crate) fn has_checksum(&self, row_checksum: u32) -> bool {
        self.bytes.split_last_chunk().is_some_and(|(checked, sum)| {
            checked.ends_with(&CHECKSUM_HEAD)
                && crc32c::crc32c_append(row_checksum, checked) == u32::from_le_bytes(*sum)
        })
    }

    /// Decompresses the value and appends it to `out`. See [`Dictionary::decompress`].
    pub(crate) fn decompress(&self, out: &mut Vec<u8>) -> bool {
        self.dictionary.decompress(&self.bytes, self.len, out)
    }

    /// Returns true if the content size in the zstd frame header equals `len`. Decompression
    /// allocates `len` bytes before it can detect a wrong length, so an untrusted length must be
    /// checked first.
    pub(crate) fn has_its_len(&self) -> bool {
        get_frame_content_size(&self.bytes).is_ok_and(|len| len == Some(self.len.into()))
    }
}
