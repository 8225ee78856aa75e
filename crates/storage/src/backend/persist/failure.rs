//! Ends the process after an error of the database, because the state on disk may not match the log.

use std::path::Path;
use std::sync::OnceLock;

use parking_lot::Mutex;

use crate::backend::engine::EngineError;

static ON_DAMAGE: OnceLock<Box<dyn Fn() + Send + Sync>> = OnceLock::new();

/// Has `restart` called when a running store of this process finds its files damaged. It may replace the
/// process, whose next start finds the damage again. If it returns, the process is aborted. A failure of
/// the disk itself does not call it. Only the first call of this function counts.
pub fn on_damage(restart: impl Fn() + Send + Sync + 'static) {
    ON_DAMAGE.get_or_init(|| Box::new(restart));
}

/// `path` is the directory of the state; database errors often name no file.
pub(super) fn die(path: &Path, error: &EngineError) -> ! {
    if error.os_error().is_none() {
        damaged(path, error);
    }
    log(path, error);
    std::process::abort()
}

/// As [`die`], for an error that the contents of the files may have caused.
pub(super) fn damaged(path: &Path, error: &dyn std::error::Error) -> ! {
    log(path, error);
    // Never released, so that a second thread does not abort the restart of the first.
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
