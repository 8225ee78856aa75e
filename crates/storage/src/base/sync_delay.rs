//! Lets `kelson lab` slow the log's syncs of a member without privileges.

use std::ffi::OsString;
use std::sync::LazyLock;
use std::time::Duration;

/// The environment variable with the path of a file. While that has a number, each sync of the log takes
/// so many milliseconds longer.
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
