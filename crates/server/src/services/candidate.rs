//! Runs one call of Lock or Campaign. The call creates a key, waits until that key is the oldest
//! under the name, and withdraws (deletes) the key if the client cancels.
//!
//! A client that retries uses the same lease and therefore the same key, perhaps through another
//! member, while its earlier call is still being withdrawn. Two rules prevent that withdrawal from
//! deleting the key of a winner:
//!
//! - A call withdraws the key only if the call itself made the last write to the key, and only if
//!   the key was not the oldest at that write.
//! - A call wins only after a write to the key that no call will withdraw: either its own write, or
//!   a write at which the key was already the oldest.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::range_request::SortOrder;
use kelson_api::etcdserverpb::request_op::Request as Operation;
use kelson_api::etcdserverpb::watch_create_request::FilterType;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest, TxnResponse,
    WatchCreateRequest,
};
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use tonic::Status;

use super::concurrency::{self, CandidateLease, InternalClient, created_at, first_of, oldest, op};

/// Timeout for withdrawing the key of a candidate whose client has canceled. If the withdrawal
/// fails, the key is deleted when its lease ends.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(7);

/// A candidate whose key is the oldest, and which therefore holds the lock or leads the election.
pub(super) struct Winner {
    pub(super) key: Bytes,
    /// Create revision of the key.
    pub(super) revision: i64,
    /// The header of the response to the transaction that created or found the key.
    pub(super) entered: Option<ResponseHeader>,
    /// The header of the response that showed that the key is the oldest.
    pub(super) won: Option<ResponseHeader>,
}

/// Waits until the key of `lease` is the oldest key under `name`. If the lease already has a key,
/// that key keeps its place in the queue, and also keeps its value if `value` is `None`. Returns
/// `None` if the key is deleted first, because the lease has ended or a client has deleted the key.
///
/// # Cancel safety
/// Dropping the future withdraws the key, so that later candidates need not wait for the lease to
/// end.
pub(super) async fn acquire(
    client: InternalClient,
    name: &[u8],
    lease: CandidateLease,
    value: Option<Bytes>,
) -> Result<Option<Winner>, Status> {
    let prefix = concurrency::prefix(name);
    let key = concurrency::key(&prefix, lease.id);
    let mut candidate = Candidate { client, prefix, key, lease, last_write: None, has_won: false };
    loop {
        match candidate.attempt(&value).await? {
            Attempt::Won(winner) => {
                candidate.has_won = true;
                return Ok(Some(winner));
            }
            Attempt::Expired => return Ok(None),
            Attempt::Withdrawn => {}
        }
    }
}

enum Attempt {
    Won(Winner),
    Expired,
    /// Another call with this lease has withdrawn the key.
    Withdrawn,
}

struct Candidate {
    client: InternalClient,
    prefix: Bytes,
    key: Bytes,
    lease: CandidateLease,
    last_write: Option<Write>,
    has_won: bool,
}

/// A transaction that writes the candidate's key. The future is shared because withdrawing
/// (deleting) the key needs the response, even if the call is canceled before the response arrives.
type Write = Shared<BoxFuture<'static, Result<TxnResponse, Status>>>;

fn revision_of(answer: &TxnResponse) -> i64 {
    answer.header.as_ref().map_or(0, |header| header.revision)
}

impl Candidate {
    async fn attempt(&mut self, value: &Option<Bytes>) -> Result<Attempt, Status> {
        let mut answer = self.write(0, Some(value.clone().unwrap_or_default())).await?;
        let entered = answer.header;
        let found = first_of(&answer, 0).cloned();
        let revision = found.as_ref().map_or(revision_of(&answer), |kv| kv.create_revision);
        let key = self.key.clone();
        let win = |won| Ok(Attempt::Won(Winner { key, revision, entered, won }));
        let is_oldest = |answer: &TxnResponse| {
            first_of(answer, 1).is_some_and(|kv| kv.create_revision == revision)
        };
        if let Some(found) = found {
            let has_value = value.as_ref().is_none_or(|value| *value == found.value);
            if has_value && is_oldest(&answer) && self.was_oldest_at(found.mod_revision).await {
                return win(entered);
            }
            answer = self.write(revision, value.clone()).await?;
            if !answer.succeeded {
                return Ok(Attempt::Withdrawn);
            }
        }
        if is_oldest(&answer) {
            return win(answer.header);
        }
        let written = revision_of(&answer);
        if let Some((own, header)) = self.wait_until_oldest(revision).await? {
            if own.mod_revision == written {
                return win(header);
            }
            let claim = self.write(revision, None).await?;
            if claim.succeeded {
                return win(claim.header);
            }
        }
        Ok(if self.is_withdrawn(written).await? { Attempt::Withdrawn } else { Attempt::Expired })
    }

    /// Runs a transaction that writes the candidate's key if its create revision is `revision`, and
    /// otherwise reads that key. In both cases, the transaction then reads the oldest key.
    async fn write(&mut self, revision: i64, value: Option<Bytes>) -> Result<TxnResponse, Status> {
        let put = PutRequest {
            key: self.key.clone(),
            ignore_value: value.is_none(),
            value: value.unwrap_or_default(),
            lease: self.lease.id,
            ..Default::default()
        };
        let get = RangeRequest { key: self.key.clone(), ..Default::default() };
        let oldest = op(Operation::RequestRange(oldest(&self.prefix)));
        let request = TxnRequest {
            compare: vec![created_at(&self.key, revision)],
            success: vec![op(Operation::RequestPut(put)), oldest.clone()],
            failure: vec![op(Operation::RequestRange(get)), oldest],
        };
        let client = self.client.clone();
        let write = async move { client.txn(request).await }.boxed().shared();
        self.last_write.insert(write).clone().await
    }

    /// Returns whether the candidate's key was the oldest at `revision`. Returns false if the read
    /// fails, for example after a compaction.
    async fn was_oldest_at(&self, revision: i64) -> bool {
        let read = self.client.oldest(&self.prefix, revision).await;
        matches!(read, Ok((_, Some(oldest))) if oldest.key == self.key)
    }

    /// Waits until the candidate's key, whose create revision is `revision`, is the oldest. Returns
    /// the key and the header of the response that showed this, or `None` if the key was deleted.
    async fn wait_until_oldest(
        &self,
        revision: i64,
    ) -> Result<Option<(KeyValue, Option<ResponseHeader>)>, Status> {
        let ahead = RangeRequest {
            sort_order: SortOrder::Descend as i32,
            max_create_revision: revision - 1,
            keys_only: true,
            ..oldest(&self.prefix)
        };
        let own = RangeRequest { key: self.key.clone(), keys_only: true, ..Default::default() };
        let neighbors = TxnRequest {
            success: vec![op(Operation::RequestRange(ahead)), op(Operation::RequestRange(own))],
            ..Default::default()
        };
        loop {
            let answer = self.client.txn(neighbors.clone()).await?;
            let Some(own) = first_of(&answer, 1).filter(|kv| kv.create_revision == revision) else {
                return Ok(None);
            };
            let Some(ahead) = first_of(&answer, 0) else {
                return Ok(Some((own.clone(), answer.header)));
            };
            self.wait_until_deleted(ahead.key.clone(), revision_of(&answer) + 1).await?;
        }
    }

    /// Waits until the key `ahead` or the candidate's own key may have been deleted at or after
    /// revision `from`.
    async fn wait_until_deleted(&self, ahead: Bytes, from: i64) -> Result<(), Status> {
        let create = |key: Bytes| WatchCreateRequest {
            key,
            start_revision: from,
            filters: vec![FilterType::Noput as i32],
            ..Default::default()
        };
        let creates = vec![create(ahead), create(self.key.clone())];
        let mut responses = self.client.watch(creates).await?;
        while concurrency::next(&mut responses).await?.is_some_and(|it| it.events.is_empty()) {}
        Ok(())
    }

    /// Returns whether another call withdrew the candidate's key. That is the case if the other
    /// call wrote the key after revision `written`, and the key was deleted before it became the
    /// oldest. This happens if an earlier call of the same client arrives late.
    async fn is_withdrawn(&self, written: i64) -> Result<bool, Status> {
        let key = self.key.clone();
        let create = WatchCreateRequest { key, start_revision: written + 1, ..Default::default() };
        let mut responses = self.client.watch(vec![create]).await?;
        let mut is_rewritten = false;
        while let Some(response) = concurrency::next(&mut responses).await? {
            for event in response.events {
                if event.r#type() == EventType::Put {
                    is_rewritten = true;
                    continue;
                }
                if !is_rewritten {
                    return Ok(false);
                }
                let deleted = event.kv.map_or(0, |kv| kv.mod_revision);
                return match self.client.oldest(&self.prefix, deleted - 1).await {
                    Ok((_, oldest)) => Ok(oldest.is_some_and(|kv| kv.key != self.key)),
                    Err(status) if status.message() == Error::Compacted.text() => Ok(false),
                    Err(status) => Err(status),
                };
            }
        }
        Ok(false)
    }
}

impl Drop for Candidate {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.has_won {
            return;
        }
        let withdrawal =
            withdraw(self.client.clone(), self.lease, self.key.clone(), self.last_write.take());
        // Each call starts at most one such task, and the task is short.
        runtime.spawn(async move {
            match tokio::time::timeout(WITHDRAWAL_TIMEOUT, withdrawal).await {
                Ok(Ok(())) => {}
                Ok(Err(status)) => {
                    tracing::debug!(%status, "cannot take a contender out")
                }
                Err(_) => tracing::debug!("taking a contender out took too long"),
            }
        });
    }
}

async fn withdraw(
    client: InternalClient,
    lease: CandidateLease,
    key: Bytes,
    last_write: Option<Write>,
) -> Result<(), Status> {
    if lease.is_granted {
        // Revoking the lease also deletes the key.
        return client.revoke(lease.id).await;
    }
    let Some(last_write) = last_write else { return Ok(()) };
    let answer = last_write.await?;
    if !answer.succeeded || first_of(&answer, 1).is_some_and(|oldest| oldest.key == key) {
        return Ok(());
    }
    let compare = vec![Compare {
        target: CompareTarget::Mod as i32,
        target_union: Some(TargetUnion::ModRevision(revision_of(&answer))),
        ..created_at(&key, 0)
    }];
    let delete = DeleteRangeRequest { key, ..Default::default() };
    let success = vec![op(Operation::RequestDeleteRange(delete))];
    client.txn(TxnRequest { compare, success, failure: Vec::new() }).await.map(drop)
}
