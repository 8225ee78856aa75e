//! The findings about the leader, and about members that are down, cut off or behind.

use std::collections::{BTreeMap, BTreeSet};

use kelson_api::EventCause;

use super::Findings;
use crate::events::{CRASH, ELECTION, START};
use crate::model::{Member, REPAIRING, Report, State};
use crate::tables::duration;
use crate::timeline;

const CHECK_PEER_URLS: &str =
    "Check the firewall and the certificates for the peer URLs in `kelson member list`.";

const LAG_SECONDS: usize = 3;
const CLOCK_MS: u64 = 1000;
/// So many elections or crashes within this time are a finding.
const REPEATED: usize = 3;
const LATELY_MS: i64 = 10 * 60_000;

fn has_leader(report: &Report) -> bool {
    report.states().any(|(_, state)| state.has_leader)
}

/// Failures that the cluster has handled: the code of an event, its cause, a title and advice.
const FAILOVERS: [(&str, Option<EventCause>, &str, &str); 5] = [
    (
        "election",
        Some(EventCause::HostVanished),
        "The host of a leader has vanished, and the leader was replaced",
        "Check that machine and its network.",
    ),
    (
        "leader-lost",
        Some(EventCause::LeaderCrashed),
        "A leader has crashed and was replaced",
        "Read the end of the former leader's log.",
    ),
    (
        "hand-over",
        Some(EventCause::LeaderSlow),
        "A slow leader was replaced",
        "Check the CPU and the network of the former leader.",
    ),
    (
        "hand-over",
        Some(EventCause::LeadershipAvoided),
        "A member that avoids leadership had to lead",
        "Check why none of the other members was elected.",
    ),
    (
        "retry",
        None,
        "Writes were retried after a change of leader",
        "No action is needed: each write was applied only once.",
    ),
];

impl Findings {
    pub(super) fn leader(&mut self, report: &Report) {
        if has_leader(report) || report.members.iter().any(|it| it.disputed_revision().is_some()) {
            return;
        }
        let served = report.members.iter().filter(|member| member.has_other_leader);
        let served: Vec<_> = served.map(|member| &member.name[..]).collect();
        if !served.is_empty() {
            for (name, _) in report.states() {
                let evidence = format!(
                    "This member has no leader, but these members have one: {}.",
                    served.join(", ")
                );
                self.cut_off(name, evidence);
            }
            return;
        }
        let asked = &report.served_by;
        let answers = report.states().count();
        let all = report.members.len();
        let evidence = format!("{asked} reaches {answers} of {all} members, itself included.");
        let voters = || report.members.iter().filter(|member| !member.is_learner);
        let are_most =
            |is: fn(&Member) -> bool| 2 * voters().filter(|it| is(it)).count() > voters().count();
        let fix = if are_most(|member| member.state.is_some() || member.is_cut_off) {
            "A majority of the voters is running. Check their logs, and the network between their \
             peer URLs."
        } else if are_most(|member| !member.is_unreachable) {
            "The other members may still have a quorum among themselves. To find out, run `kelson \
             doctor` with the client URLs of all members as --endpoints."
        } else {
            "Start the members that are down. If their machines are permanently lost, and not \
             merely unreachable from here, stop a remaining member and run `kelson recover \
             --data-dir DIR` on its machine."
        };
        self.add("no-leader", true, "There is no leader".to_owned(), evidence, fix);
    }

    pub(super) fn proxies(&mut self, report: &Report) {
        let all = BTreeSet::from_iter(report.states().flat_map(|(_, state)| &state.http1_proxies));
        if all.is_empty() {
            return;
        }
        let title = "A proxy between the members passes no HTTP/2".to_owned();
        let evidence = Vec::from_iter(all.into_iter().map(|proxy| format!("{proxy}."))).join(" ");
        let fix = "Unlike etcd, Kelson needs HTTP/2 between its members. Configure the proxy to \
                   forward TCP, or to use HTTP/2 to the member behind it. Do not migrate another \
                   member until then.";
        self.add("http1-proxy", true, title, evidence, fix);
    }

    pub(super) fn elections(&mut self, report: &Report) {
        let clocks = report.members.iter().filter_map(|member| {
            Some(member.state.as_ref()?.unix_ms.saturating_sub(member.clock_offset_ms))
        });
        let Some(now) = clocks.max() else { return };
        let mut events = timeline(&report.members);
        events.retain(|event| (0..LATELY_MS).contains(&now.saturating_sub(event.unix_ms)));
        let elections: Vec<_> = events.iter().filter(|event| event.code == ELECTION).collect();
        let Some(last) = elections.last().filter(|_| elections.len() >= REPEATED) else { return };
        let mut crashes = BTreeMap::<_, usize>::new();
        for name in events.iter().filter(|event| event.code == CRASH).flat_map(|it| &it.seen_by) {
            *crashes.entry(name).or_default() += 1;
        }
        let mut evidence = format!(
            "The leader has failed {} times in 10 minutes, most recently {} ago.",
            elections.len(),
            duration((now - last.unix_ms) as f64)
        );
        let fix = if crashes.is_empty() {
            "`kelson events` names the leaders that failed. Check their network, their disks and \
             their CPU usage."
        } else {
            let each: Vec<_> =
                crashes.iter().map(|(name, times)| format!("{name} ({times})")).collect();
            evidence +=
                &format!(" Restarts after a kill or crash, by member: {}.", each.join(", "));
            "`kelson events` has the times. Read the logs of those members and of their machines."
        };
        self.add("elections", false, "The leader changes frequently".to_owned(), evidence, fix);
    }

    /// What a member has been through lately.
    pub(super) fn past(&mut self, name: &str, state: &State) {
        let is_recent = |time: i64| (0..LATELY_MS).contains(&state.unix_ms.saturating_sub(time));
        let count = |code| {
            state.events.iter().filter(|it| it.code == code && is_recent(it.unix_ms)).count()
        };
        if count("damage") > 0 || !state.damaged_states.is_empty() {
            let evidence =
                "The member has repaired its state from its Raft log or from another member."
                    .to_owned();
            let fix = &match &state.damaged_states[..] {
                [] => "The member's log names the damaged file. Check the disk.".to_owned(),
                kept => format!(
                    "The member's log names the damaged file. Check the disk, and then delete {}.",
                    kept.join(" and ")
                ),
            };
            self.add(
                "damage",
                false,
                format!("{name} has found damage in its files"),
                evidence,
                fix,
            );
        }
        for (code, cause, title, fix) in FAILOVERS {
            let mut events =
                state.events.iter().filter(|it| it.code == code && is_recent(it.unix_ms));
            if let Some(event) =
                events.rfind(|it| cause.is_none_or(|cause| it.cause == cause.name()))
            {
                self.add("failover", false, title.to_owned(), format!("{}.", event.text), fix);
            }
        }
        // An upgrade and a change of flags need fewer.
        if count(START) > REPEATED {
            let evidence = format!("It has started {} times in 10 minutes.", count(START));
            let fix = "If these restarts were not intended, look for failed liveness probes.";
            self.add("starts", false, format!("{name} restarts repeatedly"), evidence, fix);
        }
        let times = count(CRASH);
        if times >= REPEATED {
            let evidence = format!("It was killed or has crashed {times} times in 10 minutes.");
            let fix = "`kelson events` has the times. Read the member's log before each restart, \
                       and look for the OOM killer in `dmesg` and for failed liveness probes.";
            self.add("restarts", false, format!("{name} crashes repeatedly"), evidence, fix);
        }
    }

    pub(super) fn contact(&mut self, report: &Report, member: &Member) {
        let Member { id, name, lag_entries, lag_seconds, .. } = member;
        if member.disputed_revision().is_some() {
            return self.split(report);
        }
        // The report may be the member's own, because it reaches the others.
        let is_called = |(_, state): &(&str, &State)| state.only_calling.contains(id);
        let called: Vec<_> = report.states().filter(is_called).map(|(other, _)| other).collect();
        if !called.is_empty() && !member.error.contains(REPAIRING) {
            return self.blocked(name, &called.join(", "));
        }
        if member.is_silent() {
            return self.silence(report, member);
        }
        // What runs at the address of a silent member may be of another cluster, and refuses everybody.
        let is_heard =
            |id: &String| report.members.iter().any(|it| it.id == *id && !it.is_silent());
        let mut refusals = member.state.iter().flat_map(|it| &it.refused_by);
        if let Some((other, reason)) = refusals.find(|(other, _)| is_heard(other)) {
            let evidence = format!("Member {other} says: {reason}.");
            let fix = "Wait until the other members have a leader, and then follow the advice in \
                       this message.";
            return self.add(
                "refused",
                true,
                format!("{name} is refused by other members"),
                evidence,
                fix,
            );
        }
        for other in report.members.iter().filter(|other| (&other.name, &other.id) > (name, id)) {
            self.link(member, other);
        }
        if *lag_seconds >= LAG_SECONDS {
            let evidence = format!(
                "The member lacks {lag_entries} log entries from the last {lag_seconds} s."
            );
            let fix = "Check its disk and its network. `kelson top` shows whether it catches up.";
            self.add("lagging-member", false, format!("{name} lags behind"), evidence, fix);
        }
        if member.is_learner
            && member.state.is_some()
            && !member.is_lag_unknown
            && *lag_seconds == 0
        {
            let fix = format!("If it is meant to vote, run `kelson member promote {id}`.");
            let title = format!("{name} is still a learner");
            self.add("membership", false, title, "It has caught up.".to_owned(), &fix);
        }
    }

    /// Either side may have the only copy of the wanted data, so the fix removes nothing.
    fn split(&mut self, report: &Report) {
        let side = |revision: fn(&Member) -> Option<i64>| {
            let each = report
                .members
                .iter()
                .filter_map(|it| Some(format!("{} at revision {}", it.name, revision(it)?)));
            Vec::from_iter(each).join(", ")
        };
        let evidence = format!(
            "One side: {}. The other: {}. The data of one side was emptied, reverted or restored.",
            side(|member| Some(member.state.as_ref()?.revision)),
            side(Member::disputed_revision)
        );
        let fix = "Delete nothing yet: the smaller side may have the only copy of your data. Stop a \
                   member of each side, copy its data directory, and compare them with `kelson inspect`.";
        self.add(
            "split",
            true,
            "Two sides of the cluster refuse each other".to_owned(),
            evidence,
            fix,
        );
    }

    fn blocked(&mut self, name: &str, called: &str) {
        let title = format!("Connections to {name} are blocked");
        let evidence = format!("{name} reaches {called}, but {called} cannot connect to {name}.");
        let fix = format!(
            "Let the other members connect to the peer URL of {name}: check its firewall and its \
             certificate. Unlike etcd, Kelson needs connections in both directions."
        );
        self.add("cut-off", true, title, evidence, &fix);
    }

    /// Nobody can tell from one link which of its ends is at fault, so the finding names both.
    fn link(&mut self, one: &Member, other: &Member) {
        let misses = |from: &Member, to: &Member| {
            let (state, _) = from.state.as_ref().zip(to.state.as_ref())?;
            let is_missed = !state.round_trips_ms.contains_key(&to.id)
                && state.refused_by.is_empty()
                && !state.only_calling.contains(&to.id);
            is_missed.then(|| format!("{} gets no answer from {}.", from.name, to.name))
        };
        let seen: Vec<_> = [misses(one, other), misses(other, one)].into_iter().flatten().collect();
        if !seen.is_empty() {
            let title = format!("The link between {} and {} fails", one.name, other.name);
            self.add(
                "lonely-member",
                false,
                title,
                seen.join(" ") + " Both members are running.",
                CHECK_PEER_URLS,
            );
        }
    }

    /// A member that has not told its state.
    fn silence(&mut self, report: &Report, member: &Member) {
        let Member { id, name, error, .. } = member;
        let asked = &report.served_by;
        if member.has_other_leader && !has_leader(report) {
            return;
        }
        if error.contains(REPAIRING) {
            let evidence = "The member's state is damaged. The member serves no clients until it \
                            has fetched the state of another member."
                .to_owned();
            let fix = "The repair finishes by itself. It needs another running member, and disk \
                       space for a second copy of the state. The member's log says what the \
                       repair is waiting for.";
            return self.add(
                "repair",
                true,
                format!("{name} is repairing its state"),
                evidence,
                fix,
            );
        }
        let mut others = String::new();
        for (other, state) in report.states().filter(|(other, _)| other != asked) {
            others += &match state.round_trips_ms.contains_key(id) {
                true => format!(" {other} reached it a moment ago."),
                false => format!(" {other} cannot reach it either."),
            };
        }
        if member.is_cut_off {
            let leader = report.states().find(|(_, state)| state.is_leader);
            let leads = leader.map_or_else(String::new, |(leader, _)| format!(" {leader} leads."));
            let evidence =
                format!("The member answers clients, but does not answer {asked}.{others}{leads}");
            return self.cut_off(name, evidence);
        }
        if member.is_unstarted {
            return self.unstarted(member, has_leader(report));
        }
        let start = "Start each member that is down. If a member is already running or exits \
                     again, read its log.";
        let fix = match (has_leader(report), member.is_unreachable) {
            (true, _) => {
                format!(
                    "{start} If the machine of {name} is permanently lost, run `kelson member \
                     remove {id}`, and then `kelson recover --rejoin` on the machine that \
                     replaces it."
                )
            }
            (false, true) => start.to_owned(),
            (false, false) => {
                format!(
                    "Check whether the members that do not answer are running. If they are, \
                     {asked} is cut off from them: check its network."
                )
            }
        };
        let mut evidence = format!("{asked} cannot reach it: {error}.{others}");
        if !member.client_error.is_empty() {
            evidence += &format!(" This command cannot reach it either: {}.", member.client_error);
        }
        self.add("member-down", true, format!("{name} does not answer"), evidence, &fix);
    }

    /// A member that was added and does not answer yet. Only a voter counts for the quorum.
    fn unstarted(&mut self, member: &Member, has_leader: bool) {
        let Member { id, is_learner, error, .. } = member;
        let kind = if *is_learner { "Learner" } else { "Voter" };
        let title = format!("{kind} {id} has not started yet");
        let evidence = format!("The member was added, but does not answer: {error}.");
        let start = "Start the new member. If it is already running or exits again, read its log.";
        let fix = match has_leader {
            true => format!("{start} If it was added by mistake, run `kelson member remove {id}`."),
            false => start.to_owned(),
        };
        self.add("member-down", !is_learner, title, evidence, &fix);
    }

    fn cut_off(&mut self, name: &str, evidence: String) {
        self.add(
            "cut-off",
            true,
            format!("{name} runs, but is cut off"),
            evidence,
            CHECK_PEER_URLS,
        );
    }

    /// The clock in the middle counts as right. Of two, nobody knows which one is.
    pub(super) fn clock(&mut self, report: &Report, member: &Member) {
        let mut all: Vec<_> = report.members.iter().filter(|it| it.state.is_some()).collect();
        all.sort_by_key(|member| member.clock_offset_ms);
        let Some(middle) = all.get(all.len() / 2).filter(|_| member.state.is_some()) else {
            return;
        };
        let apart = member.clock_offset_ms.abs_diff(middle.clock_offset_ms);
        if apart >= CLOCK_MS {
            let title = match all.len() {
                2 => format!("The clocks of {} and {} differ", member.name, middle.name),
                _ => format!("The clock of {} differs from the others", member.name),
            };
            let evidence = format!("The difference is {}.", duration(apart as f64));
            self.add(
                "clock",
                false,
                title,
                evidence,
                "Run `timedatectl set-ntp true` on each machine.",
            );
        }
    }
}
