//! A member whose data is damaged or lost logs the commands that replace it. These tests run the
//! commands exactly as printed, in a shell, with the etcdctl that `cargo xtask peers` built. Then
//! the member must rejoin with all data. With `--auto-heal`, it does so without commands.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::{CALM, Cluster};
use kelson_tests::binaries::root;
use kelson_tests::tools::{etcdctl, files};
use kelson_tests::{calls, request, start};

/// Damages the data of a stopped member.
type Damage = fn(&Path);

/// Flips a bit in the header of the first log segment.
fn flip(member_dir: &Path) {
    let segment = member_dir.join("wal/0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).expect("read the segment");
    bytes[4] ^= 0x10;
    std::fs::write(&segment, bytes).expect("write the segment");
}

/// Overwrites the file that identifies the member.
fn garble_identity(member_dir: &Path) {
    std::fs::write(member_dir.join("identity"), "kelson?\n").expect("write the identity");
}

fn wipe(member_dir: &Path) {
    std::fs::remove_dir_all(member_dir).expect("remove the directory");
}

/// Returns the commands from the last log line that has any.
fn commands(log: &str) -> Option<String> {
    log.lines().rev().find_map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).ok()?;
        line.get("run")?.as_str().map(str::to_owned)
    })
}

async fn put(cluster: &Cluster, member: usize, value: &str) -> i64 {
    calls::try_put(&cluster.channel(member), request::put("a", value)).await.expect("a put")
}

async fn value(cluster: &Cluster, member: usize) -> String {
    let found = calls::try_range(&cluster.channel(member), request::get("a")).await;
    String::from_utf8_lossy(&found.expect("a range").kvs[0].value).into_owned()
}

/// Runs the commands from the victim's log one by one. Repeats a command while the cluster has no
/// leader or reports itself unhealthy, since its members must have been connected for 5 s.
fn obey(cluster: &Cluster, victim: usize, others: &[usize]) {
    let endpoints: Vec<String> = others.iter().map(|other| cluster.endpoint(*other)).collect();
    let tools = root().join("target/peers/bin");
    assert!(tools.join("etcdctl").exists(), "etcdctl is missing: run `cargo xtask peers`");
    let path = format!("{}:{}", tools.display(), std::env::var("PATH").unwrap_or_default());
    let log = cluster.log_tail(victim);
    let commands = commands(&log).unwrap_or_else(|| panic!("no commands in\n{log}"));
    assert!(log.contains("export ETCDCTL_USER="), "nothing about authentication in\n{log}");
    let deadline = Instant::now() + TIMEOUT;
    for command in commands.split(" && ") {
        loop {
            let mut shell = Command::new("sh");
            shell.args(["-c", command]).env("PATH", &path).env("ENDPOINTS", endpoints.join(","));
            shell.env("ETCDCTL_DIAL_TIMEOUT", "30s").env("ETCDCTL_COMMAND_TIMEOUT", "30s");
            let done = shell.output().expect("a shell");
            if done.status.success() {
                break;
            }
            let error = String::from_utf8_lossy(&done.stderr);
            let early = ["unhealthy cluster", "DeadlineExceeded", "no leader"];
            let is_early = early.iter().any(|reason| error.contains(reason));
            assert!(is_early && Instant::now() < deadline, "{command}\n{error}");
            std::thread::sleep(Duration::from_millis(500));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_the_commands_that_replace_the_member() {
    let mut cluster = start::cluster(3, &[CALM]);
    let damages: [(&str, Damage); 3] =
        [("flipped", flip), ("nameless", garble_identity), ("wiped", wipe)];
    for (victim, (name, damage)) in damages.into_iter().enumerate() {
        let others: Vec<usize> = (0..3).filter(|other| *other != victim).collect();
        put(&cluster, victim, name).await;
        cluster.stop(victim);
        damage(&cluster.data_dir(victim).join("member"));
        cluster.spawn(victim);
        let status = cluster.wait_end(victim);
        assert_eq!(status.code(), Some(1), "{name}: {}", cluster.log_tail(victim));
        obey(&cluster, victim, &others);
        cluster.join(victim, &others);
        cluster.wait_ready(victim);
        assert_eq!(value(&cluster, victim).await, name, "after the damage {name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_is_not_told_to_leave() {
    let mut cluster = start::cluster(1, &[]);
    put(&cluster, 0, "1").await;
    cluster.stop(0);
    flip(&cluster.data_dir(0).join("member"));
    cluster.spawn(0);
    let log = cluster.expect_exit(0, 1);
    assert!(log.contains("0000000000000001.wal") && commands(&log).is_none(), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_member_heals_itself() {
    let mut cluster = start::cluster(3, &["--auto-heal"]);
    for (victim, damage) in [flip, garble_identity, wipe].into_iter().enumerate() {
        put(&cluster, victim, &victim.to_string()).await;
        let old_id = cluster.id(victim).await;
        cluster.stop(victim);
        let dir = cluster.data_dir(victim);
        damage(&dir.join("member"));
        cluster.spawn(victim);
        cluster.wait_for(victim, "/readyz");
        assert_eq!(value(&cluster, victim).await, victim.to_string());
        assert_ne!(cluster.id(victim).await, old_id, "the old id has forgotten votes");
        assert!(dir.join("before-heal-1/member").exists() && !dir.join("healing").exists());
        assert_eq!(etcdctl(&cluster.endpoint(victim), &["member", "list"]).lines().count(), 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healing_waits_for_a_majority_and_goes_on_after_a_cut() {
    let mut cluster = start::cluster(3, &["--auto-heal"]);
    put(&cluster, 0, "kept").await;
    let old_id = format!("{:x}", cluster.id(0).await);
    cluster.stop(0);
    cluster.stop(1);
    let member = cluster.data_dir(0).join("member");
    flip(&member);
    let damaged = files(&member.join("wal"));
    cluster.spawn(0);
    cluster.expect_exit(0, 1);
    assert!(cluster.log_tail(0).contains("cannot heal itself"), "{}", cluster.log_tail(0));
    assert!(files(&member.join("wal")) == damaged, "its log may have the only copy of a write");

    // This is the state after an attempt that ended between the removal and the addition.
    cluster.start_member(1);
    etcdctl(&cluster.endpoint(2), &["member", "remove", &old_id]);
    cluster.spawn(0);
    cluster.wait_for(0, "/readyz");
    assert_eq!(value(&cluster, 0).await, "kept");
}
