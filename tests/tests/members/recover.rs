//! `kelson recover` brings back a cluster that has lost its quorum: it shows what each member holds,
//! lets one of them go on alone if a person says so, and adds the others again. `KELSON_BIN` selects
//! another binary.

use std::path::Path;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{Cluster, once_healthy};
use kelson_testkit::http::http_ok;
use kelson_tests::programs::kelson_binary;
use kelson_tests::run;
use kelson_tests::tools::{self, Said};
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;

/// Runs `kelson recover` on these members.
fn recover(cluster: &Cluster, members: &[usize], flags: &[&str]) -> Said {
    let mut words = vec!["recover".to_owned()];
    for member in members {
        words.push(format!("--data-dir={}", cluster.data_dir(*member).display()));
    }
    words.extend(flags.iter().map(|flag| (*flag).to_owned()));
    tools::run(&kelson_binary(), words)
}

async fn put(cluster: &Cluster, member: usize, key: &str) {
    let ask = || async {
        let put = pb::PutRequest { key: key.to_owned().into(), ..Default::default() };
        KvClient::new(cluster.channel(member)).put(put).await
    };
    once_healthy(ask).await.expect("a put");
}

async fn keys(cluster: &Cluster, member: usize) -> Vec<String> {
    let ask = || async {
        let all =
            pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        KvClient::new(cluster.channel(member)).range(all).await
    };
    let found = once_healthy(ask).await.expect("a range").kvs;
    found.iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}

async fn members(cluster: &Cluster, member: usize) -> Vec<pb::Member> {
    let ask = || async {
        let list = pb::MemberListRequest { linearizable: true };
        ClusterClient::new(cluster.channel(member)).member_list(list).await
    };
    once_healthy(ask).await.expect("a list").members
}

#[test]
fn one_survivor_brings_back_the_cluster() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &[]);
        put(&cluster, 1, "a").await;
        let said = recover(&cluster, &[0], &[]).failure(1);
        assert!(said.contains("stop the member first, which is process"), "{said}");

        // While two others run, nobody has to go on alone.
        cluster.stop(0);
        put(&cluster, 1, "b").await;
        let said = recover(&cluster, &[0], &["--survivor", "--yes"]).failure(1);
        assert!(said.contains("A majority can still be had"), "{said}");
        cluster.spawn(0);
        cluster.wait_ready(0);
        put(&cluster, 0, "c").await;

        // The survivor has its last entries only in its log.
        (0..3).for_each(|member| cluster.kill(member));
        let shown: serde_json::Value =
            serde_json::from_str(&recover(&cluster, &[0, 1, 2], &["-wjson"]).ok()).expect("JSON");
        assert_eq!(shown["majorityAvailable"], true, "{shown}");
        assert_eq!(shown["found"][1]["name"], "m1", "{shown}");
        let said = recover(&cluster, &[0, 1], &["--survivor", "--yes"]).failure(1);
        assert!(said.contains("A majority can still be had"), "{said}");

        let shown = recover(&cluster, &[0], &[]).ok();
        assert!(shown.contains("There is no majority"), "{shown}");
        recover(&cluster, &[0], &["--survivor", "--dry-run"]).ok();
        let said = recover(&cluster, &[0], &["--survivor"]).failure(1);
        assert!(said.contains("add --yes"), "{said}");
        assert_eq!(recover(&cluster, &[0], &[]).ok(), shown, "nothing has changed");
        recover(&cluster, &[0], &["--survivor", "--yes"]).ok();
        let said = recover(&cluster, &[0], &["--survivor", "--yes"]);
        assert!(said.err.contains("already the only member"), "{said:?}");

        cluster.spawn(0);
        cluster.wait_ready(0);
        assert_eq!(keys(&cluster, 0).await, ["a", "b", "c"]);
        put(&cluster, 0, "d").await;
        let said = recover(&cluster, &[1], &["--survivor", "--yes"]).failure(1);
        assert!(said.contains("the cluster has gone on without m1"), "{said}");

        // Of two copies of one member, the advice names one.
        cluster.stop(0);
        let copy = cluster.dir().join("copy");
        tools::run(Path::new("cp"), [Path::new("-a"), &cluster.data_dir(0), &copy]).ok();
        let shown = recover(&cluster, &[0], &[&format!("--data-dir={}", copy.display())]).ok();
        assert!(!shown.contains("copy as usual"), "{shown}");
        cluster.spawn(0);
        cluster.wait_ready(0);

        // The disk of this member is lost.
        let survivor = format!("--rejoin={}", cluster.endpoint(0));
        std::fs::remove_dir_all(cluster.data_dir(1)).expect("removed");
        let said = recover(&cluster, &[1], &[&survivor]).failure(1);
        assert!(said.contains("add --peer-urls=URL"), "{said}");
        let own = format!("--peer-urls={}", cluster.peer_url(1));
        let said = recover(&cluster, &[1], &[&survivor, &own]);
        assert_eq!(said.code, Some(0), "{said:?}");
        // Its flags describe a new cluster, but it founds none, even if it finds nobody.
        cluster.stop(0);
        cluster.spawn(1);
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(!http_ok(cluster.client_port(1), "/health"), "{}", cluster.log_tail(1));
        cluster.spawn(0);
        cluster.wait_ready(0);
        cluster.wait_for(1, "/readyz");
        assert!(members(&cluster, 0).await.iter().all(|member| !member.name.is_empty()));

        // An attempt was interrupted after its first step.
        let add = || async {
            let peer_ur_ls = vec![cluster.peer_url(2)];
            let add = pb::MemberAddRequest { peer_ur_ls, is_learner: false };
            ClusterClient::new(cluster.channel(0)).member_add(add).await
        };
        once_healthy(add).await.expect("added");
        let said = recover(&cluster, &[2], &[&survivor]);
        assert_eq!(said.code, Some(0), "{said:?}");
        let said = recover(&cluster, &[2], &[&survivor]);
        assert!(said.code == Some(0) && said.err.contains("already belongs"), "{said:?}");
        let corrected = recover(&cluster, &[2], &[&survivor, "--peer-urls=http://127.0.0.1:1"]);
        assert!(corrected.failure(1).contains("run `kelson member update "));
        cluster.spawn(2);
        cluster.wait_for(2, "/readyz");
        put(&cluster, 2, "e").await;
        for member in 0..3 {
            assert_eq!(keys(&cluster, member).await, ["a", "b", "c", "d", "e"], "on {member}");
            assert_eq!(members(&cluster, member).await.len(), 3);
        }
        // The old data are still readable.
        let aside = cluster.data_dir(2).join("before-rejoin-1");
        let words = [Path::new("check"), Path::new("--data-dir"), &aside];
        let shown = tools::run(&kelson_binary(), words).ok();
        assert!(shown.contains("all files are sound"), "{shown}");
    });
}

/// The former cluster has gone on, and is led by a member that the survivor has never heard of.
#[test]
fn the_survivor_takes_nothing_from_the_former_cluster() {
    run(async {
        let flags = ["--strict-reconfig-check=false".to_owned()];
        let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &flags);
        put(&cluster, 0, "shared").await;
        cluster.stop(0);
        put(&cluster, 1, "former").await;
        let stranger = cluster.reserve();
        let add = pb::MemberAddRequest {
            peer_ur_ls: vec![cluster.peer_url(stranger)],
            is_learner: false,
        };
        once_healthy(|| async {
            ClusterClient::new(cluster.channel(1)).member_add(add.clone()).await
        })
        .await
        .expect("a new member");
        members(&cluster, 2).await;
        cluster.join(stranger, &[0, 1, 2]);
        cluster.wait_ready(stranger);
        [1, 2, stranger].into_iter().for_each(|member| cluster.kill(member));
        recover(&cluster, &[0], &["--survivor", "--yes"]).ok();

        [1, 2, stranger].into_iter().for_each(|member| cluster.spawn(member));
        put(&cluster, 1, "later").await;
        let target_id = cluster.id(stranger).await;
        let deadline = Instant::now() + PATIENCE;
        while let leader = cluster.leader().await
            && leader != stranger
        {
            assert!(Instant::now() < deadline, "leadership does not move");
            let mut client = MaintenanceClient::new(cluster.channel(leader));
            // The new member may have no vote yet.
            drop(client.move_leader(pb::MoveLeaderRequest { target_id }).await);
        }
        cluster.spawn(0);
        cluster.wait_ready(0);
        put(&cluster, 0, "own").await;
        assert_eq!(keys(&cluster, 0).await, ["own", "shared"]);
        assert_eq!(members(&cluster, 0).await.len(), 1);
    });
}

/// The survivor's files are from before the others joined, so it has nobody to remove.
#[test]
fn a_copy_of_the_founder_goes_on_beside_the_former_cluster() {
    run(async {
        let flags = ["--strict-reconfig-check=false".to_owned()];
        let mut cluster = Cluster::start(&kelson_binary(), 1, "http", &flags);
        put(&cluster, 0, "shared").await;
        cluster.stop(0);
        let (dir, copy) = (cluster.data_dir(0), cluster.dir().join("copy"));
        tools::run(Path::new("cp"), [Path::new("-a"), &dir, &copy]).ok();
        // The lost cluster comes from a recovery of the same files.
        recover(&cluster, &[0], &["--survivor", "--yes"]).ok();
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.spawn(0);
        cluster.wait_ready(0);
        let other = cluster.reserve();
        let add =
            pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(other)], is_learner: false };
        ClusterClient::new(cluster.channel(0)).member_add(add).await.expect("a new member");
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
    });
}

/// The worst new address is one that belonged to another member.
#[test]
fn a_cluster_comes_back_at_new_addresses() {
    run(async {
        let mut cluster = Cluster::start(&kelson_binary(), 3, "http", &[]);
        put(&cluster, 1, "a").await;
        // Their logs may end at different entries.
        (0..3).for_each(|member| cluster.kill(member));
        cluster.exchange_addresses();
        let new = cluster.initial_cluster();
        // A dry run on all members must tell whether the move works on all.
        let identity = cluster.data_dir(0).join("member/identity");
        let sound = std::fs::read(&identity).expect("read");
        std::fs::write(&identity, "?\n").expect("written");
        let dir = format!("--data-dir={}", cluster.data_dir(0).display());
        let said = tools::run(&kelson_binary(), ["readdress", &dir, "--dry-run", &new]).failure(1);
        assert!(said.contains("kelson check"), "{said}");
        std::fs::write(&identity, sound).expect("written");
        for member in 0..3 {
            let dir = cluster.data_dir(member);
            let words = [Path::new("readdress"), Path::new("--data-dir"), &dir, Path::new(&new)];
            assert_eq!(tools::run(&kelson_binary(), words).ok().lines().count(), 3);
        }
        let urls = |members: Vec<pb::Member>| -> Vec<String> {
            let mut urls: Vec<String> =
                members.iter().map(|m| format!("{}={}", m.name, m.peer_ur_ls.join(","))).collect();
            urls.sort();
            urls
        };
        for round in ["b", "c"] {
            (0..3).for_each(|member| cluster.spawn(member));
            (0..3).for_each(|member| cluster.wait_ready(member));
            put(&cluster, 0, round).await;
            let deadline = Instant::now() + PATIENCE;
            while urls(members(&cluster, 2).await).join(",") != new {
                assert!(Instant::now() < deadline, "the members table keeps the old addresses");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            // The second start finds the addresses in the log.
            (0..3).for_each(|member| cluster.stop(member));
        }
        (0..3).for_each(|member| cluster.spawn(member));
        (0..3).for_each(|member| cluster.wait_ready(member));
        assert_eq!(keys(&cluster, 1).await, ["a", "b", "c"]);
    });
}
