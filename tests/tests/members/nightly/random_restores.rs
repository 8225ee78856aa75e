//! Seeded series of mistakes and restores on three real members. Each round draws the source, the tool of each member,
//! interruptions, repetitions, copies of the repository, unrelated deletions and a clock that is a year behind. The
//! operator follows only what the commands print. `KELSON_RESTORE_SEEDS=1..101` chooses the seeds.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use fastrand::Rng;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_testkit::cluster::{CALM, Cluster, once_healthy};
use kelson_testkit::eventually;
use kelson_testkit::page::{Order, Page};
use kelson_tests::binaries::{kelson_binary, shim};
use kelson_tests::tools::{copy_dir, files_below, kelson_at, peer, temp_dir};
use kelson_tests::{request, start};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::slow::timelines::hourly;

const ROUNDS: usize = 3;
const YEAR_NANOS: i64 = 365 * 86_400 * 1_000_000_000;
/// The keys that the mistake deletes.
const ACCOUNTS: usize = 7;

type Keys = BTreeMap<String, String>;

struct Run {
    random: Rng,
    cluster: Cluster,
    /// The clock of each machine, for its member and its tools.
    clocks: Vec<Page>,
    has_had_wrong_clock: bool,
    repo: TempDir,
    work: TempDir,
    /// The highest revision and term that a client has seen.
    seen: (i64, u64),
}

impl Run {
    fn ctl(&self, line: &str) {
        eventually(line, || kelson_at(&self.cluster.endpoint(0), line).code == Some(0));
    }

    /// The keys of a member, its revision and its term.
    async fn read(&self, member: usize) -> (Keys, (i64, u64)) {
        let ask = || async {
            KvClient::new(self.cluster.channel(member)).range(request::range("\0", "\0")).await
        };
        let found = once_healthy(ask).await.expect("a read");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let header = found.header.expect("a header");
        (
            found.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value))).collect(),
            (header.revision, header.raft_term),
        )
    }

    fn delete_something_else(&mut self) {
        if self.random.bool() {
            self.ctl("put app/job x");
            self.ctl("del app/job");
        }
    }

    /// Returns the keys before the mistake, and a snapshot of them.
    async fn make_mistake(&mut self, round: usize) -> (Keys, PathBuf) {
        self.ctl("put /registry/namespaces/kube-system x");
        self.delete_something_else();
        for account in 0..ACCOUNTS {
            let value = self.random.u32(..);
            self.ctl(&format!("put app/account/{account} {value}"));
        }
        let wanted = self.read(0).await.0;
        let snapshot = self.work.path().join(format!("snapshot-{round}"));
        self.ctl(&format!("snapshot save {}", snapshot.display()));
        self.ctl("del app/ --prefix");
        self.delete_something_else();
        let leader = self.cluster.leader().await;
        self.cluster.move_leader(leader, (leader + 1) % 3).await.expect("another term");
        self.ctl("backup now");
        self.seen = self.read(0).await.1;
        (0..3).for_each(|index| self.cluster.stop(index));
        (wanted, snapshot)
    }

    /// Runs a tool on the machine of a member, perhaps after an interrupted or a discarded attempt.
    fn restore(&mut self, member: usize, tool: &Path, words: &[String]) -> Result<String, String> {
        let mut command = Command::new(tool);
        command
            .args(words)
            .args(self.cluster.identity_flags(member))
            .arg(self.cluster.data_flag(member));
        command.env("LD_PRELOAD", shim()).env("KELSON_FAULT_PAGE", self.clocks[member].path());
        let dir = self.cluster.data_dir(member);
        let _may_be_missing = fs::remove_dir_all(&dir);
        if tool == kelson_binary() && self.random.bool() {
            let mut first =
                command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("runs");
            std::thread::sleep(Duration::from_millis(self.random.u64(..400)));
            let signal = if self.random.bool() { Signal::INT } else { Signal::KILL };
            kill_process(Pid::from_child(&first), signal).expect("interrupts");
            first.wait().expect("ends");
            // A complete member is discarded, and what an interruption has left stays.
            let _may_be_missing = fs::remove_dir_all(dir.join("member"));
        }
        let said = command.stdout(Stdio::piped()).stderr(Stdio::piped()).output().expect("runs");
        let text = String::from_utf8_lossy(&[said.stdout, said.stderr].concat()).into_owned();
        if said.status.success() { Ok(text) } else { Err(text) }
    }

    fn restore_snapshot(&mut self, snapshot: &Path) -> Result<(), String> {
        let words = ["snapshot", "restore", &snapshot.display().to_string()].map(str::to_owned);
        // etcd's tool alone would raise nothing.
        let with_kelson = self.random.usize(..3);
        for member in 0..3 {
            let tool = if member == with_kelson || self.random.bool() {
                kelson_binary()
            } else {
                peer("etcdutl")
            };
            self.restore(member, &tool, &words)?;
        }
        Ok(())
    }

    fn restore_backup(&mut self) -> Result<(), String> {
        for member in 0..3 {
            let copy = temp_dir();
            copy_dir(self.repo.path(), &copy.path().join("copy"));
            let repo = if self.random.bool() {
                copy.path().join("copy")
            } else {
                self.repo.path().to_owned()
            };
            let content = || {
                BTreeMap::from_iter(
                    files_below(&repo).into_iter().map(|path| (path.clone(), fs::read(path).ok())),
                )
            };
            let before = content();
            let _read_only = self.random.bool().then(|| ReadOnly::mount(&repo));
            let words = |point: &str| {
                Vec::from_iter(
                    format!("backup restore --from={} {point}", repo.display())
                        .split(' ')
                        .map(str::to_owned),
                )
            };
            if let Err(refusal) =
                self.restore(member, &kelson_binary(), &words("--before-delete=app/ --prefix"))
            {
                let mut lines = refusal
                    .lines()
                    .skip_while(|line| !line.contains(&format!(": {ACCOUNTS} keys")));
                let point =
                    lines.nth(1).and_then(|command| command.get(command.find("--timeline=")?..));
                self.restore(member, &kelson_binary(), &words(point.ok_or(refusal.clone())?))?;
            }
            assert!(content() == before, "a restore has changed the repository");
        }
        Ok(())
    }

    /// Returns false if the restore has ended with an error.
    async fn round(&mut self, round: usize) -> bool {
        let (wanted, snapshot) = self.make_mistake(round).await;
        let is_behind = self.random.u8(..5) == 0;
        self.has_had_wrong_clock |= is_behind;
        self.clocks.iter().for_each(|clock| {
            clock.set(Order::ShiftClock, -YEAR_NANOS * i64::from(is_behind)).expect("an order")
        });
        let is_of_backup = self.random.bool();
        println!("round {round}: from the backups: {is_of_backup}, clock behind: {is_behind}");
        let restored =
            if is_of_backup { self.restore_backup() } else { self.restore_snapshot(&snapshot) };
        if let Err(error) = restored {
            assert!(self.has_had_wrong_clock, "{error}");
            println!("refused: {error}");
            return false;
        }
        self.cluster.start_all();
        let first = self.read(0).await.1.0;
        for member in 0..3 {
            let (keys, (revision, term)) = self.read(member).await;
            assert_eq!((&keys, revision), (&wanted, first), "member {member}");
            assert!(revision < 1 << 53);
            // Without a clock, only the repository knows what clients have seen.
            assert!(
                revision > self.seen.0 || self.has_had_wrong_clock && !is_of_backup,
                "{revision} after {:?}",
                self.seen
            );
            assert!(
                term >= self.seen.1 || self.has_had_wrong_clock,
                "term {term} after {:?}",
                self.seen
            );
        }
        self.ctl("backup now");
        true
    }
}

/// A directory in which not even root can write, while this lives.
struct ReadOnly(PathBuf);

impl ReadOnly {
    fn mount(dir: &Path) -> Self {
        let status =
            Command::new("mount").args(["--bind", "--read-only"]).args([dir, dir]).status();
        assert!(status.expect("mount runs").success(), "this test needs root");
        Self(dir.to_owned())
    }
}

impl Drop for ReadOnly {
    fn drop(&mut self) {
        let _is_best_effort = Command::new("umount").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_series_of_restores_ends_with_the_wanted_data_or_an_error() {
    let seeds = std::env::var("KELSON_RESTORE_SEEDS").unwrap_or("1..5".to_owned());
    let seeds = seeds
        .split_once("..")
        .and_then(|(first, end)| Some(first.parse().ok()?..end.parse::<u64>().ok()?));
    let mut restores = 0;
    for seed in seeds.expect("KELSON_RESTORE_SEEDS has a form such as 1..101") {
        println!("KELSON_RESTORE_SEEDS={seed}..{}", seed + 1);
        let repo = temp_dir();
        let flags = hourly(repo.path());
        let (cluster, clocks) = start::cluster_with_shim(
            3,
            &Vec::from_iter(flags.iter().map(String::as_str).chain([CALM])),
        );
        let mut run = Run {
            random: Rng::with_seed(seed),
            cluster,
            clocks,
            has_had_wrong_clock: false,
            repo,
            work: temp_dir(),
            seen: (0, 0),
        };
        run.ctl("backup now");
        for round in 0..ROUNDS {
            if !run.round(round).await {
                break;
            }
            restores += 1;
        }
    }
    assert!(restores > 0, "nothing was restored");
}
