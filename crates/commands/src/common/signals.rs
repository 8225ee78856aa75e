//! Handles the signals that end a client command.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::failure::Failure;

/// SIGINT and SIGTERM.
pub struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
}

impl StopSignals {
    /// Reports the signals to the caller. They do not end the process after this call.
    ///
    /// # Errors
    /// The system refuses to report signals.
    pub fn listen() -> Result<StopSignals, Failure> {
        let interrupt = signal(SignalKind::interrupt()).map_err(Failure::error)?;
        let terminate = signal(SignalKind::terminate()).map_err(Failure::error)?;
        Ok(StopSignals { interrupt, terminate })
    }

    /// # Cancel safety
    /// No signal is lost if the future is dropped.
    pub async fn received(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
