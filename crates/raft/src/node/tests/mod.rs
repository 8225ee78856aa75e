//! Tests of a whole member that need access to its internals, such as a short log or a forced
//! abort.

mod start;
mod transfers;

use bytes::Bytes;
use kelson_api::command::command::Op;
use kelson_api::command::{MemberPublish, MembersChange};
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use tonic::metadata::MetadataMap;
use tonic::service::Interceptor as _;

use self::start::{start, start_keeping};
use super::*;
use crate::Credentials;
use crate::MemberChange;
use crate::core::propose_error::ProposeError;
use crate::core::types::Vote;
use crate::snapshot;

/// Settings with a request timeout of 21 seconds and an election timeout so long that the leader
/// does not change even if the machine stalls.
fn steady(data_dir: impl Into<std::path::PathBuf>) -> NodeConfig {
    NodeConfig { election_timeout: Duration::from_secs(8), ..NodeConfig::with_defaults(data_dir) }
}

/// If the voters are not cached, the member first reads them from openraft, and then confirms its
/// leadership in a read index round. In this test the member is the sole voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn barriers_by_rounds() {
    let dir = tempfile::tempdir().expect("make a directory");
    let config = steady(dir.path().join("data"));
    let (node, reader) = start(config).await.expect("first start");
    let put = PutRequest { key: "key".into(), ..PutRequest::default() };
    node.propose(Op::Put(put)).await.expect("proposed").result.expect("a put");
    let progress = &node.inner.progress;
    assert!(progress.sole_voter_read_index().is_some());
    // From here to the first read the member may report no leader, so a write could time out.
    progress.forget_membership(0);
    assert!(progress.sole_voter_read_index().is_none());
    let waiting: Vec<_> = (0..100)
        .map(|_| {
            let node = node.clone();
            tokio::spawn(async move { node.read_barrier().await })
        })
        .collect();
    for barrier in waiting {
        let index = barrier.await.expect("no reader panics").expect("confirmed");
        assert!(index <= reader.applied().index && index >= 3, "{index}");
    }
    assert!(progress.sole_voter_read_index().is_some());
    let other = node.clone();
    progress.forget_membership(0);
    node.shutdown().await;
    assert_eq!(other.read_barrier().await, Err(Error::Stopped));
}

/// The environment variable that passes the data directory to the child process of the test below.
const ABORTING: &str = "KELSON_TEST_ABORTING";

/// When consensus ends by itself, the process aborts. The test observes this in a child process.
#[test]
fn the_process_ends_with_consensus() {
    use std::os::unix::process::ExitStatusExt;
    if let Ok(dir) = std::env::var(ABORTING) {
        return end_consensus(dir.as_ref());
    }
    let dir = tempfile::tempdir().expect("make a directory");
    let binary = std::env::current_exe().expect("a test knows its program");
    let child = std::process::Command::new(binary)
        .args(["--exact", "node::tests::the_process_ends_with_consensus"])
        .env(ABORTING, dir.path())
        .output()
        .expect("run the child");
    assert_eq!(child.status.signal(), Some(6), "not aborted: {child:?}");
    // Acknowledged writes survive.
    let runtime = tokio::runtime::Runtime::new().expect("make a runtime");
    runtime.block_on(async {
        let config = steady(dir.path());
        let (node, reader) = start(config).await.expect("restart");
        assert_eq!(reader.revision(), 2);
        node.shutdown().await;
    });
}

fn end_consensus(dir: &std::path::Path) {
    let runtime = tokio::runtime::Runtime::new().expect("make a runtime");
    runtime.block_on(async {
        let (node, _) = start(steady(dir)).await.expect("start");
        let put = PutRequest { key: "key".into(), ..PutRequest::default() };
        node.propose(Op::Put(put)).await.expect("proposed").result.expect("a put");
        node.inner.raft.shutdown().await.expect("consensus ends");
        tokio::time::sleep(Duration::from_secs(60)).await;
    });
}

/// Serves a member to its peers until the test ends.
fn serve(node: &Node, listener: tokio::net::TcpListener) {
    let server = tonic::transport::Server::builder().add_routes(node.peer_routes());
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
    tokio::spawn(server.serve_with_incoming(incoming));
}

async fn bind() -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    (listener, url)
}

/// Starts the first member of a cluster below a directory and serves it to the others.
async fn start_first_member(
    dir: &std::path::Path,
    retention: Retention,
) -> (Node, Reader, NodeConfig) {
    let (listener, url) = bind().await;
    let config = NodeConfig {
        initial_cluster: vec![("default".into(), vec![url.clone()])],
        advertise_peer_urls: vec![url],
        ..steady(dir.join("a"))
    };
    let started = start_keeping(config.clone(), retention).await;
    let (node, reader) = started.expect("first start");
    serve(&node, listener);
    (node, reader, config)
}

/// Adds a second member without starting it. Returns its id, settings and listener.
async fn add_second_member(
    node: &Node,
    first: &NodeConfig,
    dir: &std::path::Path,
) -> (u64, NodeConfig, tokio::net::TcpListener) {
    let (listener, url) = bind().await;
    let add = MemberChange::Add { peer_urls: vec![url.clone()], is_learner: false };
    let id = node.change_members(add).await.expect("added");
    let mut cluster = first.initial_cluster.clone();
    cluster.push(("b".into(), vec![url.clone()]));
    let config = NodeConfig {
        name: "b".into(),
        initial_cluster: cluster,
        advertise_peer_urls: vec![url],
        initial_state_existing: true,
        ..steady(dir.join("b"))
    };
    (id, config, listener)
}

/// Starts the second member, with retries: a joining member gives up after two seconds without a
/// response, and the machine may stall that long.
async fn start_second_member(config: NodeConfig) -> (Node, Reader) {
    let mut started = start(config.clone()).await;
    for _ in 0..4 {
        if started.as_ref().is_err_and(|error| error.starts_with("cannot fetch cluster info")) {
            started = start(config.clone()).await;
        }
    }
    started.expect("join")
}

/// Keeps almost no log, so that a member that joins later needs a snapshot.
const SHORT_RETENTION: Retention = Retention {
    check_interval: Duration::from_millis(20),
    keep_bytes: 1,
    keep_bytes_max: u64::MAX,
    catch_up_entries: 20,
    transfer_bytes: u64::MAX,
};

async fn put(node: &Node, key: impl Into<Bytes>) {
    let put = PutRequest {
        key: key.into(),
        // Large, because the purge policy tracks the size of the log in steps of one megabyte.
        value: vec![0; 20_000].into(),
        ..PutRequest::default()
    };
    node.propose(Op::Put(put)).await.expect("proposed").result.expect("a put");
}

/// Writes until the first entries have been purged from the log.
async fn write_until_purged(node: &Node) {
    for i in 0..300 {
        put(node, format!("key{i}")).await;
    }
    wait_until(&|| node.log().first_index() >= 100).await.expect("the log is purged");
}

async fn wait_until(is_so: &dyn Fn() -> bool) -> Result<(), tokio::time::error::Elapsed> {
    let waiting = async {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), waiting).await
}

fn count(reader: &Reader) -> i64 {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    reader.range(&request).expect("reads the newest revision").0.count
}

/// A new member receives a snapshot of what the log no longer contains, follows the log after it,
/// and can restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_brings_a_new_member() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, reader, first) = start_first_member(dir.path(), SHORT_RETENTION).await;
    write_until_purged(&node).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    let (joined, copy) = start_second_member(second.clone()).await;
    serve(&joined, listener);
    let within = Duration::from_secs(60);
    tokio::time::timeout(within, joined.ready()).await.expect("in time").expect("ready");
    assert_eq!((count(&copy), copy.revision()), (300, 301));
    assert!(joined.log().first_index() > 100, "its log begins behind the snapshot");
    wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
    wait_until(&|| node.inner.membership_changer.unfinished_change().is_none())
        .await
        .expect("the vote is in force");
    put(&node, "both").await;
    let hash = |reader: &Reader| reader.hash_kv(0).expect("hashes").hash;
    tokio::time::timeout(within, joined.ready()).await.expect("in time").expect("ready");
    assert_eq!(hash(&reader), hash(&copy));
    assert_eq!(copy.chain_at(copy.applied().index), reader.chain_at(copy.applied().index));
    joined.shutdown().await;

    let (again, copy) = start(second).await.expect("restart");
    assert_eq!(count(&copy), 301);
    again.shutdown().await;
    node.shutdown().await;
}

/// Once a member has joined a cluster, it ignores flags that would bootstrap a new cluster, even
/// before a leader contacts it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_joining_member_restarts_with_the_flags_of_a_new_cluster() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, _, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    // The leader cannot reach the new member, because nothing serves the member's listener.
    let (joined, _) = start_second_member(second.clone()).await;
    joined.shutdown().await;

    let as_new = NodeConfig { initial_state_existing: false, ..second };
    let (joined, _) = start(as_new).await.expect("restart");
    serve(&joined, listener);
    wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
    joined.shutdown().await;
    node.shutdown().await;
}

/// A removal takes two entries. Here the request is dropped between them, as if the leader had
/// died.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removal_that_was_left_half_done_is_finished() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, reader, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    let (joined, _) = start_second_member(second).await;
    serve(&joined, listener);
    wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
    wait_until(&|| node.inner.membership_changer.unfinished_change().is_none())
        .await
        .expect("the vote is in force");

    let (_, request) = MemberChange::Remove(id).request();
    let mut changing = Box::pin(node.inner.membership_changer.change(request));
    while node.inner.membership_changer.unfinished_change().is_none() {
        // The change is polled only once per round, because even a short wait could complete both
        // entries.
        let step = futures::poll!(&mut changing);
        assert!(step.is_pending(), "it was done before it could be left");
        tokio::task::yield_now().await;
    }
    drop(changing);

    wait_until(&|| reader.members().iter().all(|row| row.id != id)).await.expect("its row goes");
    assert!(reader.removed_members().contains(&id));
    assert_eq!(node.voters(), [node.inner.member_id]);
    joined.shutdown().await;
    node.shutdown().await;
}

/// A follower requests its own removal. It receives no further entries after that, so it must not
/// wait for the entry that removes it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_can_ask_for_its_own_removal() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, reader, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    let (joined, _) = start_second_member(second).await;
    serve(&joined, listener);
    wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
    assert_eq!(joined.change_members(MemberChange::Remove(id)).await, Ok(id));
    assert!(reader.removed_members().contains(&id));
    joined.shutdown().await;
    node.shutdown().await;
}

/// Each membership change writes a whole row of the members table. Writing back a row that was read
/// before another change would undo that change. This could happen while a new leader had not
/// applied its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_row_takes_no_change_back() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, reader, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, _, _) = add_second_member(&node, &first, dir.path()).await;
    let members = &node.inner.membership_changer;
    let before = members.applied_membership_id().await.expect("it leads");
    let row = reader.members().into_iter().find(|row| row.id == id).expect("its row");
    let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
    let update = MemberChange::Update { id, peer_urls: peer_urls.clone() };
    node.change_members(update).await.expect("updated");

    let last = node.status().last_index;
    let step = openraft::ChangeMembers::AddVoterIds([id].into());
    let change = MembersChange { put: vec![row], remove: Vec::new() };
    let writing =
        tokio::time::timeout(Duration::from_secs(20), members.write(before, step, &change));
    assert_eq!(
        writing.await.expect("refused at once"),
        Err(ProposeError::NotProposed(Error::NotLeader))
    );
    assert_eq!(node.status().last_index, last, "nothing was appended");
    let row = reader.members().into_iter().find(|row| row.id == id).expect("its row");
    assert_eq!(row.peer_ur_ls, peer_urls);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_farewell_is_believed_of_members_only() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, reader, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    let (joined, _) = start_second_member(second).await;
    serve(&joined, listener);

    let own = node.inner.identity;
    let removal_notice = |from: Identity| {
        let mut credentials = Credentials::new(
            from,
            node.inner.storage_uuid,
            id,
            reader.clone(),
            node.inner.progress.clone(),
        );
        let named = credentials.call(tonic::Request::new(())).expect("never refuses");
        let mut metadata = Node::removal_notice(()).metadata().clone().into_headers();
        metadata.extend(named.metadata().clone().into_headers());
        joined.check_peer(&MetadataMap::from_headers(metadata))
    };
    let elsewhere = Identity { cluster_id: own.cluster_id + 1, ..own };
    assert!(removal_notice(elsewhere).is_err(), "of another cluster");
    assert!(!*joined.removed().borrow(), "nobody who may say so has said it");
    assert_eq!(removal_notice(own).ok(), Some(own.member_id));
    assert!(*joined.removed().borrow());
    joined.shutdown().await;
    node.shutdown().await;
}

/// If the data directory of a member is replaced right after the cluster is created, the leader may
/// open a stream to the member before the leader has applied the entry that records the id of the
/// former directory. Once that entry is applied, the member's answers must not count.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_stream_ends_when_the_directory_proves_to_be_another() {
    let dir = tempfile::tempdir().expect("make a directory");
    let (node, _, first) = start_first_member(dir.path(), Retention::keeping(5_000)).await;
    let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
    let (joined, copy) = start_second_member(second).await;
    serve(&joined, listener);
    wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
    put(&node, "both").await;

    let publish = MemberPublish {
        id,
        storage_uuid: Bytes::from_static(b"an earlier place"),
        ..MemberPublish::default()
    };
    node.propose(Op::MemberPublish(publish)).await.expect("the stream still works");
    let stray = PutRequest { key: "one".into(), ..PutRequest::default() };
    let written = tokio::time::timeout(Duration::from_secs(2), node.propose(Op::Put(stray))).await;
    assert!(!matches!(written, Ok(Ok(_))), "two voters, and one of them does not count");
    assert_eq!(count(&copy), 1);
    joined.shutdown().await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purged_log_restarts() {
    let dir = tempfile::tempdir().expect("make a directory");
    let config = steady(dir.path().join("data"));
    let (node, _) = start_keeping(config.clone(), SHORT_RETENTION).await.expect("first start");
    write_until_purged(&node).await;
    let kept = node.log().last_id().index - node.log().purged().index;
    assert!(kept >= 20, "{kept} entries are kept for slow members");
    node.shutdown().await;

    let (node, reader) = start(config).await.expect("restart");
    assert!(node.inner.progress.sole_voter_read_index().is_some());
    for i in 0..300 {
        let key = format!("key{i}").into();
        let request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
        let (response, _) = reader.range(&request).expect("reads the newest revision");
        assert_eq!(response.count, 1, "key{i}");
    }
    node.shutdown().await;
}

mod slow {
    use super::*;

    /// While writes continue, the latest checkpoint is always newer than the snapshot. The log must
    /// be purged up to the snapshot anyway.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_log_is_purged_while_writes_go_on() {
        let dir = tempfile::tempdir().expect("make a directory");
        let (node, _, _) = start_first_member(dir.path(), SHORT_RETENTION).await;
        let writing = async {
            loop {
                put(&node, "key").await;
            }
        };
        let is_purged = || node.log().first_index() >= 1_000;
        tokio::select! {
            purged = wait_until(&is_purged) => purged.expect("writes never pause"),
            () = writing => {}
        }
        node.shutdown().await;
    }

    /// The log after a snapshot is kept from the time when the transfer is requested, not from when
    /// it starts. Otherwise, under continuous writes, the receiver would need another snapshot
    /// after each transfer.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_transfer_that_waited_is_followed_by_the_log() {
        let dir = tempfile::tempdir().expect("make a directory");
        // This retention policy keeps no log for slow members.
        let retention =
            Retention { check_interval: SHORT_RETENTION.check_interval, ..Retention::keeping(20) };
        let (node, _, first) = start_first_member(dir.path(), retention).await;
        write_until_purged(&node).await;
        let (id, second, listener) = add_second_member(&node, &first, dir.path()).await;
        let transfers = &node.inner.transfers;
        let send_slots = transfers.occupy_send_slots().await;
        let (joined, copy) = start_second_member(second).await;
        serve(&joined, listener);
        wait_until(&|| transfers.lowest_needed_index().is_some())
            .await
            .expect("it is to get the state");
        let asked = transfers.lowest_needed_index().expect("it waits");
        for _ in 0..200 {
            put(&node, "key").await;
        }
        let is_durable = || node.reader().durable_applied().borrow().index >= asked + 200;
        wait_until(&is_durable).await.expect("all that could go is in a checkpoint");
        // In this time, the purge task checks the log many times.
        tokio::time::sleep(Duration::from_secs(1)).await;
        drop(send_slots);

        wait_until(&|| node.voters().contains(&id)).await.expect("it gets its vote");
        put(&node, "both").await;
        let is_level = || copy.applied() == node.reader().applied();
        wait_until(&is_level).await.expect("it has all the log");
        let counters = node.inner.peers.take_counters();
        let sent: u64 = counters.iter().map(|(_, counters)| counters.snapshots_sent).sum();
        assert_eq!(sent, 1, "the log was there for the rest");
        joined.shutdown().await;
        node.shutdown().await;
    }
}
