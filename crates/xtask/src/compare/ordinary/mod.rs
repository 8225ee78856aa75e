//! Ordinary operations through gRPC, JSON and the commands, with etcd's Go client and etcdctl. Each server
//! does all of them in a row on a new cluster, and each round reverses the order of the servers.

mod chores;

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kelson_testkit::member::Member;

use super::table::median;
use super::{Cluster, Options, Peer};
use crate::binaries::root;
use crate::peers::{self, capture};

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "ordinary";

const ROUNDS: usize = 3;
/// etcd counts all keys for each of these calls, so their ratios would dominate a mean.
const OUTLIERS: [&str; 2] = ["count", "list 300 B in pages"];
/// A server has ended the work that it defers when it takes at most a tenth of this as CPU time.
const CALM: Duration = Duration::from_millis(200);

#[derive(clap::Args)]
#[group(skip)]
pub(super) struct Settings {
    /// Number of keys and calls for `ordinary`, as a percentage
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..=1000))]
    scale: u16,
}

/// One operation of one server. Unit: seconds.
struct Sample {
    name: String,
    wall: f64,
    /// Of the members, if they ran throughout.
    cpu: Option<f64>,
}

/// The operations of one server in one round.
struct Run<'a> {
    options: &'a Options,
    peer: &'a Peer,
    cluster: Cluster,
    client: &'a Path,
    /// The folder with etcdctl and etcdutl.
    tools: &'a Path,
    samples: Vec<Sample>,
}

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let tools = peers::ensure_newest()?;
    let client = root().join("target/clients/ordinary");
    let mut build = peers::go("build");
    build.arg("-o").arg(&client).arg("./ordinary");
    capture(build.current_dir(root().join("tests/clients/go")))?;
    let started = Instant::now();
    let mut rounds = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        let begin = Instant::now();
        for at in [round % 2, 1 - round % 2] {
            let peer = &options.pair[at];
            let cluster = Cluster::start(peer, options.members);
            let samples = Vec::new();
            let run = Run { options, peer, cluster, client: &client, tools: &tools, samples };
            rounds[at].push(run.all()?);
        }
        if started.elapsed() + begin.elapsed() > options.budget {
            break;
        }
    }
    print!("{}", table(&rounds[0], &rounds[1]));
    Ok(())
}

impl Run<'_> {
    fn all(mut self) -> Result<Vec<Sample>, Box<dyn Error>> {
        let mut empty = self.member();
        let wall = seconds(|| empty.try_spawn())?;
        self.note("start empty", wall, None);
        drop(empty);
        for name in capture(&mut Command::new(self.client))?.lines() {
            self.call(name, name)?;
        }
        let dir = tempfile::tempdir()?;
        let snapshot = dir.path().join("snapshot.db");
        self.etcdctl("snapshot save", &["snapshot", "save", &snapshot.to_string_lossy()])?;
        let revision = self.revision_at(&self.cluster.running.endpoint(0))?;
        self.etcdctl("compaction", &["compaction", "--physical", &revision.to_string()])?;
        self.etcdctl("defragmentation", &["defrag"])?;
        let member = &mut self.cluster.running.members[0];
        let wall = seconds(|| {
            member.stop();
            member.try_spawn()
        })?;
        self.note("stop and start", wall, None);
        self.call("lists after a start", "list 10 kB at once")?;
        self.mirror()?;
        self.join()?;
        self.etcdctl("delete a prefix", &["del", "--prefix", "/small/"])?;
        self.cluster.running.members.iter_mut().for_each(Member::kill);
        self.restore(&snapshot, dir.path())?;
        self.take_over(&snapshot)?;
        Ok(self.samples)
    }

    /// Lets the Go client do an operation.
    fn call(&mut self, name: &str, operation: &str) -> Result<(), String> {
        let mut client = Command::new(self.client);
        client.arg(format!("-endpoints={}", self.cluster.endpoints()));
        client.arg(format!("-scale={}", self.options.ordinary.scale)).arg(operation);
        self.time(name, || {
            capture(&mut client)?.trim().parse().map_err(|error| format!("{name}: {error}"))
        })
    }

    fn ctl(&self) -> Command {
        let mut etcdctl = Command::new(self.tools.join("etcdctl"));
        etcdctl.args(["--command-timeout=10m", "--endpoints", &self.cluster.running.endpoint(0)]);
        etcdctl
    }

    fn etcdctl(&mut self, name: &str, words: &[&str]) -> Result<(), String> {
        let mut etcdctl = self.ctl();
        self.time(name, || seconds(|| capture(etcdctl.args(words)).map(drop)))
    }

    /// `work` returns its seconds. The CPU time includes what the members do afterwards.
    fn time(
        &mut self,
        name: &str,
        work: impl FnOnce() -> Result<f64, String>,
    ) -> Result<(), String> {
        let before = self.cluster.cpu_seconds();
        let wall = work()?;
        let mut after = self.cluster.cpu_seconds();
        loop {
            std::thread::sleep(CALM);
            let earlier = std::mem::replace(&mut after, self.cluster.cpu_seconds());
            if after - earlier <= CALM.as_secs_f64() / 10.0 * self.options.members as f64 {
                break;
            }
        }
        self.note(name, wall, Some(after - before));
        Ok(())
    }

    fn note(&mut self, name: &str, wall: f64, cpu: Option<f64>) {
        eprintln!("{name}, {}: {wall:.2} s, CPU {:.2} s", self.peer.name, cpu.unwrap_or(f64::NAN));
        self.samples.push(Sample { name: name.to_owned(), wall, cpu });
    }
}

fn seconds(work: impl FnOnce() -> Result<(), String>) -> Result<f64, String> {
    let begin = Instant::now();
    work().map(|()| begin.elapsed().as_secs_f64())
}

/// The medians of all rounds, and the geometric mean of the ratios of CPU time.
fn table(etcd: &[Vec<Sample>], kelson: &[Vec<Sample>]) -> String {
    let mut text = "\n| operation | etcd, s | Kelson, s | ratio | ratio of server CPU |\n\
                    |---|---|---|---|---|\n"
        .to_owned();
    let mut logarithms = Vec::new();
    for (row, Sample { name, .. }) in etcd[0].iter().enumerate() {
        let of_rounds = |figure: fn(&Sample, &Sample) -> Option<f64>| {
            let figures = etcd.iter().zip(kelson).map(|(a, b)| figure(&a[row], &b[row]));
            figures.collect::<Option<Vec<_>>>().map(|mut figures| median(&mut figures))
        };
        let cpu = of_rounds(|etcd, kelson| Some(kelson.cpu? / etcd.cpu.filter(|it| *it > 0.0)?));
        logarithms.extend(cpu.filter(|_| !OUTLIERS.contains(&name.as_str())).map(f64::ln));
        let cells = [
            of_rounds(|etcd, _| Some(etcd.wall)),
            of_rounds(|_, kelson| Some(kelson.wall)),
            of_rounds(|etcd, kelson| Some(kelson.wall / etcd.wall)),
            cpu,
        ];
        let cells = cells.map(|cell| cell.map(|it| format!("{it:.2}")).unwrap_or_default());
        text += &format!("| {name} | {} |\n", cells.join(" | "));
    }
    let mean = (logarithms.iter().sum::<f64>() / logarithms.len() as f64).exp();
    let rounds = etcd.len();
    text + &format!("\nMedians of {rounds} rounds. Server CPU time, geometric mean: {mean:.2}.\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mean_leaves_out_the_outliers_and_rows_without_cpu_time() {
        let round = |cpus: [Option<f64>; 4]| {
            let rows = ["a", "b", "count", "start"].into_iter().zip(cpus);
            [Vec::from_iter(rows.map(|(name, cpu)| Sample { name: name.into(), wall: 2.0, cpu }))]
        };
        let etcd = round([Some(1.0), Some(2.0), Some(9.0), None]);
        let text = table(&etcd, &round([Some(0.8), Some(0.4), Some(0.1), None]));
        assert!(text.contains("| b | 2.00 | 2.00 | 1.00 | 0.20 |\n"), "{text}");
        assert!(text.contains("| start | 2.00 | 2.00 | 1.00 |  |\n"), "{text}");
        assert!(text.contains("geometric mean: 0.40."), "{text}");
    }
}
