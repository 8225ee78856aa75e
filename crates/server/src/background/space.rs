//! Keeps this member's store below its quota without an operator. It warns before the quota is
//! reached, gives the space of deleted data back to the disk, and ends the NOSPACE alarm of this
//! member once there is room again, unless a client has raised it. The leader also ends the alarms
//! of removed members, which nobody else would.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_storage::Upkeep;
use tokio::time::MissedTickBehavior;

use crate::app::App;
use crate::quota;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// From this share of the quota on, the member warns, and rewrites files to free space. Unit:
/// percent.
const NEARLY_FULL: i64 = 80;
/// The alarm ends below this share. The distance to the quota keeps it from returning at once.
/// Unit: percent.
const ROOM_AGAIN: i64 = 90;
/// The alarm ends after so many checks that found room. By then, a script has seen the alarm that
/// it wants to end.
const CALM_CHECKS: u32 = 3;
/// Files are rewritten if this share of the quota was freed since the last time. Unit: percent.
const FREED: i64 = 5;
/// Without an alarm, files are rewritten after at least this many checks, which is an hour: the
/// database reuses freed space anyway.
const REWRITE_CHECKS: u32 = 720;

/// Checks the store until the future is dropped.
pub(super) async fn run(app: App) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut space = Space::new(app.limits.quota_backend_bytes);
    let mut origin = Origin::new(app.node.log().last_id().index);
    loop {
        tick.tick().await;
        end_alarms_of_removed_members(&app).await;
        let applied = app.node.status().applied_index;
        let is_raised = quota::is_raised(&app);
        let is_from_before = origin.is_from_before(is_raised, applied);
        let sizes = app.reader.sizes();
        if space.should_warn(sizes.total) {
            tracing::warn!(
                size = sizes.total,
                quota = space.quota,
                "the database has nearly reached its quota; when it is full, writes fail. \
                 Delete keys and compact, or raise --quota-backend-bytes"
            );
        }
        if space.should_rewrite(sizes.total, sizes.in_use, is_raised) {
            let reader = app.reader.clone();
            // An error means that the store was shut down, which ends this task, too.
            let rewritten =
                tokio::task::spawn_blocking(move || Upkeep::of(&reader).defragment()).await;
            if matches!(rewritten, Ok(Ok(true))) {
                let after = app.reader.sizes().total;
                tracing::info!(before = sizes.total, after, "gave space back to the disk");
            }
        }
        let causes = &app.alarm_causes;
        let is_own = is_from_before || causes.quota.load(Ordering::Relaxed);
        let could_end = is_raised && is_own && !causes.disks.load(Ordering::Relaxed);
        let could_end = could_end && app.reader.keys_fill() < ROOM_AGAIN;
        if space.should_end_alarm(app.reader.sizes().total, could_end) {
            // Cleared first: a write that is refused from now on raises the alarm again.
            causes.quota.store(false, Ordering::Relaxed);
            match quota::set(&app, AlarmAction::Deactivate).await {
                Ok(()) => tracing::info!("there is room again: the NOSPACE alarm has ended"),
                Err(error) => {
                    causes.quota.store(true, Ordering::Relaxed);
                    tracing::warn!(%error, "the NOSPACE alarm could not be ended");
                }
            }
        }
    }
}

async fn end_alarms_of_removed_members(app: &App) {
    if !app.node.status().is_leader {
        return;
    }
    let removed = app.reader.removed_members();
    for alarm in app.reader.alarms().iter().filter(|alarm| removed.contains(&alarm.member_id)) {
        let ended = quota::set_alarm(app, *alarm, AlarmAction::Deactivate).await;
        if let Err(error) = ended {
            tracing::warn!(%error, "the alarm of a removed member could not be ended");
        }
    }
}

/// Whether an alarm was raised before the start of this member. Nobody knows any more by whom, so it
/// ends by itself.
struct Origin {
    /// What the log had at the start. Alarms from before are active once it is applied.
    log_end: u64,
    has_replayed: bool,
    is_from_before: bool,
}

impl Origin {
    fn new(log_end: u64) -> Self {
        Self { log_end, has_replayed: false, is_from_before: false }
    }

    /// `applied` is the applied index from before the look at the alarm.
    fn is_from_before(&mut self, is_raised: bool, applied: u64) -> bool {
        self.is_from_before = is_raised && (self.is_from_before || !self.has_replayed);
        self.has_replayed |= applied >= self.log_end;
        self.is_from_before
    }
}

/// What the last checks have found.
struct Space {
    /// 0 or less means no quota. Unit: bytes.
    quota: i64,
    has_warned: bool,
    /// The largest amount of data since files were last rewritten. Unit: bytes.
    most_in_use: i64,
    /// Number of checks until files may be rewritten without an alarm.
    rewrite_pause: u32,
    /// Files were rewritten during this alarm.
    has_tried: bool,
    calm_checks: u32,
}

impl Space {
    fn new(quota: i64) -> Self {
        Self {
            quota,
            has_warned: false,
            most_in_use: 0,
            rewrite_pause: 0,
            has_tried: false,
            calm_checks: 0,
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

    /// Whether rewriting the files may help: data was deleted, and the files are large.
    fn should_rewrite(&mut self, total: i64, in_use: i64, is_raised: bool) -> bool {
        self.most_in_use = self.most_in_use.max(in_use);
        self.rewrite_pause = self.rewrite_pause.saturating_sub(1);
        let has_freed = self.most_in_use - in_use >= self.quota / 100 * FREED
            && (is_raised || self.rewrite_pause == 0);
        // The files never need more space than the data, because they are compressed.
        let is_wasteful = in_use < total / 3 * 2 && self.rewrite_pause == 0;
        let is_first_try = is_raised && !self.has_tried;
        self.has_tried &= is_raised;
        if !self.reaches(total, NEARLY_FULL) || !(has_freed || is_wasteful || is_first_try) {
            return false;
        }
        self.most_in_use = in_use;
        self.rewrite_pause = REWRITE_CHECKS;
        self.has_tried = is_raised;
        true
    }

    /// Whether an alarm that could end has had room for long enough.
    fn should_end_alarm(&mut self, total: i64, could_end: bool) -> bool {
        if !could_end || self.reaches(total, ROOM_AGAIN) {
            self.calm_checks = 0;
            return false;
        }
        self.calm_checks += 1;
        self.calm_checks >= CALM_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        assert!(!space.should_rewrite(900, 900, false), "nothing was deleted");
        assert!(Space::new(1000).should_rewrite(900, 500, false), "the files have unused space");
        assert!(!space.should_rewrite(900, 851, false), "little was deleted");
        assert!(space.should_rewrite(900, 850, false));
        assert!(!space.should_rewrite(900, 850, false), "it was just done");
        assert!(space.should_rewrite(900, 850, true), "an alarm is worth one more attempt");
        assert!(!space.should_rewrite(900, 850, true));
        assert!(!space.should_rewrite(799, 0, true), "the files are small enough");
        assert!(!space.should_rewrite(900, 0, false), "too early without an alarm");
        assert!(space.should_rewrite(900, 0, true));
    }

    /// A client raised an alarm for its own reasons, and it ended after 15 s.
    #[test]
    fn only_alarms_from_before_the_start_need_no_cause() {
        let mut origin = Origin::new(10);
        let found = [(false, 0), (true, 8), (true, 10), (true, 12), (false, 13), (true, 14)];
        let from_before = found.map(|(raised, applied)| origin.is_from_before(raised, applied));
        assert_eq!(from_before, [false, true, true, true, false, false]);
        assert!(!Origin::new(0).is_from_before(false, 0));
    }

    #[test]
    fn an_alarm_ends_after_a_time_with_room() {
        let mut space = Space::new(1000);
        let found = [(899, true), (899, true), (900, true), (899, true), (899, true), (899, true)];
        let ended = found.map(|(total, raised)| space.should_end_alarm(total, raised));
        assert_eq!(ended, [false, false, false, false, false, true]);
        assert!(!space.should_end_alarm(0, false), "there is none");
    }
}
