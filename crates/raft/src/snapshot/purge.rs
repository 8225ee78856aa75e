//! Purges the start of the log. It never purges entries that are not yet in a durable checkpoint,
//! and keeps enough for members that were offline for a while. openraft purges only up to its
//! latest snapshot, so each round purges up to the existing snapshot and requests a newer one for
//! the next.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kelson_storage::Reader;
use openraft::async_runtime::watch::WatchReceiver;
use tonic::Status;

use crate::core::ticker::Clock;
use crate::core::types::{RaftLogId, Vote};
use crate::peers::link::Link;
use crate::snapshot::Transfers;
use crate::storage::state_machine::Raft;

/// etcd's default number of entries kept for members that were offline.
const CATCH_UP_ENTRIES: u64 = 5_000;

/// The entries that are kept for offline members may use at most the size of the volume divided by
/// this number.
const VOLUME_FRACTION: u64 = 16;
/// If the free space is below `LOW_SPACE_RESERVES` times the space that client writes must leave
/// free, a growing log is checked for purging `LOW_SPACE_SPEEDUP` times as often.
const LOW_SPACE_RESERVES: u64 = 8;
const LOW_SPACE_SPEEDUP: u32 = 10;

/// The minimum time over which a member's lag is measured. Shorter stalls do not indicate its
/// throughput.
const LAG_WINDOW: Duration = Duration::from_secs(3);

/// How much of the log to keep.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// How often to check whether to purge.
    pub(crate) check_interval: Duration,
    /// Bytes of log that are always kept.
    pub(crate) keep_bytes: u64,
    /// Above this size, entries are purged even if `catch_up_entries` would keep them, so that
    /// large values do not fill the disk.
    pub(crate) keep_bytes_max: u64,
    /// Number of entries to keep for members that were offline.
    pub(crate) catch_up_entries: u64,
    /// The maximum bytes of log that are kept for a member while it receives a snapshot. If twice
    /// the size of the state is more, that is the limit instead. Beyond the limit, another snapshot
    /// is cheaper than the log.
    pub(crate) transfer_bytes: u64,
}

impl Retention {
    /// Returns the retention policy for `--snapshot-catchup-entries`. A value below etcd's default
    /// is taken as a request for a short log, so the log then has no minimum size, and no extra
    /// entries are kept for slow members.
    pub(crate) fn keeping(catch_up_entries: u64) -> Retention {
        let usual = Retention {
            check_interval: Duration::from_secs(1),
            keep_bytes: 16 * 1024 * 1024,
            keep_bytes_max: 256 * 1024 * 1024,
            catch_up_entries,
            transfer_bytes: 256 * 1024 * 1024,
        };
        if catch_up_entries >= CATCH_UP_ENTRIES {
            return usual;
        }
        Retention { keep_bytes: 0, keep_bytes_max: 0, transfer_bytes: usual.keep_bytes, ..usual }
    }

    /// Reduces the size limits on a small volume, where other data needs space too.
    pub(crate) fn on_volume(self, bytes: u64) -> Retention {
        let keep_bytes = self.keep_bytes.min(bytes / VOLUME_FRACTION);
        let keep_bytes_max = self.keep_bytes_max.min(bytes / VOLUME_FRACTION);
        let transfer_bytes = self.transfer_bytes.min(bytes / VOLUME_FRACTION);
        Retention { keep_bytes, keep_bytes_max, transfer_bytes, ..self }
    }

    /// The index up to which the log may be purged. `index_keeping` returns the index at which a
    /// purge would leave the given number of bytes.
    fn purge_index(&self, durable: u64, last: u64, index_keeping: &dyn Fn(u64) -> u64) -> u64 {
        let by_entries = last.saturating_sub(self.catch_up_entries);
        if self.keep_bytes == 0 {
            return by_entries.min(durable);
        }
        let wanted = by_entries.min(index_keeping(self.keep_bytes));
        wanted.max(index_keeping(self.keep_bytes_max)).min(durable)
    }
}

/// Purges the log until openraft stops.
pub(crate) async fn run(raft: Raft, reader: Reader, transfers: Transfers, retention: Retention) {
    let log = &transfers.log;
    let mut purged = 0;
    let mut pause = retention.check_interval;
    loop {
        let before = (log.last_id(), purged);
        tokio::time::sleep(std::mem::replace(&mut pause, retention.check_interval)).await;
        let (last, snapshot, is_leader) = {
            let metrics = raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let index = |id: &Option<RaftLogId>| id.map_or(0, |id| id.index + 1);
            (index(&metrics.last_log), index(&metrics.snapshot), metrics.replication.is_some())
        };
        // Wait for the previous purge. openraft postpones a purge while a replication stream needs
        // any of its entries, so a purge whose target kept advancing would be postponed forever.
        if is_leader && log.purged().index < purged {
            continue;
        }
        let durable = reader.durable_applied().borrow().index;
        let disk = reader.disk_space();
        let is_full = disk.as_ref().is_some_and(|disk| disk.is_short());
        let own = if is_full {
            Retention { keep_bytes_max: retention.keep_bytes, ..retention }
        } else {
            let twice = 2 * reader.sizes().in_use.cast_unsigned();
            Retention { transfer_bytes: retention.transfer_bytes.max(twice), ..retention }
        };
        let purge_index = own.purge_index(durable, last, &|bytes| log.index_keeping(bytes));
        let purge_index = purge_index.min(unneeded_up_to(&raft, &transfers, &retention));
        let sent = transfers.lowest_needed_index();
        let sent = sent.map_or(u64::MAX, |sent| sent.max(log.index_keeping(own.transfer_bytes)));
        let purge_index = purge_index.min(sent);
        // Under load the snapshot is always older than the latest checkpoint. Purge up to the
        // snapshot now, and the rest after the next one.
        let purge_now = purge_index.min(snapshot);
        if purge_now > purged {
            purged = purge_now;
            transfers.purge_target.store(purged, Relaxed);
            if raft.trigger().purge_log(purge_now - 1).await.is_err() {
                return;
            }
        }
        if snapshot < purge_index && raft.trigger().snapshot().await.is_err() {
            return;
        }
        // Check more often when space is low: on a small volume, the entries of two check intervals
        // would use up the space that the data needs.
        let is_busy = (log.last_id(), purged) != before || snapshot < purge_index;
        if is_busy
            && disk.is_some_and(|disk| disk.free_bytes < LOW_SPACE_RESERVES * disk.wanted_bytes)
        {
            pause /= LOW_SPACE_SPEEDUP;
        }
    }
}

/// The index up to which no other member needs the log. At most `keep_bytes_max` bytes are kept for
/// a slow member.
fn unneeded_up_to(raft: &Raft, transfers: &Transfers, retention: &Retention) -> u64 {
    let slowest = {
        let metrics = raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.iter().flatten();
        matched.map(|(_, matched)| matched.map_or(0, |id| id.index + 1)).min()
    };
    slowest.filter(|_| retention.keep_bytes_max > 0).map_or(u64::MAX, |slowest| {
        slowest.max(transfers.log.index_keeping(retention.keep_bytes_max))
    })
}

/// Returns an error once a member is blocking a purge and is not catching up, whether or not it
/// responds. That member then needs a snapshot.
pub(crate) async fn lagging(
    transfers: Transfers,
    clock: Arc<Clock>,
    link: Arc<Link>,
    vote: Option<Vote>,
) -> Status {
    // The time since which the member has blocked a purge, and how many bytes it lacked at that
    // time.
    let mut behind = None;
    let mut ticker = clock.ticker(LAG_WINDOW / 10);
    loop {
        // The ticker may idle, because the lag grows only when the log grows.
        ticker.tick_or_idle(true).await;
        let matched = vote.and_then(|vote| link.acknowledged_at_least(&vote, 0));
        let Some(matched) = matched.filter(|it| *it < transfers.purge_target.load(Relaxed)) else {
            behind = None;
            continue;
        };
        let lag = transfers.log.bytes_after(matched);
        let (since, first_lag) = *behind.get_or_insert_with(|| (Instant::now(), lag));
        if lag > first_lag && since.elapsed() > LAG_WINDOW {
            return Status::aborted("the member lags behind the retained log");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_logs_stay_whole() {
        assert_eq!(Retention::keeping(5_000).purge_index(9_000, 9_000, &|_| 0), 0);
    }

    #[test]
    fn a_small_volume_keeps_less() {
        let large = Retention::keeping(5_000).on_volume(1 << 40);
        assert_eq!((large.keep_bytes, large.keep_bytes_max), (16 << 20, 256 << 20));
        let small = Retention::keeping(5_000).on_volume(64 << 20);
        assert_eq!((small.keep_bytes, small.keep_bytes_max), (4 << 20, 4 << 20));
        assert_eq!(
            Retention::keeping(10).on_volume(1 << 40).keep_bytes_max,
            0,
            "asked to be short"
        );
    }

    #[test]
    fn entries_bytes_and_durability_all_bound_the_cut() {
        let retention = Retention::keeping(5_000);
        let log = |bytes| if bytes == retention.keep_bytes { 8_000 } else { 100 };
        assert_eq!(retention.purge_index(9_000, 9_000, &log), 4_000);
        assert_eq!(
            Retention::keeping(500).purge_index(9_000, 9_000, &log),
            8_500,
            "asked to be short"
        );
        assert_eq!(Retention::keeping(500).purge_index(8_100, 9_000, &log), 8_100);
        assert_eq!(retention.purge_index(3_000, 9_000, &log), 3_000);
        let large = |bytes| if bytes == retention.keep_bytes { 8_900 } else { 8_500 };
        assert_eq!(
            retention.purge_index(9_000, 9_000, &large),
            8_500,
            "large values do not stay long"
        );
    }
}
