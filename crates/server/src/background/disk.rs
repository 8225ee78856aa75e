//! Watches this member's disk, and while it leads, also those of the other voters. A leader whose
//! disk is nearly full hands leadership to a voter that has space, so the cluster still accepts
//! writes. If the voters with space are no majority, the leader raises the NOSPACE alarm before the
//! logs of the others are full: deletions and compactions must still fit. It clears the alarm once
//! there is space again or another member leads.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_raft::ProposeError;
use tokio::time::MissedTickBehavior;

use super::leadership;
use crate::app::App;
use crate::quota;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A voter without an answer counts as one without space after so many checks. Until then, it may
/// only restart.
const SILENT_CHECKS: u32 = 5;

/// Checks the disks until the future is dropped.
pub(super) async fn run(app: App) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut was_short, mut is_alarmed, mut silent_checks) = (false, false, 0);
    loop {
        tick.tick().await;
        let is_short = app.node.is_short_of_disk();
        if is_short != was_short {
            log_disk_state(&app, is_short);
            was_short = is_short;
        }
        let status = app.node.status();
        if !status.is_leader {
            app.alarm_causes.disks.store(false, Ordering::Relaxed);
            // The alarm refuses writes under every leader, so this member clears it once another
            // one leads, also if the handover took longer than expected. The new leader raises its
            // own alarm if it has to.
            if status.leader.is_some() || !is_short {
                is_alarmed = is_alarmed && !clear_alarm(&app).await;
            }
            continue;
        }
        quota::clear_orphans(&app).await;
        let disks = Disks::ask(&app, is_short).await;
        silent_checks = if disks.silent == 0 { 0 } else { silent_checks + 1 };
        let has_left = is_short && hand_over_leadership(&app, &disks.with_space).await;
        let is_needed =
            !has_left && (is_short || disks.block_writes(silent_checks >= SILENT_CHECKS));
        app.alarm_causes.disks.store(is_needed, Ordering::Relaxed);
        if is_needed {
            let raised = quota::is_raised(&app);
            let answer = quota::raise(&app).await;
            // If the proposal did not reach the log, an alarm that appears later was raised for the
            // quota. This task must not clear it.
            is_alarmed |= !raised && !matches!(answer, Err(ProposeError::NotProposed(_)));
            if let Err(error) = answer {
                tracing::warn!(%error, "the NOSPACE alarm could not be raised");
            }
        } else {
            // An alarm that this task has proposed is cleared even if it is not active yet: its
            // entry may still be applied. `space` ends the alarms from before a restart.
            is_alarmed = is_alarmed && !clear_alarm(&app).await;
        }
    }
}

/// What the leader knows of the disks of all voters.
#[derive(Debug, Default)]
struct Disks {
    voters: usize,
    /// The other voters that have space.
    with_space: Vec<u64>,
    /// Number of voters whose disk is nearly full.
    full: usize,
    /// Number of voters that did not answer.
    silent: usize,
}

impl Disks {
    async fn ask(app: &App, is_short: bool) -> Disks {
        let own = app.node.status().member_id;
        let voters = app.node.voters();
        let others = voters.iter().filter(|id| **id != own);
        let asked =
            others.map(|id| async move { (*id, app.node.is_member_short_of_disk(*id).await) });
        let mut disks =
            Disks { voters: voters.len(), full: usize::from(is_short), ..Disks::default() };
        for (id, is_short) in futures::future::join_all(asked).await {
            match is_short {
                Some(false) => disks.with_space.push(id),
                Some(true) => disks.full += 1,
                None => disks.silent += 1,
            }
        }
        disks
    }

    /// Whether full disks keep a majority from storing more writes. With `counts_silent`, voters
    /// that do not answer have no space either.
    fn block_writes(&self, counts_silent: bool) -> bool {
        let without = self.full + if counts_silent { self.silent } else { 0 };
        self.full > 0 && 2 * self.voters.saturating_sub(without) <= self.voters
    }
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
            "the disk of this member is nearly full (bytes); others lead while they have room"
        );
    } else {
        tracing::info!(dir, free, wanted, "the disk of this member has room again (bytes)");
    }
}

/// Hands leadership to one of these voters. Returns whether another member leads now.
async fn hand_over_leadership(app: &App, with_space: &[u64]) -> bool {
    !with_space.is_empty()
        && leadership::hand_over(app, "its disk is nearly full", |id| with_space.contains(&id))
            .await
}

/// Clears the alarm that this member raised for its disk. Returns whether it is off.
async fn clear_alarm(app: &App) -> bool {
    match quota::set(app, AlarmAction::Deactivate).await {
        Ok(()) => {
            tracing::info!("the NOSPACE alarm for the disk of this member is off");
            true
        }
        Err(error) => {
            tracing::warn!(%error, "the NOSPACE alarm could not be switched off");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disks_block_writes_if_the_others_are_no_majority() {
        let block = |voters, full, silent, counts_silent| {
            Disks { voters, full, silent, ..Disks::default() }.block_writes(counts_silent)
        };
        assert!(!block(3, 1, 0, false), "two have space");
        assert!(block(3, 2, 0, false));
        assert!(block(2, 1, 0, false), "both must store a write");
        assert!(!block(3, 1, 1, false), "the silent one may only restart");
        assert!(block(3, 1, 1, true));
        assert!(!block(3, 0, 1, true), "no disk is full");
    }
}
