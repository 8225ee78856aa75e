//! Tests clusters of several members in one process, connected over loopback: replication,
//! forwarding to the leader, the loss of a member, and membership changes. The tests use only the
//! public API.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_api::Error;
use kelson_raft::{CompletionHook, MemberChange, NodeConfig, ProposeError, Simulated, StartError};
use kelson_storage::log::{DoneCallback, Faults, Log, SimDisk};
use tokio::net::TcpListener;

use crate::support::{
    Member, Partition, TestCluster, bind, eventually, leader, put_until_accepted, ready,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_member_writes_and_reads() {
    let test_cluster = TestCluster::steady();
    let members = test_cluster.start(&["a", "b", "c"]).await;
    for (number, member) in members.iter().enumerate() {
        for round in 0..20 {
            member.put(&format!("{number}/{round}")).await.expect("a quorum is there");
            let reader = &members[(number + round) % 3];
            assert!(reader.has(&format!("{number}/{round}")).await, "{number}/{round}");
        }
    }
    // The member that neither wrote nor read the last key may not have applied it yet.
    let is_whole = |member: &Member| member.reader.revision() == 61;
    eventually(|| members.iter().all(is_whole).then_some(())).await;
    let ids: Vec<u64> = members[0].reader.members().iter().map(|member| member.id).collect();
    assert_eq!(ids.len(), 3);
    for member in members {
        member.stop().await;
    }
}

/// A leader that is isolated with a minority does not notice for a while that it was deposed.
/// Neither the leader nor a follower that asks it for a read index may serve a read from its local
/// state.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_minority_with_the_old_leader_reads_nothing_stale() {
    let test_cluster = TestCluster::new();
    let partition = Arc::new(Partition::default());
    let members =
        test_cluster.start_with_partition(&["a", "b", "c", "d", "e"], Some(&partition)).await;
    let old = leader(&members).await;
    put_until_accepted(&members[old], "before").await;
    for member in &members {
        assert!(member.has("before").await);
    }
    let beside = (old + 1) % 5;
    let majority: Vec<&Member> = (2..5).map(|distance| &members[(old + distance) % 5]).collect();
    partition.isolate(&[old, beside]);
    // Linearizable reads are sent to these two members before, during and after the election of the
    // next leader.
    let deposed = [&members[old], &members[beside]];
    let read = |member: &Member| {
        let node = member.node.clone();
        async move { tokio::time::timeout(Duration::from_millis(100), node.read_barrier()).await }
    };
    let is_elected = || majority.iter().any(|member| member.node.status().is_leader);
    let electing = async {
        while !is_elected() {
            for member in deposed {
                let _too_late_or_not = read(member).await;
            }
        }
    };
    let (waited, ()) = tokio::join!(majority[0].barrier(), electing);
    assert!(waited.is_ok(), "a read waits for the next leader: {waited:?}");
    put_until_accepted(majority[0], "after").await;
    for _ in 0..20 {
        for member in deposed {
            let barrier = read(member).await;
            assert!(!matches!(barrier, Ok(Ok(_))), "a stale read: {barrier:?}");
        }
    }
    for member in &majority {
        assert!(member.has("after").await);
    }
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_loss_of_the_leader_loses_nothing() {
    let test_cluster = TestCluster::new();
    let mut members = test_cluster.start(&["a", "b", "c"]).await;
    for round in 0..3 {
        put_until_accepted(&members[round % members.len()], &format!("before/{round}")).await;
        let gone = members.remove(leader(&members).await);
        let (config, address) = gone.stop().await;
        put_until_accepted(&members[0], &format!("during/{round}")).await;
        assert!(members[1].has(&format!("before/{round}")).await);
        let listener = TcpListener::bind(address).await.expect("the port is free again");
        let back = Member::start(config, listener).await;
        ready(&back).await;
        assert!(back.has(&format!("during/{round}")).await);
        members.push(back);
    }
    for member in members {
        member.stop().await;
    }
}

/// Clients of a follower must get `NoSpace` when the leader's disk is full. If they got a retryable
/// error instead, they would not free any space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_follower_learn_that_the_leaders_disk_is_full() {
    let test_cluster = TestCluster::new();
    let names = ["a", "b"];
    let disks = names.map(|_| SimDisk::new());
    let on_its_disk = |config: &mut NodeConfig| {
        let index = names.iter().position(|name| *name == config.name).expect("it is listed");
        let completion_hook: CompletionHook = Arc::new(|_: &Log, done: DoneCallback| done);
        config.simulated =
            Some(Simulated { disk: Arc::new(disks[index].clone()), completion_hook });
        // A few puts fill a segment.
        config.log_segment_bytes = 1 << 20;
        config.max_request_bytes = 200_000;
    };
    let members = test_cluster.start_with(&names, on_its_disk).await;
    let large = "k".repeat(100_000);
    let refusal = async {
        loop {
            // On a busy machine, another member may have become leader.
            let full = leader(&members).await;
            for (index, disk) in disks.iter().enumerate() {
                disk.set_faults(Faults { full: index == full, ..Faults::default() });
            }
            let put = members[1 - full].put(&large).await;
            if let Err(error @ (Error::NoSpace | Error::TooManyRequests)) = put {
                return error;
            }
        }
    };
    let refusal = tokio::time::timeout(Duration::from_secs(30), refusal).await;
    assert_eq!(refusal.expect("refused within 30 s"), Error::NoSpace);
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_moves_on_request() {
    let test_cluster = TestCluster::steady();
    let members = test_cluster.start(&["a", "b", "c"]).await;
    let old = leader(&members).await;
    let target = (old + 1) % 3;
    assert_eq!(members[target].node.move_leader(1).await, Err(Error::NotLeader));
    assert_eq!(members[old].node.move_leader(1).await, Err(Error::BadLeaderTransferee));
    members[old].node.move_leader(members[target].id()).await.expect("it moves");
    eventually(|| members[target].node.status().is_leader.then_some(())).await;
    members[old].put("after").await.expect("forwarded to the new leader");
    for member in members {
        member.stop().await;
    }
}

/// Simultaneous requests must not exceed `--max-learners`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learners_that_are_added_at_once_are_counted() {
    let test_cluster = TestCluster::steady();
    let members = test_cluster.start(&["a", "b", "c"]).await;
    let mut adding = tokio::task::JoinSet::new();
    for number in 0..9 {
        let node = members[number % 3].node.clone();
        let peer_urls = vec![format!("http://127.0.0.1:{}", 1 + number)];
        let add = MemberChange::Add { peer_urls, is_learner: true };
        adding.spawn(async move { node.change_members(add).await });
    }
    let answers = adding.join_all().await;
    assert_eq!(answers.iter().filter(|answer| answer.is_ok()).count(), 1, "{answers:?}");
    let mut refusals = answers.iter().filter_map(|answer| answer.as_ref().err());
    let refused = ProposeError::NotProposed(Error::TooManyLearners);
    assert!(refusals.all(|error| *error == refused), "{answers:?}");
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_come_and_go() {
    let test_cluster = TestCluster::steady();
    let mut members = test_cluster.start(&["a", "b", "c"]).await;
    members[0].put("old").await.expect("put");
    let (listener, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: true };
    let id = members[1].node.change_members(add).await.expect("added");
    let again = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: false };
    let refused = |reason| Err(ProposeError::NotProposed(reason));
    assert_eq!(members[2].node.change_members(again).await, refused(Error::PeerUrlExists));
    assert_eq!(
        members[0].node.change_members(MemberChange::Promote(7)).await,
        refused(Error::MemberNotFound)
    );

    let mut cluster: Vec<(String, Vec<String>)> = members[0].config.initial_cluster.clone();
    cluster.push(("d".to_owned(), vec![url]));
    let joining = NodeConfig { initial_state_existing: true, ..test_cluster.config("d", &cluster) };
    let joined = Member::start(joining, listener).await;
    assert_eq!(joined.id(), id);
    ready(&joined).await;
    joined.publish().await;
    assert!(joined.has("old").await);
    assert!(joined.node.status().is_learner);
    let promoting = async {
        while let Err(error) = members[0].node.change_members(MemberChange::Promote(id)).await {
            assert_eq!(error, ProposeError::NotProposed(Error::LearnerNotReady));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), promoting).await.expect("within 30 s");
    let is_voter = || !joined.reader.members().iter().any(|member| member.is_learner);
    eventually(|| is_voter().then_some(())).await;
    let named = joined.reader.members().into_iter().find(|member| member.id == id);
    assert_eq!(named.expect("it is listed").name, "d", "a change keeps what was published");
    members.push(joined);

    // The leader itself is removed.
    let gone = members.remove(leader(&members).await);
    let gone_id = gone.id();
    let told = gone.node.removed();
    members[0].node.change_members(MemberChange::Remove(gone_id)).await.expect("removed");
    let mut waiting = told.clone();
    let noticing = waiting.wait_for(|removed| *removed);
    tokio::time::timeout(Duration::from_secs(30), noticing).await.expect("told").expect("open");
    let (config, address) = gone.stop().await;
    put_until_accepted(&members[0], "after").await;
    for member in &members {
        assert!(member.has("after").await);
        assert_eq!(member.reader.members().len(), 3);
    }
    // A removed member cannot rejoin: after a restart, it learns again that it was removed.
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let back = Member::start(config, listener).await;
    let mut told = back.node.removed();
    let noticing = told.wait_for(|removed| *removed);
    tokio::time::timeout(Duration::from_secs(30), noticing).await.expect("told").expect("open");
    back.stop().await;
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_voter_gets_its_vote_by_itself() {
    let test_cluster = TestCluster::steady();
    let members = test_cluster.start(&["a"]).await;
    for number in 0..50 {
        members[0].put(&format!("key{number}")).await.expect("put");
    }
    let (listener, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: false };
    let id = members[0].node.change_members(add).await.expect("added");
    // The new member has not started, so it must not count towards the quorum yet.
    members[0].put("meanwhile").await.expect("one member still is a quorum");
    let mut cluster = members[0].config.initial_cluster.clone();
    cluster.push(("b".to_owned(), vec![url]));
    let joining = NodeConfig { initial_state_existing: true, ..test_cluster.config("b", &cluster) };
    let joined = Member::start(joining, listener).await;
    // The member was added as a voter, so it must not report itself as a learner, even before it
    // gets its vote. As a learner, it would refuse most client requests.
    let told = joined.node.clone();
    let promoted = || {
        assert!(!told.status().is_learner, "it says to be a learner");
        members[0].node.voters().contains(&id).then_some(())
    };
    eventually(promoted).await;
    ready(&joined).await;
    assert!(joined.has("meanwhile").await);
    joined.put("both").await.expect("both agree");
    joined.stop().await;
    let alone = tokio::time::timeout(Duration::from_secs(1), members[0].put("alone")).await;
    assert!(alone.is_err(), "one of two voters is no quorum");
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_survivor_goes_on_if_told_to() {
    let test_cluster = TestCluster::steady();
    let mut members = test_cluster.start(&["a", "b", "c"]).await;
    members[0].put("key").await.expect("put");
    assert!(members[1].has("key").await);
    let (config, address) = members.remove(1).stop().await;
    for member in members {
        member.stop().await;
    }
    let forced = NodeConfig { force_new_cluster: true, ..config.clone() };
    for config in [forced.clone(), forced, config] {
        let listener = TcpListener::bind(address).await.expect("the port is free again");
        let alone = Member::start(config, listener).await;
        ready(&alone).await;
        assert!(alone.has("key").await);
        alone.put("after").await.expect("one member is a quorum");
        assert_eq!(alone.reader.members().len(), 1);
        assert_eq!(alone.reader.removed_members().len(), 2);
        alone.stop().await;
    }
}

/// Starts a member with an emptied data directory and returns the error. Tries several times,
/// because the other members may not answer in time if the machine stalls.
async fn refusal(config: &NodeConfig) -> String {
    for _ in 0..5 {
        std::fs::remove_dir_all(&config.data_dir).expect("empty it");
        match kelson_member::start(config.clone()).await {
            Ok((node, ..)) => node.shutdown().await,
            Err(StartError::NoClusterInfo(_)) => {}
            Err(refusal) => return refusal.to_string(),
        }
    }
    panic!("nobody refuses it")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_emptied_member_is_refused() {
    let test_cluster = TestCluster::new();
    let mut members = test_cluster.start(&["a", "b", "c"]).await;
    put_until_accepted(&members[0], "key").await;
    let (config, address) = members.remove(2).stop().await;
    for initial_state_existing in [false, true] {
        let again = refusal(&NodeConfig { initial_state_existing, ..config.clone() }).await;
        assert!(again.contains("has already been bootstrapped"), "{again}");
    }

    // If no other member is running, the emptied member can start, but it must not vote.
    let others: Vec<_> = std::mem::take(&mut members);
    let mut stopped = Vec::new();
    for member in others {
        stopped.push(member.stop().await);
    }
    std::fs::remove_dir_all(test_cluster.data_dir("c")).expect("empty it");
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let blank = Member::start(config, listener).await;
    let (config, address) = stopped.remove(0);
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let whole = Member::start(config, listener).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(whole.node.status().leader, None, "one whole and one blank member are no quorum");
    assert_eq!(blank.node.status().leader, None);
    let (config, address) = stopped.remove(0);
    let listener = TcpListener::bind(address).await.expect("the port is free again");
    let second = Member::start(config, listener).await;
    ready(&whole).await;
    assert!(second.has("key").await);
    let by_id: BTreeMap<u64, String> =
        whole.reader.members().into_iter().map(|member| (member.id, member.name)).collect();
    assert_eq!(by_id.len(), 3);
    for member in [blank, whole, second] {
        member.stop().await;
    }
}

mod slow {
    use super::*;

    /// openraft keeps a removed leader in its role for a short time, and panics if that leader then
    /// changes the membership.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_removed_leader_leaves_a_further_change_to_the_next() {
        let (_listener, url) = bind().await;
        for kind in ["add", "update", "remove"] {
            let test_cluster = TestCluster::new();
            let mut members = test_cluster.start(&["a", "b", "c"]).await;
            let gone = members.remove(leader(&members).await);
            let id = members[1].id();
            let peer_urls = vec![url.clone()];
            let change = match kind {
                "add" => MemberChange::Add { peer_urls, is_learner: true },
                "update" => {
                    let row = gone.reader.members().into_iter().find(|row| row.id == id);
                    let peer_urls = [row.expect("it is listed").peer_ur_ls, peer_urls].concat();
                    MemberChange::Update { id, peer_urls }
                }
                _ => MemberChange::Remove(id),
            };
            gone.node.change_members(MemberChange::Remove(gone.id())).await.expect("removed");
            // The other members refuse requests from a removed member, so the change can only time
            // out.
            let late = gone.node.change_members(change.clone());
            let late = tokio::time::timeout(Duration::from_secs(1), late).await;
            assert!(!matches!(late, Ok(Ok(_))), "{kind}: a removed member has made a change");
            gone.stop().await;
            members[0].node.change_members(change).await.expect("the next leader makes the change");
            for member in members {
                member.stop().await;
            }
        }
    }
}
