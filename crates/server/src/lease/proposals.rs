//! The leader's own proposals about leases: revocations of expired leases, and checkpoints with the
//! remaining time of long leases. Such an entry has a lease id but no grant number, so that members
//! of every version apply it in the same way. The lessor therefore tracks its open proposals, and
//! confirms no grant or renewal while a proposal for an earlier lease with the same id may still be
//! applied.

use std::sync::Arc;
use std::time::Duration;

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest, LeaseRevokeRequest};
use kelson_raft::{ProposeError, Term};
use kelson_storage::GrantedLease;

use super::{Lessor, RETRY_PAUSE};

/// Most leases in one checkpoint command.
const CHECKPOINT_BATCH: usize = 1000;

impl Lessor {
    /// Proposes the revocation of one lease, but only while this member leads in `term`, because
    /// clients may have renewed the lease with another leader. If the proposal fails, a later scan
    /// retries it.
    pub(super) async fn revoke_expired(self: Arc<Self>, id: i64, grant: u64, term: Term) {
        // The lease may have been revoked since the scan, and its id granted again.
        if self.app.reader.granted_lease(id).is_some_and(|lease| lease.grant == grant) {
            let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id });
            let result = self.app.node.propose_as_leader(revoke, term).await;
            if let (Some(audit), Ok(outcome)) = (&self.app.activity.audit, &result)
                && outcome.result.is_ok()
            {
                audit.expiry(id, outcome.revision);
            }
            let is_open = matches!(result, Err(ProposeError::Unknown(_)));
            match result.map_err(Error::from).and_then(|outcome| outcome.result) {
                Ok(_) => self.app.metrics.server_lease_expired.inc(),
                Err(Error::LeaseNotFound) => {}
                Err(error) => {
                    tracing::debug!(lease = id, %error, "could not end a lease yet")
                }
            }
            if is_open {
                self.wait_for_open_proposals(term).await;
            }
        }
        self.record_outcome(|deadlines| deadlines.revocation_settled(id, term));
    }

    /// Writes the remaining time of leases with more than `at_least` left to the log, for the next
    /// leader.
    pub(super) async fn checkpoint(self: Arc<Self>, at_least: Duration) {
        let _exclusive = self.checkpoint_lock.write().await;
        let (term, long) = match self.leading() {
            Some(mut deadlines) => {
                let long = deadlines.start_checkpoints(self.now(), at_least);
                (deadlines.term.unwrap_or_default(), long)
            }
            None => return,
        };
        self.record_checkpoints(&long, term).await;
        self.record_outcome(|deadlines| deadlines.checkpoints_settled(term));
    }

    /// Proposes `checkpoints` in batches. Returns once every proposal is either applied or can no
    /// longer be applied.
    async fn record_checkpoints(&self, checkpoints: &[LeaseCheckpoint], term: Term) {
        for batch in checkpoints.chunks(CHECKPOINT_BATCH) {
            if let Err(error) = self.propose_checkpoints(batch.to_vec(), term).await {
                tracing::debug!(%error, "could not record the remaining time of leases");
                if let ProposeError::Unknown(_) = error {
                    self.wait_for_open_proposals(term).await;
                }
                break;
            }
        }
    }

    /// Writes to the log that a lease has its full TTL again. The client gets its response only
    /// afterward, so the renewal is certain to apply under the next leader.
    pub(super) async fn clear_checkpoint(
        &self,
        lease: &GrantedLease,
        term: Term,
    ) -> Result<(), Error> {
        // Wait for the checkpoints in progress, which would otherwise be applied later and shorten
        // the lease again.
        let _shared = self.checkpoint_lock.read().await;
        let full = LeaseCheckpoint { id: lease.row.id, remaining_ttl: 0 };
        self.propose_checkpoints(vec![full], term).await?;
        self.record_outcome(|deadlines| deadlines.checkpoint_cleared(lease));
        Ok(())
    }

    async fn propose_checkpoints(
        &self,
        checkpoints: Vec<LeaseCheckpoint>,
        term: Term,
    ) -> Result<(), ProposeError> {
        let request = Op::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints });
        // The outcome can be ignored, because the store never refuses a checkpoint: it skips leases
        // that have ended.
        self.app.node.propose_as_leader(request, term).await.map(drop)
    }

    /// Waits until earlier proposals with an unknown outcome are either applied or can never be
    /// applied. This is the case once a later entry is applied, or once the term is over.
    async fn wait_for_open_proposals(&self, term: Term) {
        while Term(self.app.node.status().term) == term
            && self.propose_checkpoints(Vec::new(), term).await.is_err()
        {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
