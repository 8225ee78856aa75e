//! Takes real directories, harms one or two files, and starts on them with any flag, also killed on the way.
//! Then each acknowledged key is served; or the start has deleted nothing, and its advice leads back to service.
//! Its peers may stall or restart meanwhile. Other seeds start empty members beside a restored one.
//! KELSON_STARTS_SEED runs one seed alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fastrand::Rng;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::peer::DescribeRequest;
use kelson_api::peer::peer_client::PeerClient;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::{eventually, retry};
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::tools::{
    copy_dir, env_number, files_below, kelson, last_purged, restore_member, try_etcdctl,
};
use kelson_tests::{request, run};

const FLAGS: [&str; 5] = [
    "--log-level=info",
    "--force-new-cluster",
    "--auto-heal",
    "--rollback-window=off",
    "--initial-cluster-state=existing",
];
const PATIENCE: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug, PartialEq)]
enum History {
    New,
    Grown,
    Forced,
    InWindow,
    RolledBack,
    Finalized,
    InRepair,
}

const HISTORIES: u64 = 7;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Harm {
    Remove,
    Flip,
    Cut,
    /// The system reports an error for it.
    Hide,
}

type Keys = BTreeMap<Vec<u8>, Vec<u8>>;

/// A cluster whose member 0 is harmed.
struct Scene {
    cluster: Cluster,
    history: History,
    acknowledged: Keys,
    /// What the present seed has done, for a failure.
    story: Vec<String>,
}

impl Scene {
    /// Runs through a history, and keeps a backup and a copy of each stopped member.
    fn after(history: History) -> Self {
        let is_migrated =
            matches!(history, History::InWindow | History::RolledBack | History::Finalized);
        let binary = if is_migrated { etcd_binary() } else { kelson_binary() };
        let size = if history == History::InRepair { 3 } else { 1 };
        let flags = ["--snapshot-catchup-entries=100", "--backend-batch-interval=100ms"];
        let cluster = Cluster::start(&binary, size, "http", &flags.map(String::from));
        let mut scene = Self { cluster, history, acknowledged: Keys::new(), story: Vec::new() };
        scene.write(20);
        match history {
            History::New => {}
            History::Grown | History::InRepair => {
                (size..3).for_each(|_| scene.grow());
                scene.write_until_purged();
            }
            History::Forced => {
                scene.grow();
                scene.write_until_purged();
                (0..2).for_each(|member| scene.cluster.stop(member));
                scene.cluster.members.pop();
                scene.cluster.spawn_with(0, &["--force-new-cluster".to_owned()]);
                scene.cluster.wait_ready(0);
            }
            History::InWindow | History::RolledBack | History::Finalized => {
                scene.swap(&kelson_binary());
                scene.write(20);
            }
        }
        if history == History::RolledBack {
            scene.swap(&etcd_binary());
        }
        if history == History::Finalized {
            retry(|| kelson(["finalize", "--endpoints", &scene.cluster.endpoint(0)]).result());
            eventually("the window ends", || !scene.member().join("rollback-window").exists());
        }
        scene.write(20);
        let backup = scene.cluster.dir().join("backup.db");
        scene.ctl(0, &["snapshot", "save", &backup.to_string_lossy()]);
        scene.cluster.stop(0);
        if history == History::InRepair {
            scene.interrupt_a_repair();
        }
        for member in 0..scene.cluster.members.len() {
            scene.cluster.members[member].stop();
            copy_dir(&scene.cluster.data_dir(member), &scene.copy(member));
        }
        scene
    }

    fn copy(&self, member: usize) -> PathBuf {
        self.cluster.dir().join(format!("copy{member}"))
    }

    fn member(&self) -> PathBuf {
        self.cluster.data_dir(0).join("member")
    }

    fn ctl(&self, member: usize, words: &[&str]) -> String {
        retry(|| try_etcdctl(&self.cluster.endpoint(member), words).result())
    }

    fn write(&mut self, count: usize) {
        for _ in 0..count {
            let number = self.acknowledged.len();
            let mut random = Rng::with_seed(number as u64);
            let value = Vec::from_iter((0..[9, 2000][number % 2]).map(|_| random.u8(..)));
            let key = format!("key/{number}");
            let put = async || {
                KvClient::new(self.cluster.channel(0)).put(request::put(&key, value.clone())).await
            };
            retry(|| run(put()).map_err(|status| status.to_string()));
            self.acknowledged.insert(key.into(), value);
        }
    }

    fn write_until_purged(&mut self) {
        self.write(400);
        eventually("the log is purged", || last_purged(&self.cluster, 0) > 0);
    }

    fn grow(&mut self) {
        let new = self.cluster.reserve();
        self.ctl(0, &["member", "add", "new", "--peer-urls", &self.cluster.peer_url(new)]);
        self.cluster.join(new, &Vec::from_iter(0..new));
        self.cluster.wait_ready(new);
    }

    fn swap(&mut self, binary: &Path) {
        self.cluster.members[0].stop();
        self.cluster.spawn_as(0, binary);
        self.cluster.wait_ready(0);
    }

    fn interrupt_a_repair(&mut self) {
        let draft = self.member().join("state.new");
        fs::write(self.member().join("state/CURRENT"), "damaged").expect("writes");
        self.cluster.spawn(0);
        let until = Instant::now() + PATIENCE;
        while !draft.exists() {
            assert!(Instant::now() < until, "{}", self.cluster.log_tail(0));
            std::thread::sleep(Duration::from_micros(200));
        }
        self.cluster.kill(0);
    }

    fn play(&mut self, seed: u64) {
        let mut random = Rng::with_seed(seed);
        self.story = vec![format!("seed {seed}, {:?}", self.history)];
        self.cluster.become_of(&kelson_binary());
        for member in 0..self.cluster.members.len() {
            self.cluster.kill(member);
            fs::remove_dir_all(self.cluster.data_dir(member)).expect("removes");
            copy_dir(&self.copy(member), &self.cluster.data_dir(member));
        }
        (1..self.cluster.members.len()).for_each(|member| self.cluster.spawn(member));
        let harmed = self.harm(&mut random);
        let flag = random.choice(FLAGS).expect("there are flags");
        let before = self.data_files();
        let mut of_peers = Rng::with_seed(!seed);
        for _ in 0..random.usize(..3) {
            let peer = of_peers.choice(1..self.cluster.members.len());
            peer.inspect(|peer| self.cluster.pause(*peer));
            self.cluster.spawn_with(0, &[flag.to_owned()]);
            std::thread::sleep(Duration::from_millis(random.u64(..400)));
            self.cluster.kill(0);
            let Some(peer) = peer else { continue };
            self.cluster.resume(peer);
            let restarts = of_peers.bool();
            self.story.push(format!("member {peer} has stalled; restarts: {restarts}"));
            if restarts {
                self.cluster.kill(peer);
                self.cluster.spawn(peer);
            }
        }
        let mut outcome = self.start(flag);
        for round in 0.. {
            let Err(refusal) = outcome else { break };
            assert!(round < 4, "the advice leads nowhere: {:#?}", self.story);
            let left = self.data_files();
            let deleted = Vec::from_iter(before.difference(&left));
            assert!(deleted.is_empty(), "{deleted:?} are gone: {:#?}", self.story);
            outcome = self.follow(&refusal, &harmed);
        }
        let served = outcome.expect("the loop has ended");
        let is_lost = |(key, value): &(&Vec<u8>, &Vec<u8>)| served.get(*key) != Some(value);
        let lost = Vec::from_iter(
            self.acknowledged.iter().filter(is_lost).map(|it| it.0.escape_ascii().to_string()),
        );
        assert!(
            lost.is_empty(),
            "{lost:?} are lost: {:#?}\n{}",
            self.story,
            self.cluster.log_tail(0)
        );
        self.ctl(0, &["put", "goes", "on"]);
        println!("{}", self.story.join("\n  "));
    }

    /// Harms files of one or two kinds, and returns them.
    fn harm(&mut self, random: &mut Rng) -> Vec<(PathBuf, Harm)> {
        let mut kinds: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
        let member = self.member();
        for path in
            files_below(&member).into_iter().filter(|it| it.metadata().is_ok_and(|it| it.len() > 0))
        {
            let name = path.strip_prefix(&member).expect("it is below").to_string_lossy();
            kinds
                .entry(name.replace(|it: char| it.is_ascii_hexdigit(), ""))
                .or_default()
                .push(path);
        }
        let mut kinds = Vec::from_iter(kinds.into_values());
        kinds.iter_mut().for_each(|paths| paths.sort());
        random.shuffle(&mut kinds);
        let mut harmed = Vec::new();
        for paths in &kinds[..random.usize(1..=2)] {
            let path = random.choice(paths).expect("a kind has a file");
            let mut harm =
                random.choice([Harm::Remove, Harm::Flip, Harm::Cut, Harm::Hide]).expect("a harm");
            // etcd's database has no checksums, so nobody could notice.
            if harm == Harm::Flip && path.to_string_lossy().ends_with("db") {
                harm = Harm::Cut;
            }
            let mut bytes = fs::read(path).expect("reads");
            let used = Vec::from_iter((0..bytes.len()).filter(|at| bytes[*at] != 0));
            let at = random.choice(used).unwrap_or(0);
            fs::remove_file(path).expect("removes");
            bytes[at] ^= 1 << random.u8(..8);
            match harm {
                Harm::Remove => Ok(()),
                Harm::Flip => fs::write(path, bytes),
                Harm::Cut => fs::write(path, &bytes[..at]),
                Harm::Hide => std::os::unix::fs::symlink(path, path),
            }
            .expect("writes");
            self.story.push(format!("{harm:?} {} at {at}", path.display()));
            harmed.push((path.clone(), harm));
        }
        harmed
    }

    /// The names and sizes of the files with data, wherever they are. sled rewrites its own at each start.
    fn data_files(&self) -> BTreeSet<(String, bool)> {
        let describe = |path: PathBuf| {
            let name = path.file_name()?.to_string_lossy().into_owned();
            let is_data = [".wal", "db", ".snap"].iter().any(|end| name.ends_with(end))
                || path.parent()?.ends_with("values");
            let is_draft = path.to_string_lossy().contains("state.new") || name.starts_with("tmp");
            let is_note = name == "taken-over-by-kelson.wal";
            (is_data && !is_draft && !is_note).then_some((name, path.metadata().ok()?.len() > 1000))
        };
        files_below(&self.cluster.data_dir(0)).into_iter().filter_map(describe).collect()
    }

    /// Starts the member. Returns what it serves, or why it has ended.
    fn start(&mut self, flag: &str) -> Result<Keys, String> {
        self.story.push(format!("start {} {flag}", self.cluster.members[0].binary.display()));
        let logged = self.cluster.log(0).len();
        self.cluster.spawn_with(0, &[flag.to_owned()]);
        let until = Instant::now() + PATIENCE;
        while self.cluster.ended(0).is_none() {
            let read = run(async {
                let mut client = KvClient::new(self.cluster.channel(0));
                let range = kelson_api::etcdserverpb::RangeRequest {
                    key: "key/".into(),
                    range_end: "key0".into(),
                    ..Default::default()
                };
                tokio::time::timeout(Duration::from_secs(1), client.range(range)).await
            });
            if let Ok(Ok(read)) = read {
                let pairs = read.into_inner().kvs.into_iter();
                return Ok(pairs.map(|kv| (kv.key.into(), kv.value.into())).collect());
            }
            assert!(
                Instant::now() < until,
                "it hangs: {:#?}\n{}",
                self.story,
                self.cluster.log_tail(0)
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        let refusal = self.cluster.log(0)[logged..].lines().last().unwrap_or_default().to_owned();
        self.story.push(refusal.clone());
        Err(refusal)
    }

    /// Does what a refusal advises first, and starts the member.
    fn follow(&mut self, refusal: &str, harmed: &[(PathBuf, Harm)]) -> Result<Keys, String> {
        let says = |text| refusal.contains(text);
        let put_back = |is_chosen: fn(Harm) -> bool| {
            for (path, _) in harmed.iter().filter(|(_, harm)| is_chosen(*harm)) {
                let name = path.strip_prefix(self.cluster.data_dir(0)).expect("it is below");
                // A takeover that is complete removes the folders of an earlier Kelson, whatever fails after it.
                if self.history == History::RolledBack && !path.with_file_name("").exists() {
                    continue;
                }
                drop(fs::remove_file(path));
                fs::copy(self.copy(0).join(name), path).expect("copies");
            }
        };
        if says("Too many levels of symbolic links") {
            put_back(|harm| harm == Harm::Hide);
        } else if says("put the missing files back") {
            put_back(|_| true);
        } else if says("start the old binary") {
            put_back(|harm| harm == Harm::Hide);
            self.cluster.become_of(&etcd_binary());
            let served = self.start(FLAGS[0]);
            assert!(
                served.is_ok_and(|it| it == self.acknowledged),
                "etcd fails: {:#?}",
                self.story
            );
            self.cluster.stop(0);
            self.cluster.become_of(&kelson_binary());
        } else if says("start this member as usual") {
        } else if says("--rejoin") && self.cluster.members.len() > 1 {
            self.rejoin();
        } else if says("--skip-damaged") {
            return self.skip_damaged();
        } else {
            assert!(says("restore"), "there is no advice: {:#?}", self.story);
            assert_eq!(
                self.history,
                History::RolledBack,
                "only etcd's files need it: {:#?}",
                self.story
            );
            self.restore();
        }
        self.start(FLAGS[0])
    }

    fn rejoin(&mut self) {
        (1..3).for_each(|member| self.cluster.wait_ready(member));
        let urls = format!("--peer-urls={}", self.cluster.peer_url(0));
        let rejoin = format!("--rejoin={}", self.cluster.endpoint(1));
        kelson(["recover", &self.cluster.data_flag(0), &rejoin, &urls]).ok();
    }

    /// Checks that all that is lost was listed or announced, and then restores the backup.
    fn skip_damaged(&mut self) -> Result<Keys, String> {
        let said = kelson([
            "recover",
            &self.cluster.data_flag(0),
            "--survivor",
            "--skip-damaged",
            "--yes",
        ]);
        self.story.push(format!("{said:?}"));
        if said.err.contains("Too many levels of symbolic links") {
            return Err(said.err);
        } else if said.err.contains("If it refuses to start, use --rejoin") {
            return self.start(FLAGS[0]).or_else(|_| {
                self.rejoin();
                self.start(FLAGS[0])
            });
        } else if said.code != Some(0) {
            assert!(said.err.contains("restore a backup"), "{:#?}", self.story);
        } else {
            let served = self.start(FLAGS[0]).unwrap_or_else(|_| panic!("{:#?}", self.story));
            let is_vague =
                ["unknown keys are lost", "Any write after"].iter().any(|it| said.err.contains(it));
            for (key, value) in &self.acknowledged {
                let is_listed = said.out.contains(&format!("lost: {}\n", key.escape_ascii()));
                let is_right =
                    served.get(key).map_or(is_listed || is_vague, |it| it == value && !is_listed);
                assert!(is_right, "{}: {:#?}", key.escape_ascii(), self.story);
            }
            if served == self.acknowledged {
                return Ok(served);
            }
            self.cluster.stop(0);
        }
        self.restore();
        self.start(FLAGS[0])
    }

    /// Moves all files aside, and restores the backup in their place.
    fn restore(&mut self) {
        let dir = self.cluster.data_dir(0);
        let restored = self.cluster.dir().join("restored");
        let backup = self.cluster.dir().join("backup.db").display().to_string();
        let target = format!("--data-dir={}", restored.display());
        let words = ["snapshot", "restore", &backup, &target].map(String::from);
        kelson(words.into_iter().chain(self.cluster.identity_flags(0))).ok();
        fs::rename(&dir, restored.join("damaged")).expect("moves");
        fs::rename(restored, dir).expect("moves");
    }
}

/// Plays those of the first `seeds` that belong to a history.
fn play(history: History, seeds: u64) {
    let chosen = env_number("KELSON_STARTS_SEED").map_or(0..seeds, |seed: u64| seed..seed + 1);
    let mut own = chosen.filter(|seed| seed % HISTORIES == history as u64).peekable();
    if own.peek().is_some() {
        let mut scene = Scene::after(history);
        own.for_each(|seed| scene.play(seed));
    }
}

/// One of three members is restored, and answers the two empty ones. Then it stalls or restarts before any
/// election, and the empty members may restart. They must not form a cluster without its data.
fn beside_a_restored_member(seeds: u64) {
    let source = Scene::after(History::New);
    let chosen = env_number("KELSON_STARTS_SEED").map_or(0..seeds, |seed: u64| seed..seed + 1);
    for seed in chosen {
        let mut random = Rng::with_seed(seed);
        let mut cluster = Cluster::reserved(&kelson_binary(), 3);
        restore_member(&kelson_binary(), &source.cluster.dir().join("backup.db"), &cluster, 0, &[]);
        let list = format!("--initial-cluster={}", cluster.initial_cluster());
        let flags = [list, format!("--auto-heal={}", seed % 2 == 0)];
        cluster.spawn_with(0, &flags);
        let describe = async || {
            let mut client = PeerClient::connect(cluster.peer_url(0)).await.ok()?;
            client.describe(DescribeRequest {}).await.ok().map(tonic::Response::into_inner)
        };
        eventually("the restored member answers", || {
            run(describe()).is_some_and(|it| !it.is_behind)
        });
        for empty in [1, 2] {
            cluster.spawn_with(empty, &flags);
            let identity = cluster.data_dir(empty).join("member/identity");
            let until = Instant::now() + PATIENCE;
            while !fs::read_to_string(&identity).is_ok_and(|text| text.contains("cluster")) {
                assert!(Instant::now() < until, "seed {seed}: {}", cluster.log_tail(empty));
                std::thread::sleep(Duration::from_micros(200));
            }
            cluster.pause(empty);
        }
        cluster.pause(0);
        for empty in [1, 2] {
            cluster.resume(empty);
            if random.u8(..3) == 0 {
                cluster.kill(empty);
                cluster.spawn_with(empty, &flags);
            }
        }
        std::thread::sleep(Duration::from_millis(random.u64(3000..4500)));
        cluster.resume(0);
        if random.bool() {
            cluster.kill(0);
            cluster.spawn_with(0, &flags);
        }
        for member in [1, 2, 0] {
            let words = ["get", "key/", "--prefix", "--keys-only"];
            let keys = retry(|| try_etcdctl(&cluster.endpoint(member), &words).result());
            assert_eq!(keys.split_whitespace().count(), source.acknowledged.len(), "seed {seed}");
        }
    }
}

macro_rules! each_history {
    ($seeds:expr) => {
        each_history!($seeds; new New, grown Grown, forced Forced, in_window InWindow,
            rolled_back RolledBack, finalized Finalized, in_repair InRepair);
    };
    ($seeds:expr; $($name:ident $history:ident),+) => {
        $(#[test]
        fn $name() {
            super::play(super::History::$history, $seeds);
        })+
    };
}

mod slow {
    each_history!(14);

    #[test]
    fn beside_a_restored_member() {
        super::beside_a_restored_member(2);
    }
}

mod nightly {
    each_history!(203);

    #[test]
    fn beside_a_restored_member() {
        super::beside_a_restored_member(20);
    }
}
