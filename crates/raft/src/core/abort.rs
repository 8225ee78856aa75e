//! Aborts the process after a fatal error.

use std::fmt::Display;

/// Aborts the process because durability or determinism is no longer guaranteed. No destructors
/// run, so nothing is written after the failure.
pub fn abort(doing: &str, cause: &dyn Display) -> ! {
    tracing::error!(doing, %cause, "fatal: the process ends to protect the data");
    std::process::abort()
}
