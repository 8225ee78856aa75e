//! Releases XFS's speculative preallocation. When a file grows, XFS reserves as many blocks again
//! beyond the end of the file, and keeps them for five minutes while the file is open. During that
//! time the reserved blocks do not count as free space.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// A preallocation smaller than this is not worth the cost of truncating the file. Unit: bytes.
const RELEASED_MIN: u64 = 128 << 10;

/// Frees the blocks that the file system has preallocated beyond the end of the file. The file must
/// not be written during this call.
pub(crate) fn release(path: &Path) {
    let Ok(about) = fs::metadata(path) else { return };
    if about.blocks() * 512 >= about.len() + RELEASED_MIN {
        let file = fs::File::options().write(true).open(path);
        // A failure is harmless: the preallocated blocks merely continue to count as used space.
        let _still_reserved = file.and_then(|file| file.set_len(about.len()));
    }
}
