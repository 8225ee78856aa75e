//! Elects at once when the leader is gone: its stream of entries has ended and its peer port refuses
//! connections, or its host does not answer (`leader_host`). Each voter checks that for itself before it
//! grants a pre-vote, so one bad link moves no leader. No read trusts the lease that this ends, so a false
//! alarm costs only an election.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Instant;

use kelson_api::EventCause;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;

use super::campaign::{Campaign, Signals, Streams};
use crate::core::types::Vote;

/// The slots of the voters are closer together by this factor than after a timeout.
const SPEEDUP: u32 = 12;
/// How often the leader is dialed after its stream has ended. A dying process may still accept.
const DIALS: u32 = 5;

/// A stream of entries from a leader, until it is dropped.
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

    /// Whether to refuse a pre-vote in openraft's place, whose lease stays off for the rest of the term.
    pub(crate) async fn keeps_leader(&self) -> bool {
        self.wait_for_probe().await;
        !self.end_lease_if_gone().await
            && self.has_lease()
            && self.signals.unleased_term.load(SeqCst) == self.progress.voted_term()
    }

    /// Waits for a sign of the leader or of its loss. The candidate may have lost it a heartbeat
    /// earlier, and a refusal would cost it its slot.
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

    /// Returns whether the leader is gone.
    async fn end_lease_if_gone(&self) -> bool {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let leader = vote.leader_id.voted_for;
        let term = vote.leader_id.term;
        // A dial to a host that has vanished would only wait, and the verdict may come during one.
        let has_vanished = || vote.committed && self.has_vanished(term);
        let is_gone = has_vanished() || self.has_crashed(&vote).await || has_vanished();
        if !is_gone {
            return false;
        }
        let has_crashed = self.progress.failures.crashed_term.load(SeqCst) == term;
        if self.signals.unleased_term.swap(term, SeqCst) != term {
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
        // A transfer to the leader itself only ends its lease here.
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
            // The stream of a former leader that is frozen stays open.
            let streams = self.signals.streams.lock().get(&leader).copied().unwrap_or_default();
            follows && self.has_lease() && streams.open == 0 && !streams.is_proxied
        };
        // etcd's voters keep their lease.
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
