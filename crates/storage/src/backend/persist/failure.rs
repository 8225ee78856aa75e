//! Ends the process after an error of the database, because the state on disk may not match the
//! log.

use std::path::Path;
use std::sync::OnceLock;

use parking_lot::Mutex;

use crate::backend::engine::EngineError;

static ON_DAMAGE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Registers `restart` to be called when a running store in this process finds its files damaged.
/// `restart` may replace the process, whose next start then detects the damage again. If `restart`
/// returns, the process is aborted. `restart` is not called for an I/O failure of the disk itself.
/// Only the first registration has an effect.
pub fn on_damage(restart: impl Fn() + Send + Sync + 'static) {
    ON_DAMAGE.get_or_init(|| Box::new(restart));
}

/// Logs a database error and ends the process. `path` is the directory of the state, which is
/// logged because database errors often name no file.
pub(super) fn die(path: &Path, error: &EngineError) -> ! {
    if error.os_error().is_none() {
        damaged(path, error);
    }
    log(path, error);
    std::process::abort()
}

/// Like [`die`], but for an error that damaged files may have caused. The callback registered with
/// `on_damage` runs before the process is aborted.
pub(super) fn damaged(path: &Path, error: &dyn std::error::Error) -> ! {
    log(path, error);
    // This lock is never released, so that a second failing thread cannot abort the process while
    // the first thread is restarting it.
    static ENDING: Mutex<()> = Mutex::new(());
    let _ending = ENDING.lock();
    if let Some(restart) = ON_DAMAGE.get() {
        restart();
    }
    std::process::abort()
}

fn log(path: &Path, error: &dyn std::error::Error) {
    let path = path.display();
    tracing::error!(%path, %error, "the state storage failed; the process ends to protect the data");
}
