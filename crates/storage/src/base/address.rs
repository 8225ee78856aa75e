//! Where a value is in a value file. With that, any thread reads it from the page cache, so the heap needs
//! no copy of it. An address is only a shortcut: if it fails, the persister reads the row.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock, Weak};

use super::compressed::Dictionary;
use super::handle::{Handle, Wait};

/// A thread keeps a buffer up to this size between reads. Unit: bytes.
const KEPT_BYTES: usize = 64 << 10;

thread_local! {
    static STORED: RefCell<Vec<u8>> = RefCell::default();
}

/// What a value file shares with the addresses in it. Bytes that are written never change, and a new
/// file with the same name has another one of these.
#[derive(Default)]
pub(crate) struct SharedFile {
    /// Empty before the first flush.
    pub(crate) handle: OnceLock<Handle>,
    pub(crate) dictionary: OnceLock<Arc<Dictionary>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Address {
    pub(crate) file: Weak<SharedFile>,
    pub(crate) offset: u32,
    /// The value is compressed if this is below `len`.
    pub(crate) stored_len: u32,
    pub(crate) len: u32,
    /// The checksum of the row up to its value, and that of the whole row.
    pub(crate) checksums: [u32; 2],
    /// Number of the row's bytes after its value.
    pub(crate) rest_len: u16,
}

impl Address {
    /// Whether [`Self::read`] would find the bytes now.
    pub(crate) fn is_cached(&self) -> bool {
        self.with_stored(Wait::Never, |_, _| Some(())).is_some()
    }

    /// The checked value of a row that lacks it. `None` if that needs the disk, the value has moved, or
    /// it is damaged.
    pub(crate) fn read(&self, row: &[u8], wait: Wait) -> Option<Vec<u8>> {
        let value = self.with_stored(wait, |file, stored| {
            if self.stored_len >= self.len {
                return Some(std::mem::take(stored));
            }
            let mut value = Vec::with_capacity(self.len as usize);
            file.dictionary.get()?.decompress(stored, self.len, &mut value).then_some(value)
        })?;
        let rest = row.get(row.len().checked_sub(self.rest_len.into())?..)?;
        let [front, whole] = self.checksums;
        (crc32c::crc32c_append(crc32c::crc32c_append(front, &value), rest) == whole)
            .then_some(value)
    }

    fn with_stored<T>(
        &self,
        wait: Wait,
        work: impl FnOnce(&SharedFile, &mut Vec<u8>) -> Option<T>,
    ) -> Option<T> {
        let file = self.file.upgrade()?;
        let len = self.stored_len as usize;
        let read = |stored: &mut Vec<u8>| {
            stored.resize(len, 0);
            let is_read = file.handle.get()?.read_cached(self.offset.into(), stored, wait);
            is_read.then(|| work(&file, stored))?
        };
        if len > KEPT_BYTES || self.stored_len >= self.len {
            read(&mut Vec::new())
        } else {
            STORED.with_borrow_mut(read)
        }
    }
}
