//! The methods of a node that the services for clients call: proposals and read barriers.

use kelson_api::Error;
use kelson_api::command::AuthInfo;
use kelson_api::command::command::Op;
use kelson_storage::Outcome;

use super::Node;
use crate::core::ids::Term;
use crate::core::propose_error::ProposeError;
use crate::fair::Flow;
use crate::requests::proposer::Source;
use crate::storage::waiters::ProposalTimes;

impl Node {
    /// Replicates a command and returns its result once it is committed and applied locally.
    ///
    /// # Errors
    /// The command was not proposed, or its outcome is unknown. If a command is applied and
    /// refused, its error is in the outcome.
    ///
    /// # Cancel safety
    /// If the future is dropped while the command is queued, the command is not proposed. After
    /// that its outcome is unknown.
    pub async fn propose(&self, op: Op) -> Result<Outcome, ProposeError> {
        Ok(self.inner.proposer.propose(Source::default(), op).await?.0)
    }

    /// Like [`Node::propose`], on behalf of a client whose connection is `flow`. The client's
    /// permissions are checked when the command is applied. Also returns how long each phase of the
    /// command took.
    ///
    /// # Errors
    /// As [`Node::propose`]. A denied permission is an error inside the outcome.
    ///
    /// # Cancel safety
    /// As [`Node::propose`].
    pub async fn propose_for(
        &self,
        auth_info: AuthInfo,
        flow: Flow,
        op: Op,
    ) -> Result<(Outcome, ProposalTimes), ProposeError> {
        let apply_cost = self.inner.reader.apply_cost(&op);
        let source = Source { auth_info: Some(auth_info), flow, apply_cost };
        self.inner.proposer.propose(source, op).await
    }

    /// Whether the connection `flow`, whose last command had `bytes` bytes, is delayed because it
    /// sends more than its fair share.
    pub fn is_backlogged(&self, flow: Flow, bytes: usize) -> bool {
        self.inner.proposer.is_backlogged(flow, bytes)
    }

    /// Like [`Node::propose`], but only while this member leads `term`; the command is never
    /// forwarded to another leader. Use it for decisions based on the leader's own clock, such as
    /// lease expiry: they must not take effect if the leader was deposed without noticing.
    ///
    /// # Errors
    /// As [`Node::propose`]; `NotProposed` with `NotLeader` if this member does not lead the term.
    ///
    /// # Cancel safety
    /// Dropping the future leaves the outcome unknown.
    pub async fn propose_as_leader(&self, op: Op, term: Term) -> Result<Outcome, ProposeError> {
        let inner = &self.inner;
        Ok(inner.proposer.propose_as_leader(&inner.raft, inner.peers.binaries(), op, term).await?.0)
    }

    /// Waits until this member has applied every write that any member acknowledged before the
    /// call, and returns that index. A local read after it is linearizable.
    ///
    /// # Errors
    /// `Timeout` if no quorum confirmed a leader in time, `TooManyRequests`, `Stopped`.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn read_barrier(&self) -> Result<u64, Error> {
        self.inner.reads.barrier().await
    }

    /// Waits until this member has applied the log up to `index`, for at most the request timeout.
    ///
    /// # Errors
    /// `Timeout` if the index is not applied in time.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub(super) async fn applied_at_least(&self, index: u64) -> Result<(), Error> {
        let inner = &self.inner;
        if inner.progress.applied() < index {
            let applied = inner.raft.wait(Some(inner.timeout));
            let applied = applied.applied_index_at_least(Some(index - 1), "an index asked for");
            applied.await.map_err(|_| Error::Timeout)?;
        }
        Ok(())
    }
}
