//! A value as zstd has compressed it, with its dictionary. It has this form in the files and on its
//! way to another member, so it is compressed only once.

use std::cell::RefCell;
use std::io::Cursor;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use zstd::zstd_safe::{DCtx, DDict, get_frame_content_size};

/// Longest dictionary. Unit: bytes.
pub(crate) const DICTIONARY_MAX: usize = 64 << 10;

/// The head of a skippable frame of zstd with four bytes. zstd ignores it, and so do earlier versions.
const CHECKSUM_HEAD: [u8; 8] = [0x5b, 0x2a, 0x4d, 0x18, 4, 0, 0, 0];
/// What [`append_checksum`] adds. Unit: bytes.
pub(crate) const CHECKSUM_FRAME_LEN: usize = CHECKSUM_HEAD.len() + 4;

/// The same for dictionaries with the same bytes.
pub(crate) type DictionaryId = [u8; 32];

thread_local! {
    static CONTEXT: RefCell<DCtx<'static>> = RefCell::new(DCtx::create());
}

/// What values have in common. It may be empty.
pub(crate) struct Dictionary {
    pub(crate) id: DictionaryId,
    pub(crate) bytes: Vec<u8>,
    /// `None` if zstd refuses the bytes.
    prepared: OnceLock<Option<DDict<'static>>>,
}

impl Dictionary {
    /// Many files have the same dictionary. One copy stays in the CPU's cache while a list reads them all.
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

    /// Appends a value of `len` bytes to `out`. Returns false if `stored` is damaged.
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

/// Lets compressed bytes be checked as they are. `row_checksum` ties them to their row.
pub(crate) fn append_checksum(compressed: &mut Vec<u8>, row_checksum: u32) {
    compressed.extend(CHECKSUM_HEAD);
    compressed.extend(crc32c::crc32c_append(row_checksum, compressed).to_le_bytes());
}

pub(crate) struct CompressedValue {
    pub(crate) bytes: Bytes,
    /// Its length before compression.
    pub(crate) len: u32,
    pub(crate) dictionary: Arc<Dictionary>,
}

impl CompressedValue {
    /// False if it is damaged, or if it was written without a checksum. Only decompression tells which.
    pub(crate) fn has_checksum(&self, row_checksum: u32) -> bool {
        self.bytes.split_last_chunk().is_some_and(|(checked, sum)| {
            checked.ends_with(&CHECKSUM_HEAD)
                && crc32c::crc32c_append(row_checksum, checked) == u32::from_le_bytes(*sum)
        })
    }

    /// As [`Dictionary::decompress`].
    pub(crate) fn decompress(&self, out: &mut Vec<u8>) -> bool {
        self.dictionary.decompress(&self.bytes, self.len, out)
    }

    /// Whether the compressed bytes name `len` too. Decompression takes that much memory before it can tell.
    pub(crate) fn has_its_len(&self) -> bool {
        get_frame_content_size(&self.bytes).is_ok_and(|len| len == Some(self.len.into()))
    }
}
