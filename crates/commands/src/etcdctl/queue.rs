//! The queue in which `lock` and `elect` wait. It uses the same keys as etcd's Go client, so that a
//! lock also excludes programs that use that client. Each process writes a key under a common
//! prefix with a lease of its own. The owner of the oldest key holds the lock or is the leader.

use bytes::Bytes;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest,
};
use kelson_api::mvccpb::event::EventType;
use kelson_client::{CallError, Client, Watch, WatchEnd};

use super::keys::prefix_end;
use crate::common::signals::StopSignals;

/// Joins the queue and waits until it is first. Returns the entry, and its key as it is now.
///
/// # Errors
/// A signal came, or the server refuses a request.
pub(super) async fn wait(
    client: &Client,
    name: &[u8],
    lease: i64,
    value: Bytes,
    signals: &mut StopSignals,
) -> Result<(QueueEntry, RangeResponse), CallError> {
    let waiting = async {
        let entry = QueueEntry::take(client, name, lease, value).await?;
        let own = entry.wait_for_turn().await?;
        Ok((entry, own))
    };
    tokio::select! {
        biased;
        () = signals.received() => Err(CallError::Canceled),
        done = waiting => done,
    }
}

/// An entry in the queue.
pub(super) struct QueueEntry {
    client: Client,
    prefix: Bytes,
    /// The key of this process.
    pub(super) key: Bytes,
    /// Revision that has created the key.
    revision: i64,
}

impl QueueEntry {
    /// Writes the key of this process. If the key already exists, for example because the request
    /// was repeated, it keeps its place.
    ///
    /// # Errors
    /// The server refuses the write.
    async fn take(
        client: &Client,
        name: &[u8],
        lease: i64,
        value: Bytes,
    ) -> Result<QueueEntry, CallError> {
        let prefix = Bytes::from([name, b"/"].concat());
        let key = Bytes::from([&prefix[..], format!("{lease:x}").as_bytes()].concat());
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let get = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(&key, 0)],
            success: vec![operation(Request::RequestPut(put))],
            failure: vec![operation(Request::RequestRange(get))],
        };
        let response = client.call_idempotent(request).await?;
        let mut revision = response.header.map_or(0, |header| header.revision);
        if let Some(Response::ResponseRange(found)) =
            response.responses.into_iter().next().and_then(|operation| operation.response)
            && let Some(kv) = found.kvs.first()
        {
            revision = kv.create_revision;
        }
        Ok(QueueEntry { client: client.clone(), prefix, key, revision })
    }

    /// Waits until all older keys are gone. Returns the key of this process.
    ///
    /// # Errors
    /// The server refuses a request, or the key of this process is gone.
    async fn wait_for_turn(&self) -> Result<RangeResponse, CallError> {
        while let Some((key, revision)) = self.next_older().await? {
            wait_for_deletion(&self.client, key, revision).await?;
        }
        self.client.call(RangeRequest { key: self.key.clone(), ..RangeRequest::default() }).await
    }

    /// The key directly before that of this process, and the revision at which it was read.
    async fn next_older(&self) -> Result<Option<(Bytes, i64)>, CallError> {
        let request = RangeRequest {
            limit: 1,
            max_create_revision: self.revision - 1,
            ..first_by_creation(&self.prefix, SortOrder::Descend)
        };
        let response = self.client.call(request).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        Ok(response.kvs.into_iter().next().map(|kv| (kv.key, revision)))
    }

    /// Deletes the key of this process.
    ///
    /// # Errors
    /// The server refuses the deletion.
    pub(super) async fn leave(&self) -> Result<(), CallError> {
        let key = self.key.clone();
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(&self.key, self.revision)],
            success: vec![operation(Request::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        self.client.call_idempotent(request).await.map(|_| ())
    }
}

/// Reads the oldest key of a queue, which has the lock or leads.
pub(super) fn oldest(name: &[u8]) -> RangeRequest {
    first_by_creation(&[name, b"/"].concat(), SortOrder::Ascend)
}

fn first_by_creation(prefix: &[u8], order: SortOrder) -> RangeRequest {
    RangeRequest {
        key: Bytes::copy_from_slice(prefix),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

async fn wait_for_deletion(client: &Client, key: Bytes, revision: i64) -> Result<(), CallError> {
    let create =
        WatchCreateRequest { key, start_revision: revision, ..WatchCreateRequest::default() };
    let mut watch = Watch::new(client.clone(), create);
    loop {
        match watch.next().await {
            Ok(response) => {
                if response.events.iter().any(|event| event.r#type() == EventType::Delete) {
                    return Ok(());
                }
            }
            // The key may have gone in the compacted revisions. The caller reads again.
            Err(WatchEnd::Canceled(response)) if response.compact_revision > 0 => return Ok(()),
            Err(end) => return Err(end.into()),
        }
    }
}

fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Create.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}
