//! Demands that no member exceeds its memory limit, and that each alarm has a cause.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use kelson_testkit::tree::files_below;

use crate::client::Client;
use crate::feature::Feature;
use crate::nemesis::Fault;
use crate::plan::MEMORY_LIMIT_MIB;
use crate::report::Extra;
use crate::run::Run;

const EVERY: Duration = Duration::from_millis(250);
/// Time between two looks at the files. A checkpoint, its alarm and a power cut may all lie within [`EVERY`].
const FILES_EVERY: Duration = Duration::from_millis(50);
/// How long NOSPACE may outlast its cause. Unit: seconds.
const LINGERS: f64 = 60.0;
/// The share of the quota from which a sample counts as full: the peak may lie between two samples.
const FULL: f64 = 0.9;

/// What was seen. All times are seconds of the run.
#[derive(Default)]
pub(super) struct Limits {
    /// Bytes that no file backs, the member, and when.
    most_memory: (u64, usize, f64),
    /// The smallest quota that a member has reported. Unit: bytes.
    quota: Option<u64>,
    /// When the largest state had how many bytes.
    sizes: Vec<(f64, u64)>,
    /// When a leader had which alarm. Followers may still be applying old ones.
    alarms: Vec<(f64, String)>,
}

/// Samples the members until the load stops.
pub(super) async fn observe(run: &Run) -> Limits {
    let (limits, sizes) = tokio::join!(ask_members(run), measure_files(run));
    Limits { sizes, ..limits }
}

/// Asks no member, because a busy one does not answer in time, and the size that it reports may be the error.
async fn measure_files(run: &Run) -> Vec<(f64, u64)> {
    let mut sizes = Vec::new();
    while !run.load.stopped() {
        let largest = {
            let cluster = run.cluster.lock();
            cluster.running().into_iter().map(|member| state_bytes(&cluster.data(member))).max()
        };
        sizes.extend(largest.map(|bytes| (run.clock.seconds(), bytes)));
        tokio::time::sleep(FILES_EVERY).await;
    }
    sizes
}

async fn ask_members(run: &Run) -> Limits {
    let mut limits = Limits::default();
    let mut clients = std::collections::BTreeMap::new();
    while !run.load.stopped() {
        let members = {
            let cluster = run.cluster.lock();
            let running = cluster.running();
            let is_tested = |it: &&usize| !cluster.etcds.contains(it) && !cluster.olds.contains(it);
            for member in running.iter().filter(is_tested) {
                let bytes = cluster.memory(*member).unwrap_or_default();
                if bytes > limits.most_memory.0 {
                    limits.most_memory = (bytes, *member, run.clock.seconds());
                }
            }
            running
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
            let quota = u64::try_from(status.db_size_quota).ok().filter(|quota| *quota > 0);
            limits.quota = limits.quota.into_iter().chain(quota).min();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                let alarms = status.errors.into_iter().filter(|error| error.contains("alarm"));
                limits.alarms.extend(alarms.map(|alarm| (now, alarm)));
            }
        }
    }
    limits
}

/// What the quota may count of a data directory: one generation of the state, without its holes.
fn state_bytes(data: &Path) -> u64 {
    let generations = std::fs::read_dir(data.join("member/state")).into_iter().flatten().flatten();
    let generations = generations.filter(|generation| generation.path().is_dir());
    let sizes = generations.map(|generation| files_below(&generation.path())).map(|paths| {
        let files = paths.iter().flat_map(|path| path.metadata());
        files.map(|file| file.len().min(file.blocks() * 512)).sum()
    });
    sizes.max().unwrap_or_default()
}

impl Limits {
    pub(super) fn check(&self, run: &Run) -> io::Result<Extra> {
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
        let nearly = self.quota.map_or(u64::MAX, |quota| (quota as f64 * FULL) as u64);
        let full = self.sizes.iter().filter(|(_, bytes)| *bytes >= nearly);
        let causes: Vec<(f64, f64)> =
            full.map(|(at, _)| (*at, *at)).chain(full_disks.iter().copied()).collect();
        self.alarms.iter().find(|(at, alarm)| {
            // A cause may be noted a moment after its alarm.
            let explains = |(from, to)| from - 1.0 <= *at && *at <= to + LINGERS;
            !(alarm.contains("NOSPACE") && causes.iter().copied().any(explains))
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
            let sizes = vec![(80.0, 899), (100.0, 900), (190.0, 899)];
            let limits = Limits { quota: Some(1000), sizes, alarms, ..Limits::default() };
            limits.without_cause(&[(300.0, 304.0)]).is_none()
        };
        assert!(is_explained(110.0, "NOSPACE") && is_explained(302.0, "NOSPACE"));
        assert!(!is_explained(90.0, "NOSPACE") && !is_explained(200.0, "NOSPACE"));
        assert!(!is_explained(110.0, "CORRUPT"));
    }

    #[test]
    fn a_second_generation_and_holes_excuse_no_alarm() {
        let data = tempfile::tempdir().expect("a folder");
        let state = data.path().join("member/state");
        for (name, bytes) in
            [("1/heap/a", 8192), ("1/values/b", 4096), ("2/a", 8192), ("CURRENT", 9)]
        {
            let path = state.join(name);
            std::fs::create_dir_all(path.parent().expect("a folder")).expect("creates");
            std::fs::write(path, vec![1; bytes]).expect("writes");
        }
        let holes = std::fs::File::create(state.join("1/holes")).expect("creates");
        holes.set_len(1 << 20).expect("grows");
        assert_eq!(state_bytes(data.path()), 12_288);
    }
}
