//! Keeps this member's store below its quota without an operator. The task warns before the quota
//! is reached, and defragments the store to return the space of deleted data to the disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kelson_api::peer::ChainRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_storage::{DefragmentError, Reader, StoreMaintenance};
use tokio::time::MissedTickBehavior;

use super::alarm::ROOM_AGAIN;
use super::state::{DEFRAGMENTING, SpaceState, has_alarm, is_raised};
use crate::app::App;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// When the store reaches this share of the quota, the member warns, and defragments to free space.
/// Unit: percent.
const NEARLY_FULL: i64 = 80;
/// The store is defragmented if this share of the quota was freed since the previous
/// defragmentation. Unit: percent.
const FREED: i64 = 5;
/// The minimum number of checks between two defragmentations while there is no NOSPACE alarm. This
/// amounts to an hour: the database reuses freed space anyway.
const REWRITE_CHECKS: u32 = 720;
/// After a defragmentation, the next attempt waits this many times as long as the defragmentation
/// took, even if the conditions improve. Compactions wait for a defragmentation, and a script may
/// request many small compactions.
const COOLDOWN_FACTOR: u32 = 3;
/// A defragmentation that failed for lack of disk space is retried once this much more space is
/// free. Unit: bytes.
const MORE_ROOM: u64 = 1 << 20;

/// Checks the store until the future is dropped.
pub(crate) async fn run(app: App, state: Arc<SpaceState>) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut space = Space::new(app.limits.quota_backend_bytes);
    loop {
        tick.tick().await;
        let is_raised = is_raised(&app);
        let sizes = app.reader.sizes();
        if space.should_warn(sizes.total) {
            tracing::warn!(
                size = sizes.total,
                quota = space.quota,
                "the database has nearly reached its quota; when it is full, writes fail. \
                 Delete keys and compact, or raise --quota-backend-bytes"
            );
        }
        let conditions = Conditions::of(&app.reader);
        let is_pressed = app.node.disk_room() < super::disk::ROOM_AGAIN
            || app.reader.keys_fill() >= NEARLY_FULL
                && StoreMaintenance::of(&app.reader).has_sparse_leaves();
        let relieves =
            is_pressed && space.should_relieve(sizes.in_use, has_alarm(&app), conditions);
        if space.should_rewrite(sizes.total, sizes.in_use, is_raised, conditions) || relieves {
            wait_for_others(&app, &state).await;
            let maintenance = StoreMaintenance::of(&app.reader);
            let start = Instant::now();
            let rewritten = tokio::task::spawn_blocking(move || maintenance.defragment()).await;
            state.is_defragmenting.store(false, Ordering::SeqCst);
            space.start_cooldown(start.elapsed());
            let had_no_room = matches!(rewritten, Ok(Err(DefragmentError::NoRoom { .. })));
            space.too_little = had_no_room.then(|| Conditions::of(&app.reader).free_bytes);
            match rewritten {
                Ok(Ok(true)) => {
                    let after = app.reader.sizes().total;
                    tracing::info!(before = sizes.total, after, "gave space back to the disk");
                }
                Ok(Ok(false) | Err(DefragmentError::Stopped(_))) | Err(_) => {}
                Ok(Err(error)) => tracing::warn!(%error, "defragmentation failed"),
            }
        }
    }
}

/// Waits until no other member runs an automatic defragmentation, unless this member's NOSPACE
/// alarm refuses writes anyway. Each member sets its flag before it asks the others, so of two
/// concurrent members at least one sees the other's flag.
async fn wait_for_others(app: &App, state: &SpaceState) {
    let is_busy = |id| async move {
        let mut client = SideClient::new(app.node.peer_channel(id));
        let reply = tokio::time::timeout(
            app.limits.election_timeout,
            client.chain(ChainRequest::default()),
        )
        .await;
        matches!(reply, Ok(Ok(reply)) if reply.metadata().contains_key(DEFRAGMENTING))
    };
    loop {
        state.is_defragmenting.store(true, Ordering::SeqCst);
        let mut others = Vec::from_iter(app.reader.members().iter().map(|member| member.id));
        others.retain(|id| *id != app.node.status().member_id);
        let asked = Vec::from_iter(others.into_iter().map(is_busy));
        if is_raised(app) || !futures::future::join_all(asked).await.contains(&true) {
            return;
        }
        state.is_defragmenting.store(false, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(500 + getrandom::u64().unwrap_or(0) % 1000)).await;
    }
}

/// The conditions that determine whether a defragmentation would free space now. Deleted data is
/// removed from the files later than from the count of bytes in use, and much later while a backup
/// runs.
#[derive(Clone, Copy)]
struct Conditions {
    /// Whether compacted rows are still on disk.
    is_removing: bool,
    finished_compaction: i64,
    free_bytes: u64,
    /// The number of bytes that can be written before the disk counts as full.
    usable_bytes: u64,
}

impl Conditions {
    fn of(reader: &Reader) -> Self {
        let finished_compaction = StoreMaintenance::of(reader).finished_compaction();
        let is_removing = finished_compaction < reader.compacted();
        let (free_bytes, wanted_bytes) =
            reader.disk_space().map_or((u64::MAX, 0), |disk| (disk.free_bytes, disk.wanted_bytes));
        let usable_bytes = free_bytes.saturating_sub(wanted_bytes);
        Self { is_removing, finished_compaction, free_bytes, usable_bytes }
    }
}

/// The state that the task keeps between checks, to decide when to warn and when to defragment.
struct Space {
    /// The quota, where 0 or less means no quota. Unit: bytes.
    quota: i64,
    has_warned: bool,
    /// The peak size of the data in use since the previous defragmentation. Unit: bytes.
    most_in_use: i64,
    /// The number of checks until the store may be defragmented without a NOSPACE alarm.
    rewrite_pause: u32,
    /// The revision of the newest finished compaction, as of the latest defragmentation during the
    /// current NOSPACE alarm. `None` if there was no such defragmentation.
    tried: Option<i64>,
    /// The free disk space after the previous defragmentation, if it failed for lack of space.
    /// Unit: bytes.
    too_little: Option<u64>,
    /// Describes the latest defragmentation that was run because the disk or the memory was full:
    /// the revision of the newest finished compaction at that time, and the peak bytes in use
    /// since.
    relieved: (i64, i64),
    /// The number of checks until improved conditions may trigger another defragmentation.
    cooldown: u32,
    /// The revision of the last finished compaction, as of the previous check.
    finished_compaction: i64,
}

impl Space {
    fn new(quota: i64) -> Self {
        Self {
            quota,
            has_warned: false,
            most_in_use: 0,
            rewrite_pause: 0,
            tried: None,
            too_little: None,
            relieved: (-1, 0),
            cooldown: 0,
            finished_compaction: -1,
        }
    }

    fn reaches(&self, total: i64, percent: i64) -> bool {
        self.quota > 0 && total >= self.quota / 100 * percent
    }

    /// Whether the store has just become nearly full.
    fn should_warn(&mut self, total: i64) -> bool {
        let is_nearly_full = self.reaches(total, NEARLY_FULL);
        let had_warned = std::mem::replace(&mut self.has_warned, is_nearly_full);
        is_nearly_full && !had_warned
    }

    /// Whether a defragmentation may help: data was deleted, and the files are large.
    fn should_rewrite(
        &mut self,
        total: i64,
        in_use: i64,
        is_raised: bool,
        conditions: Conditions,
    ) -> bool {
        self.most_in_use = self.most_in_use.max(in_use);
        self.rewrite_pause = self.rewrite_pause.saturating_sub(1);
        self.cooldown = self.cooldown.saturating_sub(1);
        // On a busy member, the next compaction may always come before the previous one has
        // finished.
        let before =
            std::mem::replace(&mut self.finished_compaction, conditions.finished_compaction);
        let have_rows_left = !conditions.is_removing || conditions.finished_compaction != before;
        // A defragmentation copies the data, and a copy that fills the disk would cause writes to
        // be refused. That is acceptable only during an alarm, which refuses writes anyway.
        let copy = if conditions.is_removing { total } else { total.min(in_use) };
        let is_harmless = copy.unsigned_abs() <= conditions.usable_bytes;
        let is_due = self.rewrite_pause == 0 && have_rows_left && is_harmless;
        let has_freed =
            self.most_in_use - in_use >= self.quota / 100 * FREED && (is_raised || is_due);
        // The files never need more space than the data, because they are compressed.
        let is_wasteful = in_use < total / 3 * 2 && is_due;
        self.tried = self.tried.filter(|_| is_raised);
        let has_got_room = self
            .too_little
            .is_some_and(|free| conditions.free_bytes.saturating_sub(free) >= MORE_ROOM);
        let is_better = |tried| has_got_room || conditions.finished_compaction != tried;
        let may_end_alarm = is_raised
            && self.reaches(total, ROOM_AGAIN)
            && self.tried.is_none_or(|tried| self.cooldown == 0 && is_better(tried));
        if !self.reaches(total, NEARLY_FULL) || !(has_freed || is_wasteful || may_end_alarm) {
            return false;
        }
        self.most_in_use = in_use;
        self.rewrite_pause = REWRITE_CHECKS;
        self.tried = is_raised.then_some(conditions.finished_compaction);
        true
    }

    /// Whether a defragmentation may relieve a full disk or full memory, whatever the quota is. The
    /// storage engine sled does not by itself release the disk space or the in-memory tree leaves
    /// of removed rows.
    fn should_relieve(&mut self, in_use: i64, has_alarm: bool, conditions: Conditions) -> bool {
        let (compaction, most_in_use) = &mut self.relieved;
        *most_in_use = in_use.max(*most_in_use);
        let has_got_room = self
            .too_little
            .is_some_and(|free| conditions.free_bytes.saturating_sub(free) >= MORE_ROOM);
        let is_new = conditions.finished_compaction != *compaction || has_got_room;
        let has_freed = *most_in_use - in_use >= *most_in_use / 100 * FREED;
        let is_due = has_alarm || has_freed || self.rewrite_pause == 0;
        if conditions.is_removing || self.cooldown > 0 || !is_new || !is_due {
            return false;
        }
        self.relieved = (conditions.finished_compaction, in_use);
        self.rewrite_pause = REWRITE_CHECKS;
        true
    }

    fn start_cooldown(&mut self, rewrite: Duration) {
        self.cooldown = (rewrite * COOLDOWN_FACTOR).div_duration_f64(CHECK_INTERVAL) as u32;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: Conditions = Conditions {
        is_removing: false,
        finished_compaction: 5,
        free_bytes: 2000,
        usable_bytes: 900,
    };

    #[test]
    fn a_warning_comes_once_for_each_time_of_need() {
        let mut space = Space::new(1000);
        let warned = [799, 800, 900, 700, 850].map(|total| space.should_warn(total));
        assert_eq!(warned, [false, true, false, false, true]);
        assert!(!Space::new(0).should_warn(i64::MAX), "no quota");
    }

    #[test]
    fn files_are_rewritten_when_data_was_deleted() {
        let mut space = Space::new(1000);
        assert!(!space.should_rewrite(900, 900, false, GOOD), "nothing was deleted");
        assert!(
            Space::new(1000).should_rewrite(900, 500, false, GOOD),
            "the files have unused space"
        );
        assert!(!space.should_rewrite(900, 851, false, GOOD), "little was deleted");
        assert!(space.should_rewrite(900, 850, false, GOOD));
        assert!(!space.should_rewrite(900, 850, false, GOOD), "it was just done");
        assert!(space.should_rewrite(900, 850, true, GOOD), "an alarm is worth one more attempt");
        assert!(!space.should_rewrite(900, 850, true, GOOD));
        assert!(!space.should_rewrite(799, 0, true, GOOD), "the files are small enough");
        assert!(!space.should_rewrite(900, 0, false, GOOD), "too early without an alarm");
        assert!(space.should_rewrite(900, 0, true, GOOD));
    }

    #[test]
    fn an_alarm_gets_one_rewrite_for_each_better_chance() {
        let mut space = Space::new(1000);
        for (total, finished_compaction, free_bytes, rewrites, has_room) in [
            (900, 5, 7, true, false),
            (900, 5, 6 + MORE_ROOM, false, false),
            (900, 5, 7 + MORE_ROOM, true, true),
            (900, 5, 9 * MORE_ROOM, false, true),
            (900, 6, 0, true, true),
            (899, 7, 0, false, true),
        ] {
            let conditions =
                Conditions { finished_compaction, free_bytes, usable_bytes: 0, ..GOOD };
            let found = space.should_rewrite(total, 900, true, conditions);
            assert_eq!(found, rewrites, "{total} {finished_compaction} {free_bytes}");
            if found {
                space.too_little = (!has_room).then_some(free_bytes);
            }
        }
    }

    #[test]
    fn only_an_alarm_is_worth_a_full_disk() {
        for (usable_bytes, is_raised, rewrites) in
            [(499, false, false), (500, false, true), (499, true, true)]
        {
            let conditions = Conditions { usable_bytes, ..GOOD };
            assert_eq!(Space::new(1000).should_rewrite(900, 500, is_raised, conditions), rewrites);
        }
    }

    #[test]
    fn a_better_chance_waits_after_a_long_rewrite() {
        let mut space = Space::new(1000);
        assert!(space.should_rewrite(900, 900, true, GOOD));
        space.start_cooldown(CHECK_INTERVAL);
        let better = Conditions { finished_compaction: 6, ..GOOD };
        let rewrites =
            [better; 4].map(|conditions| space.should_rewrite(900, 900, true, conditions));
        assert_eq!(rewrites, [false, false, true, false]);
    }

    #[test]
    fn the_rewrite_of_the_hour_waits_until_rows_have_left() {
        let removing = Conditions { is_removing: true, ..GOOD };
        for later in [GOOD, Conditions { finished_compaction: 6, ..removing }] {
            let mut space = Space::new(1000);
            assert!(!space.should_rewrite(900, 900, false, GOOD));
            assert!(!space.should_rewrite(900, 500, false, removing));
            assert!(space.should_rewrite(900, 800, false, later));
        }
    }
}
