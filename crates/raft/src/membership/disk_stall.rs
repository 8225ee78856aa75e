//! Detects a stalled disk. The member continues to serve with a stalled disk, even as leader,
//! because a new term would block it until its vote is saved. Once the member can no longer apply
//! entries, it refuses requests, and `succession` looks for a better leader.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kelson_storage::log::Log;
use tokio::sync::watch;

use crate::core::progress::Progress;
use crate::peers::Peers;
use crate::storage::status::Status;

/// The disk counts as stalled after this many election timeouts without progress.
const STALL_ELECTION_TIMEOUTS: u32 = 2;

/// A member that cannot apply entries refuses requests after a stall of this many election
/// timeouts.
const EXHAUSTED_ELECTION_TIMEOUTS: u32 = 4;

/// Tracks entries that wait for the disk: the last durable index, and when it was reached.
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

/// Monitors the disk, and publishes the disk's state in `DiskBacklog`.
pub(crate) struct DiskStallMonitor {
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
        let [mut log, mut state, mut saturated, mut committed] = [None; 4];
        let progress = &self.progress;
        let disk = &progress.disk;
        // `now` advances by a fixed step per tick, so that a pause of the process is not mistaken
        // for a disk stall.
        let mut now = Instant::now();
        let mut ticker = progress.clock.ticker(self.election_timeout / 4);
        loop {
            ticker.tick_or_idle(true).await;
            now += self.election_timeout / 4;
            if self.status.has_changed().is_err() {
                return;
            }
            let last = progress.last_index();
            let reader = &self.peers.binaries().reader;
            let goal = |is_waiting: bool| if is_waiting { u64::MAX } else { 0 };
            let waits = disk.is_blocking() || self.log.durable().index() < last;
            let log_stall = stall_duration(&mut log, disk.finished.load(Relaxed), goal(waits), now);
            let state_stall = stall_duration(
                &mut state,
                progress.applied(),
                goal(reader.is_writer_behind()),
                now,
            );
            // Applying an entry may also wait for the disk, to read an old value or to persist a
            // membership change.
            let apply_stall =
                stall_duration(&mut committed, progress.applied(), progress.committed(), now);
            let is_at_bound = disk.is_blocking()
                || apply_stall >= self.election_timeout * STALL_ELECTION_TIMEOUTS
                || disk.unsynced_bytes.load(Relaxed) > self.bytes_max
                || reader.is_writer_behind();
            // A full disk is reported through other errors, so it does not set `is_exhausted`.
            let is_full = || {
                !self.log.can_grow() || reader.disk_space().is_some_and(|space| space.is_short())
            };
            // A very slow disk completes an occasional fsync, but still keeps the backlog at its
            // limit.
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
            if waits || is_at_bound || progress.applied() < progress.committed() {
                // The log does not change during a stall, so keep the tickers from going idle.
                progress.clock.note_change();
            }
            self.publish(stall, is_exhausted);
            let is_stalled = log_stall >= self.election_timeout * STALL_ELECTION_TIMEOUTS;
            disk.is_stuck.store(is_exhausted || is_stalled && (is_at_bound || is_full()), Relaxed);
        }
    }

    fn publish(&self, stall: Duration, is_exhausted: bool) {
        let disk = &self.progress.disk;
        let limit = self.election_timeout * STALL_ELECTION_TIMEOUTS;
        let before = (disk.stall() >= limit, disk.is_exhausted.swap(is_exhausted, Relaxed));
        disk.stall_ms.store(stall.as_millis() as u64, Relaxed);
        if before == (stall >= limit, is_exhausted) {
            return;
        }
        let name =
            crate::member_name(&self.peers.binaries().reader, self.status.borrow().member_id);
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
