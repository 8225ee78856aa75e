//! A value as zstd has packed it, with its dictionary. It has this form in the files, in memory and on
//! its way to another member, so it is packed only once.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock};

use sha2::{Digest, Sha256};
use zstd::zstd_safe::{DCtx, DDict, get_frame_content_size};

/// Longest dictionary. Unit: bytes.
pub(crate) const DICTIONARY_MAX: usize = 64 << 10;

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
    pub(crate) fn new(bytes: Vec<u8>) -> Arc<Self> {
        Arc::new(Self { id: Sha256::digest(&bytes).into(), bytes, prepared: OnceLock::new() })
    }
}

pub(crate) struct PackedValue {
    pub(crate) bytes: Box<[u8]>,
    /// Its length when it is unpacked.
    pub(crate) len: u32,
    pub(crate) dictionary: Arc<Dictionary>,
}

impl PackedValue {
    /// Whether the packed bytes name `len` too. Unpacking takes that much memory before it can tell.
    pub(crate) fn has_its_len(&self) -> bool {
        get_frame_content_size(&self.bytes).is_ok_and(|len| len == Some(self.len.into()))
    }

    /// Appends the value to `out`. Returns false if the bytes are damaged.
    pub(crate) fn unpack_into(&self, out: &mut Vec<u8>) -> bool {
        let Dictionary { bytes, prepared, .. } = &*self.dictionary;
        let Some(dictionary) = prepared.get_or_init(|| DDict::try_create(bytes)) else {
            return false;
        };
        let start = out.len();
        out.resize(start + self.len as usize, 0);
        let unpacked = CONTEXT.with_borrow_mut(|context| {
            context.decompress_using_ddict(&mut out[start..], &self.bytes, dictionary)
        });
        unpacked == Ok(self.len as usize)
    }
}

impl fmt::Debug for PackedValue {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} bytes packed into {}", self.len, self.bytes.len())
    }
}
