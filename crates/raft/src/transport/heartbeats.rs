//! Decides when a leader sends heartbeats, and answers them on followers. In openraft, both depend
//! on the disk: a follower responds only when all earlier entries and votes are fsynced, and the
//! time that a new leader spends saving votes counts as time without a quorum. Without this module,
//! fsyncs that take longer than an election timeout would make every leader lose its quorum.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kelson_storage::LogId;
use kelson_storage::log::Log;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use openraft::{Instant as _, ServerState};
use parking_lot::Mutex;

use crate::core::progress::Progress;
use crate::core::types::{RaftLogId, TypeConfig, storage_log_id};
use crate::storage::state_machine::Raft;

/// A leader without a quorum stops sending heartbeats for this many election timeouts. The pause
/// lets its remaining followers elect another leader. It then sends heartbeats for the same time,
/// and keeps alternating.
const SILENT_ELECTION_TIMEOUTS: u32 = 2;

/// For up to this many election timeouts, a member answers heartbeats itself while openraft waits
/// for the disk. If the disk makes no progress for longer, the member stops answering.
const SLOW_ELECTION_TIMEOUTS: u32 = 5;

/// Sends and answers the heartbeats of this member. Clones share the same state.
#[derive(Clone)]
pub(crate) struct Heartbeats {
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) progress: Arc<Progress>,
    pub(crate) election_timeout: Duration,
    /// The arrival time of the first heartbeat since openraft last answered one.
    pub(crate) unanswered_since: Arc<Mutex<Option<Instant>>>,
    /// The number of heartbeat rounds that began more than one interval late. As in etcd, late
    /// rounds indicate an overloaded leader.
    pub(crate) late: Arc<AtomicU64>,
}

impl Heartbeats {
    /// Sends heartbeats while this member leads, until consensus stops.
    pub(crate) async fn send(self, every: Duration) {
        let progress = &self.progress;
        let mut ticker = progress.clock.ticker(every);
        let mut elected = Instant::now();
        let mut has_led = false;
        loop {
            let last_round = Instant::now();
            ticker.tick_or_idle(!has_led).await;
            if has_led && !progress.is_sole_voter() && last_round.elapsed() > 2 * every {
                self.late.fetch_add(1, Ordering::Relaxed);
            }
            if self.raft.server_metrics().borrow_watched().state == ServerState::Shutdown {
                return;
            }
            if !has_led || progress.is_saving_vote() || progress.is_sole_voter() {
                elected = Instant::now();
            }
            has_led = progress.leading_term() != 0;
            if !has_led {
                continue;
            }
            let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked;
            let without_quorum =
                elected.elapsed().min(acked.map_or(Duration::MAX, |at| at.elapsed()));
            let late = without_quorum.checked_sub(progress.quorum_timeout(self.election_timeout));
            if late.is_some_and(|late| is_silent(late, self.election_timeout)) {
                continue;
            }
            if self.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    }

    #[expect(clippy::result_large_err, reason = "it is the result of openraft")]
    pub(crate) async fn answer(
        &self,
        heartbeat: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RaftError<TypeConfig>> {
        let term = heartbeat.vote.leader_id.term;
        let previous = heartbeat.prev_log_id;
        let is_empty = heartbeat.entries.is_empty();
        let since = *self.unanswered_since.lock().get_or_insert_with(Instant::now);
        let raft = self.raft.clone();
        let unanswered_since = self.unanswered_since.clone();
        let mut answer = Box::pin(async move {
            let answer = raft.append_entries(heartbeat).await;
            *unanswered_since.lock() = None;
            answer
        });
        if let Ok(answer) = tokio::time::timeout(self.election_timeout / 20, &mut answer).await {
            return answer;
        }
        let is_slow = since.elapsed() < self.election_timeout * SLOW_ELECTION_TIMEOUTS;
        if !(is_slow && is_empty && self.has_promised(term, previous)) {
            return answer.await;
        }
        // Let openraft finish the request in the background, because it still has to record the
        // leader and the commit index.
        tokio::spawn(answer);
        Ok(Ok(previous))
    }

    /// Whether acknowledging the heartbeat makes no new promise: this member is already in the
    /// leader's term, and has the entry `previous` on disk.
    fn has_promised(&self, term: u64, previous: Option<RaftLogId>) -> bool {
        let is_written = |id: LogId| {
            self.log.id_at(id.index) == Some(id) && id.index <= self.log.durable().index()
        };
        term == self.progress.voted_term() && previous.iter().map(storage_log_id).all(is_written)
    }
}

/// Whether the leader is currently pausing its heartbeats. `late` is the time since it lost its
/// quorum.
fn is_silent(late: Duration, election_timeout: Duration) -> bool {
    let period = election_timeout * SILENT_ELECTION_TIMEOUTS;
    (late.as_nanos() / period.as_nanos()).is_multiple_of(2)
}
