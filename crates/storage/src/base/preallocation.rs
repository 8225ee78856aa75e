//! XFS reserves as much again behind the end of a file that grows, and keeps that for five minutes while
//! the file is open. Meanwhile those blocks are not free.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Fewer bytes are not worth a change of the file.
const RELEASED_MIN: u64 = 128 << 10;

/// Gives those blocks back. Nobody may write to the file meanwhile.
pub(crate) fn release(path: &Path) {
    let Ok(about) = fs::metadata(path) else { return };
    if about.blocks() * 512 >= about.len() + RELEASED_MIN {
        let file = fs::File::options().write(true).open(path);
        // If this fails, the blocks only count as used.
        let _still_reserved = file.and_then(|file| file.set_len(about.len()));
    }
}
