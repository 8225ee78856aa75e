//! Transfers leadership when another member would be a better leader. `policy` makes the decision;
//! this module collects the inputs for it and carries out the transfer.

mod policy;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use kelson_api::EventCause;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use self::policy::{Evidence, Move, Policy, Reason, Voter};
use super::transfer::LeadershipTransfer;
use crate::core::names::member_name;
use crate::core::types::storage_log_id;
use crate::requests::proposer::Proposer;

/// Longest time between two decisions.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The reports that members exchange about each other in their periodic probes.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Opinions {
    /// Whether this member reports that its leader is much slower than the other members.
    pub complains: bool,
    /// The members that report this member as a slow leader.
    pub complainants: BTreeSet<u64>,
    /// The members that respond to this member's RPCs, but have not sent it any RPC for
    /// [`Opinions::CALL_SILENCE`].
    pub not_calling: BTreeSet<u64>,
    /// The members that should become leader only if no other member can.
    pub avoiding: BTreeSet<u64>,
    /// The members whose disk has stalled.
    pub stalled: BTreeSet<u64>,
}

impl Opinions {
    /// A member that has sent no RPC for this long is assumed to be unable to reach this member.
    /// Each member normally probes every other member once a second.
    pub const CALL_SILENCE: Duration = policy::CALL_SILENCE;
}

pub(crate) type OpinionSource = Box<dyn Fn() -> Opinions + Send + Sync>;

pub(crate) struct Succession {
    transfer: LeadershipTransfer,
    proposer: Arc<Proposer>,
    /// The lock is held until a transfer has ended, so that only one transfer runs at a time.
    policy: tokio::sync::Mutex<Policy>,
    pub(crate) opinions: Mutex<OpinionSource>,
    pub(crate) slow_leader_transfers: AtomicU64,
}

impl Succession {
    pub(crate) fn new(transfer: LeadershipTransfer, proposer: Arc<Proposer>) -> Arc<Self> {
        Arc::new(Self {
            policy: Policy::new(transfer.election_timeout).into(),
            transfer,
            proposer,
            opinions: Mutex::new(Box::new(Opinions::default)),
            slow_leader_transfers: AtomicU64::new(0),
        })
    }

    /// Runs until consensus stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let period = CHECK_INTERVAL.min(self.transfer.election_timeout / 4);
        let mut ticker = self.transfer.progress.clock.ticker(period);
        while self.transfer.status.has_changed().is_ok() {
            ticker.tick_or_idle(true).await;
            self.step(false).await;
        }
    }

    /// Evaluates the policy once. If the policy decides on a leadership transfer, waits until the
    /// transfer has ended.
    pub(crate) async fn step(&self, is_stopping: bool) {
        let mut policy = self.policy.lock().await;
        let evidence = self.evidence(is_stopping).await;
        match policy.decide(&evidence, Instant::now()) {
            Some(decision) => self.carry_out(decision, evidence.term).await,
            None if is_stopping && evidence.is_leader && !evidence.others.is_empty() => {
                tracing::warn!("leadership transfer failed: no other voter answers");
            }
            None => {}
        }
    }

    async fn evidence(&self, is_stopping: bool) -> Evidence {
        let LeadershipTransfer { raft, peers, progress, status, .. } = &self.transfer;
        let status = status.borrow().clone().with_positions(progress);
        let opinions = self.opinions.lock()();
        let mut evidence = Evidence {
            term: status.term,
            is_leader: status.is_leader,
            complains: opinions.complains,
            ..Evidence::default()
        };
        if !status.is_leader {
            return evidence;
        }
        let voters: Vec<u64> = raft.voter_ids().collect();
        let matched = raft.data_metrics().borrow_watched().replication.clone().unwrap_or_default();
        let others = voters.iter().filter(|id| **id != status.member_id).map(|&id| Voter {
            id,
            answers: peers.active_since(id).is_some(),
            matched: matched.get(&id).copied().flatten().map_or(0, |id| storage_log_id(&id).index),
            complains: opinions.complainants.contains(&id),
            calls: !opinions.not_calling.contains(&id),
            avoids: opinions.avoiding.contains(&id),
            is_stalled: opinions.stalled.contains(&id),
            has_space: false,
        });
        let is_open = progress.awaits_etcd_change() && status.applied_index < status.last_index;
        evidence = Evidence {
            voters: voters.len(),
            others: others.collect(),
            last_index: status.last_index,
            committed: status.committed_index,
            is_stopping,
            is_stuck: progress.disk.is_stuck.load(Relaxed),
            is_full: self.proposer.is_short_of_disk(&peers.binaries().reader),
            open_change: is_open.then_some(status.applied_index),
            avoids: progress.avoids_leadership.load(Relaxed),
            ..evidence
        };
        if evidence.is_full {
            let asked = evidence.others.iter_mut().filter(|it| it.answers).map(async |voter| {
                let answer =
                    peers.link(voter.id).describe(self.transfer.election_timeout / 2).await;
                voter.has_space = answer.is_some_and(|answer| !answer.short_of_disk);
            });
            futures::future::join_all(asked).await;
        }
        evidence
    }

    async fn carry_out(&self, Move { reason, targets }: Move, term: u64) {
        if reason == Reason::Unreachable {
            tracing::warn!(
                silence = ?Opinions::CALL_SILENCE,
                "the other voters answer this member and cannot reach it: handing leadership on; \
                 look at what keeps them from its peer URLs (--initial-advertise-peer-urls)"
            );
        }
        for target in targets {
            let status = self.transfer.status.borrow().clone();
            if !status.is_leader || status.term != term {
                return;
            }
            match self.transfer.to(target).await {
                Ok(()) => {
                    self.slow_leader_transfers.fetch_add((reason == Reason::Slow).into(), Relaxed);
                    return self.log_transfer(target, reason.text(), reason.cause());
                }
                Err(error) => tracing::warn!(
                    "transferee-member-id" = format!("{target:x}"),
                    %error,
                    "leadership transfer failed"
                ),
            }
        }
    }

    /// Logs the event that this member has transferred leadership to `target`. In the message,
    /// `reason` follows the word "because".
    pub(crate) fn log_transfer(&self, target: u64, reason: &str, cause: Option<EventCause>) {
        let reader = &self.transfer.peers.binaries().reader;
        let own = self.transfer.status.borrow().member_id;
        let [own, next] = [own, target].map(|id| member_name(reader, id));
        tracing::info!(
            "transferee-member-id" = format!("{target:x}"),
            event = "hand-over",
            cause = cause.map(EventCause::name),
            detail = format!("{own} transferred leadership to {next}, because {reason}"),
            "leadership transfer finished"
        );
    }
}
