//! Demands that no member exceeds its memory limit, and that each alarm has a cause.

use std::io;
use std::time::Duration;

use crate::client::Client;
use crate::cluster::files;
use crate::feature::Feature;
use crate::nemesis::Fault;
use crate::plan::MEMORY_LIMIT_MIB;
use crate::report::Extra;
use crate::run::Run;

const EVERY: Duration = Duration::from_millis(250);
/// How long NOSPACE may outlast its cause. Unit: seconds.
const LINGERS: f64 = 60.0;
/// The share of the quota from which a sample counts as full: the peak may lie between two samples.
const FULL: f64 = 0.9;

/// What was seen. All times are seconds of the run.
#[derive(Default)]
pub(super) struct Limits {
    /// Bytes that no file backs, the member, and when.
    most_memory: (u64, usize, f64),
    /// When a member's data was at its quota.
    full: Vec<f64>,
    /// When a leader had which alarm. Followers may still be applying old ones.
    alarms: Vec<(f64, String)>,
}

/// Samples the members until the load stops.
pub(super) async fn observe(run: &Run) -> Limits {
    let mut limits = Limits::default();
    let mut clients = std::collections::BTreeMap::new();
    // The limit holds for an upgraded member only once it serves, because its start converts the files.
    let mut unconverted = run.cluster.lock().olds.clone();
    while !run.load.stopped() {
        let (members, olds) = {
            let cluster = run.cluster.lock();
            let running = cluster.running();
            let is_tested = |it: &&usize| !cluster.etcds.contains(it) && !unconverted.contains(it);
            for member in running.iter().filter(is_tested) {
                let bytes = cluster.memory(*member).unwrap_or_default().anonymous;
                if bytes > limits.most_memory.0 {
                    limits.most_memory = (bytes, *member, run.clock.seconds());
                }
            }
            (running, cluster.olds.clone())
        };
        let asked = members.into_iter().map(|member| {
            let client = clients.remove(&member).unwrap_or_else(|| Client::new(member, EVERY));
            async move { Some((member, client.status().await.ok()?, client)) }
        });
        let (answers, ()) =
            tokio::join!(futures::future::join_all(asked), tokio::time::sleep(EVERY));
        let now = run.clock.seconds();
        for (member, status, client) in answers.into_iter().flatten() {
            clients.insert(member, client);
            unconverted.retain(|it| *it != member || olds.contains(it));
            let nearly = (status.db_size_quota as f64 * FULL) as u64;
            if nearly > 0
                && status.db_size.unsigned_abs() >= nearly
                && state_bytes(run, member) >= nearly
            {
                limits.full.push(now);
            }
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                let alarms = status.errors.into_iter().filter(|error| error.contains("alarm"));
                limits.alarms.extend(alarms.map(|alarm| (now, alarm)));
            }
        }
    }
    limits
}

/// The length of a member's files, because the size that it reports may be the error.
fn state_bytes(run: &Run, member: usize) -> u64 {
    let state = run.cluster.lock().data(member).join("member/state");
    files(&state)
        .unwrap_or_default()
        .iter()
        .flat_map(|path| path.metadata())
        .map(|it| it.len())
        .sum()
}

impl Limits {
    pub(super) fn judge(&self, run: &Run) -> io::Result<Extra> {
        let (bytes, member, at) = self.most_memory;
        let mib = bytes >> 20;
        if run.plan.has(Feature::Memory) && bytes > MEMORY_LIMIT_MIB << 20 {
            run.finding(format!(
                "member {member} takes {mib} MiB at {at:.1} s, with a limit of {MEMORY_LIMIT_MIB}"
            ));
        }
        let faults = run.faults.all()?;
        let fills = |name: &str| name == Fault::FullDisk.name() || name == Fault::NoSpace.name();
        let disks = faults.iter().filter(|it| fills(&it.fault)).map(|it| (it.from, it.to));
        if let Some((at, alarm)) = self.without_cause(&Vec::from_iter(disks)) {
            run.finding(format!("at {at:.1} s, the leader has an alarm without a cause: {alarm}"));
        }
        let seconds = self.alarms.len() as f64 * EVERY.as_secs_f64();
        Ok(vec![
            ("most memory of a member".into(), mib as f64, "MiB".into()),
            ("time under an alarm".into(), seconds, "s".into()),
        ])
    }

    /// The first alarm that neither the quota nor a time with a full disk explains.
    fn without_cause(&self, full_disks: &[(f64, f64)]) -> Option<&(f64, String)> {
        self.alarms.iter().find(|(at, alarm)| {
            let mut causes =
                self.full.iter().map(|at| (*at, *at)).chain(full_disks.iter().copied());
            // A cause may be noted a moment after its alarm.
            let explains = |(from, to)| from - 1.0 <= *at && *at <= to + LINGERS;
            !(alarm.contains("NOSPACE") && causes.any(explains))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_nospace_near_its_cause_is_explained() {
        let is_explained = |at, kind: &str| {
            let alarms = vec![(at, format!("memberID:1 alarm:{kind}"))];
            let limits = Limits { full: vec![100.0], alarms, ..Limits::default() };
            limits.without_cause(&[(300.0, 304.0)]).is_none()
        };
        assert!(is_explained(110.0, "NOSPACE") && is_explained(302.0, "NOSPACE"));
        assert!(!is_explained(90.0, "NOSPACE") && !is_explained(200.0, "NOSPACE"));
        assert!(!is_explained(110.0, "CORRUPT"));
    }
}
