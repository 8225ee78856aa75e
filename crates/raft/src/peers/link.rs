//! The connections to one other member, their counters, and how much of the log that member has
//! acknowledged. If its log later ends before that point, the member has lost data.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::select;
use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::{DescribeReply, DescribeRequest};
use parking_lot::Mutex;
use tonic::service::Routes;
use tonic::{Response, Status};

use crate::core::ids::{LogIndex, MemberId};
use crate::core::types::Vote;
use crate::peers::credentials::Credentials;
use crate::peers::route::AdapterRoutes;
use crate::peers::{MESSAGE_MAX, PeerChannel};

/// The connections to one member.
pub struct Link {
    pub(crate) id: u64,
    /// The connection for log entries and forwarded commands.
    bulk: PeerChannel,
    /// The connection for heartbeats, votes and read indexes.
    control: PeerChannel,
    /// The connection for snapshots.
    snapshot: PeerChannel,
    adapter: AdapterRoutes,
    /// The metadata that all three connections add to each RPC.
    pub(crate) credentials: Credentials,
    /// The time since which the member has responded to every RPC.
    active_since: Mutex<Option<Instant>>,
    /// The highest committed index that the member has acknowledged.
    acknowledged_committed: AtomicU64,
    /// The highest index, committed or not, that the member has acknowledged while this member was
    /// leader.
    matched: MatchIndex,
    /// The most severe kind of failure (`FAILED` or `REFUSED`) that was logged since the last
    /// successful RPC; 0 if none was.
    logged: AtomicU8,
    counters: Mutex<PeerCounters>,
    /// Whether the member's last reply on a heartbeat stream reported that it has no watchers.
    pub(crate) is_unwatched: AtomicBool,
    /// When the member last forwarded a write or a read to this member.
    last_request: Mutex<Option<Instant>>,
}

/// For this long after a member has forwarded a request, its clients are assumed to be waiting for
/// commits.
const REQUESTS_EXPECTED: Duration = Duration::from_secs(1);

const FAILED: u8 = 1;
const REFUSED: u8 = 2;

/// Maximum number of samples of each kind kept between two collections of metrics.
const SAMPLES: usize = 4096;

/// Counters for one other member since the start of this process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PeerCounters {
    /// Failed calls to the member.
    pub send_failures: u64,
    /// Snapshots that are being sent to the member.
    pub snapshots_sending: u64,
    /// Snapshots sent to the member successfully.
    pub snapshots_sent: u64,
    /// Snapshots that could not be sent to the member.
    pub snapshot_send_failures: u64,
    /// Snapshots that are being received from the member.
    pub snapshots_receiving: u64,
    /// Snapshots received from the member successfully.
    pub snapshots_received: u64,
    /// Snapshots from the member that could not be received.
    pub snapshot_receive_failures: u64,
    /// Round-trip times of heartbeats since the counters were last taken.
    pub round_trips: Vec<Duration>,
    /// Durations of sent snapshots since the counters were last taken.
    pub snapshot_send_times: Vec<Duration>,
    /// Durations of received snapshots since the counters were last taken.
    pub snapshot_receive_times: Vec<Duration>,
}

/// The highest index that a member has acknowledged, and the vote of the leader that received the
/// acknowledgment.
#[derive(Default)]
struct MatchIndex(Mutex<Option<(Vote, u64)>>);

impl MatchIndex {
    fn note(&self, vote: &Vote, index: u64) {
        let mut matched = self.0.lock();
        match &mut *matched {
            Some((known, highest)) if known == vote => *highest = (*highest).max(index),
            _ => *matched = Some((*vote, index)),
        }
    }

    /// Returns the highest index that the member has acknowledged to the leader with `vote`, if
    /// that index is at least `index`.
    fn acknowledged_at_least(&self, vote: &Vote, index: u64) -> Option<u64> {
        let matched = *self.0.lock();
        let (known, highest) = matched?;
        (known == *vote && index <= highest).then_some(highest)
    }
}

/// The direction of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// To the other member.
    Outgoing,
    /// From the other member.
    Incoming,
}

impl Link {
    /// Creates the link to member `id`. `open` is called once for each connection.
    pub(crate) fn new(
        id: u64,
        credentials: Credentials,
        adapter: AdapterRoutes,
        open: impl Fn() -> PeerChannel,
    ) -> Self {
        Self {
            id,
            bulk: open(),
            control: open(),
            snapshot: open(),
            adapter,
            credentials,
            active_since: Mutex::new(None),
            acknowledged_committed: AtomicU64::new(0),
            matched: MatchIndex::default(),
            logged: AtomicU8::new(0),
            counters: Mutex::default(),
            is_unwatched: AtomicBool::new(false),
            last_request: Mutex::new(None),
        }
    }

    pub(crate) fn note_request(&self) {
        *self.last_request.lock() = Some(Instant::now());
    }

    /// Whether a client of the member may be waiting for the next commit.
    pub(crate) fn awaits_commits(&self) -> bool {
        !self.is_unwatched.load(Ordering::Relaxed)
            || self.last_request.lock().is_some_and(|at| at.elapsed() < REQUESTS_EXPECTED)
    }

    /// Whether calls go to a member that runs etcd.
    pub fn is_etcd(&self) -> bool {
        self.adapter.read().is_some()
    }

    /// Sets the in-process services that receive all further RPCs to this member. With `None`, the
    /// RPCs go over the network.
    pub fn set_adapter(&self, routes: Option<Routes>) {
        *self.adapter.write() = routes;
    }

    pub fn bulk(&self) -> PeerClient<PeerChannel> {
        client_on(&self.bulk)
    }

    pub fn control(&self) -> PeerClient<PeerChannel> {
        client_on(&self.control)
    }

    /// Returns the channel for heartbeats, votes and read indexes; see [`Link::control`].
    pub(crate) fn control_channel(&self) -> PeerChannel {
        self.control.clone()
    }

    /// Asks the member for its view of the cluster; `None` if it does not answer within this time.
    pub async fn describe(&self, within: Duration) -> Option<DescribeReply> {
        let mut client = self.control();
        let answer = tokio::time::timeout(within, client.describe(DescribeRequest {})).await;
        answer.ok()?.ok().map(Response::into_inner)
    }

    pub(crate) fn snapshot(&self) -> PeerClient<PeerChannel> {
        client_on(&self.snapshot)
    }

    /// Opens the connections for entries and snapshots, and returns when one of them breaks. A
    /// follower uses neither until it becomes leader, and by then it may be impossible to open new
    /// connections.
    pub(crate) async fn hold_connections(&self) {
        let hold = async |mut client: PeerClient<PeerChannel>| {
            // A stream without requests costs nothing, and ends with its connection.
            let replies = client.confirm(futures::stream::pending()).await;
            replies.ok()?.into_inner().message().await.ok()
        };
        if !self.is_etcd() {
            select(pin!(hold(self.bulk())), pin!(hold(self.snapshot()))).await;
        }
    }

    /// The time since which the member has responded to every RPC.
    pub(crate) fn active_since(&self) -> Option<Instant> {
        *self.active_since.lock()
    }

    /// Returns the counters and clears their samples.
    pub(crate) fn take_counters(&self) -> PeerCounters {
        let mut counters = self.counters.lock();
        let taken = counters.clone();
        counters.round_trips.clear();
        counters.snapshot_send_times.clear();
        counters.snapshot_receive_times.clear();
        taken
    }

    /// Records that the member answered a call.
    pub(crate) fn note_alive(&self) {
        let is_first = {
            let mut active_since = self.active_since.lock();
            let is_first = active_since.is_none();
            active_since.get_or_insert_with(Instant::now);
            is_first
        };
        if is_first {
            // Scripts written for etcd wait for this log message.
            tracing::info!(
                "remote-peer-id" = format!("{:x}", self.id),
                "established TCP streaming connection with remote peer"
            );
        }
        if self.logged.swap(0, Ordering::Relaxed) != 0 {
            tracing::info!("remote-peer-id" = format!("{:x}", self.id), "peer became active");
        }
    }

    /// Records a failed call.
    pub(crate) fn note_failure(&self, status: &Status) {
        *self.active_since.lock() = None;
        self.counters.lock().send_failures += 1;
        // Log a refusal even if a connection failure was already logged, because the refusal
        // carries a reason.
        let kind = if status.code() == tonic::Code::FailedPrecondition { REFUSED } else { FAILED };
        if self.logged.fetch_max(kind, Ordering::Relaxed) < kind {
            // Startup scripts search for an `error` field with exactly this text, so the rest goes
            // into `reason`.
            let (error, reason) = match status.message().split_once(": ") {
                Some((error @ "cluster ID mismatch", reason)) => (error, Some(reason)),
                _ => (status.message(), None),
            };
            tracing::warn!(
                "remote-peer-id" = format!("{:x}", self.id),
                error,
                reason,
                "peer became inactive"
            );
        }
    }

    /// Records the round-trip time of a heartbeat.
    pub(crate) fn note_heartbeat(&self, round_trip: Duration) {
        push_sample(&mut self.counters.lock().round_trips, round_trip);
    }

    pub(crate) fn note_snapshot_started(&self, direction: Direction) {
        let mut counters = self.counters.lock();
        match direction {
            Direction::Outgoing => counters.snapshots_sending += 1,
            Direction::Incoming => counters.snapshots_receiving += 1,
        }
    }

    /// Records the end of a snapshot and its duration; `None` = it failed.
    pub(crate) fn note_snapshot_ended(&self, direction: Direction, took: Option<Duration>) {
        let mut counters = self.counters.lock();
        let counters = &mut *counters;
        let (in_progress, succeeded, failed, durations) = match direction {
            Direction::Outgoing => (
                &mut counters.snapshots_sending,
                &mut counters.snapshots_sent,
                &mut counters.snapshot_send_failures,
                &mut counters.snapshot_send_times,
            ),
            Direction::Incoming => (
                &mut counters.snapshots_receiving,
                &mut counters.snapshots_received,
                &mut counters.snapshot_receive_failures,
                &mut counters.snapshot_receive_times,
            ),
        };
        *in_progress -= 1;
        match took {
            Some(took) => {
                *succeeded += 1;
                push_sample(durations, took);
            }
            None => *failed += 1,
        }
    }

    /// Records that the member has acknowledged the log up to `index`, which is committed.
    pub(crate) fn note_acknowledged(&self, index: u64) {
        self.acknowledged_committed.fetch_max(index, Ordering::AcqRel);
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged_committed.load(Ordering::Acquire)
    }

    /// Checks that the member's log, which ends at `last`, still contains all committed entries
    /// that the member has acknowledged.
    ///
    /// # Errors
    /// The log ends at `last`, before an entry that the member has acknowledged: its data directory
    /// was replaced by an older copy.
    pub(crate) fn check_acknowledged_log(&self, last: u64) -> Result<(), Status> {
        let acknowledged = self.acknowledged_committed.load(Ordering::Acquire);
        let is_lost = last < acknowledged;
        if is_lost { Err(self.lost_log_error(acknowledged)) } else { Ok(()) }
    }

    /// Records that the member has acknowledged the log up to `index` to this leader with `vote`.
    pub(crate) fn note_matched(&self, vote: &Vote, index: u64) {
        self.matched.note(vote, index);
    }

    /// The highest index that the member has acknowledged to the leader with `vote`, if that index
    /// is at least `index`.
    pub(crate) fn acknowledged_at_least(&self, vote: &Vote, index: u64) -> Option<u64> {
        self.matched.acknowledged_at_least(vote, index)
    }

    /// Checks a member's claim that it lacks the entry at `index`.
    ///
    /// # Errors
    /// The member has already acknowledged that entry. Such a conflict must not reach openraft,
    /// which would treat it as an internal bug and shut down.
    pub(crate) fn check_conflict(&self, vote: &Vote, index: u64) -> Result<(), Status> {
        match self.matched.acknowledged_at_least(vote, index) {
            Some(acknowledged) => Err(self.lost_log_error(acknowledged)),
            None => Ok(()),
        }
    }

    fn lost_log_error(&self, acknowledged: u64) -> Status {
        Status::failed_precondition(lost_log_text(MemberId(self.id), LogIndex(acknowledged)))
    }
}

/// The message for the operator when a member's log is shorter than what it has acknowledged. Both
/// the leader and the member log it.
pub(crate) fn lost_log_text(
    MemberId(member): MemberId,
    LogIndex(acknowledged): LogIndex,
) -> String {
    format!(
        "member {member:x} had its log up to {acknowledged} and now has less: its data directory \
         was replaced by an older copy, or its disk lost what it had synced; stop it, and \
         run `kelson recover --data-dir DIR --rejoin CLIENT-URL` there"
    )
}

fn push_sample(samples: &mut Vec<Duration>, took: Duration) {
    if samples.len() < SAMPLES {
        samples.push(took);
    }
}

fn client_on(channel: &PeerChannel) -> PeerClient<PeerChannel> {
    PeerClient::new(channel.clone())
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// openraft aborts a leader whose follower has lost acknowledged entries, so the loss must be
    /// detected before openraft sees it.
    #[test]
    fn what_was_acknowledged_to_a_leader_is_not_taken_back() {
        let first = Vote::new_committed(1, 7);
        let second = Vote::new_committed(2, 7);
        let matched = MatchIndex::default();
        assert_eq!(matched.acknowledged_at_least(&first, 1), None, "nothing was said yet");
        matched.note(&first, 5);
        matched.note(&first, 3);
        assert_eq!(matched.acknowledged_at_least(&first, 6), None, "it never acknowledged this");
        assert_eq!(matched.acknowledged_at_least(&first, 5), Some(5));
        assert_eq!(matched.acknowledged_at_least(&first, 1), Some(5));
        // Another leader may have removed uncommitted entries.
        assert_eq!(matched.acknowledged_at_least(&second, 5), None);
        matched.note(&second, 2);
        assert_eq!(matched.acknowledged_at_least(&second, 3), None);
        assert_eq!(matched.acknowledged_at_least(&second, 2), Some(2));
    }
}
