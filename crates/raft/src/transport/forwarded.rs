//! Appends the batches that followers forward to this leader, each batch at most once.
//!
//! Any RPC may be a duplicate made by a proxy, and other duplicates may have arrived earlier or may
//! follow. A batch is therefore reported as refused only if every duplicate with its number gets
//! the same response; otherwise the outcome is `Unknown`.

use std::sync::Arc;

use futures::FutureExt;
use kelson_api::Error;
use kelson_api::command::Command;
use kelson_api::nested::decode_batch;
use kelson_api::peer::ForwardRequest;
use kelson_api::peer::forward_reply::Outcome;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Request, Status};

use crate::core::binaries::Binaries;
use crate::core::ids::Term;
use crate::core::types::{CallbackResponder, Commands, CommittedLeaderId, TypeConfig};
use crate::requests::forward::unbind;
use crate::requests::proposer::{ForwardedBytes, Proposer};
use crate::requests::repeats::{BatchNumber, ReceivedBatches, Verdict};
use crate::storage::state_machine::Raft;

/// The response to a forwarded batch. The error comes from [`Proposer::admit_forwarded`].
type Answer = Result<Outcome, Error>;

/// A watch of the response to a batch. It holds `None` until the response is known.
type Awaited = watch::Receiver<Option<Answer>>;

pub(crate) struct Forwarded {
    raft: Raft,
    proposer: Arc<Proposer>,
    binaries: Binaries,
    taken: Mutex<ReceivedBatches<Awaited>>,
}

impl Forwarded {
    pub(crate) fn new(raft: Raft, proposer: Arc<Proposer>, binaries: Binaries) -> Arc<Self> {
        Arc::new(Self { raft, proposer, binaries, taken: Mutex::default() })
    }

    /// Handles a forwarded batch, and returns once the batch is applied or refused.
    pub(crate) async fn receive(
        self: &Arc<Self>,
        request: Request<ForwardRequest>,
    ) -> Result<Answer, Status> {
        let number = BatchNumber::read(request.metadata());
        let (binding, batch) = unbind(request.into_inner().batch);
        // Every member must be able to decode what enters the log, now and later.
        let malformed = |error| Status::invalid_argument(format!("a malformed batch: {error}"));
        let commands = decode_batch(batch.clone()).map_err(malformed)?.commands;
        if binding.is_some_and(|binding| binding.is_repeat) && number.is_none() {
            return Err(Status::invalid_argument("a repeated batch has no number"));
        }
        let term = binding.map(|binding| binding.term);
        let (settle, awaited) = watch::channel(None);
        let leading = Term(self.binaries.progress.leading_term());
        let verdict = term.zip(number).map_or(Verdict::New, |(term, number)| {
            self.taken.lock().take(term, leading, number, awaited.clone())
        });
        match verdict {
            Verdict::New => {}
            Verdict::Repeated(first) => return Ok(answer_of(first).await),
            Verdict::Unknown => return Ok(Ok(Outcome::Unknown)),
        }
        let admitted = self.proposer.admit_forwarded(batch.len());
        // Append in a separate task, because a stream reset cancels this RPC, while duplicates of
        // it still wait for the response.
        let this = Arc::clone(self);
        let appending = async move {
            let answer = match admitted {
                Ok(bytes) => Ok(this.append(term, Commands(batch), commands, bytes).await),
                Err(refusal) => Err(refusal),
            };
            settle.send_replace(Some(answer));
        };
        tokio::spawn(appending.boxed());
        Ok(answer_of(awaited).await)
    }

    /// Appends a batch and waits for its outcome. `NotLeader` means that nothing was appended.
    async fn append(
        &self,
        term: Option<Term>,
        batch: Commands,
        commands: Vec<Command>,
        bytes: ForwardedBytes,
    ) -> Outcome {
        let _pending = self.proposer.group.join(commands.len(), batch.0.len());
        let raft = self.raft.clone();
        let binaries = self.binaries.clone();
        let entry_of = self.proposer.entry_of;
        let append = async move {
            let mut entries = vec![batch];
            // An entry that is already in etcd's format comes from an etcd, and is appended
            // unchanged.
            if binaries.is_mixed() && !entries[0].has_original() {
                // The sender has already checked its commands, so a command fails here only if
                // permissions have changed since.
                entries = commands.iter().flat_map(|it| entry_of(&binaries.reader, it)).collect();
            }
            let bytes = Arc::new(bytes);
            let mut results = Vec::new();
            for entry in entries {
                let (sender, receiver) = tokio::sync::oneshot::channel();
                let bytes = bytes.clone();
                let responder =
                    CallbackResponder::new(move |result: ClientWriteResult<TypeConfig>| {
                        drop(bytes);
                        // Sending fails only if the runtime ends.
                        drop(sender.send(result));
                    });
                let mut writing = raft.write(entry).responder(responder);
                if let Some(term) = term {
                    writing = writing.with_leader(CommittedLeaderId::new(term.0));
                }
                results.push(writing.await.map(|()| receiver));
            }
            results
        };
        let results = self.proposer.group.append_forwarded(append).await.unwrap_or_default();
        let mut outcome = None;
        for result in results {
            let one = match result {
                // Consensus has ended and accepted nothing.
                Err(_) => Outcome::NotLeader,
                Ok(receiver) => match receiver.await {
                    Ok(Ok(_)) => Outcome::Applied,
                    Ok(Err(ClientWriteError::ForwardToLeader(_))) => Outcome::NotLeader,
                    Ok(Err(_)) | Err(_) => Outcome::Unknown,
                },
            };
            // If the entries have different outcomes, report `Unknown`: a batch that was partly
            // appended must not be proposed again.
            outcome =
                Some(if outcome.is_none_or(|all| all == one) { one } else { Outcome::Unknown });
        }
        outcome.unwrap_or(Outcome::Unknown)
    }
}

async fn answer_of(mut awaited: Awaited) -> Answer {
    let answer = awaited.wait_for(Option::is_some).await;
    answer.ok().and_then(|answer| *answer).unwrap_or(Ok(Outcome::Unknown))
}
