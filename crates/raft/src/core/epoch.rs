//! The epochs of a cluster. A restore, or a member that goes on alone, begins a new one, whose terms lie far above all
//! earlier ones. So a term tells its epoch, and no entry of the new one can be taken for one of the old.
//!
//! The number of an epoch is the second in which it begins. One more than the last would not do: two
//! recoveries of the same copy would get the same number.

use std::time::{Duration, SystemTime};

/// A cluster that has more elections enters the next epoch by itself, which does no harm.
const TERMS_PER_EPOCH: u64 = 10_000_000;

/// The first second of 2026. Counting from there keeps the terms exact in JavaScript and jq.
const FIRST_SECOND: Duration = Duration::from_secs(1_767_225_600);

/// The number of the epoch that a term belongs to.
#[must_use]
pub fn epoch_of(term: u64) -> u64 {
    term / TERMS_PER_EPOCH
}

/// The first term of an epoch that begins now, after that of `term`.
pub(crate) fn next_epoch(term: u64) -> u64 {
    first_term_after(epoch_of(term))
}

/// The first term of an epoch that begins now, after the epoch with this number.
#[must_use]
pub fn first_term_after(epoch: u64) -> u64 {
    let now = (SystemTime::UNIX_EPOCH + FIRST_SECOND).elapsed().unwrap_or_default();
    now.as_secs().max(epoch.saturating_add(1)).saturating_mul(TERMS_PER_EPOCH)
}
