//! Starts an election immediately when the leader is gone: either its replication stream has ended
//! and its peer port refuses connections, or its host does not respond (`leader_host`). Each voter
//! verifies this itself before it grants a pre-vote, so a single bad link does not replace the
//! leader. Reads do not rely on the leader lease that is ended early here, so a false alarm costs
//! only an election.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use kelson_api::EventCause;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use super::campaign::{Campaign, Signals, Streams};
use crate::core::types::Vote;

/// After a leader crash, the voters take their turns to campaign at intervals that are this many
/// times shorter than after an election timeout.
const SPEEDUP: u32 = 12;
/// The number of connection attempts to the leader after its stream has ended. Several are needed,
/// because a dying process may still accept connections.
const DIALS: u32 = 5;

/// A guard that counts a replication stream from a leader as open until the guard is dropped.
pub(crate) struct OpenStream(Arc<Signals>, u64);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.lock().entry(self.1).or_default().open -= 1;
        self.0.leader_suspected.notify_one();
    }
}

impl Campaign {
    pub(crate) fn watch_stream(&self, from: u64, is_proxied: bool) -> OpenStream {
        let mut all = self.signals.streams.lock();
        let streams = all.entry(from).or_default();
        *streams = Streams { open: streams.open + 1, is_proxied };
        OpenStream(Arc::clone(&self.signals), from)
    }

    pub(super) async fn replace_crashed_leader(&self) {
        let begun = Instant::now();
        let slot = self.slot();
        let since = self.progress.last_contact();
        tokio::time::sleep(slot.delay / SPEEDUP).await;
        for dial in 0..DIALS {
            if self.end_lease_if_gone().await {
                self.attempt(since, slot.earlier.clone()).await;
            }
            if begun.elapsed() > self.election_timeout / 4 {
                return;
            }
            tokio::time::sleep(self.election_timeout / 500 * (1 << dial)).await;
        }
    }

    /// Whether a pre-vote must be refused because the leader is still alive. openraft cannot decide
    /// this once its leader lease was ended early, because the lease stays disabled for the rest of
    /// the term.
    pub(crate) async fn keeps_leader(&self) -> bool {
        self.wait_for_probe().await;
        !self.end_lease_if_gone().await
            && self.has_lease()
            && self.signals.lease_ended_term.load(SeqCst) == self.progress.voted_term()
    }

    /// Waits until a new message from the leader arrives or the leader is detected as lost. The
    /// candidate may have detected the loss one heartbeat earlier than this member, and refusing
    /// its pre-vote would waste its turn to campaign.
    async fn wait_for_probe(&self) {
        let heard = || self.progress.heard_within(self.election_timeout);
        let Some(last) = heard() else { return };
        let has_stream =
            || self.signals.streams.lock().get(&last.leader).is_some_and(|it| it.open > 0);
        let begun = Instant::now();
        while self.signals.probed_term.load(SeqCst) == last.term
            && heard() == Some(last)
            && has_stream()
            && !self.has_vanished(last.term)
            && begun.elapsed() < self.election_timeout / 5
        {
            tokio::time::sleep(self.election_timeout / 500).await;
        }
    }

    fn has_vanished(&self, term: u64) -> bool {
        let last = *self.signals.vanished_after.lock();
        last.is_some_and(|last| last.term == term)
            && last == self.progress.heard_within(self.election_timeout)
    }

    fn has_lease(&self) -> bool {
        self.progress.since_leader_contact().is_some_and(|since| since < self.election_timeout)
    }

    /// Ends the leader's lease on this member if the leader has crashed or its host is unreachable.
    /// Returns whether the leader is gone.
    async fn end_lease_if_gone(&self) -> bool {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let leader = vote.leader_id.voted_for;
        let term = vote.leader_id.term;
        // Check the host before connecting, because a connection to an unreachable host would only
        // time out, and again afterwards, because the probe may finish in the meantime.
        let has_vanished = || vote.committed && self.has_vanished(term);
        let is_gone = has_vanished() || self.has_crashed(&vote).await || has_vanished();
        if !is_gone {
            return false;
        }
        let has_crashed = self.progress.failures.crashed_term.load(SeqCst) == term;
        if self.signals.lease_ended_term.swap(term, SeqCst) != term {
            let name = crate::member_name(&self.peers.binaries().reader, leader);
            let detail = match has_crashed {
                true => {
                    format!("The leader {name} refused connections, so an election began at once")
                }
                false => format!("The host of leader {name} does not answer"),
            };
            let own = self.raft.node_id();
            tracing::warn!(
                event = "leader-lost",
                cause = has_crashed.then_some(EventCause::LeaderCrashed.name()),
                detail,
                "raft.node: {own:x} lost leader {leader:x} at term {term}"
            );
        }
        // A leadership transfer that targets the leader itself has only one effect: it ends the
        // leader's lease on this member.
        self.raft
            .handle_transfer_leader(TransferLeaderRequest::new(vote, leader, None))
            .await
            .is_ok()
    }

    async fn has_crashed(&self, vote: &Vote) -> bool {
        let leader = vote.leader_id.voted_for;
        let term = vote.leader_id.term;
        let is_suspect = || {
            let follows = vote.committed
                && self.progress.voted_term() == term
                && self.progress.leading_term() == 0;
            // Consider only the current leader's streams, because the stream of a frozen former
            // leader stays open.
            let streams = self.signals.streams.lock().get(&leader).copied().unwrap_or_default();
            follows && self.has_lease() && streams.open == 0 && !streams.is_proxied
        };
        // Voters that run etcd do not end the leader's lease early, so an early election is
        // pointless in a mixed cluster.
        if !is_suspect() || self.peers.has_etcd() {
            return false;
        }
        let dialed =
            tokio::time::timeout(self.election_timeout / 4, self.peers.connect(leader)).await;
        if !matches!(dialed, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
            || !is_suspect()
        {
            return false;
        }
        if self.progress.failures.crashed_term.swap(term, SeqCst) != term {
            self.progress.failures.crashes.fetch_add(1, SeqCst);
        }
        true
    }
}
