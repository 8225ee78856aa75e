//! `kelson recover` brings back a cluster that has lost its quorum: it shows what each member holds,
//! lets one of them go on alone if a person says so, and adds the others again. `KELSON_BIN` selects
//! another binary.

use std::path::Path;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::eventually_async;
use kelson_testkit::http::http_ok;
use kelson_tests::tools::{Said, assert_contains, copy_dir, kelson};
use kelson_tests::{calls, request, start};

/// Runs `kelson recover` on these members.
fn recover(cluster: &Cluster, members: &[usize], flags: &[&str]) -> Said {
    let mut words = vec!["recover".to_owned()];
    for member in members {
        words.push(cluster.data_flag(*member));
    }
    words.extend(flags.iter().map(|flag| (*flag).to_owned()));
    kelson(words)
}

async fn put(cluster: &Cluster, member: usize, key: &str) {
    calls::put(&cluster.channel(member), request::put(key, "")).await;
}

async fn keys(cluster: &Cluster, member: usize) -> Vec<String> {
    let found = calls::range(&cluster.channel(member), request::range("\0", "\0")).await.kvs;
    found.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_survivor_brings_back_the_cluster() {
    let mut cluster = start::cluster(3, &[]);
    put(&cluster, 1, "a").await;
    let said = recover(&cluster, &[0], &[]).failure(1);
    assert!(said.contains("stop the member first; it is process"), "{said}");

    // While two others run, nobody has to go on alone.
    cluster.stop(0);
    put(&cluster, 1, "b").await;
    let said = recover(&cluster, &[0], &["--survivor", "--yes"]).failure(1);
    assert!(said.contains("A quorum is still possible"), "{said}");
    cluster.start_member(0);
    put(&cluster, 0, "c").await;

    // The survivor has its last entries only in its log.
    (0..3).for_each(|member| cluster.kill(member));
    let shown: serde_json::Value =
        serde_json::from_str(&recover(&cluster, &[0, 1, 2], &["-wjson"]).ok()).expect("JSON");
    assert_eq!(shown["majorityAvailable"], true, "{shown}");
    assert_eq!(shown["found"][1]["name"], "m1", "{shown}");
    let said = recover(&cluster, &[0, 1], &["--survivor", "--yes"]).failure(1);
    assert!(said.contains("A quorum is still possible"), "{said}");

    let shown = recover(&cluster, &[0], &[]).ok();
    assert!(shown.contains("There is no majority"), "{shown}");
    recover(&cluster, &[0], &["--survivor", "--dry-run"]).ok();
    assert_contains(recover(&cluster, &[0], &["--survivor"]).failure(1), "add --yes");
    assert_eq!(recover(&cluster, &[0], &[]).ok(), shown, "nothing has changed");
    recover(&cluster, &[0], &["--survivor", "--yes"]).ok();
    let said = recover(&cluster, &[0], &["--survivor", "--yes"]);
    assert!(said.err.contains("already the only member"), "{said:?}");

    cluster.start_member(0);
    assert_eq!(keys(&cluster, 0).await, ["a", "b", "c"]);
    put(&cluster, 0, "d").await;
    let said = recover(&cluster, &[1], &["--survivor", "--yes"]).failure(1);
    assert!(said.contains("the cluster has continued without m1"), "{said}");

    // Of two copies of one member, the advice names one.
    cluster.stop(0);
    let copy = cluster.dir().join("copy");
    copy_dir(&cluster.data_dir(0), &copy);
    let shown = recover(&cluster, &[0], &[&format!("--data-dir={}", copy.display())]).ok();
    assert!(!shown.contains("copy as usual"), "{shown}");
    cluster.start_member(0);

    // The disk of this member is lost.
    let survivor = format!("--rejoin={}", cluster.endpoint(0));
    std::fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
    assert_contains(recover(&cluster, &[1], &[&survivor]).failure(1), "add --peer-urls=URL");
    let own = format!("--peer-urls={}", cluster.peer_url(1));
    recover(&cluster, &[1], &[&survivor, &own]).ok();
    // Its flags describe a new cluster, but it founds none, even if it finds nobody.
    cluster.stop(0);
    cluster.spawn(1);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!http_ok(cluster.client_port(1), "/health"), "{}", cluster.log_tail(1));
    cluster.start_member(0);
    cluster.wait_for(1, "/readyz");
    assert!(calls::members(&cluster.channel(0)).await.iter().all(|member| !member.name.is_empty()));

    // An attempt was interrupted after its first step.
    calls::add_member(&cluster, 0, 2, false).await;
    recover(&cluster, &[2], &[&survivor]).ok();
    let said = recover(&cluster, &[2], &[&survivor]);
    assert!(said.code == Some(0) && said.err.contains("already belongs"), "{said:?}");
    let corrected = recover(&cluster, &[2], &[&survivor, "--peer-urls=http://127.0.0.1:1"]);
    assert!(corrected.failure(1).contains("run `kelson member update "));
    cluster.spawn(2);
    cluster.wait_for(2, "/readyz");
    put(&cluster, 2, "e").await;
    for member in 0..3 {
        assert_eq!(keys(&cluster, member).await, ["a", "b", "c", "d", "e"], "on {member}");
        assert_eq!(calls::members(&cluster.channel(member)).await.len(), 3);
    }
    // The old data are still readable.
    let aside = cluster.data_dir(2).join("before-rejoin-1");
    let words = [Path::new("check"), Path::new("--data-dir"), &aside];
    assert_contains(kelson(words).ok(), "all files are sound");
}

/// The former cluster has gone on, and is led by a member that the survivor has never heard of.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_survivor_takes_nothing_from_the_former_cluster() {
    let mut cluster = start::cluster(3, &["--strict-reconfig-check=false"]);
    put(&cluster, 0, "shared").await;
    cluster.stop(0);
    put(&cluster, 1, "former").await;
    let stranger = cluster.reserve();
    calls::add_member(&cluster, 1, stranger, false).await;
    calls::members(&cluster.channel(2)).await;
    cluster.join(stranger, &[0, 1, 2]);
    cluster.wait_ready(stranger);
    [1, 2, stranger].into_iter().for_each(|member| cluster.kill(member));
    recover(&cluster, &[0], &["--survivor", "--yes"]).ok();

    [1, 2, stranger].into_iter().for_each(|member| cluster.spawn(member));
    put(&cluster, 1, "later").await;
    eventually_async("leadership moves", async || {
        let leader = cluster.leader().await;
        if leader != stranger {
            // The new member may have no vote yet.
            drop(cluster.move_leader(leader, stranger).await);
        }
        leader == stranger
    })
    .await;
    cluster.start_member(0);
    put(&cluster, 0, "own").await;
    assert_eq!(keys(&cluster, 0).await, ["own", "shared"]);
    assert_eq!(calls::members(&cluster.channel(0)).await.len(), 1);
}

/// The survivor's files are from before the others joined, so it has nobody to remove.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_founder_goes_on_beside_the_former_cluster() {
    let mut cluster = start::cluster(1, &["--strict-reconfig-check=false"]);
    put(&cluster, 0, "shared").await;
    cluster.stop(0);
    let dir = cluster.data_dir(0);
    let copy = cluster.dir().join("copy");
    copy_dir(&dir, &copy);
    // The lost cluster comes from a recovery of the same files.
    recover(&cluster, &[0], &["--survivor", "--yes"]).ok();
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.start_member(0);
    let other = cluster.reserve();
    calls::add_member(&cluster, 0, other, false).await;
    cluster.join(other, &[0]);
    cluster.wait_ready(other);
    put(&cluster, other, "former").await;
    cluster.kill(0);
    std::fs::remove_dir_all(&dir).expect("removed");
    std::fs::rename(&copy, &dir).expect("renamed");
    let shown = recover(&cluster, &[0], &["-wjson"]).ok();
    recover(&cluster, &[0], &["--survivor"]).ok();
    assert_eq!(recover(&cluster, &[0], &["-wjson"]).ok(), shown, "nobody has said yes");
    recover(&cluster, &[0], &["--survivor", "--yes"]).ok();

    // With these flags, the survivor also asks the other member.
    cluster.spawn_with(0, &[format!("--initial-cluster={}", cluster.initial_cluster())]);
    cluster.wait_ready(0);
    put(&cluster, 0, "own").await;
    assert_eq!(keys(&cluster, 0).await, ["own", "shared"]);
}

/// The worst new address is one that belonged to another member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_comes_back_at_new_addresses() {
    let mut cluster = start::cluster(3, &[]);
    put(&cluster, 1, "a").await;
    // Their logs may end at different entries.
    (0..3).for_each(|member| cluster.kill(member));
    cluster.exchange_addresses();
    let new = cluster.initial_cluster();
    // A dry run on all members must tell whether the move works on all.
    let identity = cluster.data_dir(0).join("member/identity");
    let sound = std::fs::read(&identity).expect("read");
    std::fs::write(&identity, "?\n").expect("written");
    let dir = cluster.data_flag(0);
    assert_contains(kelson(["readdress", &dir, "--dry-run", &new]).failure(1), "kelson check");
    std::fs::write(&identity, sound).expect("written");
    for member in 0..3 {
        let dir = cluster.data_dir(member);
        let words = [Path::new("readdress"), Path::new("--data-dir"), &dir, Path::new(&new)];
        assert_eq!(kelson(words).ok().lines().count(), 3);
    }
    let urls = |members: Vec<pb::Member>| -> Vec<String> {
        let mut urls: Vec<String> =
            members.iter().map(|m| format!("{}={}", m.name, m.peer_ur_ls.join(","))).collect();
        urls.sort();
        urls
    };
    for round in ["b", "c"] {
        cluster.start_all();
        put(&cluster, 0, round).await;
        let listed = async || urls(calls::members(&cluster.channel(2)).await).join(",");
        eventually_async("the list has the new addresses", async || listed().await == new).await;
        // The second start finds the addresses in the log.
        (0..3).for_each(|member| cluster.stop(member));
    }
    cluster.start_all();
    assert_eq!(keys(&cluster, 1).await, ["a", "b", "c"]);
}
