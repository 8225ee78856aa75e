//! Clusters in which some members run real etcd and the others Kelson. `jepsen migrate` and
//! `jepsen run --etcd-members` add faults.

mod applications;
mod backups;
mod commands;
mod guards;
mod leaders;
mod matrix;
mod members;
mod migration;
mod moves;
mod origins;
mod preflight;
mod tools;
mod window_oldest;
mod window_random;

mod slow {
    mod window;
}

use std::path::PathBuf;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::retry;
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::tools::{Said, hash_kv_for, kelson, peer, run, try_etcdctl};
use kelson_tests::users::{CHEAP, ROOT};
use kelson_tests::{request, start};
use serde_json::Value;

/// A cluster, and the release of etcd that its members come from and go back to.
struct Mixed {
    cluster: Cluster,
    release: &'static str,
    /// The members that have not been removed.
    members: Vec<usize>,
    /// Flags for each command: root's password, once the cluster has users.
    user: Vec<&'static str>,
}

/// `cargo xtask releases` names a binary that takes the place of each etcd.
fn chosen_etcd() -> Option<PathBuf> {
    std::env::var_os("KELSON_MIXED_ETCD").map(PathBuf::from)
}

/// The release that runs where a test asks for this one.
fn actual(release: &'static str) -> &'static str {
    let Some(chosen) = chosen_etcd() else { return release };
    let version = run(&chosen, ["--version"]).ok();
    let is_named = |release: &&str| version.contains(&format!("etcd Version: {release}."));
    ["3.5", "3.6", "3.7"].into_iter().find(is_named).unwrap_or_else(|| panic!("{version}"))
}

fn etcd(release: &str) -> PathBuf {
    let pinned = || if release == "3.7" { etcd_binary() } else { peer(&format!("etcd-{release}")) };
    chosen_etcd().unwrap_or_else(pinned)
}

impl Mixed {
    /// A cluster that Kelson has founded, and the release that it goes to.
    fn of_kelson(release: &'static str, size: usize) -> Mixed {
        Mixed::of(start::cluster(size, &[]), release, size)
    }

    /// A cluster in which all members run etcd.
    fn start(release: &'static str, size: usize, flags: &[&str]) -> Mixed {
        let release = actual(release);
        let scheme = if flags.contains(&"--peer-auto-tls") { "https" } else { "http" };
        let flags: Vec<String> = flags.iter().chain([&CHEAP]).map(|&flag| flag.into()).collect();
        let mixed = Mixed::of(Cluster::start(&etcd(release), size, scheme, &flags), release, size);
        (0..size).for_each(|member| mixed.cluster.wait_for_release(member, release));
        mixed
    }

    fn of(cluster: Cluster, release: &'static str, size: usize) -> Mixed {
        Mixed { cluster, release, members: (0..size).collect(), user: Vec::new() }
    }

    fn enable_users(&mut self, member: usize) {
        kelson_tests::users::make(&self.cluster.endpoint(member));
        kelson_tests::users::enable(&self.cluster.endpoint(member));
        self.user = vec![ROOT];
    }

    fn try_ctl(&self, member: usize, words: &[&str]) -> Said {
        try_etcdctl(&self.cluster.endpoint(member), &[&self.user, words].concat())
    }

    /// Runs etcdctl until it succeeds. The leader may change at any time.
    fn ctl(&self, member: usize, words: &[&str]) -> String {
        let explain = |said| format!("{words:?}: {said}\n{}", self.cluster.log_tail(member));
        retry(|| self.try_ctl(member, words).result().map_err(explain))
    }

    fn json(&self, member: usize, words: &[&str]) -> Value {
        serde_json::from_str(&self.ctl(member, &[words, &["-w", "json"]].concat())).expect("JSON")
    }

    /// Runs a command of Kelson against a member.
    fn kelson(&self, member: usize, words: &[&str]) -> Said {
        let endpoint = format!("--endpoints={}", self.cluster.endpoint(member));
        kelson([words, &self.user, &[&endpoint, "--command-timeout=1m"]].concat())
    }

    /// The id of a member, as etcdctl takes it.
    fn id(&self, member: usize) -> String {
        let status = self.json(member, &["endpoint", "status"]);
        format!("{:x}", status[0]["Status"]["header"]["member_id"].as_u64().expect("an id"))
    }

    /// Adds a learner that does not run yet.
    fn add_learner(&mut self, through: usize) -> usize {
        let new = self.cluster.reserve();
        let url = self.cluster.peer_url(new);
        self.ctl(through, &["member", "add", "new", "--learner", "--peer-urls", &url]);
        new
    }

    fn leads(&self, member: usize) -> bool {
        let status = &self.json(member, &["endpoint", "status"])[0]["Status"];
        status["leader"] == status["header"]["member_id"]
    }

    /// Moves leadership to a member.
    fn lead(&self, member: usize) {
        let id = self.id(member);
        retry(|| {
            let leader = self.members.iter().find(|other| self.leads(**other));
            match *leader.ok_or("no leader")? {
                leader if leader == member => Ok(()),
                leader => {
                    let said = self.try_ctl(leader, &["move-leader", &id, "--command-timeout=5s"]);
                    Err(format!("{said:?}\n{}", self.cluster.log_tail(member)))
                }
            }
        });
    }

    fn migrate(&mut self, member: usize) {
        self.cluster.stop(member);
        self.start_kelson(member);
    }

    fn start_kelson(&mut self, member: usize) {
        self.cluster.spawn_as(member, &kelson_binary());
        self.wait_healthy(member);
    }

    fn roll_back(&mut self, member: usize) {
        self.cluster.stop(member);
        self.start_etcd(member);
    }

    /// Converts the files of a stopped member for etcd, whichever binary has run last.
    fn export(&self, member: usize) {
        let dir = self.cluster.data_dir(member).display().to_string();
        let words = ["export", "--in-place", "--etcd-version", self.release, "--data-dir", &dir];
        let said = kelson(words).ok();
        // A log that the export has not written may be older than that in --wal-dir.
        let advises = said.contains("--wal-dir, first run this command again");
        assert_eq!(advises, !said.contains("nothing had to be changed"), "{said}");
    }

    fn start_etcd(&mut self, member: usize) {
        self.export(member);
        self.cluster.spawn_as(member, &etcd(self.release));
        self.wait_healthy(member);
    }

    /// Waits for what the tools that replace members wait for.
    fn wait_healthy(&mut self, member: usize) {
        self.cluster.wait_ready(member);
        self.ctl(member, &["endpoint", "health"]);
    }

    /// Checks that all members have the same keys, history, leases and members.
    fn assert_same(&self) {
        // The write brings a revision that is not compacted.
        let put = self.json(self.members[0], &["put", "same", "x"]);
        let revision = put["header"]["revision"].as_i64().expect("a revision");
        let state = |member: usize| {
            // The read brings the member up to date.
            self.ctl(member, &["get", "same"]);
            let lines = |words: &[&str]| {
                let mut lines: Vec<String> =
                    self.ctl(member, words).lines().map(Into::into).collect();
                lines.sort();
                lines
            };
            let hash = hash_kv_for(&self.cluster.endpoint(member), revision, &self.user);
            (hash, lines(&["lease", "list"]), lines(&["member", "list"]))
        };
        let first = state(self.members[0]);
        for member in &self.members[1..] {
            assert_eq!(state(*member), first, "member {member}");
        }
    }
}

/// A transaction of so many levels, with `op` in the innermost one.
fn nested(levels: usize, op: pb::RequestOp) -> pb::TxnRequest {
    let innermost = pb::TxnRequest { success: vec![op], ..Default::default() };
    (1..levels)
        .fold(innermost, |inner, _| request::txn([pb::request_op::Request::RequestTxn(inner)]))
}
