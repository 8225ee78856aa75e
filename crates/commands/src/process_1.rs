//! Lets a command end on a signal when it is process 1, as in a container. The kernel drops signals
//! that process 1 does not ask for.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// The code with which etcd's tools end there.
const ENDED: i32 = 2;

/// Ends the process at once on SIGINT and SIGTERM if it is process 1.
///
/// # Errors
/// The system refuses a thread or the signals.
pub(crate) fn end_on_signals() -> io::Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    let wait = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        std::process::exit(ENDED);
    };
    std::thread::Builder::new().name("signals".into()).spawn(wait).map(drop)
}
