//! The leader's confirmation that it is still leader, which yields the read index for a
//! linearizable read (Raft dissertation, section 6.4). The leader asks a quorum whether any of its
//! members has voted in a higher term. If none has, no newer leader existed when the read began, so
//! no acknowledged write can be missing. The confirmation reads no data, writes nothing, and does
//! not extend a leader lease.
//!
//! Each voter has one open stream with at most one request in flight; a reply serves all readers
//! that were waiting when the request was sent. openraft's own check is not used: it sends each
//! member a separate heartbeat call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::SinkExt;
use futures::channel::mpsc;
use kelson_api::peer::ConfirmRequest;
use kelson_storage::failpoint;
use openraft::RaftState;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Status;

use crate::core::ids::{MemberId, Term};
use crate::core::progress::{Leadership, Progress, Voters};
use crate::core::types::{TypeConfig, storage_log_id};
use crate::peers::link::Link;
use crate::peers::{NamedDataDir, Peers};
use crate::storage::state_machine::Raft;

/// Consensus has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConsensusStopped;

/// The rounds in which this member, as leader, confirms its leadership.
pub struct LeadershipCheck {
    member_id: u64,
    progress: Arc<Progress>,
    peers: Peers,
    /// Maximum duration of a round.
    election_timeout: Duration,
    /// Number of the newest round.
    newest_round: watch::Sender<u64>,
    confirmations: Mutex<Confirmations>,
    new_confirmation: watch::Sender<()>,
    voter_tasks: Mutex<VoterTasks>,
}

/// For each member, the newest round that it confirmed, and the leader's term in that round.
#[derive(Debug, Default)]
struct Confirmations(BTreeMap<u64, Confirmation>);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Confirmation {
    term: u64,
    round: u64,
}

impl Confirmations {
    /// Records the reply of a member whose latest vote is in term `voted_term`. `asked` is the term
    /// and round that the member was asked to confirm. The reply counts only if the vote is not
    /// above the leader's term, because in a higher term the member may have elected another
    /// leader. Returns whether the reply counts.
    fn record(
        &mut self,
        MemberId(id): MemberId,
        Term(voted_term): Term,
        asked: Confirmation,
    ) -> bool {
        let is_confirmed = voted_term <= asked.term;
        if is_confirmed {
            self.0.insert(id, asked);
        }
        is_confirmed
    }

    /// Whether a quorum confirmed this leader's term in `round` or later. Voters for which
    /// `needs_no_reply` is true count without a reply.
    fn have_quorum(
        &self,
        leadership: &Leadership,
        round: u64,
        needs_no_reply: impl Fn(u64) -> bool,
    ) -> bool {
        let has_confirmed = |id| {
            let newest = self.0.get(&id).copied().unwrap_or_default();
            newest.term == leadership.term && newest.round >= round
        };
        leadership.voters.have_quorum(|id| needs_no_reply(id) || has_confirmed(id))
    }
}

/// The tasks that request confirmations, one for each other voter.
#[derive(Default)]
struct VoterTasks {
    is_closed: bool,
    voters: Option<Voters>,
    tasks: BTreeMap<u64, AbortHandle>,
}

/// Copies the newest membership from openraft's state to `progress`. Call it on openraft's core
/// task, so that it cannot race with a membership change.
pub(crate) fn learn_voters(progress: &Progress, state: &RaftState<TypeConfig>) {
    let membership = state.membership_state.effective();
    let index = membership.log_id().as_ref().map_or(0, |id| storage_log_id(id).index);
    progress.set_membership(index, membership.membership());
}

/// Waits while a failpoint of etcd's robustness tests delays a write to the log; see
/// [`failpoint::save_sleeps`]. Returns immediately in a build without failpoints.
pub(crate) async fn wait_for_sleeping_save() {
    while failpoint::save_sleeps() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

impl LeadershipCheck {
    pub(crate) fn new(
        member_id: u64,
        progress: Arc<Progress>,
        peers: Peers,
        election_timeout: Duration,
    ) -> Arc<LeadershipCheck> {
        Arc::new(LeadershipCheck {
            member_id,
            progress,
            peers,
            election_timeout,
            newest_round: watch::Sender::new(0),
            confirmations: Mutex::default(),
            new_confirmation: watch::Sender::new(()),
            voter_tasks: Mutex::default(),
        })
    }

    /// Returns the read index: a reader that has applied it sees everything acknowledged before the
    /// call. `None` = this member does not lead, or no quorum confirmed it within the election
    /// timeout. `confirmed_by` is a member that has just reported no vote above this leader's term,
    /// so it need not be asked. Cancel safe.
    pub async fn read_index(
        self: &Arc<Self>,
        raft: &Raft,
        confirmed_by: Option<u64>,
    ) -> Result<Option<u64>, ConsensusStopped> {
        wait_for_sleeping_save().await;
        if !self.progress.knows_voters() {
            let progress = self.progress.clone();
            let learned = raft.with_raft_state(move |state| learn_voters(&progress, state));
            learned.await.map_err(|_| ConsensusStopped)?;
        }
        match self.progress.leadership() {
            Some(leadership) => Ok(self.confirm(leadership, confirmed_by).await),
            None => Ok(None),
        }
    }

    /// Confirms `leadership` and returns its commit index; `None` = not confirmed.
    async fn confirm(
        self: &Arc<Self>,
        leadership: Leadership,
        confirmed_by: Option<u64>,
    ) -> Option<u64> {
        let needs_no_reply = |id| id == self.member_id || confirmed_by == Some(id);
        if !leadership.voters.have_quorum(needs_no_reply) {
            let mut new_confirmation = self.new_confirmation.subscribe();
            let round = self.start_round(&leadership.voters)?;
            let quorum = async {
                while !self.confirmations.lock().have_quorum(&leadership, round, needs_no_reply) {
                    // The wait cannot fail, because the channel's sender lives as long as `self`.
                    new_confirmation.changed().await.ok()?;
                }
                Some(())
            };
            match tokio::time::timeout(self.election_timeout, quorum).await {
                Ok(Some(())) => {}
                Ok(None) | Err(_) => return None,
            }
        }
        // Check again that this member itself has not voted in a higher term.
        (self.progress.leading_term() == leadership.term).then_some(leadership.committed)
    }

    /// Starts a round and returns its number, or `None` if the check has been closed.
    fn start_round(self: &Arc<Self>, voters: &Voters) -> Option<u64> {
        let mut voter_tasks = self.voter_tasks.lock();
        if voter_tasks.is_closed {
            return None;
        }
        if voter_tasks.voters.as_ref() != Some(voters) {
            let ids = voters.ids();
            voter_tasks.tasks.retain(|id, task| {
                let is_voter = ids.contains(id);
                if !is_voter {
                    task.abort();
                }
                is_voter
            });
            for id in ids.into_iter().filter(|id| *id != self.member_id) {
                let spawn = || tokio::spawn(self.clone().ask_voter(id)).abort_handle();
                voter_tasks.tasks.entry(id).or_insert_with(spawn);
            }
            voter_tasks.voters = Some(voters.clone());
        }
        let mut round = 0;
        self.newest_round.send_modify(|newest| {
            *newest += 1;
            round = *newest;
        });
        Some(round)
    }

    /// Ends all rounds.
    pub(crate) fn close(&self) {
        let mut voter_tasks = self.voter_tasks.lock();
        voter_tasks.is_closed = true;
        for task in std::mem::take(&mut voter_tasks.tasks).into_values() {
            task.abort();
        }
    }

    /// Requests confirmations from one member until the task is aborted or the member is removed.
    /// One request serves all rounds that started before it.
    async fn ask_voter(self: Arc<Self>, id: u64) {
        let link = self.peers.link(id);
        let mut newest_round = self.newest_round.subscribe();
        let mut last_round = 0;
        while !self.peers.is_removed(id) {
            let round_before = last_round;
            let ended = self.ask_on_stream(&link, &mut newest_round, &mut last_round).await;
            if let Err(status) = ended {
                let member = format!("{id:x}");
                tracing::debug!(
                    { "remote-peer-id" = member, error = status.message() },
                    "no proof"
                );
            }
            // Reconnect at once if the stream had already served a round: it may just have been
            // stale.
            if last_round == round_before {
                tokio::time::sleep(self.election_timeout / 5).await;
            }
        }
    }

    /// Requests confirmations on one stream until the stream fails or ends. `last_round` is the
    /// newest round that the member was asked to confirm.
    async fn ask_on_stream(
        &self,
        link: &Link,
        newest_round: &mut watch::Receiver<u64>,
        last_round: &mut u64,
    ) -> Result<(), Status> {
        let late =
            || Status::deadline_exceeded(format!("no answer within {:?}", self.election_timeout));
        // Open the stream only when a round needs it, so that followers keep none open.
        let round = self.round_after(newest_round, *last_round).await?;
        if self.progress.leading_term() == 0 {
            *last_round = round;
            return Ok(());
        }
        let (mut requests, receiver) = mpsc::channel(1);
        let mut client = link.control();
        let call = client.confirm(receiver);
        let answer =
            tokio::time::timeout(self.election_timeout, call).await.unwrap_or_else(|_| Err(late()));
        let data_dir = answer.as_ref().ok();
        let data_dir = data_dir.map(|answer| self.peers.named_data_dir(link.id, answer.metadata()));
        let mut replies = self.peers.check_reply(link, answer)?;
        loop {
            let round = self.round_after(newest_round, *last_round).await?;
            // Read the term before sending, so that the reply is at least as recent as the term.
            let term = self.progress.leading_term();
            if term == 0 {
                *last_round = round;
                continue;
            }
            let closed = |_| Status::unavailable("the stream has ended");
            requests.send(ConfirmRequest {}).await.map_err(closed)?;
            let reply = tokio::time::timeout(self.election_timeout, replies.message()).await;
            let reply = reply.unwrap_or_else(|_| Err(late()))?;
            let Some(reply) = reply else { return Ok(()) };
            data_dir.as_ref().map_or(Ok(()), NamedDataDir::check)?;
            let id = MemberId(link.id);
            let voted_term = Term(reply.voted_term);
            let asked = Confirmation { term, round };
            if self.confirmations.lock().record(id, voted_term, asked) {
                self.new_confirmation.send_replace(());
            }
            *last_round = round;
        }
    }

    /// Waits for a round after `last_round` and returns the newest one.
    async fn round_after(
        &self,
        newest_round: &mut watch::Receiver<u64>,
        last_round: u64,
    ) -> Result<u64, Status> {
        let round = newest_round.wait_for(|round| *round > last_round).await;
        // The wait cannot fail, because the channel's sender lives as long as `self`.
        round.map(|round| *round).map_err(|_| Status::aborted("closed"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leadership(term: u64, voters: Voters) -> Leadership {
        Leadership { term, committed: 7, voters }
    }

    fn asked(term: u64, round: u64) -> Confirmation {
        Confirmation { term, round }
    }

    /// The leader, which is member 1.
    fn is_leader(id: u64) -> bool {
        id == 1
    }

    #[test]
    fn a_voter_of_a_later_term_proves_nothing() {
        let leadership = leadership(4, Voters::new([&[1, 2, 3]]));
        let mut confirmations = Confirmations::default();
        assert!(!confirmations.record(MemberId(2), Term(5), asked(4, 1)));
        assert!(!confirmations.have_quorum(&leadership, 1, is_leader));
        assert!(confirmations.record(MemberId(2), Term(4), asked(4, 1)));
        assert!(confirmations.have_quorum(&leadership, 1, is_leader));
        // Member 3 missed this leader's election and has not voted since.
        assert!(confirmations.record(MemberId(3), Term(2), asked(4, 2)));
        assert!(confirmations.have_quorum(&leadership, 2, is_leader));
    }

    #[test]
    fn an_answer_counts_for_its_term_and_its_round() {
        let voters = Voters::new([&[1, 2, 3]]);
        let mut confirmations = Confirmations::default();
        confirmations.record(MemberId(2), Term(4), asked(4, 3));
        assert!(confirmations.have_quorum(&leadership(4, voters.clone()), 3, is_leader));
        assert!(
            !confirmations.have_quorum(&leadership(4, voters.clone()), 4, is_leader),
            "asked before the read"
        );
        // The same member leads again two terms later. Another member may have led in between.
        assert!(!confirmations.have_quorum(&leadership(6, voters), 3, is_leader));
    }

    #[test]
    fn both_sets_of_a_change_must_agree() {
        let leadership = leadership(4, Voters::new([&[1, 2, 3], &[1, 4, 5]]));
        let mut confirmations = Confirmations::default();
        confirmations.record(MemberId(2), Term(4), asked(4, 1));
        confirmations.record(MemberId(3), Term(4), asked(4, 1));
        assert!(!confirmations.have_quorum(&leadership, 1, is_leader));
        confirmations.record(MemberId(5), Term(4), asked(4, 1));
        assert!(confirmations.have_quorum(&leadership, 1, is_leader));
    }
}
