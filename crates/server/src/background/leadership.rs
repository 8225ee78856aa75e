//! Hands leadership to another member when this one stops, and when it leads but the others cannot
//! reach it. Members call each other over separate connections, so a firewall rule or a certificate
//! can block every call to the leader while the leader's own calls succeed. It would then stay
//! leader, and clients of the other members would wait in vain.

use std::time::{Duration, Instant};

use kelson_api::order::OrderBy;
use kelson_raft::{MemberId, member_name};
use tokio::time::MissedTickBehavior;

use crate::app::App;

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member may be silent before it counts as unable to call this one. Every member calls
/// every other one once a second (see `probe`).
const SILENCE: Duration = Duration::from_secs(4);

/// Checks whether the others reach this member while it leads, until the future is dropped.
pub(super) async fn run(app: App) {
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_look = Instant::now();
    // The term that this member leads, and since when it has been expecting calls.
    let mut leads: Option<(u64, Instant)> = None;
    loop {
        tick.tick().await;
        let now = Instant::now();
        // If the process was suspended, it could not receive calls.
        let has_run = now.duration_since(last_look) < 2 * CHECK_INTERVAL;
        last_look = now;
        let status = app.node.status();
        let since = match leads {
            Some((term, since)) if has_run && term == status.term => since,
            _ => now,
        };
        leads = status.is_leader.then_some((status.term, since));
        let Some(silent_since) = now.checked_sub(SILENCE) else { continue };
        if leads.is_none() || since > silent_since {
            continue;
        }
        let voters = app.node.voters();
        let silent = |id| app.probes.only_answers(id, silent_since);
        if is_unreached(&voters, status.member_id, silent) {
            tracing::warn!(
                silence = ?SILENCE,
                "the other voters answer this member and cannot reach it: handing leadership on; \
                 look at what keeps them from its peer URLs (--initial-advertise-peer-urls)"
            );
            hand_over(&app, "the others cannot reach it", |_| true).await;
            leads = None;
        }
    }
}

/// Hands over while this member is much slower than the others or should not lead, until the future is dropped.
pub(super) async fn yield_to_better(app: App) {
    let (mut term, mut followed) = (app.node.status().term, Instant::now());
    loop {
        let committed = app.node.status().committed_index;
        tokio::time::sleep(CHECK_INTERVAL / 4).await;
        let status = app.node.status();
        // Leadership can leave and return between two checks.
        if !status.is_leader || status.term != term {
            (term, followed) = (status.term, Instant::now());
        }
        // The former leader may be stopping, which it tells with its next answer to a probe.
        if followed.elapsed() < 2 * CHECK_INTERVAL {
            continue;
        }
        let (voters, quality) = (app.node.voters(), &app.probes.leader_quality);
        let complainants = quality.lock().complainants(&voters, Instant::now());
        let is_slow = 2 * complainants.len() > voters.len();
        let (reason, mut candidates) = match is_slow {
            true => ("it responds much more slowly than the others", complainants),
            false if app.node.avoids_leadership() => ("it runs with --avoid-leadership", voters),
            false => continue,
        };
        let (matched, avoiding) = (app.node.matched(), quality.lock().avoiding.clone());
        candidates.retain(|id| {
            let is_level = matched.get(&MemberId(*id)).is_some_and(|index| index.0 >= committed);
            is_level && app.probes.active_since(*id).is_some() && !avoiding.contains(id)
        });
        if candidates.is_empty() {
            continue;
        }
        match hand_over(&app, reason, |id| candidates.contains(&id)).await {
            true => quality.lock().replacements += u64::from(is_slow),
            // Each attempt stops writes for a while.
            false => tokio::time::sleep(SILENCE).await,
        }
    }
}

/// Whether the voters that only answer are a majority and could elect another leader.
fn is_unreached(voters: &[u64], own: u64, only_answers: impl Fn(u64) -> bool) -> bool {
    let silent = voters.iter().filter(|id| **id != own && only_answers(**id)).count();
    2 * silent > voters.len()
}

/// If this member leads, hands leadership to the connected voter that has most of the log, or to
/// the next one if that fails. Only voters for which `is_candidate` returns true are asked. Returns
/// false if this member remains the leader.
pub(crate) async fn hand_over(app: &App, reason: &str, is_candidate: impl Fn(u64) -> bool) -> bool {
    let status = app.node.status();
    if !status.is_leader {
        return true;
    }
    let matched = app.node.matched();
    let others = app.node.voters().into_iter().filter(|id| *id != status.member_id);
    let mut others: Vec<u64> =
        others.filter(|id| app.node.active_since(*id).is_some() && is_candidate(*id)).collect();
    let avoiding = app.probes.leader_quality.lock().avoiding.clone();
    others.order_by_key(|id| {
        (avoiding.contains(id), std::cmp::Reverse(matched.get(&MemberId(*id)).copied()))
    });
    if others.is_empty() && app.node.voters().len() > 1 {
        tracing::warn!("leadership transfer failed: no other voter answers");
    }
    for target in others {
        let target_id = format!("{target:x}");
        match app.node.move_leader(target).await {
            Ok(()) => {
                tell_hand_over(app, target, reason);
                return true;
            }
            // Another member already leads, which is just as good.
            Err(kelson_api::Error::NotLeader) => return true,
            Err(error) => tracing::warn!(
                "transferee-member-id" = target_id,
                %error,
                "leadership transfer failed"
            ),
        }
    }
    false
}

/// Tells that this member has made `target` the leader. The `reason` follows the word "because".
pub(crate) fn tell_hand_over(app: &App, target: u64, reason: &str) {
    let [own, next] = [app.node.status().member_id, target].map(|id| member_name(&app.reader, id));
    tracing::info!(
        "transferee-member-id" = format!("{target:x}"),
        event = "hand-over",
        detail = format!("{own} transferred leadership to {next}, because {reason}"),
        "leadership transfer finished"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_goes_only_if_the_silent_can_do_without_it() {
        let three = [1, 2, 3];
        assert!(is_unreached(&three, 1, |_| true));
        assert!(!is_unreached(&three, 1, |id| id == 2), "the other one calls, or is away");
        assert!(!is_unreached(&[1, 2], 1, |_| true), "one of two elects nobody");
        assert!(!is_unreached(&[1], 1, |_| true));
        let five = [1, 2, 3, 4, 5];
        assert!(is_unreached(&five, 5, |id| id < 4));
        assert!(!is_unreached(&five, 5, |id| id < 3));
    }
}
