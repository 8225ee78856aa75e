//! Monitors the free space on this member's disk. If the disk is full, or if this member is the
//! leader, the other voters are asked for their free space too. The disks count as full while the
//! voters with room do not form a majority. Otherwise, writes through members with larger disks
//! could use up the reserves that deletions and compactions need.

use std::time::{Duration, Instant};

use kelson_storage::DiskSpace;

use super::disks::DiskSurvey;
use crate::app::App;

/// The maximum and the minimum time between two checks.
const CHECK_MAX: Duration = Duration::from_secs(2);
const CHECK_MIN: Duration = Duration::from_millis(20);
/// The maximum time between two checks while the disks are full.
const CHECK_IF_FULL: Duration = Duration::from_millis(500);
/// The next check is scheduled before writes at this rate could fill the disk. Unit: bytes per
/// millisecond.
const FASTEST_WRITES: u64 = 1 << 20;
/// Within this time, the log and a checkpoint release the disk space that a burst of writes has
/// taken.
const BURST_TIME: Duration = Duration::from_millis(2500);
/// The alarm ends only with this much room, so that the next write does not raise it again. Unit:
/// bytes.
pub(super) const ROOM_AGAIN: u64 = 6 << 20;

/// The results of the checks so far.
#[derive(Default)]
pub(super) struct DiskWatch {
    /// Whether this member's own disk was full at the previous check.
    is_short: bool,
    /// When this member, as the leader, last asked the other voters for their free space.
    last_survey: Option<Instant>,
    /// Since when the voters with free space have not formed a majority.
    lacking_since: Option<Instant>,
    are_full: bool,
}

impl DiskWatch {
    /// Whether the disks are so full that the NOSPACE alarm must be active.
    pub(super) fn are_full(&self) -> bool {
        self.are_full
    }

    /// Records that a write was refused after waiting for disk space.
    pub(super) fn note_refused_write(&mut self) {
        self.are_full = true;
    }

    pub(super) async fn check(&mut self, app: &App, survey: &DiskSurvey) {
        let is_short = app.node.disk_room() == 0;
        if std::mem::replace(&mut self.is_short, is_short) != is_short {
            log_disk_state(app, is_short);
        }
        let is_due = app.node.status().is_leader
            && self.last_survey.is_none_or(|at| at.elapsed() >= CHECK_MAX);
        if is_due {
            self.last_survey = Some(Instant::now());
        }
        let needed = if self.are_full { ROOM_AGAIN } else { 1 };
        let is_lacking =
            (is_short || self.are_full || is_due) && survey.ask(&app.node).await.lack(needed);
        self.lacking_since = is_lacking.then(|| self.lacking_since.unwrap_or_else(Instant::now));
        self.are_full = self.lacking_since.is_some_and(|since| {
            self.are_full || since.elapsed() >= BURST_TIME || is_reserve_at_risk(app)
        });
    }

    /// Waits until the next check is due.
    pub(super) async fn pause(&self, app: &App) {
        let mut revision = app.reader.feed().revision();
        let longest = if self.is_short || self.are_full { CHECK_IF_FULL } else { CHECK_MAX };
        let until_full = Duration::from_millis(app.node.disk_room() / FASTEST_WRITES);
        let until_full = until_full.clamp(CHECK_MIN, longest);
        tokio::time::sleep(until_full).await;
        // Until the next write, only other programs use up disk space, so the pause may be longer.
        let _is_idle = tokio::time::timeout(longest - until_full, revision.changed()).await;
    }
}

/// Whether the log cannot grow, or the disk's reserve (the space kept free for deletions and
/// compactions) is short by more than a quarter of its base size.
fn is_reserve_at_risk(app: &App) -> bool {
    let Some(space) = app.reader.disk_space() else { return false };
    let base = DiskSpace::of(&space.dir).map_or(0, |base| base.wanted_bytes);
    !app.node.log().can_grow() || space.free_bytes + base / 4 < space.wanted_bytes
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
