//! One attempt to get a batch into the log. An attempt is bound to a term, so the first applied
//! entry of a later term decides its outcome: a command that is not applied by then is lost, and is
//! proposed again. Until then, a batch whose reply was lost is sent to the same leader again (see
//! `repeats`).

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kelson_api::command::Batch;
use kelson_api::{Error, Message};
use kelson_storage::{LogId, Reader, failpoint};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::OwnedSemaphorePermit;

use super::{Proposer, QueuedCommand};
use crate::core::ids::Term;
use crate::core::propose_error::ProposeError;
use crate::core::types::{CallbackResponder, Commands, CommittedLeaderId, TypeConfig};
use crate::requests::forward::{Binding, Forwarder, bind};
use crate::requests::reads::ReadBarriers;
use crate::requests::repeats::Unsettled;
use crate::storage::state_machine::Raft;

const UNKNOWN: ProposeError = ProposeError::Unknown(Error::TimeoutLeaderFailure);

/// The initial and the maximum backoff before a batch is sent again. The backoff doubles each time.
const REPEAT_PAUSE_FIRST: Duration = Duration::from_millis(5);
const REPEAT_PAUSE_MAX: Duration = Duration::from_millis(200);

pub(super) struct Attempt {
    proposer: Arc<Proposer>,
    reader: Reader,
    /// The last snapshot that was installed before this attempt began.
    installed: LogId,
    term: Term,
    batch: Batch,
    bytes: usize,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.proposer.bytes_in_flight.fetch_sub(self.bytes, Relaxed);
    }
}

impl Attempt {
    pub(super) fn new(
        proposer: &Arc<Proposer>,
        reader: &Reader,
        term: Term,
        batch: Vec<QueuedCommand>,
    ) -> Self {
        let bytes = batch.iter().map(|queued| queued.bytes).sum();
        let batch = Batch { commands: batch.into_iter().map(|queued| queued.command).collect() };
        Self {
            proposer: proposer.clone(),
            reader: reader.clone(),
            installed: reader.installed(),
            term,
            batch,
            bytes,
        }
    }

    /// Sends the batch to the leader. `permit` is released when the leader has replied or is
    /// replaced.
    pub(super) async fn forward(
        self,
        forwarder: Forwarder,
        reads: Arc<ReadBarriers>,
        leader: u64,
        permit: OwnedSemaphorePermit,
    ) {
        let progress = &self.proposer.progress;
        let unsettled = forwarder.number_for(leader);
        let outcome = match &unsettled {
            Some(unsettled) => tokio::select! {
                biased;
                outcome = self.deliver(&forwarder, leader, unsettled) => outcome,
                () = progress.until_applied_after(self.term) => Err(UNKNOWN),
            },
            None => forwarder.forward_batch(leader, self.batch.encode_to_vec().into(), None).await,
        };
        let is_bound = unsettled.is_some();
        drop(unsettled);
        match outcome {
            // The callers get their results when this member applies the entry.
            Ok(()) => {}
            Err(ProposeError::NotProposed(Error::NotLeader)) => self.requeue(),
            Err(refusal @ ProposeError::NotProposed(_)) => self.fail(refusal),
            Err(ProposeError::Unknown(_)) if is_bound => {
                drop(permit);
                self.retry().await;
            }
            Err(unknown @ ProposeError::Unknown(_)) => {
                drop(permit);
                // Once the read barrier has passed under a later leader, the batch is either
                // committed or most likely never will be. If the leader has not changed, it may
                // still commit the batch, and the callers get their results from the local apply or
                // time out.
                if reads.barrier().await.is_ok() && progress.voted_term() > self.term.0 {
                    self.fail(unknown);
                }
            }
        }
    }

    /// Sends the batch, and retries while the outcome is unknown and some caller still waits.
    async fn deliver(
        &self,
        forwarder: &Forwarder,
        leader: u64,
        unsettled: &Unsettled,
    ) -> Result<(), ProposeError> {
        let encoded = self.batch.encode_to_vec();
        let send = |is_repeat| {
            let batch = bind(Binding { term: self.term, is_repeat }, &encoded);
            forwarder.forward_batch(leader, batch, Some(unsettled.number()))
        };
        match send(false).await {
            Err(ProposeError::Unknown(_)) => {}
            outcome => return outcome,
        }
        let ids = Vec::from_iter(self.batch.commands.iter().map(|command| command.request_id));
        let mut pause = REPEAT_PAUSE_FIRST;
        loop {
            tokio::time::sleep(pause).await;
            pause = REPEAT_PAUSE_MAX.min(2 * pause);
            if !self.proposer.waiters.has_any(&ids) {
                return Ok(());
            }
            match send(true).await {
                Err(ProposeError::Unknown(_)) => {}
                outcome => return outcome,
            }
        }
    }

    /// Submits one entry to openraft: `entry` if it is given, and otherwise the encoded batch.
    /// `permit` is released when the entry is applied or refused.
    pub(super) async fn append(
        self,
        raft: &Raft,
        entry: Option<Commands>,
        permit: impl Send + 'static,
    ) {
        let entry = entry.unwrap_or_else(|| Commands(self.batch.encode_to_vec().into()));
        let proposer = self.proposer.clone();
        let leader = CommittedLeaderId::new(self.term.0);
        let responder = CallbackResponder::new(move |result: ClientWriteResult<TypeConfig>| {
            match result {
                Ok(_) => {}
                // openraft refused the entry before appending it.
                Err(ClientWriteError::ForwardToLeader(_)) => self.requeue(),
                // The entry was truncated from this log, but another leader may still commit it.
                Err(ClientWriteError::LogEntryDiscarded(_)) => drop(tokio::spawn(self.retry())),
                Err(_) => self.fail(ProposeError::Unknown(Error::Timeout)),
            }
            drop(permit);
        });
        failpoint::hit("raftBeforeLeaderSend");
        if raft.write(entry).with_leader(leader).responder(responder).await.is_err() {
            // Consensus has ended: the process is stopping or about to abort.
            proposer.close();
        }
    }

    async fn retry(mut self) {
        let Proposer { progress, limits, waiters, retried, retried_term, .. } = &*self.proposer;
        let settled =
            tokio::time::timeout(limits.timeout, progress.until_applied_after(self.term)).await;
        // If a snapshot was installed meanwhile, it is unknown whether it includes the commands.
        if settled.is_err() || self.reader.installed() != self.installed {
            return self.fail(UNKNOWN);
        }
        self.batch.commands.retain(|command| waiters.has_any(&[command.request_id]));
        retried.fetch_add(self.batch.commands.len() as u64, Relaxed);
        let Term(term) = self.term;
        if !self.batch.commands.is_empty() && retried_term.fetch_max(term, Relaxed) < term {
            let detail =
                format!("Writes that were lost with the leader of term {term} are proposed again");
            tracing::info!(event = "retry", detail, "proposing lost writes again");
        }
        self.requeue();
    }

    fn requeue(mut self) {
        self.proposer.requeue(std::mem::take(&mut self.batch));
    }

    fn fail(self, error: ProposeError) {
        self.proposer
            .waiters
            .fail(self.batch.commands.iter().map(|command| command.request_id), error);
    }
}
