//! Derives the findings from a report. A finding is a problem together with its evidence and its
//! fix. docs/reference/DIAGNOSTICS.md lists all findings.

mod backup_flags;
mod clients;
mod members;
mod migration;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use crate::keys;
use crate::model::{Finding, Report, State};
use crate::tables::{duration, size};

const SLOW_SYNC_MS: f64 = 50.0;
/// After so long without a sync, its time is no longer the present one.
const IDLE_SECONDS: usize = 5;
/// Stops within five seconds from which they explain slow syncs: in half of the usual periods of 100 ms.
const MANY_STOPS: u64 = 25;
const DAY: i64 = 86_400;

/// What these name does the cluster no harm, unless it is urgent.
const REMARKS: &[&str] = &[
    "audit",
    "backup-gap",
    "backup-keys",
    "backup-retention",
    "certificate",
    "client-delayed",
    "clock",
    "damage",
    "failover",
    "idle-cut",
    "list-loop",
    "membership",
    "mixed",
    "not-raised",
    "rollback",
    "rollback-given-up",
    "stalled-watcher",
    "starts",
    "versions",
    "write-flood",
];

struct Findings(Vec<Finding>);

/// The urgent findings come first, and the remarks last.
#[must_use]
pub fn find(report: &Report) -> Vec<Finding> {
    let mut found = Findings(keys::differences(report));
    let has_same_keys = found.0.is_empty();
    found.proxies(report);
    found.leader(report);
    found.elections(report);
    found.cluster(report);
    found.mixed(report, has_same_keys);
    found.rollback(report);
    found.backup_flags(report);
    found.flood(report);
    for member in &report.members {
        found.contact(report, member);
        found.clock(report, member);
    }
    for (name, state) in report.states() {
        found.past(name, state);
        found.storage(report, name, state);
        found.limited(name, &state.load);
        found.deadlines(name, state);
        found.lists(report, name, &state.load);
        found.streams(name, &state.load);
    }
    found.restore(report);
    // No leader has replaced the one that these findings tell of.
    if found.0.iter().any(|finding| finding.code == "no-leader") {
        found.0.retain(|finding| finding.code != "failover");
    }
    found.0.sort_by_key(|finding| (!finding.is_urgent, finding.is_remark));
    found.0
}

fn room(state: &State) -> String {
    let mut text = format!(" The member's database has {}", size(state.database_bytes as f64));
    if state.quota_bytes > 0 {
        text += &format!(" of a quota of {}", size(state.quota_bytes as f64));
    }
    if let Some(free) = state.disk_free_bytes {
        text += &format!(", and its disk has {} free", size(free as f64));
    }
    if let Some(percent) = state.keys_memory_percent {
        text += &format!(
            ". Keys and leases take {percent}% of the memory that --memory-limit allows for them"
        );
    }
    text + "."
}

impl Findings {
    fn add(&mut self, code: &str, is_urgent: bool, title: String, evidence: String, fix: &str) {
        if self.0.iter().all(|known| known.title != title) {
            self.0.push(Finding {
                code: code.to_owned(),
                is_urgent,
                is_remark: !is_urgent && REMARKS.contains(&code),
                title,
                evidence,
                fix: fix.to_owned(),
            });
        }
    }

    fn cluster(&mut self, report: &Report) {
        let voters = report.members.iter().filter(|member| !member.is_learner).count();
        if voters > 0 && voters % 2 == 0 {
            let evidence = format!(
                "{voters} voters tolerate no more failures than a cluster of {}.",
                voters - 1
            );
            let fix = "Make the number of voters odd, with `kelson member add NAME \
                       --peer-urls=URL` or `kelson member remove ID`.";
            self.add(
                "membership",
                false,
                format!("The cluster has {voters} voters"),
                evidence,
                fix,
            );
        }
        if report.states().map(|(_, state)| &state.version).collect::<BTreeSet<_>>().len() > 1 {
            let each = report.states().map(|(name, state)| format!("{name}: {}", state.version));
            let fix = "Finish the upgrade, one member at a time.";
            self.add(
                "versions",
                false,
                "The members run different versions".to_owned(),
                each.collect::<Vec<_>>().join(", "),
                fix,
            );
        }
        // A disarm ends all alarms, so it must wait for the fix of a CORRUPT alarm.
        let disarm = match report.alarms.iter().all(|(alarm, _)| alarm == "NOSPACE") {
            true => "If the alarm remains although there is space, run `kelson alarm disarm`.",
            false => "Do not disarm this alarm before you have fixed the cause of the other alarm.",
        };
        for (alarm, id) in &report.alarms {
            let fix = match alarm.as_str() {
                "NOSPACE" => format!(
                    "If a disk, the quota or the memory limit is full, enlarge it, or delete keys and run \
                     `kelson compaction REVISION` (for etcd also `kelson ctl defrag --cluster`). {disarm}"
                ),
                _ => keys::alarm_fix(report, id),
            };
            let member = report.members.iter().find(|member| member.id == *id);
            let name = member.map_or(id, |member| &member.name);
            let mut evidence = "The cluster refuses writes.".to_owned();
            // One large write can raise the alarm on a disk that does not count as full.
            if let Some(state) =
                member.and_then(|it| it.state.as_ref()).filter(|_| alarm == "NOSPACE")
            {
                evidence += &room(state);
                evidence += &clients::largest_writer(report);
            }
            self.add("alarm", true, format!("Member {name} has the alarm {alarm}"), evidence, &fix);
        }
    }

    fn storage(&mut self, report: &Report, name: &str, state: &State) {
        let stops: u64 = state.history.iter().take(5).map(|second| second.processor_stops).sum();
        if state.sync_ms >= SLOW_SYNC_MS && stops >= MANY_STOPS {
            let sync = duration(state.sync_ms);
            let evidence = format!(
                "The CPU limit of its cgroup has throttled the member {stops} times in 5 s, and a \
                 sync takes {sync}."
            );
            let fix = "Raise or remove the CPU limit of the member's container, or `CPUQuota` of \
                       its systemd service.";
            self.add(
                "processor-limit",
                false,
                format!("{name} is throttled by its CPU limit"),
                evidence,
                fix,
            );
        } else if state.disk_stall_ms >= 1000.0 {
            let effect = if state.waits_for_disk {
                "refuses requests"
            } else {
                "still serves clients, but the cluster tolerates one failure fewer"
            };
            let evidence = format!(
                "The disk has completed no write for {}. The member {effect}.",
                duration(state.disk_stall_ms)
            );
            let fix = "Check the volume and `dmesg`. The member recovers by itself once the disk responds.";
            self.add(
                "slow-disk",
                state.waits_for_disk,
                format!("The disk of {name} has stalled"),
                evidence,
                fix,
            );
        } else if state.sync_ms >= SLOW_SYNC_MS {
            let sync = duration(state.sync_ms);
            let evidence = match state.history.iter().position(|second| second.sync_ms.is_some()) {
                Some(idle @ IDLE_SECONDS..) => {
                    format!("A sync took {sync} at the member's last write, {idle} s ago")
                }
                _ => format!("A sync takes {sync}"),
            } + "; a good disk needs under 10 ms.";
            let fix = "Find other users of the disk with `pidstat -d 1`, or move the member to a \
                       faster disk.";
            self.add("slow-disk", false, format!("The disk of {name} is slow"), evidence, fix);
        }
        if state.is_disk_full {
            let evidence = format!("{} are free.", size(state.disk_free_bytes.unwrap_or(0) as f64));
            let fix = "Delete other files on that disk, enlarge the disk, or delete keys and run \
                       `kelson compaction REVISION`. The member recovers by itself.";
            self.add("full-disk", true, format!("The disk of {name} is full"), evidence, fix);
        }
        if state.quota_bytes > 0 && state.database_bytes >= state.quota_bytes / 5 * 4 {
            let evidence = format!(
                "The database has {} of a quota of {}, which is {:.0} %.{}{}",
                size(state.database_bytes as f64),
                size(state.quota_bytes as f64),
                100.0 * state.database_bytes as f64 / state.quota_bytes as f64,
                if state.is_quota_full { " Writes will be refused." } else { "" },
                clients::largest_writer(report)
            );
            let fix = format!(
                "Run `kelson compaction {}`, or raise --quota-backend-bytes. `kelson top fill` \
                 shows which keys take the space. If you delete keys, run `kelson doctor` again, \
                 because the compaction needs a revision after the deletion.",
                state.revision
            );
            let is_reached = state.is_quota_full || state.database_bytes >= state.quota_bytes;
            let is = if is_reached { "has reached" } else { "is near" };
            self.add(
                "quota",
                state.is_quota_full,
                format!("The database of {name} {is} its quota"),
                evidence,
                &fix,
            );
        }
        if state.audit_lost_lines > 0 {
            let evidence =
                format!("{} lines were lost since the member started.", state.audit_lost_lines);
            self.add(
                "audit",
                false,
                format!("The audit log of {name} has gaps"),
                evidence,
                "Move the file of --audit-log to a larger or faster disk.",
            );
        }
    }

    fn deadlines(&mut self, name: &str, state: &State) {
        for flag in &state.unreadable_certificates {
            let title = format!("{name} cannot read a certificate from {flag}");
            let evidence =
                "The expiry date is unknown, and the member's next start may fail.".to_owned();
            self.add("certificate", true, title, evidence, "Check the file and its permissions.");
        }
        for certificate in state.certificates.iter().filter(|file| file.seconds_left < 14 * DAY) {
            let flag = &certificate.flag;
            let left = certificate.seconds_left;
            let time = duration(left.abs() as f64 * 1e3);
            let evidence = if left > 0 {
                format!("It has {time} left.")
            } else {
                format!("It expired {time} ago.")
            };
            let expiry = if left > 0 { "expires soon" } else { "has expired" };
            let fix = "Replace the file; the member needs no restart. With kubeadm, run \
                       `kubeadm certs renew all`.";
            self.add(
                "certificate",
                left < 7 * DAY,
                format!("The certificate in {flag} of {name} {expiry}"),
                evidence,
                fix,
            );
        }
        let Some(backups) = &state.backups else { return };
        if let Some(seconds) = backups.failing_seconds {
            let effect = match backups.on_duty || !state.has_leader {
                true => "Changes made since then may be missing from the repository.",
                false => "Another member makes the backups now.",
            };
            let evidence = format!(
                "Writing to the repository has been failing for {}. {effect}",
                duration(seconds as f64 * 1e3)
            );
            let fix = format!("The log of {name} says why.");
            self.add(
                "backup-failure",
                backups.on_duty,
                format!("{name} cannot write backups"),
                evidence,
                &fix,
            );
        }
        if let Some(reason) = &backups.unshared {
            let title = format!("{name} does not share the backup repository");
            let evidence = format!(
                "{reason}. A restore from only one of the repositories may lack any amount of data."
            );
            let fix = "Give all members the same --backup-to: a bucket, or a volume that all of them mount.";
            self.add("backup-repository", false, title, evidence, fix);
        }
        if !backups.on_duty {
            return;
        }
        if backups.gaps > 0 {
            let evidence = format!("Number of gaps in the change log: {}.", backups.gaps);
            let fix = format!(
                "`kelson backup list --from REPOSITORY` shows what can be restored, and the log \
                 of {name} shows what failed at that time. A gap disappears when the full backup \
                 before the gap expires."
            );
            self.add(
                "backup-gap",
                false,
                "Point-in-time recovery has a gap".to_owned(),
                evidence,
                &fix,
            );
        }
        let evidence = match backups.age_seconds {
            Some(age) if age > 3 * backups.interval_seconds => {
                format!("The newest verified backup is {} old.", duration(age as f64 * 1e3))
            }
            None if backups.failures > 0 => {
                format!("No backup is verified, and {} attempts have failed.", backups.failures)
            }
            _ => return,
        };
        let fix = format!(
            "The log of {name} says why. Check the backups with `kelson backup list --from REPOSITORY`."
        );
        self.add("old-backup", true, "The backups are too old".to_owned(), evidence, &fix);
    }
}
