//! Backups to an S3 gateway beside the clients, so that the faults of their links hit it too.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_fabric::{CONTROLLER, address};
use kelson_random::Rng;

use super::users;
use crate::call::PREFIX;
use crate::check::{Findings, Log};
use crate::client::{Client, list};
use crate::feature::{Feature, built};
use crate::nemesis::admin::TIMEOUT;
use crate::plan::Plan;
use crate::run::Run;
use crate::{sys, tool};

const REPOSITORY: &str = "s3://backups/run";
const PORT: u16 = 7070;
/// Of the gateway, which only this run can reach.
const CREDENTIALS: [(&str, &str); 2] =
    [("AWS_ACCESS_KEY_ID", "jepsen"), ("AWS_SECRET_ACCESS_KEY", "jepsen")];
/// Time in which the last write must be saved. It allows for a gap, which the leader looks for every
/// five minutes, and for the backup that closes it. Unit: seconds.
const SAVES: f64 = 420.0;

pub(super) fn binary() -> PathBuf {
    built("peers/bin/versitygw")
}

fn endpoint() -> String {
    format!("http://{}:{PORT}", address(CONTROLLER))
}

/// Ends with the run.
pub(crate) struct Gateway(Child);

impl Drop for Gateway {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}

impl Gateway {
    /// Starts it, and lets the members use it.
    pub(super) async fn start(plan: &mut Plan) -> io::Result<Self> {
        let dir = plan.dir().join("gateway");
        std::fs::create_dir_all(dir.join("backups"))?;
        let mut command = Command::new(binary());
        command.args(["--quiet", "--port", &format!("{}:{PORT}", address(CONTROLLER))]);
        command
            .args(["--access", CREDENTIALS[0].1, "--secret", CREDENTIALS[1].1, "posix"])
            .arg(&dir);
        let log = std::fs::File::create(plan.dir().join("gateway.log"))?;
        sys::tie(command.stdout(log.try_clone()?).stderr(log));
        let gateway = Self(command.spawn()?);
        plan.environment.extend(CREDENTIALS.map(|(name, value)| (name, value.to_owned())));
        plan.environment.extend([
            ("ETCD_BACKUP_TO", REPOSITORY.to_owned()),
            ("ETCD_BACKUP_S3_ENDPOINT", endpoint()),
            ("ETCD_BACKUP_INTERVAL", "90s".to_owned()),
            ("ETCD_BACKUP_LAG", "1s".to_owned()),
        ]);
        for _ in 0..100 {
            if tokio::net::TcpStream::connect((address(CONTROLLER), PORT)).await.is_ok() {
                return Ok(gateway);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Err(io::Error::other("the gateway does not listen: see gateway.log"))
    }
}

fn backup(run: &Run, verb: &str) -> Command {
    let mut command = Command::new(&run.plan.bin);
    command.args(["backup", verb, "--from", REPOSITORY, "--backup-s3-endpoint", &endpoint()]);
    command.envs(CREDENTIALS);
    command
}

/// The revisions that `kelson backup list` promises: its ranges, and those of verified backups.
fn promised(listing: &str) -> Vec<RangeInclusive<i64>> {
    let range = |line: &str| {
        let [_, _, from, "to", until, ..] = Vec::from_iter(line.split_whitespace())[..] else {
            return None;
        };
        Some(from.parse().ok()?..=until.parse().ok()?)
    };
    let backup = |line: &str| {
        let revision = line.split_whitespace().nth(1)?.parse().ok()?;
        line.contains(" yes ").then_some(revision..=revision)
    };
    listing.lines().filter_map(|line| range(line).or_else(|| backup(line))).collect()
}

/// The timeline of a revision, if the listing has several.
fn history_of(listing: &str, revision: i64) -> Option<&str> {
    let has = |line: &&str| promised(line).iter().any(|range| range.contains(&revision));
    let line = listing.lines().find(has).filter(|_| listing.contains("\nTimelines:"))?;
    line.split_whitespace().last()
}

/// Waits until the last write is saved. Then it restores a random recovery point, and compares it with the log.
pub(super) async fn check(run: &Run) -> io::Result<()> {
    let last = run.watchers.newest();
    let deadline = run.clock.seconds() + SAVES;
    let (listing, ranges) = loop {
        let listing =
            tool::output(backup(run, "list")).await.unwrap_or_else(|error| error.to_string());
        let ranges = promised(&listing);
        if ranges.iter().any(|range| *range.end() >= last) {
            break (listing, ranges);
        }
        if run.clock.seconds() > deadline {
            return Err(io::Error::other(format!("revision {last} is never saved:\n{listing}")));
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    };
    std::fs::write(run.dir.join("backups.txt"), &listing)?;
    // Users are enabled before the first write.
    let points: Vec<i64> =
        (2..=last).filter(|it| ranges.iter().any(|range| range.contains(it))).collect();
    if points.is_empty() {
        run.finding(format!("no recovery point up to revision {last} can be restored"));
        return Ok(());
    }
    let revision = *Rng::fork(run.plan.seed, 91).pick(&points);
    let member = run.fresh().ok_or_else(|| io::Error::other("no slot is left"))?;
    let mut restore = backup(run, "restore");
    restore.args(["--keep-revisions", &format!("--to-revision={revision}")]);
    // etcd knows no data directories, so a Kelson that comes after the last one cannot prove its descent.
    if let Some(id) = history_of(&listing, revision).filter(|_| run.plan.has(Feature::Migrations)) {
        restore.args(["--timeline", id]);
    }
    {
        let mut cluster = run.cluster.lock();
        cluster.equip(member, &[member], false)?;
        cluster.restore_into(member, &[member], &mut restore);
        // The restored member is a rehearsal, which must not write to the repository.
        cluster.setup.environment.retain(|(name, _)| !name.starts_with("ETCD_BACKUP"));
    }
    tool::output(restore).await?;
    run.cluster.lock().restart(member)?;
    run.serves(member, TIMEOUT)
        .await
        .ok_or_else(|| io::Error::other("its member does not serve"))?;
    // Leases may end as soon as the member serves.
    let request = pb::RangeRequest { revision, ..list(PREFIX, false) };
    let rows = Client::new(member, TIMEOUT).range(request).await.map_err(io::Error::other)?.rows;
    let log =
        run.watchers.records().with(|all| Log::merge(all, i64::MAX, &mut Findings::default()));
    let expected = log.all_at(revision);
    if let Some(at) =
        (0..rows.len().max(expected.len())).find(|at| rows.get(*at) != expected.get(*at).copied())
    {
        let got = rows.get(at);
        let wanted = expected.get(at);
        return Err(io::Error::other(format!(
            "revision {revision} has {got:?}, the log {wanted:?}"
        )));
    }
    if run.plan.has(Feature::Users) {
        users::guards(run, member).await;
    }
    run.say(&format!("revision {revision} is restored with {} keys, of {ranges:?}", rows.len()));
    run.cluster.lock().kill(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_of_a_listing_are_read() {
        let listing = "E  99  12 MB  yes  5a\nF  120  12 MB  no  5a\nRecovery points:\n\
                       A  B  1 to 40  5a\n\
                       C  D  55 to 90  5a\n";
        assert_eq!(promised(listing), [99..=99, 1..=40, 55..=90]);
        assert_eq!(history_of(listing, 60), None);
        let several = listing.replace("90  5a", "90  5a  7c") + "\nTimelines:";
        assert_eq!(history_of(&several, 60), Some("7c"));
    }
}
