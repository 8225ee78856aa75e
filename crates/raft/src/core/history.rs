//! The histories of a cluster. A member that goes on alone begins a new one, whose terms begin at the next
//! multiple of a billion. No cluster has so many elections, so a term tells its history, and no entry of the
//! new one can be taken for one of the old.

const TERMS_PER_HISTORY: u64 = 1_000_000_000;

/// The number of the history that a term belongs to.
pub(crate) fn history_of(term: u64) -> u64 {
    term / TERMS_PER_HISTORY
}

/// The first term of the history after that of `term`.
pub(crate) fn next_history(term: u64) -> u64 {
    (history_of(term) + 1).saturating_mul(TERMS_PER_HISTORY)
}
