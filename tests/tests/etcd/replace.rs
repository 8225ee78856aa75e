//! A member whose data is damaged or lost names `kelson recover --rejoin`, after which it gets all data
//! back. With `--auto-heal`, it needs no command.

use std::path::Path;

use kelson_testkit::cluster::{CALM, Cluster};
use kelson_tests::tools::{Said, etcdctl, files, kelson};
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

async fn put(cluster: &Cluster, member: usize, value: &str) -> i64 {
    calls::try_put(&cluster.channel(member), request::put("a", value)).await.expect("a put")
}

async fn value(cluster: &Cluster, member: usize) -> String {
    let found = calls::try_range(&cluster.channel(member), request::get("a")).await;
    String::from_utf8_lossy(&found.expect("a range").kvs[0].value).into_owned()
}

/// Runs `kelson recover --rejoin` on the directory of `member`, with the peer URL of `claimed`.
fn rejoin(cluster: &Cluster, member: usize, claimed: usize) -> Said {
    let other = (0..3).find(|other| ![member, claimed].contains(other)).expect("three members");
    let rejoin = format!("--rejoin={}", cluster.endpoint(other));
    let urls = format!("--peer-urls={}", cluster.peer_url(claimed));
    kelson(["recover", &cluster.data_flag(member), &rejoin, &urls])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusal_names_the_command_that_replaces_the_member() {
    let mut cluster = start::cluster(3, &[CALM]);
    let damages: [(&str, Damage); 3] =
        [("flipped", flip), ("nameless", garble_identity), ("wiped", wipe)];
    for (victim, (name, damage)) in damages.into_iter().enumerate() {
        put(&cluster, victim, name).await;
        cluster.stop(victim);
        damage(&cluster.data_dir(victim).join("member"));
        cluster.spawn(victim);
        let log = cluster.expect_exit(victim, 1);
        assert!(log.contains("kelson recover --data-dir DIR --rejoin"), "{name}: {log}");
        rejoin(&cluster, victim, victim).ok();
        cluster.spawn(victim);
        cluster.wait_for(victim, "/readyz");
        assert_eq!(value(&cluster, victim).await, name, "after the damage {name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_peer_url_of_a_running_member_replaces_nobody() {
    let mut cluster = start::cluster(3, &[CALM]);
    cluster.stop(0);
    wipe(&cluster.data_dir(0).join("member"));
    put(&cluster, 2, "1").await;
    let members = calls::members(&cluster.channel(2)).await;
    let said = rejoin(&cluster, 0, 1);
    assert!(said.code == Some(1) && said.err.contains("has the peer URLs"), "{said:?}");
    assert_eq!(calls::members(&cluster.channel(2)).await, members);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_member_is_not_told_to_leave() {
    let mut cluster = start::cluster(1, &[]);
    put(&cluster, 0, "1").await;
    cluster.stop(0);
    flip(&cluster.data_dir(0).join("member"));
    cluster.spawn(0);
    let log = cluster.expect_exit(0, 1);
    assert!(log.contains("0000000000000001.wal") && !log.contains("--rejoin"), "{log}");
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
