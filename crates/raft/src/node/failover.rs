//! The server's interface for observing and configuring how the member handles slow disks, CPU
//! shortage and lost leaders.

use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kelson_api::command::command::Op;
use kelson_api::nested::decode_batch;
use kelson_storage::LogId;
use tokio::time::Instant;

use super::{Inner, Node};
use crate::core::codec;
use crate::core::types::Payload;
use crate::membership::succession::Opinions;
use crate::storage::log_store::READ_CHUNK_BYTES;
use crate::storage::status::quorum_acknowledged;

/// The state of this member's disk, and failover counters since the member started.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct FailoverState {
    /// The payload bytes of the log entries that are waiting for an fsync.
    pub unsynced_bytes: u64,
    /// How long the disk has completed no operation although work is pending.
    pub disk_stall: Duration,
    /// Whether the member refuses requests until its disk responds again.
    pub refuses_requests: bool,
    /// See [`Node::set_group_commit`].
    pub group_commit: bool,
    /// The number of commands that were lost in a leader failure and proposed again.
    pub proposals_retried: u64,
    /// The number of leaders whose process was detected as crashed.
    pub leader_crashes: u64,
    /// How often this member has transferred leadership because it was slow.
    pub slow_leader_transfers: u64,
    /// How often this member, as the leader, was more than an interval late with its heartbeats.
    pub late_heartbeats: u64,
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
            leader_crashes: progress.failures.crashes.load(Relaxed),
            slow_leader_transfers: self.inner.succession.slow_leader_transfers.load(Relaxed),
            late_heartbeats: self.inner.heartbeats.late.load(Relaxed),
        }
    }

    /// Sets whether concurrent writes may wait a few milliseconds to share a replication round,
    /// which saves CPU.
    pub fn set_group_commit(&self, is_enabled: bool) {
        self.inner.proposer.group.is_enabled.store(is_enabled, Relaxed);
    }

    /// Sets the function that supplies the members' reports about each other. The function is
    /// called several times a second.
    pub fn set_opinions(&self, source: impl Fn() -> Opinions + Send + Sync + 'static) {
        *self.inner.succession.opinions.lock() = Box::new(source);
    }

    /// Prepares this member for shutdown: transfers leadership if it is leader, and avoids
    /// leadership from now on.
    pub async fn resign(&self) {
        self.avoid_leadership();
        self.inner.succession.step(true).await;
    }

    /// Logs the event that this member has transferred leadership to `target`. In the message,
    /// `reason` follows the word "because".
    pub fn tell_hand_over(&self, target: u64, reason: &str) {
        self.inner.succession.log_transfer(target, reason, None);
    }

    /// The send time of the newest message from this leader that a quorum has acknowledged. No
    /// other member had been elected by that time.
    pub fn quorum_acknowledged(&self) -> Option<Instant> {
        let Inner { raft, progress, .. } = &*self.inner;
        quorum_acknowledged(raft, progress)
    }

    /// Returns the current leader, even if a stalled disk prevents this member from saving the
    /// leader's term. Use this for requests that do not need the local disk.
    pub fn heard_leader(&self) -> Option<u64> {
        let status = self.status();
        let heard = self.inner.progress.heard_within(self.inner.election_timeout);
        match heard {
            Some(heard) if status.leader.is_none() || heard.term > status.term => {
                Some(heard.leader)
            }
            _ => status.leader,
        }
    }

    /// Returns the ids of the leases that are granted by the entries after `from`, up to and
    /// including `to`. Returns `None` if the log does not contain these entries, or if one of them
    /// has a term other than the terms of `from` and `to`. Blocks while it reads the log.
    pub fn leases_granted_between(&self, from: LogId, to: LogId) -> Option<HashSet<i64>> {
        let log = &self.inner.log;
        if from.index > to.index || log.id_at(from.index) != Some(from) && log.purged() != from {
            return None;
        }
        let mut granted = HashSet::new();
        let mut last = from;
        while last != to {
            let entries = log.read(last.index + 1, to.index + 1, READ_CHUNK_BYTES).ok();
            for entry in entries.filter(|entries| !entries.is_empty())? {
                if entry.id.index != last.index + 1
                    || ![from.term, to.term].contains(&entry.id.term)
                {
                    return None;
                }
                last = entry.id;
                let Payload::Commands(batch) = codec::decode_entry(entry).ok()?.payload else {
                    continue;
                };
                for command in decode_batch(batch.0).ok()?.commands {
                    if let Some(Op::LeaseGrant(grant)) = command.op {
                        granted.insert(grant.id);
                    }
                }
            }
        }
        Some(granted)
    }

    /// Makes this member avoid leadership from now on: it campaigns later than the other members,
    /// and transfers leadership if it is leader.
    pub fn avoid_leadership(&self) {
        self.inner.progress.avoids_leadership.store(true, Relaxed);
    }

    /// Announces to the other members that they reach this member through a proxy. If its peer URLs
    /// refuse connections, they then wait for the election timeout instead of assuming a crash.
    pub fn announce_proxy(&self) {
        self.inner.progress.is_proxied.store(true, Relaxed);
    }

    /// Whether [`Node::avoid_leadership`] was called.
    pub fn avoids_leadership(&self) -> bool {
        self.inner.progress.avoids_leadership.load(Relaxed)
    }
}
