//! What the server sees and sets of the handling of slow disks, scarce CPU and lost leaders.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::Node;

/// The state of this member's disk, and counters since its start.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FailoverState {
    /// Payload of the log entries that wait for a sync.
    pub unsynced_bytes: u64,
    /// For how long the disk has finished nothing although work waits.
    pub disk_stall: Duration,
    /// The member refuses requests until its disk responds.
    pub refuses_requests: bool,
    /// See [`Node::set_group_commit`].
    pub group_commit: bool,
    /// Commands that were lost with a leader and proposed again.
    pub proposals_retried: u64,
    /// Leaders that were found to have no process.
    pub leader_crashes: u64,
}

impl Node {
    /// See [`FailoverState`].
    pub fn failover_state(&self) -> FailoverState {
        let progress = &self.inner.progress;
        FailoverState {
            unsynced_bytes: progress.disk.unsynced_bytes.load(Relaxed),
            disk_stall: progress.disk.stall(),
            refuses_requests: progress.disk.is_exhausted(),
            group_commit: self.inner.proposer.group.is_enabled.load(Relaxed),
            proposals_retried: self.inner.proposer.retried.load(Relaxed),
            leader_crashes: progress.leader_crashes.load(Relaxed),
        }
    }

    /// Whether concurrent writes may wait a few milliseconds to share a round of replication, which saves CPU.
    pub fn set_group_commit(&self, is_enabled: bool) {
        self.inner.proposer.group.is_enabled.store(is_enabled, Relaxed);
    }

    /// From now on, this member campaigns after the others.
    pub fn avoid_leadership(&self) {
        self.inner.progress.avoids_leadership.store(true, Relaxed);
    }

    /// Tells the others that they reach this member through a proxy. They then wait for the election
    /// timeout if its peer URLs refuse connections.
    pub fn announce_proxy(&self) {
        self.inner.progress.is_proxied.store(true, Relaxed);
    }

    /// Whether [`Node::avoid_leadership`] was called.
    pub fn avoids_leadership(&self) -> bool {
        self.inner.progress.avoids_leadership.load(Relaxed)
    }
}
