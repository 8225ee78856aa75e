//! What the lessor remembers of its terms: when it was elected, and its last deadlines once it no longer
//! leads. Like `deadlines`, it has no clock and sends nothing.

use std::collections::HashMap;
use std::time::Duration;

use kelson_api::peer::{self, InheritReply};
use kelson_raft::Term;
use kelson_storage::LogId;
use tokio::time::Instant;

use super::deadlines::Deadline;

/// For how long a former leader keeps its deadlines, and a new one asks for them.
pub(super) const FORMER_DEADLINES_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Tenure {
    /// A member leads this term, so this one must renew nothing in an earlier one.
    pub(super) claimed_term: u64,
    /// While this member leads, unless it found no leases.
    pub(super) promotion: Option<Promotion>,
    /// The deadlines know each lease that was granted up to this entry.
    pub(super) position: LogId,
    /// When a quorum was last seen to acknowledge this member as its leader.
    pub(super) acknowledged: Option<Instant>,
    pub(super) former: Option<FormerDeadlines>,
}

/// The moment in which the deadlines of a leader began.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Promotion {
    pub(super) at: Instant,
    /// No inherited deadline is earlier, so that a renewal that waited for the election finds its lease. By
    /// the lease clock.
    pub(super) earliest: Instant,
    /// The deadlines began with leases that were granted up to this entry.
    pub(super) position: LogId,
    /// False if it has forgotten which leases it has renewed earlier in this term.
    pub(super) may_inherit: bool,
}

impl Promotion {
    pub(super) fn term(&self) -> Term {
        Term(self.position.term)
    }
}

/// The last deadlines of a former leader.
pub(super) struct FormerDeadlines {
    pub(super) since: Instant,
    /// The lease clock at the last quorum. Later time does not count, because no client may have been able to
    /// renew a lease.
    pub(super) acknowledged: Instant,
    pub(super) position: LogId,
    pub(super) leases: HashMap<i64, Deadline>,
    pub(super) is_claimed: bool,
}

impl FormerDeadlines {
    pub(super) fn times(&self) -> InheritReply {
        let millis = |deadline: &Deadline| {
            let left = deadline.ends.saturating_duration_since(self.acknowledged);
            u64::try_from(left.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
        };
        let (ids, millis) = self.leases.iter().map(|(id, it)| (*id, millis(it))).unzip();
        let LogId { term, index } = self.position;
        InheritReply { position: Some(peer::LogId { term, index }), ids, millis }
    }
}
