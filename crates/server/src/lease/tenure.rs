//! The lessor's record of this member's leadership: when the member became the leader, and its last
//! deadlines after it has stopped leading. Like `deadlines`, this module reads no clock and sends
//! nothing.

use std::collections::HashMap;
use std::time::Duration;

use kelson_api::peer::{self, InheritReply};
use kelson_raft::Term;
use kelson_storage::LogId;
use tokio::time::Instant;

use super::deadlines::Deadline;

/// How long a former leader keeps its deadlines, and how long a new leader keeps asking for them.
pub(super) const FORMER_DEADLINES_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Tenure {
    /// The highest term for which a new leader has requested the lease times. This member must not
    /// renew any lease in an earlier term.
    pub(super) claimed_term: u64,
    /// The start of the current leadership. `None` if this member does not lead, or had no leases
    /// when it began to lead.
    pub(super) promotion: Option<Promotion>,
    /// The deadlines include every lease that was granted up to this log entry.
    pub(super) position: LogId,
    /// When a quorum was last seen to acknowledge this member as its leader.
    pub(super) acknowledged: Option<Instant>,
    pub(super) former: Option<FormerDeadlines>,
}

/// The start of a leadership, when the new leader created its lease deadlines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Promotion {
    pub(super) at: Instant,
    /// The earliest deadline, on the lease clock, that a lease may get from the previous leader's
    /// times. With this bound, a renewal that was delayed by the election still finds its lease.
    pub(super) earliest: Instant,
    /// Every lease that existed at the start of this leadership was granted at or before this log
    /// entry.
    pub(super) position: LogId,
    /// Whether the leader may use the lease times of other members. This field is false if the
    /// leader has lost the record of which leases it renewed earlier in this term.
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
    /// The reading of the lease clock at the last quorum acknowledgment. Later time does not count,
    /// because clients may have been unable to renew their leases.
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
