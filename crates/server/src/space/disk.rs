//! Watches this member's disk. If that is full, or this member leads, it also asks the other voters. While
//! those with room are no majority, it keeps the NOSPACE alarm up: writes through members with larger disks
//! must not take the reserves that deletions and compactions need.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_storage::DiskSpace;

use super::{AlarmCauses, SpaceState, quota};
use crate::app::App;

/// Most and least time between two checks.
const CHECK_MAX: Duration = Duration::from_secs(2);
const CHECK_MIN: Duration = Duration::from_millis(20);
/// The same while the disk is full and nothing is written.
const CHECK_IF_FULL: Duration = Duration::from_millis(500);
/// The next check comes before writes at this rate would have taken the room. Unit: bytes per millisecond.
const FASTEST_WRITES: u64 = 1 << 20;
/// The log and a checkpoint give back within this time what a burst has taken.
const BURST_TIME: Duration = Duration::from_millis(2500);
/// The alarm ends with so much room, so that the next write does not raise it again. Unit: bytes.
pub(super) const ROOM_AGAIN: u64 = 6 << 20;

/// Checks the disks until the future is dropped.
pub(crate) async fn run(app: App, state: Arc<SpaceState>) {
    let causes = &state.alarm_causes;
    let mut was_short = false;
    let mut asked: Option<Instant> = None;
    let mut lacking_since = None;
    loop {
        let room = app.node.disk_room();
        let is_short = room == 0;
        if is_short != was_short {
            log_disk_state(&app, is_short);
            was_short = is_short;
        }
        let status = app.node.status();
        let is_alarmed =
            causes.disks.load(Ordering::Relaxed) || causes.only_disks.load(Ordering::Relaxed);
        let is_due = status.is_leader && asked.is_none_or(|at| at.elapsed() >= CHECK_MAX);
        if is_due {
            asked = Some(Instant::now());
            quota::clear_orphans(&app).await;
        }
        if is_short || is_alarmed || is_due {
            let rooms = causes.survey.ask(&app.node).await;
            let is_lacking = rooms.lack(if is_alarmed { ROOM_AGAIN } else { 1 });
            lacking_since = is_lacking.then(|| lacking_since.unwrap_or_else(Instant::now));
            match lacking_since {
                Some(since)
                    if is_alarmed || since.elapsed() >= BURST_TIME || is_reserve_at_risk(&app) =>
                {
                    if status.leader.is_some()
                        && let Err(error) = quota::raise_for_disks(&app, causes).await
                    {
                        tracing::warn!(%error, "the NOSPACE alarm could not be raised");
                    }
                }
                Some(_) => {}
                None => end_alarm(&app, causes).await,
            }
        } else {
            lacking_since = None;
        }
        pause(&app, room, is_short || is_alarmed).await;
    }
}

/// Whether writes have taken a quarter of the reserve's base.
fn is_reserve_at_risk(app: &App) -> bool {
    let Some(space) = app.reader.disk_space() else { return false };
    let base = DiskSpace::of(&space.dir).map_or(0, |base| base.wanted_bytes);
    !app.node.log().can_grow() || space.free_bytes + base / 4 < space.wanted_bytes
}

async fn pause(app: &App, room: u64, is_full: bool) {
    let mut revision = app.reader.feed().revision();
    let longest = if is_full { CHECK_IF_FULL } else { CHECK_MAX };
    let until_full = Duration::from_millis(room / FASTEST_WRITES).clamp(CHECK_MIN, longest);
    tokio::time::sleep(until_full).await;
    // Without a write, only other programs take room.
    let _is_idle = tokio::time::timeout(longest - until_full, revision.changed()).await;
}

fn log_disk_state(app: &App, is_short: bool) {
    let space = app.reader.disk_space();
    let free = space.as_ref().map_or(0, |space| space.free_bytes);
    let wanted = space.as_ref().map_or(0, |space| space.wanted_bytes);
    let dir = space.map(|space| space.dir.display().to_string()).unwrap_or_default();
    if is_short {
        tracing::warn!(
            dir,
            free,
            wanted,
            "the disk of this member is nearly full (bytes); others lead while they have room. Free disk space, \
             or delete keys and compact"
        );
    } else {
        tracing::info!(dir, free, wanted, "the disk of this member has room again (bytes)");
    }
}

/// Ends the alarm if this member has raised it for the disks alone. `reclaim` ends the others.
async fn end_alarm(app: &App, causes: &AlarmCauses) {
    causes.disks.store(false, Ordering::Relaxed);
    if !causes.only_disks.swap(false, Ordering::Relaxed) || causes.quota.load(Ordering::Relaxed) {
        return;
    }
    // Also if it is not active: its entry may still be applied.
    match quota::set(app, AlarmAction::Deactivate).await {
        Ok(()) => tracing::info!("the NOSPACE alarm for the disk of this member is off"),
        Err(error) => {
            causes.only_disks.store(true, Ordering::Relaxed);
            tracing::warn!(%error, "the NOSPACE alarm could not be switched off");
        }
    }
}
