//! Computes the figures of a report that depend on the states of several members.

use kelson_report::model::{Member, State};

/// Adds how far each member is behind the leader, and which disk each slow write has waited for.
pub(super) fn complete(members: &mut [Member]) {
    let all = members.to_vec();
    members.iter_mut().for_each(|member| member.is_lag_unknown = true);
    let leaders =
        all.iter().filter_map(|member| member.state.as_ref()).filter(|state| state.is_leader);
    let Some(leader) = leaders.max_by_key(|state| state.committed) else { return };
    for member in members {
        // A new leader has no match index for a member until that member has replied.
        let on_disk = leader.matched.get(&member.id).copied().filter(|index| *index > 0);
        let applied = member.state.as_ref().map(|state| state.applied);
        // A stalled disk is reported as a separate finding, and its member still serves the entries
        // that it has applied.
        let is_stalled = member.state.as_ref().is_some_and(|state| state.disk_stall_ms > 0.0);
        let on_disk = on_disk.filter(|_| !is_stalled);
        if let Some(position) = on_disk.into_iter().chain(applied).min() {
            member.is_lag_unknown = false;
            member.lag_entries = leader.committed.saturating_sub(position);
            member.lag_seconds = leader
                .history
                .iter()
                .skip(1)
                .take_while(|sample| sample.committed > position)
                .count();
        }
        let requests = member.state.iter_mut().flat_map(|state| &mut state.load.slowest);
        for request in requests.filter(|request| !matches!(&request.method[..], "Range" | "List")) {
            if let Some((name, sync_ms)) = last_of_majority(&all, leader, request.seconds_ago)
                .filter(|_| request.network_ms > 0.0)
            {
                // An entry waits for at most two syncs: the sync in progress, and then its own.
                request.disk_ms = request.network_ms.min(2.0 * sync_ms);
                request.network_ms -= request.disk_ms;
                request.disk_of = name.to_owned();
            }
        }
    }
}

/// Returns the name of the voter whose acknowledgment completed the quorum `seconds_ago`, and the
/// duration of that voter's disk syncs at the time, in milliseconds.
fn last_of_majority<'a>(
    all: &'a [Member],
    leader: &State,
    seconds_ago: u64,
) -> Option<(&'a str, f64)> {
    let voters = all.iter().filter(|member| !member.is_learner);
    let times = voters.clone().filter_map(|member| {
        let around = member
            .state
            .as_ref()?
            .history
            .iter()
            .skip(seconds_ago.saturating_sub(1) as usize)
            .take(2);
        let sync_ms = around.filter_map(|sample| sample.sync_ms).max_by(f64::total_cmp)?;
        Some((
            sync_ms + leader.round_trips_ms.get(&member.id).unwrap_or(&0.0),
            (member.name.as_str(), sync_ms),
        ))
    });
    let mut times: Vec<_> = times.collect();
    times.sort_by(|one, other| one.0.total_cmp(&other.0));
    Some(times.get(voters.count() / 2)?.1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kelson_report::model::{Sample, SlowRequest};

    #[test]
    fn a_write_waits_for_the_second_of_three_disks() {
        let mut members = [("fast", 1.0, 40), ("slowest", 900.0, 15), ("slow", 100.0, 40)].map(
            |(name, ms, applied)| {
                let history = [40, 30, 20, 10]
                    .map(|committed| Sample { committed, sync_ms: Some(ms), ..Sample::default() })
                    .into();
                let mut state = State {
                    is_leader: name == "fast",
                    committed: 40,
                    applied,
                    history,
                    ..State::default()
                };
                state
                    .load
                    .slowest
                    .push(SlowRequest { network_ms: 230.0, ..SlowRequest::default() });
                Member { name: name.to_owned(), state: Some(state), ..Member::default() }
            },
        );
        complete(&mut members);
        let request = &members[0].state.as_ref().expect("it has one").load.slowest[0];
        assert_eq!(
            (&request.disk_of[..], request.disk_ms, request.network_ms),
            ("slow", 200.0, 30.0)
        );
        assert_eq!(
            members.map(|member| (member.lag_entries, member.lag_seconds)),
            [(0, 0), (25, 2), (0, 0)]
        );
    }

    #[test]
    fn a_position_that_nobody_knows_is_no_lag_of_zero() {
        for (is_leader, unknown) in [(true, [false, true]), (false, [true, true])] {
            let state = Some(State { is_leader, ..State::default() });
            let mut members = [Member { state, ..Member::default() }, Member::default()];
            complete(&mut members);
            assert_eq!(members.map(|member| member.is_lag_unknown), unknown);
        }
    }
}
