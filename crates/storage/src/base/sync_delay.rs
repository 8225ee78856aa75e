//! Lets `kelson lab` simulate a slow disk without root privileges, by delaying each fdatasync of a
//! member's raft log.

use std::ffi::OsString;
use std::sync::LazyLock;
use std::time::Duration;

/// The name of an environment variable that holds the path of a file. While the file contains a
/// number, each fdatasync of the raft log is delayed by that many milliseconds.
pub const SYNC_DELAY_VARIABLE: &str = "KELSON_LAB_SYNC_DELAY_FILE";

pub(crate) fn wait() {
    static PATH: LazyLock<Option<OsString>> =
        LazyLock::new(|| std::env::var_os(SYNC_DELAY_VARIABLE));
    if let Some(millis) =
        PATH.as_ref().and_then(|path| std::fs::read_to_string(path).ok()?.parse().ok())
    {
        std::thread::sleep(Duration::from_millis(millis));
    }
}
