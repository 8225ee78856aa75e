//! Names the problems in a report, each with its evidence and its fix. docs/DIAGNOSIS.md lists them.

use std::collections::BTreeSet;

use super::keys;
use super::model::{Finding, Load, Member, Report, State};
use super::tables::{duration, size};

/// The error of a member that answers, but makes no reports.
pub(super) const OLDER_VERSION: &str = "it runs an older version";

const CHECK_PEER_URLS: &str =
    "Check firewall and certificates for the peer URLs in `kelson member list`.";

const SLOW_SYNC_MS: f64 = 50.0;
const LAG_SECONDS: usize = 3;
const CLOCK_MS: i64 = 1000;
const DAY: i64 = 86_400;
/// Lists are a loop if they have lately returned their keys this many times, and this many bytes.
const LOOP_TIMES: i64 = 5;
const LOOP_BYTES: u64 = 8 << 20;
/// Writes to one group are a flood from this rate on, if they are most of all writes.
const FLOOD_PER_SECOND: f64 = 50.0;

struct Findings(Vec<Finding>);

/// The urgent findings come first.
pub(super) fn find(report: &Report) -> Vec<Finding> {
    let mut found = Findings(keys::differences(report));
    let has_same_keys = found.0.is_empty();
    found.cluster(report);
    found.mixed(report, has_same_keys);
    found.flood(report);
    for member in &report.members {
        found.contact(report, member);
    }
    for (name, state) in report.states() {
        found.storage(name, state);
        found.deadlines(name, state);
        found.lists(report, name, &state.load);
        found.streams(name, &state.load);
    }
    found.0.sort_by_key(|finding| !finding.is_urgent);
    found.0
}

impl Findings {
    fn add(&mut self, code: &str, is_urgent: bool, title: String, evidence: String, fix: &str) {
        if self.0.iter().all(|known| known.title != title) {
            self.0.push(Finding {
                code: code.to_owned(),
                is_urgent,
                title,
                evidence,
                fix: fix.to_owned(),
            });
        }
    }

    fn cluster(&mut self, report: &Report) {
        let voters = report.members.iter().filter(|member| !member.is_learner).count();
        if report.states().all(|(_, state)| !state.has_leader) {
            let (asked, answers) = (&report.served_by, report.states().count());
            let evidence = format!(
                "{asked} reaches {answers} of {} members, itself included.",
                report.members.len()
            );
            let runs = |member: &&Member| {
                !member.is_learner && (member.state.is_some() || member.is_cut_off)
            };
            let fix = if report.members.iter().filter(runs).count() > voters / 2 {
                "Most members run. Check their logs, and the network between their peer URLs."
            } else {
                "The other members may serve without this one: run `kelson doctor` where it reaches them. \
                 Start those that do not run. If they are gone for good, stop this one and run \
                 `kelson recover --data-dir DIR`."
            };
            self.add("no-leader", true, "There is no leader".to_owned(), evidence, fix);
        }
        if voters > 0 && voters % 2 == 0 {
            let evidence = format!("They survive no more failures than {} do.", voters - 1);
            let fix = "Run `kelson member add NAME --peer-urls=URL` or `kelson member remove ID`.";
            self.add(
                "membership",
                false,
                format!("The cluster has {voters} voters"),
                evidence,
                fix,
            );
        }
        let version = |member: &Member| match &member.state {
            Some(state) => Some(state.version.clone()),
            None => (member.error == OLDER_VERSION).then(|| "an older one".to_owned()),
        };
        if report.members.iter().filter_map(version).collect::<BTreeSet<_>>().len() > 1 {
            let each = report
                .members
                .iter()
                .filter_map(|member| Some(format!("{}: {}", member.name, version(member)?)));
            let fix = "Finish the upgrade, one member at a time.";
            self.add(
                "versions",
                false,
                "The members run different versions".to_owned(),
                each.collect::<Vec<_>>().join(", "),
                fix,
            );
        }
        for (alarm, id) in &report.alarms {
            let fix = match alarm.as_str() {
                "NOSPACE" => {
                    "Free disk space, or delete keys and run `kelson compaction REVISION`."
                        .to_owned()
                }
                _ => keys::alarm_fix(report, id),
            };
            self.add(
                "alarm",
                true,
                format!("Member {id} has the alarm {alarm}"),
                "The cluster refuses writes.".to_owned(),
                &fix,
            );
        }
    }

    fn mixed(&mut self, report: &Report, has_same_keys: bool) {
        let program = |member: &Member| match &member.state {
            _ if !member.etcd_version.is_empty() => format!("etcd {}", member.etcd_version),
            Some(_) if member.awaits_etcd => "Kelson, etcd is expected".to_owned(),
            Some(_) => "Kelson".to_owned(),
            None => "no answer".to_owned(),
        };
        let mut members = report.members.iter();
        let Some(next) =
            members.find(|member| member.awaits_etcd || !member.etcd_version.is_empty())
        else {
            return;
        };
        let each =
            report.members.iter().map(|member| format!("{}: {}", member.name, program(member)));
        let fix = if !has_same_keys {
            "Swap no member until all have the same keys.".to_owned()
        } else if !next.awaits_etcd
            && report.states().all(|(_, state)| state.compared_revision == Some(0))
        {
            "Wait before the next swap: the members have not compared their keys yet. They do so within \
             seconds or, with much data, minutes. After a compaction, they need one more write."
                .to_owned()
        } else {
            format!(
                "To go on to Kelson, stop {} and start Kelson on its directory. To go back, stop a Kelson \
                 member, run `kelson export --in-place --data-dir DIR`, and start etcd. Take one member at a \
                 time, and only while all are healthy.",
                next.name
            )
        };
        let title = "The cluster is between etcd and Kelson".to_owned();
        self.add("mixed", false, title, each.collect::<Vec<_>>().join("; ") + ".", &fix);
    }

    fn contact(&mut self, report: &Report, member: &Member) {
        let Member { id, name, lag_entries, lag_seconds, .. } = member;
        if *lag_seconds >= LAG_SECONDS {
            let evidence = format!("It lacks {lag_entries} entries of the last {lag_seconds} s.");
            let fix = "Check its disk and its network. `kelson top` shows whether it catches up.";
            self.add("lagging-member", false, format!("{name} lags behind"), evidence, fix);
        }
        let Some(state) = &member.state else {
            if member.is_cut_off {
                let leader = report.states().find(|(_, state)| state.is_leader);
                let leads =
                    leader.map_or_else(String::new, |(leader, _)| format!(" {leader} leads."));
                let evidence = format!("It answers clients, but not {}.{leads}", report.served_by);
                self.add(
                    "cut-off",
                    true,
                    format!("{name} runs, but is cut off"),
                    evidence,
                    CHECK_PEER_URLS,
                );
            } else if member.error != OLDER_VERSION && member.etcd_version.is_empty() {
                let evidence = format!("{} has asked it: {}.", report.served_by, member.error);
                let fix =
                    format!("Start it. If it is gone for good, run `kelson member remove {id}`.");
                self.add("member-down", true, format!("{name} does not answer"), evidence, &fix);
            }
            return;
        };
        let running =
            report.members.iter().filter(|other| other.id != *id && other.state.is_some());
        let missed: Vec<_> = running
            .filter(|other| !state.round_trips_ms.contains_key(&other.id))
            .map(|other| &other.name[..])
            .collect();
        if !missed.is_empty() {
            let evidence = format!("It gets no answer from {}, but others do.", missed.join(", "));
            self.add(
                "lonely-member",
                false,
                format!("{name} cannot reach all members"),
                evidence,
                CHECK_PEER_URLS,
            );
        }
        if member.is_learner && *lag_seconds == 0 {
            let fix = format!("If it is meant to vote, run `kelson member promote {id}`.");
            self.add(
                "membership",
                false,
                format!("{name} is still a learner"),
                "It has caught up.".to_owned(),
                &fix,
            );
        }
        if member.clock_offset_ms.abs() >= CLOCK_MS {
            let evidence =
                format!("They are {} apart.", duration(member.clock_offset_ms.abs() as f64));
            let title = format!("The clocks of {name} and {} differ", report.served_by);
            self.add(
                "clock",
                false,
                title,
                evidence,
                "Run `timedatectl set-ntp true` on both machines.",
            );
        }
    }

    fn storage(&mut self, name: &str, state: &State) {
        if state.sync_ms >= SLOW_SYNC_MS {
            let evidence =
                format!("A sync takes {}; a good disk needs under 10 ms.", duration(state.sync_ms));
            let fix = "Find what else uses it with `pidstat -d 1`, or move the member to a faster disk. \
                       If it leads, run `kelson move-leader ID`.";
            self.add("slow-disk", false, format!("The disk of {name} is slow"), evidence, fix);
        }
        if state.is_disk_full {
            let evidence = format!("{} are free.", size(state.disk_free_bytes.unwrap_or(0) as f64));
            let fix = "Delete other files there, or enlarge it. The member recovers by itself.";
            self.add("full-disk", true, format!("The disk of {name} is full"), evidence, fix);
        }
        if state.quota_bytes > 0 && state.database_bytes >= state.quota_bytes / 5 * 4 {
            let evidence = format!(
                "It has {} of {}.",
                size(state.database_bytes as f64),
                size(state.quota_bytes as f64)
            );
            let fix = format!(
                "Delete what `kelson top fill` shows and run `kelson compaction {}`, or raise \
                 --quota-backend-bytes.",
                state.revision
            );
            self.add(
                "quota",
                false,
                format!("The database of {name} is near its quota"),
                evidence,
                &fix,
            );
        }
        if state.audit_lost_lines > 0 {
            let evidence = format!("{} lines were lost since the start.", state.audit_lost_lines);
            self.add(
                "audit",
                false,
                format!("The audit log of {name} has gaps"),
                evidence,
                "Give --audit-log a disk with more room or speed.",
            );
        }
    }

    fn deadlines(&mut self, name: &str, state: &State) {
        for flag in &state.unreadable_certificates {
            let title = format!("{name} cannot read a certificate from {flag}");
            let evidence = "Its end is unknown, and the next start may fail.".to_owned();
            self.add("certificate", true, title, evidence, "Check the file and its permissions.");
        }
        for certificate in state.certificates.iter().filter(|file| file.seconds_left < 14 * DAY) {
            let (flag, left) = (&certificate.flag, certificate.seconds_left);
            let time = duration(left.abs() as f64 * 1e3);
            let evidence = if left > 0 {
                format!("It has {time} left.")
            } else {
                format!("It ended {time} ago.")
            };
            let fix = "Replace the file; the member needs no restart. With kubeadm, run \
                       `kubeadm certs renew all`.";
            self.add(
                "certificate",
                left < 7 * DAY,
                format!("The certificate in {flag} of {name} runs out"),
                evidence,
                fix,
            );
        }
        let backups = state.backups.as_ref().filter(|backups| state.is_leader || backups.on_duty);
        let Some(backups) = backups else { return };
        if backups.gaps > 0 {
            let evidence = format!("Gaps in the changes between the backups: {}.", backups.gaps);
            let fix = format!(
                "`kelson backup list --from PLACE` shows what can be restored, and the log of {name} has the \
                 trouble of that time. A gap goes with the backup before it."
            );
            self.add(
                "backup-gap",
                false,
                "Some moments cannot be restored".to_owned(),
                evidence,
                &fix,
            );
        }
        let evidence = match backups.age_seconds {
            Some(age) if age > 3 * backups.interval_seconds => {
                format!("The newest verified one is {} old.", duration(age as f64 * 1e3))
            }
            None if backups.failures > 0 => {
                format!("None is verified, and {} have failed.", backups.failures)
            }
            _ => return,
        };
        let fix = format!(
            "The log of {name} says why. Check the place with `kelson backup list --from PLACE`."
        );
        self.add("old-backup", true, "The backups are too old".to_owned(), evidence, &fix);
    }

    fn lists(&mut self, report: &Report, name: &str, load: &Load) {
        let fix = "Let that program list once and then watch, or stop it. `kelson top load` shows its calls.";
        for lists in load
            .requests
            .iter()
            .filter(|row| row.method == "List" && row.recent_bytes >= LOOP_BYTES)
        {
            let kinds =
                report.fill.kinds.iter().filter(|kind| kind.prefix.starts_with(&lists.prefix));
            let stored: i64 = kinds.map(|kind| kind.bytes).sum();
            if lists.recent_calls as i64 >= LOOP_TIMES
                && lists.recent_bytes as i64 >= LOOP_TIMES * stored
            {
                let (got, stored) = (size(lists.recent_bytes as f64), size(stored as f64));
                let evidence = format!(
                    "In {} s, {name} has sent it {} lists with {got} of \"{}\", which holds {stored}.",
                    lists.recent_seconds, lists.recent_calls, lists.prefix
                );
                self.add(
                    "list-loop",
                    false,
                    format!("{} lists in a loop", lists.client),
                    evidence,
                    fix,
                );
            }
        }
        for client in load.clients.iter().filter(|client| client.is_slowed) {
            let evidence = format!(
                "It reads more than twice the store per minute. {name} slows it down for writes."
            );
            self.add("list-loop", false, format!("{} lists in a loop", client.name), evidence, fix);
        }
    }

    fn streams(&mut self, name: &str, load: &Load) {
        for stall in load.stalls.iter().filter(|stall| stall.watchers > 0) {
            let evidence = format!(
                "Its watch of \"{}\" at {name} has been blocked for {} s, is {} revisions behind and holds {}.",
                stall.key,
                stall.seconds,
                stall.revisions_behind,
                size(stall.bytes as f64)
            );
            let fix = "Restart that program, or give it more processor time.";
            self.add(
                "stalled-watcher",
                false,
                format!("{} does not read its events", stall.client),
                evidence,
                fix,
            );
        }
        let cuts = load.cuts.iter().filter(|cut| cut.seconds_ago < DAY as u64);
        for cut in cuts.clone() {
            let alike = cuts.clone().filter(|other| {
                other.client == cut.client && other.idle_seconds.abs_diff(cut.idle_seconds) <= 1
            });
            // A program that ends closes all its connections at one moment.
            let times = alike.map(|cut| cut.seconds_ago).collect::<BTreeSet<_>>().len();
            if times >= 3 {
                let idle = cut.idle_seconds;
                let evidence =
                    format!("{times} connections to {name} have ended after {idle} s of silence.");
                let fix = format!(
                    "Raise the idle timeout of the proxy, or start the members with \
                     `--grpc-keepalive-interval={}s`.",
                    idle / 2
                );
                self.add(
                    "idle-cut",
                    false,
                    format!("Something cuts the idle streams of {}", cut.client),
                    evidence,
                    &fix,
                );
            }
        }
    }

    fn flood(&mut self, report: &Report) {
        let all: f64 = report.fill.kinds.iter().map(|kind| kind.writes_per_second).sum();
        for group in &report.fill.busiest {
            let (prefix, writes, new) =
                (&group.prefix, group.writes_per_second, group.new_keys_per_second);
            // Many updates of the same keys are normal, as with the leases of nodes.
            let is_events = prefix.contains("/events/");
            if writes >= FLOOD_PER_SECOND && (is_events || new >= all / 2.0) {
                let evidence = format!(
                    "It gets {writes:.0} of {all:.0} writes per second, {new:.0} of them new keys."
                );
                let fix = match is_events {
                    true => "Find their source with `kubectl get events --namespace NAME`.",
                    false => "Find the writer with `kelson top load`.",
                };
                self.add("write-flood", false, format!("Writes flood \"{prefix}\""), evidence, fix);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::model::{Backups, Cut, Prefix, Requests};

    /// The codes for three healthy members after a change of the report and of the leader.
    fn codes(change: impl FnOnce(&mut Report, &mut State)) -> String {
        let ids = ["a", "b", "c"].map(str::to_owned);
        let round_trips_ms = ids.clone().map(|id| (id, 1.0)).into();
        let state =
            State { has_leader: true, quota_bytes: 100, round_trips_ms, ..State::default() };
        let members = ids.map(|id| Member {
            name: id.clone(),
            id,
            state: Some(state.clone()),
            ..Member::default()
        });
        let mut report = Report { members: members.into(), ..Report::default() };
        let mut leader = State { is_leader: true, ..state };
        change(&mut report, &mut leader);
        report.members[0].state = Some(leader);
        find(&report).into_iter().map(|finding| finding.code).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn each_problem_is_found_by_itself() {
        assert_eq!(codes(|_, _| {}), "");
        assert_eq!(codes(|report, _| report.members.truncate(2)), "membership");
        assert_eq!(codes(|report, _| report.members[1].state = None), "member-down");
        assert_eq!(codes(|report, _| report.members[1].clock_offset_ms = -5000), "clock");
        assert_eq!(codes(|_, leader| leader.round_trips_ms.clear()), "lonely-member");
        assert_eq!(codes(|_, leader| leader.version.push('2')), "versions");
        assert_eq!(codes(|_, leader| leader.database_bytes = 80), "quota");
        let backups = |age| {
            Some(Backups {
                interval_seconds: 10,
                age_seconds: Some(age),
                failures: 1,
                ..Backups::default()
            })
        };
        assert_eq!(codes(|_, leader| leader.backups = backups(30)), "");
        assert_eq!(codes(|_, leader| leader.backups = backups(31)), "old-backup");
        let gap = Some(Backups { gaps: 1, ..Backups::default() });
        assert_eq!(codes(|_, leader| leader.backups = gap), "backup-gap");
    }

    #[test]
    fn ordinary_load_is_no_finding() {
        let cuts = |ago: [u64; 3]| {
            ago.map(|seconds_ago| Cut { seconds_ago, idle_seconds: 60, ..Cut::default() }).into()
        };
        assert_eq!(codes(|_, leader| leader.load.cuts = cuts([5, 5, 6])), "");
        assert_eq!(codes(|_, leader| leader.load.cuts = cuts([5, 65, 125])), "idle-cut");
        let busy = |times: u64, new_keys_per_second| {
            codes(|report, leader| {
                let keys = Prefix {
                    bytes: 1 << 30,
                    writes_per_second: 500.0,
                    new_keys_per_second,
                    ..Prefix::default()
                };
                (report.fill.kinds, report.fill.busiest) = (vec![keys.clone()], vec![keys]);
                let method = "List".to_owned();
                leader.load.requests.push(Requests {
                    method,
                    recent_calls: 1000,
                    recent_bytes: times << 30,
                    ..Requests::default()
                });
            })
        };
        assert_eq!(busy(1, 0.0), "", "a list in pages, beside updates");
        assert_eq!(busy(6, 400.0), "write-flood list-loop");
    }
}
