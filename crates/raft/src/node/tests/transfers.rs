//! Tests snapshot transfers that are slow or overlap with a leader change. The tests act as the
//! sender.

use futures::channel::mpsc;
use kelson_api::etcdserverpb::DeleteRangeRequest;
use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::snapshot_part::Part;
use kelson_api::peer::{SnapshotHeader, SnapshotPart, TransferPosition};
use openraft::raft::AppendEntriesRequest;
use tonic::Code;

use super::*;
use crate::core::wire;

/// A test timeout that is shorter than every timeout that ends a stalled transfer.
const WITHIN: Duration = Duration::from_secs(20);

/// A leader, and a new member that needs a snapshot from it. The new member listens at an address
/// that only the test uses.
struct Pair {
    leader: Node,
    joined: Node,
    url: String,
    chunks: Vec<Bytes>,
    header: SnapshotHeader,
    dir: tempfile::TempDir,
}

impl Pair {
    /// Starts both members. Also returns the listener at the new member's advertised URL, which the
    /// leader connects to and which is not served yet.
    async fn start() -> (Self, tokio::net::TcpListener) {
        let dir = tempfile::tempdir().expect("make a directory");
        let (leader, reader, first) = start_first_member(dir.path(), SHORT_RETENTION).await;
        write_until_purged(&leader).await;
        let (_, second, listener) = add_second_member(&leader, &first, dir.path()).await;
        let (joined, _) = start_second_member(second).await;
        let (side, url) = bind().await;
        serve(&joined, side);
        let mut state = reader.transfer().expect("a state to send");
        let header = snapshot::header(&state, &vote(&leader, 0), 0).expect("a header");
        let chunks = std::iter::from_fn(|| state.next_chunk().expect("readable")).collect();
        (Self { leader, joined, url, chunks, header, dir }, listener)
    }

    /// Sends the given chunks of a transfer. The request stream stays open until the returned
    /// sender is dropped.
    fn send(
        &self,
        vote: &Vote,
        id: u64,
        chunks: std::ops::Range<usize>,
    ) -> (mpsc::UnboundedSender<SnapshotPart>, JoinHandle<Result<Vote, tonic::Status>>) {
        let header = SnapshotHeader {
            leader: Some(wire::encode_vote(vote)),
            position: Some(TransferPosition { id, chunk: chunks.start as u64 }),
            ..self.header.clone()
        };
        let (parts, stream) = mpsc::unbounded();
        let chunks = self.chunks[chunks].iter().cloned().map(Part::Chunk);
        for part in std::iter::once(Part::Header(header)).chain(chunks) {
            parts.unbounded_send(SnapshotPart { part: Some(part) }).expect("it is open");
        }
        let Inner { identity, storage_uuid, progress, .. } = &*self.leader.inner;
        let to = self.joined.inner.member_id;
        let reader = self.joined.reader().clone();
        let credentials = Credentials::new(*identity, *storage_uuid, to, reader, progress.clone());
        let endpoint = tonic::transport::Endpoint::from_shared(self.url.clone()).expect("a URL");
        let mut client = PeerClient::with_interceptor(endpoint.connect_lazy(), credentials);
        let call = async move {
            wire::decode_vote(client.snapshot(stream).await?.into_inner().vote.as_ref())
        };
        (parts, tokio::spawn(call))
    }

    /// Sends a transfer from chunk `first` to its end. Returns the vote of the receiver.
    async fn finish(&self, vote: &Vote, id: u64, first: usize) -> Result<Vote, tonic::Status> {
        let (parts, call) = self.send(vote, id, first..self.chunks.len());
        drop(parts);
        tokio::time::timeout(WITHIN, call).await.expect("in time").expect("no panic")
    }

    async fn wait_for_files_of_a_transfer(&self) {
        let state_dir = self.dir.path().join("b/member/state");
        let generations = || {
            let names = std::fs::read_dir(&state_dir).expect("a state");
            names.filter(|name| name.as_ref().is_ok_and(|name| name.path().is_dir())).count()
        };
        wait_until(&|| generations() == 2).await.expect("a second generation");
    }

    /// Stops both members, and returns the number of keys that the new member has.
    async fn stop(self) -> i64 {
        let keys = count(self.joined.reader());
        self.joined.shutdown().await;
        self.leader.shutdown().await;
        keys
    }
}

/// Returns the vote of a leader whose term is `later` terms after the current one.
fn vote(leader: &Node, later: u64) -> Vote {
    Vote::new_committed(leader.status().term + later, leader.inner.member_id)
}

/// A sender that loses power leaves its transfer open. The open transfer must not block the next
/// leader's snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newer_transfer_ends_the_one_before() {
    let (pair, listener) = Pair::start().await;
    let (_open, stalled) = pair.send(&vote(&pair.leader, 0), 0, 0..1);
    pair.wait_for_files_of_a_transfer().await;
    serve(&pair.joined, listener);
    tokio::time::timeout(WITHIN, pair.joined.ready()).await.expect("in time").expect("ready");
    let refusal = stalled.await.expect("no panic").expect_err("it has ended");
    assert_eq!(refusal.code(), Code::Aborted, "{refusal}");
    assert_eq!(pair.stop().await, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deposed_leader_does_not_keep_a_transfer_from_going_on() {
    let (pair, _unserved) = Pair::start().await;
    let [deposed, successor] = [0, 1].map(|later| vote(&pair.leader, later));
    let (_open, _silent) = pair.send(&successor, 1, 0..1);
    let position = || pair.joined.inner.transfers.incoming_position();
    let lacked = Some(TransferPosition { id: 1, chunk: 1 });
    wait_until(&|| position() == lacked).await.expect("the first chunk is taken");
    let refusal = pair.finish(&deposed, 2, 0).await.expect_err("a later leader sends");
    assert_eq!(refusal.code(), Code::Aborted, "{refusal}");
    assert_eq!(pair.finish(&successor, 1, 1).await.expect("it goes on"), successor);
    assert_eq!(pair.stop().await, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_state_of_a_deposed_leader_makes_way_for_its_successor() {
    let (pair, _unserved) = Pair::start().await;
    let [deposed, vote] = [0, 1].map(|later| vote(&pair.leader, later));
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let answer = pair.joined.inner.raft.append_entries(heartbeat).await.expect("it runs");
    answer.expect("it follows");
    assert_eq!(pair.finish(&deposed, 1, 0).await.expect("an answer"), vote);
    assert_eq!(count(pair.joined.reader()), 0);
    assert_eq!(pair.finish(&vote, 2, 0).await.expect("it is installed"), vote);
    assert_eq!(pair.stop().await, 300);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_transfer_keeps_the_log_only_up_to_a_bound() {
    let dir = tempfile::tempdir().expect("make a directory");
    let retention = Retention { transfer_bytes: 1, ..SHORT_RETENTION };
    let (node, _, _) = start_first_member(dir.path(), retention).await;
    let sent = node.reader().applied().index;
    let _transfer = node.inner.transfers.keep_log_after(sent);
    // Deleting a missing key makes the log grow, but not the state.
    let key = Bytes::from(vec![b'k'; 10_000]);
    for _ in 0..100 {
        let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
        node.propose(Op::DeleteRange(delete)).await.expect("a deletion");
    }
    wait_until(&|| node.log().first_index() > sent + 50).await.expect("the log is purged");
    node.shutdown().await;
}
