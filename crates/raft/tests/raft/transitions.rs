//! Tests what a member must not do while its view of the cluster is outdated or a membership change
//! is in progress. The tests use only the public API.

use std::time::Duration;

use kelson_raft::{MemberChange, NodeConfig, StartError};
use kelson_testkit::tree::copy_dir;
use tokio::net::TcpListener;

use crate::support::{
    Member, TestCluster, bind, eventually, leader, put_until_accepted, ready, slow_connector,
};

/// Adds a voter through the member `through`, starts the new member, and waits until it is a voter.
async fn join(test_cluster: &TestCluster, through: &Member, name: &str) -> Member {
    let (listener, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: false };
    let id = through.node.change_members(add).await.expect("added");
    let rows = through.reader.members().into_iter().filter(|row| row.id != id);
    let mut cluster: Vec<_> = rows.map(|row| (row.name, row.peer_ur_ls)).collect();
    cluster.push((name.to_owned(), vec![url]));
    let config = NodeConfig { initial_state_existing: true, ..test_cluster.config(name, &cluster) };
    let joined = Member::start(config, listener).await;
    eventually(|| through.node.voters().contains(&id).then_some(())).await;
    ready(&joined).await;
    // Wait for the joint configuration to end, because until then the old voters are needed too.
    eventually(|| (!joined.node.status().awaits_vote).then_some(())).await;
    joined.publish().await;
    joined
}

/// Simulates a restored volume or machine: the data directory is a copy from the time when this
/// member was the only member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_sole_voter_on_an_older_copy_leads_nobody() {
    let test_cluster = TestCluster::new();
    let mut members = test_cluster.start(&["a"]).await;
    put_until_accepted(&members[0], "old").await;
    let (config, address) = members.remove(0).stop().await;
    copy_dir(&test_cluster.data_dir("a"), &test_cluster.data_dir("copy"));

    // After a normal restart, the member must not take its data directory for an old copy.
    let config = NodeConfig { sole_voter_wait: Duration::from_millis(500), ..config };
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let first = Member::start(config.clone(), listener).await;
    ready(&first).await;
    assert!(first.has("old").await && !*first.node.outdated().borrow());
    let others = [join(&test_cluster, &first, "b").await, join(&test_cluster, &first, "c").await];
    first.stop().await;
    put_until_accepted(&others[0], "new").await;

    std::fs::remove_dir_all(test_cluster.data_dir("a")).expect("removes");
    std::fs::rename(test_cluster.data_dir("copy"), test_cluster.data_dir("a")).expect("renames");
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    // The wait ends early when the member learns that its data directory is an old copy. The wait
    // is long, so that the member cannot become leader first, even if the machine stalls.
    let config = NodeConfig { sole_voter_wait: Duration::from_secs(25), ..config };
    let back = Member::start(config, listener).await;
    let mut outdated = back.node.outdated();
    let told = outdated.wait_for(|outdated| *outdated);
    tokio::time::timeout(Duration::from_secs(30), told).await.expect("told").expect("open");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(back.node.status().leader, None, "it takes part in nothing");
    back.put("lost").await.expect_err("nobody may acknowledge it");
    assert!(others[1].has("new").await);
    back.stop().await;
    for member in others {
        member.stop().await;
    }
}

/// The votes of a member are in its log. Its identity is saved after its first vote, so a directory
/// that has an identity but no log has lost votes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_its_log_does_not_start() {
    let test_cluster = TestCluster::new();
    let mut members = test_cluster.start(&["a", "b", "c"]).await;
    put_until_accepted(&members[0], "key").await;
    let (config, _) = members.remove(2).stop().await;
    for dirs in [&["wal"][..], &["state"]] {
        for dir in dirs {
            std::fs::remove_dir_all(test_cluster.data_dir("c").join("member").join(dir))
                .expect("removes");
        }
        let error = kelson_member::start(config.clone()).await.map(drop).expect_err("refused");
        let StartError::Lost { damage, .. } = &error else { panic!("{error}") };
        assert!(damage.contains("the log of this member is gone"), "{error}");
        assert!(error.is_data_loss(), "{error}");
    }
    for member in members {
        member.stop().await;
    }
}

/// A removal takes two log entries. The leader transfers leadership after the first one, and the
/// next leader writes the second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_is_told_as_made_although_leadership_moves_within_it() {
    let test_cluster = TestCluster::steady();
    let members = test_cluster.start_with(&["a", "b", "c"], |config| {
        // The delay leaves enough time to transfer leadership between the two entries, even on a
        // busy machine.
        config.connect = slow_connector(Duration::from_millis(100));
    });
    let members = members.await;
    let old = leader(&members).await;
    let asked = &members[(old + 1) % 3];
    let gone = members[(old + 2) % 3].id();
    let before = members[old].node.status().last_index;
    let node = asked.node.clone();
    let remove = MemberChange::Remove(gone);
    let removing = tokio::spawn(async move { node.change_members(remove).await });
    let is_begun = || members[old].node.status().last_index > before || removing.is_finished();
    eventually(|| is_begun().then_some(())).await;
    assert!(!removing.is_finished(), "{:?}", removing.await);
    // This fails if another member has been elected in the meantime, which is fine for this test.
    members[old].node.move_leader(asked.id()).await.ok();
    assert_eq!(removing.await.expect("no panic"), Ok(gone));
    assert!(asked.reader.removed_members().contains(&gone));
    for member in members {
        member.stop().await;
    }
}

/// With `--force-new-cluster`, the member keeps the peer URLs from the log, although its flags list
/// different URLs and it has not applied that log entry yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_is_forced_to_be_alone_is_listed_as_a_voter() {
    let test_cluster = TestCluster::steady();
    let first = test_cluster.start(&["a"]).await.remove(0);
    let (listener, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: true };
    let id = first.node.change_members(add).await.expect("added");
    let mut cluster = first.config.initial_cluster.clone();
    cluster.push(("b".to_owned(), vec![url.clone()]));
    let config = NodeConfig { initial_state_existing: true, ..test_cluster.config("b", &cluster) };
    let learner = Member::start(config, listener).await;
    ready(&learner).await;
    // The flags of the learner lack the second URL.
    let peer_urls = vec![url, "http://127.0.0.1:1".to_owned()];
    let update = MemberChange::Update { id, peer_urls: peer_urls.clone() };
    first.node.change_members(update).await.expect("updated");
    let is_told = || learner.reader.members().iter().any(|row| row.peer_ur_ls == peer_urls);
    eventually(|| is_told().then_some(())).await;
    let (config, address) = learner.stop().await;
    first.stop().await;
    // This simulates a crash before the first checkpoint: the data is only in the log.
    std::fs::remove_dir_all(test_cluster.data_dir("b").join("member/state")).expect("removes");
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let config = NodeConfig { force_new_cluster: true, ..config };
    let alone = Member::start(config, listener).await;
    ready(&alone).await;
    alone.put("after").await.expect("one member is a quorum");
    let rows = alone.reader.members().into_iter();
    let rows: Vec<_> = rows.map(|row| (row.id, row.is_learner, row.peer_ur_ls)).collect();
    assert_eq!(rows, [(id, false, peer_urls)]);
    alone.stop().await;
}

/// A member joins while the sole voter is still applying its log at startup. The voter must not
/// mistake the new member for one that has lost its data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_joins_one_that_is_just_starting() {
    let test_cluster = TestCluster::steady();
    let first = test_cluster.start(&["a"]).await.remove(0);
    let (joining, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: false };
    first.node.change_members(add).await.expect("added");
    let mut cluster = first.config.initial_cluster.clone();
    cluster.push(("b".to_owned(), vec![url]));
    let (config, address) = first.stop().await;
    std::fs::remove_dir_all(test_cluster.data_dir("a").join("member/state")).expect("removes");
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let config = NodeConfig { sole_voter_wait: Duration::from_secs(1), ..config };
    let first = Member::start(config, listener).await;
    let config = NodeConfig { initial_state_existing: true, ..test_cluster.config("b", &cluster) };
    let second = Member::start(config, joining).await;
    ready(&second).await;
    assert_eq!(second.reader.members().len(), 2);
    second.stop().await;
    first.stop().await;
}

/// The only voter has just started and has not yet applied the log entry that removed a member. The
/// removed member was offline at that time and does not know that it was removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_proves_nothing_against_the_one_that_stayed() {
    let test_cluster = TestCluster::steady();
    let first = test_cluster.start(&["a"]).await.remove(0);
    let second = join(&test_cluster, &first, "b").await;
    let (away, address) = second.stop().await;
    copy_dir(&test_cluster.data_dir("b"), &test_cluster.data_dir("copy"));
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let second = Member::start(away.clone(), listener).await;
    first.node.change_members(MemberChange::Remove(second.id())).await.expect("removed");
    second.stop().await;
    let (config, address_of_first) = first.stop().await;
    std::fs::remove_dir_all(test_cluster.data_dir("a").join("member/state")).expect("removes");
    std::fs::remove_dir_all(test_cluster.data_dir("b")).expect("removes");
    std::fs::rename(test_cluster.data_dir("copy"), test_cluster.data_dir("b")).expect("renames");

    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let second = Member::start(away, listener).await;
    let listener = TcpListener::bind(address_of_first).await.expect("the port is free again");
    // The removed member requests the sole voter's vote at least once during this wait.
    let config = NodeConfig { sole_voter_wait: Duration::from_secs(3), ..config };
    let first = Member::start(config, listener).await;
    put_until_accepted(&first, "key").await;
    assert!(!*first.node.outdated().borrow());
    second.stop().await;
    first.stop().await;
}
