//! Locks that survive a panic.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// After a panic in one thread, the others still have to end the members and keep their logs.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
