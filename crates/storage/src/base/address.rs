//! The address of a value in a value file. Given an address, any thread can read the value from the
//! page cache, so the heap needs no copy of the value. Reading by address is only a fast path: if
//! it fails, the caller falls back to reading the row through the persister.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock, Weak};

use super::compressed::Dictionary;
use super::handle::{Handle, Wait};

/// The largest read buffer that a thread keeps for reuse between reads. Unit: bytes.
const KEPT_BYTES: usize = 64 << 10;

thread_local! {
    static STORED: RefCell<Vec<u8>> = RefCell::default();
}

/// The parts of a value file that are shared with every `Address` that points into the file. Bytes
/// never change once they are written, and a new file that reuses the name gets a new `SharedFile`,
/// so an address never refers to other data.
#[derive(Default)]
pub(crate) struct SharedFile {
    /// The open file. The cell is empty until the first flush creates the file.
    pub(crate) handle: OnceLock<Handle>,
    pub(crate) dictionary: OnceLock<Arc<Dictionary>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Address {
    pub(crate) file: Weak<SharedFile>,
    pub(crate) offset: u32,
    /// The length of the value in the file. The value is compressed if `stored_len` is less than
    /// `len`.
    pub(crate) stored_len: u32,
    pub(crate) len: u32,
    /// Two checksums: the running checksum of the row's bytes up to the start of the value, and the
    /// checksum of the whole row.
    pub(crate) checksums: [u32; 2],
    /// The number of bytes that follow the value in the encoded row.
    pub(crate) rest_len: u16,
}

impl Address {
    /// Returns true if the value's bytes are in the page cache, so that [`Self::read`] would not
    /// have to wait for the disk.
    pub(crate) fn is_cached(&self) -> bool {
        self.with_stored(Wait::Never, |_, _| Some(())).is_some()
    }

    /// Reads the value at this address and verifies it against the checksum of `row`, which is the
    /// row without its value. Returns `None` if the value is not in the page cache, has been moved,
    /// or is damaged.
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
