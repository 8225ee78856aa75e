//! Watches for a stalled disk. The member serves beside it, also as the leader: a new term would make it
//! wait for its vote to be saved. Once it cannot apply any more, it refuses requests and hands over.
//!
//! The same goes for a leader that cannot commit an open change of etcd's (`etcd_rule`). etcd would step
//! down, and a member that knows the change to be committed can then lead without the former voters.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kelson_api::order::OrderBy;
use kelson_storage::log::Log;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::core::progress::Progress;
use crate::peers::Peers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;

/// How many election timeouts written entries may wait for the disk.
const STALL_ELECTION_TIMEOUTS: u32 = 2;

/// The same until a member that cannot apply refuses requests.
const EXHAUSTED_ELECTION_TIMEOUTS: u32 = 4;
/// The same for the commit of an open change.
const CHANGE_ELECTION_TIMEOUTS: u32 = 4;

/// The last durable index and when it was reached, while later entries wait for the disk.
#[derive(Clone, Copy, Debug)]
struct WaitingEntries {
    durable: u64,
    since: Instant,
}

/// How long the disk has made no progress although entries are waiting for it.
fn stall_duration(
    waiting: &mut Option<WaitingEntries>,
    durable: u64,
    last: u64,
    now: Instant,
) -> Duration {
    if durable >= last {
        *waiting = None;
        return Duration::ZERO;
    }
    match waiting {
        Some(known) if known.durable == durable => now.saturating_duration_since(known.since),
        _ => {
            *waiting = Some(WaitingEntries { durable, since: now });
            Duration::ZERO
        }
    }
}

/// Watches the log's disk and, if it stalls, hands leadership to another member.
pub(crate) struct DiskStallMonitor {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) progress: Arc<Progress>,
    pub(crate) peers: Peers,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) election_timeout: Duration,
    pub(crate) bytes_max: u64,
}

impl DiskStallMonitor {
    /// Runs until consensus stops.
    pub(crate) async fn run(self) {
        let (mut log, mut state, mut uncommitted, mut unapplied) = (None, None, None, None);
        let (progress, disk) = (&self.progress, &self.progress.disk);
        // Counted in steps, so that a pause of the process is no stall of its disk.
        let mut now = Instant::now();
        let (mut next_attempt, mut saturated, mut committed) = (now, None, None);
        loop {
            tokio::time::sleep(self.election_timeout / 4).await;
            now += self.election_timeout / 4;
            if self.status.has_changed().is_err() {
                return;
            }
            let (last, is_leader) = (progress.last_index(), self.status.borrow().is_leader);
            let reader = &self.peers.programs().reader;
            let goal = |is_waiting: bool| if is_waiting { u64::MAX } else { 0 };
            let waits = disk.is_blocking() || self.log.durable().index() < last;
            let log_stall = stall_duration(&mut log, disk.finished.load(Relaxed), goal(waits), now);
            let state_stall = stall_duration(
                &mut state,
                progress.applied(),
                goal(reader.is_writer_behind()),
                now,
            );
            // An entry may need the disk, for an old value or for a change of members.
            let apply_stall =
                stall_duration(&mut committed, progress.applied(), progress.committed(), now);
            let is_at_bound = disk.is_blocking()
                || apply_stall >= self.election_timeout * STALL_ELECTION_TIMEOUTS
                || disk.unsynced_bytes.load(Relaxed) > self.bytes_max
                || reader.is_writer_behind();
            // A full disk has errors of its own.
            let is_full = || {
                !self.log.can_grow() || reader.disk_space().is_some_and(|space| space.is_short())
            };
            // A very slow disk finishes a sync now and then, and yet keeps the member at its bound.
            let is_saturated = disk.is_blocking()
                && disk.unsynced_bytes.load(Relaxed) > self.bytes_max / 2
                && (saturated.is_some() || log_stall >= self.election_timeout);
            let stall = log_stall.max(state_stall).max(stall_duration(
                &mut saturated,
                0,
                goal(is_saturated),
                now,
            ));
            let is_exhausted = is_at_bound
                && stall >= self.election_timeout * EXHAUSTED_ELECTION_TIMEOUTS
                && !is_full();
            self.publish(stall, is_exhausted);
            // Without a quorum of the others, no other leader could commit either.
            let possible = if self.has_quorum_of_others() { last } else { 0 };
            let commit_stall =
                stall_duration(&mut uncommitted, progress.committed(), possible, now);
            let needed = if is_leader && progress.awaits_etcd_change() { last } else { 0 };
            let open = stall_duration(&mut unapplied, progress.applied(), needed, now);
            let limit = self.election_timeout * STALL_ELECTION_TIMEOUTS;
            let is_stuck = is_exhausted
                || log_stall >= limit && (is_at_bound || commit_stall >= limit || is_full());
            let (stall, reason) = if is_leader && is_stuck && now >= next_attempt {
                (stall, "the disk does not answer")
            } else if open >= self.election_timeout * CHANGE_ELECTION_TIMEOUTS {
                (open, "a change of members is not committed")
            } else {
                continue;
            };
            let Some(target) = self.choose_successor().await else { continue };
            tracing::warn!(
                stalled = ?stall,
                target = format!("{target:x}"),
                event = "hand-over",
                "member-id" = format!("{target:x}"),
                detail = format!("The leader hands over to {target:x}, because {reason}"),
                "{reason}: handing leadership on"
            );
            if self.raft.trigger().transfer_leader(target).await.is_err() {
                return;
            }
            // Try again only after another stall of this length.
            (next_attempt, unapplied) = (now + limit, None);
        }
    }

    fn has_quorum_of_others(&self) -> bool {
        let answering = self.raft.voter_ids().filter(|id| self.peers.active_since(*id).is_some());
        2 * answering.count() > self.raft.voter_ids().count()
    }

    fn publish(&self, stall: Duration, is_exhausted: bool) {
        let (disk, limit) = (&self.progress.disk, self.election_timeout * STALL_ELECTION_TIMEOUTS);
        let before = (disk.stall() >= limit, disk.is_exhausted.swap(is_exhausted, Relaxed));
        disk.stall_ms.store(stall.as_millis() as u64, Relaxed);
        if before == (stall >= limit, is_exhausted) {
            return;
        }
        let name =
            crate::member_name(&self.peers.programs().reader, self.status.borrow().member_id);
        if stall < limit {
            let detail = format!("The disk of {name} responds again");
            return tracing::info!(event = "disk-stall", detail, "the disk responds again");
        }
        let effect = if is_exhausted {
            "refuses requests until it responds"
        } else {
            "serves what a majority commits"
        };
        let detail = format!("The disk of {name} has stalled; the member {effect}");
        tracing::warn!(event = "disk-stall", detail, ?stall, "the disk has stalled");
    }

    /// Selects the voter with the longest replicated log among those that answer. If the target did
    /// not take over, the cluster would have no leader until the next election.
    async fn choose_successor(&self) -> Option<u64> {
        let own = self.status.borrow().member_id;
        let mut others: Vec<u64> = self.raft.voter_ids().filter(|id| *id != own).collect();
        {
            let metrics = self.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let matched = metrics.replication.as_ref()?;
            let match_index = |id: &u64| matched.get(id).copied().flatten().map(|id| id.index);
            others.order_by_key(|id| std::cmp::Reverse(match_index(id)));
        }
        for other in others {
            if self.peers.link(other).describe(self.election_timeout / 4).await.is_some() {
                return Some(other);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unmoved_disk_stalls() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut waiting = None;
        assert_eq!(stall_duration(&mut waiting, 5, 9, at(0)), Duration::ZERO);
        assert_eq!(stall_duration(&mut waiting, 5, 20, at(3)), Duration::from_secs(3));
        assert_eq!(stall_duration(&mut waiting, 6, 20, at(4)), Duration::ZERO, "it moves");
        assert_eq!(stall_duration(&mut waiting, 6, 20, at(6)), Duration::from_secs(2));
        assert_eq!(stall_duration(&mut waiting, 20, 20, at(9)), Duration::ZERO, "nothing waits");
        assert_eq!(
            stall_duration(&mut waiting, 20, 21, at(30)),
            Duration::ZERO,
            "it began just now"
        );
    }
}
