//! etcd 3.4 shares no cluster with Kelson. Its members switch one after another, and can switch back:
//! until most members run Kelson, etcd's files stay unchanged, so an operator can start etcd on
//! them again. No acknowledged write is lost, whenever a member switches. `KELSON_SWAP_ROUNDS` sets
//! the number of changes (default: 4), and of whole migrations that are undone (default: a quarter).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_testkit::http::http_get;
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::start;
use kelson_tests::tools::{env_number, etcdctl, files, hash_kv, kelson, peer, try_etcdctl};

/// Writes numbered keys to all members until it is stopped.
struct Writer {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Vec<u32>>,
}

impl Writer {
    /// Returns after the first acknowledged write, so that each test begins with a cluster that
    /// serves.
    fn start(cluster: &Cluster) -> Writer {
        let endpoints: Vec<String> = (0..3).map(|index| cluster.endpoint(index)).collect();
        let stop = Arc::new(AtomicBool::new(false));
        let is_stopped = Arc::clone(&stop);
        let (first, has_written) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                if is_stopped.load(Ordering::SeqCst) {
                    break;
                }
                let endpoint = &endpoints[number as usize % endpoints.len()];
                let key = format!("load/{number:06}");
                let flags = ["--command-timeout=2s", "--dial-timeout=1s"];
                let said = try_etcdctl(endpoint, &["put", &key, "x", flags[0], flags[1]]);
                if said.code == Some(0) {
                    acknowledged.push(number);
                    // Only the first write is waited for.
                    first.send(()).ok();
                }
            }
            acknowledged
        });
        has_written.recv_timeout(TIMEOUT).expect("etcd takes writes");
        Writer { stop, thread }
    }

    /// Stops the writer, and checks that the cluster has every acknowledged key.
    fn check(self, endpoint: &str) {
        self.stop.store(true, Ordering::SeqCst);
        let acknowledged = self.thread.join().expect("the writer does not panic");
        let keys = etcdctl(endpoint, &["get", "load/", "--prefix", "--keys-only"]);
        let lost: Vec<&u32> = acknowledged
            .iter()
            .filter(|number| !keys.contains(&format!("load/{number:06}\n")))
            .collect();
        assert!(lost.is_empty(), "{} of {} were lost: {lost:?}", lost.len(), acknowledged.len());
    }
}

fn old_etcd() -> std::path::PathBuf {
    peer("etcd-3.4")
}

fn rounds() -> usize {
    env_number("KELSON_SWAP_ROUNDS").unwrap_or(4)
}

/// A time of up to `most` milliseconds, the same one for each round in every run. Short times are as
/// frequent as long ones, because more happens in the first moments.
fn random_pause(round: usize, most: u64) -> Duration {
    let mut random = fastrand::Rng::with_seed(round as u64);
    let share = random.f64() * random.f64();
    println!("round {round}: {:.0} ms", share * most as f64);
    Duration::from_secs_f64(share * most as f64 / 1000.0)
}

#[test]
fn one_member_goes_back_at_any_moment() {
    let rounds = rounds();
    let mut cluster = Cluster::start(&old_etcd(), 3, "http", &[CALM.to_owned()]);
    let writer = Writer::start(&cluster);
    for round in 0..rounds {
        let index = round % 3;
        cluster.stop(index);
        let member = cluster.data_dir(index).join("member");
        let before = files(&member);
        cluster.spawn_as(index, &kelson_binary());
        // Stop Kelson during its start, or while it waits for the other members.
        std::thread::sleep(random_pause(round, 3000));
        if round % 2 == 0 {
            cluster.kill(index)
        } else {
            cluster.stop(index)
        }
        assert!(before == files(&member), "round {round}: etcd's files have changed");
        cluster.become_of(&old_etcd());
        cluster.start_member(index);
    }
    writer.check(&cluster.endpoint(1));
    let hashes: Vec<_> = (0..3)
        .map(|index| {
            // The read brings the member up to date.
            etcdctl(&cluster.endpoint(index), &["get", "load"]);
            hash_kv(&cluster.endpoint(index), 0)
        })
        .collect();
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
}

#[test]
fn members_serve_once_most_run_kelson() {
    let mut cluster = Cluster::start(&old_etcd(), 3, "http", &[CALM.to_owned()]);
    let writer = Writer::start(&cluster);
    cluster.stop(0);
    cluster.spawn_as(0, &kelson_binary());
    cluster.wait_for_log(0, "when it finds a majority that runs Kelson");
    // The Kelson member refuses calls, so clients use the two etcd members, which still serve.
    let refused = try_etcdctl(&cluster.endpoint(0), &["put", "a", "b", "--command-timeout=2s"]);
    assert_ne!(refused.code, Some(0));
    etcdctl(&cluster.endpoint(1), &["put", "while", "one is Kelson"]);
    let health = http_get(cluster.client_port(0), "/health").expect("an answer");
    assert_eq!(health.0, 503, "{health:?}");
    assert!(!cluster.data_dir(0).join("member.etcd").exists());

    for index in [1, 2] {
        cluster.restart(index);
        cluster.wait_ready(0);
    }
    writer.check(&cluster.endpoint(0));
    for index in 0..3 {
        let endpoint = cluster.endpoint(index);
        assert_eq!(etcdctl(&endpoint, &["get", "while"]), "while\none is Kelson\n");
        assert!(cluster.data_dir(index).join("member.etcd/snap/db").exists());
        assert!(!cluster.data_dir(index).join("import.part").exists());
    }
}

/// The revision of a stopped member.
fn revision(data_dir: &str) -> u64 {
    let text = kelson(["hashkv", "--data-dir", data_dir]).ok();
    let second = text.split(|c: char| !c.is_ascii_digit()).filter(|part| !part.is_empty()).nth(1);
    second.unwrap_or_else(|| panic!("no revision in {text:?}")).parse().expect("a number")
}

/// Goes back as docs/SWAP.md says once a member has moved etcd's files aside: exports the newest
/// state for every member, and starts etcd on it.
fn export_all(cluster: &mut Cluster) {
    (0..3).for_each(|index| cluster.stop(index));
    let dirs: Vec<String> =
        (0..3).map(|index| cluster.data_dir(index).display().to_string()).collect();
    let newest = dirs.iter().max_by_key(|dir| revision(dir)).expect("three members").clone();
    for (index, dir) in dirs.iter().enumerate() {
        let words = [
            format!("--data-dir={newest}"),
            format!("--to={dir}.out"),
            "--etcd-version=3.4".to_owned(),
        ];
        kelson(["export".to_owned()].into_iter().chain(words).chain(cluster.identity_flags(index)))
            .ok();
    }
    for dir in &dirs {
        std::fs::rename(format!("{dir}/member"), format!("{dir}/member.kelson")).expect("rename");
        std::fs::rename(format!("{dir}.out/member"), format!("{dir}/member")).expect("rename");
    }
    cluster.become_of(&old_etcd());
    (0..3).for_each(|index| cluster.spawn(index));
}

#[test]
fn a_migration_of_all_members_is_undone_at_any_moment() {
    for round in 0..rounds().div_ceil(4) {
        let mut cluster = Cluster::start(&old_etcd(), 3, "http", &[CALM.to_owned()]);
        let writer = Writer::start(&cluster);
        let mut etcds_files = Vec::new();
        // The migration is given up after this time, somewhere between the first member and the last.
        let end = Instant::now() + random_pause(round, 10_000);
        for index in 0..3 {
            if Instant::now() >= end {
                break;
            }
            cluster.stop(index);
            etcds_files.push(files(&cluster.data_dir(index).join("member")));
            cluster.spawn_as(index, &kelson_binary());
            let pause = Duration::from_secs(2);
            std::thread::sleep(pause.min(end.saturating_duration_since(Instant::now())));
        }
        let migrated = etcds_files.len();
        (0..migrated).for_each(|index| cluster.kill(index));
        let has_moved = |index| cluster.data_dir(index).join("member.etcd").exists();
        if (0..migrated).any(has_moved) {
            // First, all members have to serve as Kelson.
            (migrated..3).for_each(|index| cluster.stop(index));
            cluster.become_of(&kelson_binary());
            cluster.start_all();
            export_all(&mut cluster);
        } else {
            cluster.become_of(&old_etcd());
            (0..migrated).for_each(|index| cluster.spawn(index));
        }
        (0..3).for_each(|index| cluster.wait_ready(index));
        writer.check(&cluster.endpoint(round % 3));
        for (index, before) in etcds_files.iter().enumerate() {
            let aside = cluster.data_dir(index).join("member.etcd");
            let bytes = |files: &[(std::path::PathBuf, Vec<u8>)]| -> Vec<Vec<u8>> {
                files.iter().map(|(_, bytes)| bytes.clone()).collect()
            };
            let is_unchanged = !aside.exists() || bytes(&files(&aside)) == bytes(before);
            assert!(is_unchanged, "round {round}: etcd's files of member {index} have changed");
        }
    }
}

#[test]
fn a_cluster_goes_back_with_all_its_members() {
    let mut cluster = start::cluster(3, &[CALM]);
    etcdctl(&cluster.endpoint(1), &["put", "kelsons", "x"]);
    let hash = hash_kv(&cluster.endpoint(1), 2);
    (0..3).for_each(|index| cluster.stop(index));
    let dirs = (0..3).map(|index| cluster.data_dir(index).display().to_string());
    let from = dirs.max_by_key(|dir| revision(dir)).expect("three members");
    let out = cluster.data_dir(0).with_extension("etcd");
    let to = out.display().to_string();
    let words = ["export", "--data-dir", &from, "--to", &to, "--each-member"];
    let refused = kelson(words.iter().copied().chain(["--name=m0"])).failure(1);
    assert!(refused.contains("--each-member") && refused.contains("--name"), "{refused}");
    kelson(words).ok();
    for index in 0..3 {
        let exported = out.join(format!("m{index}"));
        let dir = cluster.data_dir(index);
        std::fs::rename(dir.join("member"), dir.join("member.kelson")).expect("rename");
        std::fs::rename(exported.join("member"), dir.join("member")).expect("rename");
    }
    cluster.become_of(&etcd_binary());
    cluster.start_all();
    for index in 0..3 {
        let endpoint = cluster.endpoint(index);
        etcdctl(&endpoint, &["put", &format!("etcds{index}"), "x"]);
        assert_eq!(hash_kv(&endpoint, 2), hash, "member {index}");
    }
}

/// A member starts its process again when a leader first calls. It must not forget a signal over that.
#[test]
fn a_member_that_is_stopping_does_not_start_again() {
    let mut cluster = Cluster::start(&old_etcd(), 3, "http", &[]);
    // etcd 3.4 records its place in the log only with a write.
    (0..3).for_each(|index| drop(etcdctl(&cluster.endpoint(index), &["put", "a", "b"])));
    (0..3).for_each(|index| cluster.stop(index));
    cluster.spawn_as(0, &kelson_binary());
    cluster.wait_for_log(0, "when it finds a majority that runs Kelson");
    cluster.pause(0);
    (1..3).for_each(|index| cluster.spawn(index));
    cluster.wait_ready(1);
    cluster.signal(0, rustix::process::Signal::TERM);
    cluster.resume(0);
    cluster.wait_end(0);
    cluster.start_member(0);
}
