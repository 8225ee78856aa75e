//! The histories of a cluster. A member that goes on alone begins a new one, whose terms lie far above all
//! earlier ones. So a term tells its history, and no entry of the new one can be taken for one of the old.
//!
//! The number of a history is the second in which it begins. One more than the last would not do: two
//! recoveries of the same copy would get the same number.

use std::time::{Duration, SystemTime};

/// A cluster that has more elections enters the next history by itself, which does no harm.
const TERMS_PER_HISTORY: u64 = 10_000_000;

/// The first second of 2026. Counting from there keeps the terms exact in JavaScript and jq.
const FIRST_SECOND: Duration = Duration::from_secs(1_767_225_600);

/// The number of the history that a term belongs to.
#[must_use]
pub fn history_of(term: u64) -> u64 {
    term / TERMS_PER_HISTORY
}

/// The first term of a history that begins now, after that of `term`.
pub(crate) fn next_history(term: u64) -> u64 {
    let now = (SystemTime::UNIX_EPOCH + FIRST_SECOND).elapsed().unwrap_or_default();
    now.as_secs().max(history_of(term) + 1).saturating_mul(TERMS_PER_HISTORY)
}
