//! The epochs of a cluster. An epoch is a range of terms. A restore, or a recovery that makes one
//! member a cluster of its own, begins a new epoch, whose terms are far above all earlier terms.
//! The epoch can therefore be computed from a term, and no entry of the new epoch can be mistaken
//! for an entry of the old one.
//!
//! The number of an epoch is the time at which it begins, in seconds. Incrementing the previous
//! number would not be enough: two recoveries from the same copy would get the same number.

use std::time::{Duration, SystemTime};

/// The number of terms in an epoch. A cluster with more elections than this simply continues into
/// the next epoch, which is harmless.
const TERMS_PER_EPOCH: u64 = 10_000_000;

/// The start of 2026 as Unix time. Counting epochs from there keeps the terms small enough to be
/// represented exactly in JavaScript and jq.
const FIRST_SECOND: Duration = Duration::from_secs(1_767_225_600);

/// Returns the number of the epoch that `term` belongs to. An epoch is a range of terms, and each
/// restore or recovery begins a new one.
#[must_use]
pub fn epoch_of(term: u64) -> u64 {
    term / TERMS_PER_EPOCH
}

/// Returns the first term of a new epoch that begins now and is later than the epoch of `term`.
pub(crate) fn next_epoch(term: u64) -> u64 {
    first_term_after(epoch_of(term))
}

/// Returns the first term of a new epoch that begins now and is later than `epoch`.
#[must_use]
pub fn first_term_after(epoch: u64) -> u64 {
    let now = (SystemTime::UNIX_EPOCH + FIRST_SECOND).elapsed().unwrap_or_default();
    now.as_secs().max(epoch.saturating_add(1)).saturating_mul(TERMS_PER_EPOCH)
}
