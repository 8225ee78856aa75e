//! Tests of admission and batching, without a running consensus.

use kelson_api::etcdserverpb::PutRequest;
use kelson_storage::Identity;
use kelson_storage::log::LogOptions;
use tempfile::TempDir;

use super::queue::{BATCH_BYTES, BATCH_COMMANDS};
use super::*;
use crate::core::ids::{MemberId, Term};

const FLOOD: Flow = Flow { client: 1, connection: 1 };
const MODEST: Flow = Flow { client: 1, connection: 2 };

/// A proposer without consensus: queued commands stay queued.
struct Rig {
    proposer: Arc<Proposer>,
    log: Log,
    _dir: TempDir,
    _status: watch::Sender<Status>,
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.log.shutdown();
    }
}

fn rig(timeout: Duration) -> Rig {
    let dir = tempfile::tempdir().expect("make a directory");
    let opened = Log::open(LogOptions::new(dir.path().join("wal"), [1; 16]));
    let log = opened.expect("open a new log").log;
    let progress =
        Arc::new(Progress::new(MemberId(1), Term(0), Default::default(), Default::default()));
    let (_status, status) =
        watch::channel(Status::initial(Identity { cluster_id: 2, member_id: 1 }, 0));
    let limits = ProposerLimits { max_request_bytes: 1_000_000, timeout };
    let proposer = Proposer::new(
        1,
        limits,
        |_, _| Err(Error::NotCapable),
        Arc::default(),
        progress,
        log.clone(),
        status,
    );
    Rig { proposer, log, _dir: dir, _status }
}

/// Request ids must not depend on the clock, because a member may start twice within a second.
#[test]
fn a_second_start_takes_other_request_ids_whatever_the_clock_shows() {
    let starts = [first_request_id(), first_request_id()];
    // The two ids are further apart than the number of requests in one run.
    assert!(starts[0].abs_diff(starts[1]) > 1_000_000_000_000, "{starts:?}");
}

fn put(value_bytes: usize) -> Op {
    Op::Put(PutRequest { value: vec![0; value_bytes].into(), ..PutRequest::default() })
}

fn queued_put(request_id: u64, value_bytes: usize) -> QueuedCommand {
    let command = Command { request_id, origin: 1, auth_info: None, op: Some(put(value_bytes)) };
    let bytes = command.encoded_len();
    QueuedCommand { command, bytes, apply_cost: 0 }
}

impl Rig {
    /// Queues a command whose caller waits as long as the returned receiver exists.
    fn enqueue(
        &self,
        id: u64,
        bytes: usize,
        flow: Flow,
    ) -> tokio::sync::oneshot::Receiver<ProposalResult> {
        let deadline = Instant::now() + Duration::from_secs(3600);
        let receiver = self.proposer.waiters.add(id, deadline, 0);
        self.proposer.enqueue(flow, queued_put(id, bytes)).expect("there is room");
        receiver
    }

    fn next_ids(&self) -> Vec<u64> {
        let batch = self.proposer.next_batch().unwrap_or_default();
        batch.iter().map(|queued| queued.command.request_id).collect()
    }
}

#[tokio::test]
async fn full_queues_turn_callers_away() {
    let rig = rig(Duration::from_secs(60));
    let enqueue = |flow| rig.proposer.enqueue(flow, queued_put(0, 0));
    (0..QUEUE.common).for_each(|_| enqueue(FLOOD).expect("below the bound"));
    assert_eq!(enqueue(FLOOD), Err(Error::TooManyRequests));
    enqueue(MODEST).expect("the reserve has room for another connection");
    // No caller waits for these commands, so none is proposed and their bytes are released.
    assert!(rig.next_ids().is_empty());
    assert_eq!(rig.proposer.bytes_in_flight.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_long_apply_gap_stops_clients_before_housekeeping() {
    let rig = rig(Duration::from_secs(60));
    rig.proposer.progress.set_committed(APPLY_GAP);
    assert_eq!(rig.proposer.admit(1, false), Ok(()));
    rig.proposer.progress.set_committed(APPLY_GAP + 1);
    assert_eq!(rig.proposer.admit(1, false), Err(Error::TooManyRequests));
    assert_eq!(rig.proposer.admit(1, true), Ok(()));
    rig.proposer.progress.set_committed(2 * APPLY_GAP + 1);
    assert_eq!(rig.proposer.admit(1, true), Err(Error::TooManyRequests));
}

#[tokio::test]
async fn bytes_in_flight_are_bounded() {
    let rig = rig(Duration::from_secs(60));
    let enqueue = |flow| rig.proposer.enqueue(flow, queued_put(0, 1 << 20));
    let accepted = std::iter::from_fn(|| enqueue(FLOOD).ok()).count();
    assert_eq!(accepted, 255);
    enqueue(MODEST).expect("the reserve has room for another connection");
    assert_eq!(rig.proposer.admit(1_000_001, false), Err(Error::RequestTooLarge));
}

#[tokio::test]
async fn batches_take_each_connection_in_turn_and_end_at_their_bounds() {
    let rig = rig(Duration::from_secs(60));
    let mut callers = Vec::new();
    let round = 5000..5000 + (ENTRIES_IN_FLIGHT * BATCH_COMMANDS) as u64;
    for id in round.clone().chain(0..300) {
        callers.push(rig.enqueue(id, 1, FLOOD));
    }
    callers.push(rig.enqueue(1000, 1, MODEST));
    // What one round can carry keeps its order of arrival.
    assert!((0..ENTRIES_IN_FLIGHT).flat_map(|_| rig.next_ids()).eq(round));
    let first = rig.next_ids();
    // Within an entry, the commands of a connection stand together.
    assert_eq!(first, Vec::from_iter((0..BATCH_COMMANDS as u64 - 1).chain([1000])));
    assert_eq!(rig.next_ids(), (255..300).collect::<Vec<u64>>());
    // A command larger than the batch limit gets its own batch.
    for (id, bytes) in [(1, 10), (2, BATCH_BYTES + 1), (3, 10)] {
        callers.push(rig.enqueue(2000 + id, bytes, FLOOD));
    }
    assert_eq!([rig.next_ids(), rig.next_ids(), rig.next_ids()], [[2001], [2002], [2003]]);
    assert!(rig.proposer.next_batch().is_none());
}

#[tokio::test]
async fn a_queued_command_dies_with_its_caller() {
    let rig = rig(Duration::from_secs(60));
    let mut leaving = Box::pin(rig.proposer.propose(Source::default(), put(1)));
    assert!(futures::poll!(&mut leaving).is_pending());
    let _staying = rig.enqueue(7, 1, FLOOD);
    drop(leaving);
    assert_eq!(rig.next_ids(), [7]);
}

#[tokio::test]
async fn without_a_leader_a_proposal_is_surely_not_accepted() {
    let rig = rig(Duration::ZERO);
    let expiring = tokio::spawn(rig.proposer.clone().expire());
    let outcome = rig.proposer.propose(Source::default(), put(1)).await;
    let expired = ProposeError::NotProposed(Error::ProposalNotAccepted);
    assert_eq!(outcome.expect_err("nobody leads"), expired);
    assert!(rig.proposer.next_batch().is_none(), "and is not proposed later");
    rig.proposer.close();
    expiring.await.expect("ends after close");
    let outcome = rig.proposer.propose(Source::default(), put(1)).await;
    assert_eq!(outcome.expect_err("closed"), ProposeError::NotProposed(Error::Stopped));
}

#[tokio::test]
async fn refused_entries_go_first() {
    let rig = rig(Duration::from_secs(60));
    let _callers: Vec<_> = (1..=3).map(|id| rig.enqueue(id, 1, FLOOD)).collect();
    let batch = |batch: Vec<QueuedCommand>| Batch {
        commands: batch.into_iter().map(|queued| queued.command).collect(),
    };
    let taken = batch(rig.proposer.next_batch().expect("three wait"));
    let _late = rig.enqueue(4, 1, FLOOD);
    rig.proposer.requeue(taken);
    let again = rig.proposer.next_batch().expect("they came back");
    let ids: Vec<u64> = again.iter().map(|queued| queued.command.request_id).collect();
    assert_eq!(ids, [1, 2, 3, 4]);
}
