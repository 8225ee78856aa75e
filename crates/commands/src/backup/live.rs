//! The running cluster that `kelson backup restore-keys` reads and writes.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest,
};
use kelson_api::mvccpb::KeyValue;
use kelson_client::{CallError, Client};
use tokio::runtime::Runtime;
use tokio::time::Instant;

/// Time limit of each request.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Keys in one response of a list.
const PAGE: i64 = 200;

/// All calls block.
pub(super) struct Live<'a> {
    client: Client,
    runtime: &'a Runtime,
    /// Whether each lease that was asked for is alive.
    leases: HashMap<i64, bool>,
}

/// A put that takes place only if its key has this modification revision; 0 = it does not exist.
pub(super) struct Put {
    pub(super) request: PutRequest,
    pub(super) expected: Option<i64>,
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn unchanged(key: &Bytes, revision: i64) -> Compare {
    Compare {
        key: key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    }
}

/// Whether a transaction may succeed in halves: a member may have lower limits than the usual ones.
fn is_too_large(error: &CallError) -> bool {
    error.is(Error::TooManyOps) || error.is(Error::RequestTooLarge)
}

/// The text for a request that has failed.
pub(super) fn failure(doing: &str, key: &[u8], error: &CallError) -> String {
    let fix =
        if error.is(Error::PermissionDenied) { "; name another user with --user" } else { "" };
    format!("{doing} {}: {error}{fix}", key.escape_ascii())
}

impl<'a> Live<'a> {
    pub(super) fn new(client: Client, runtime: &'a Runtime) -> Self {
        Self { client, runtime, leases: HashMap::new() }
    }

    fn soon(&self) -> Client {
        self.client.until(Some(Instant::now() + ANSWER_WITHIN))
    }

    /// Unlike the status, an empty transaction is linearizable and needs no permission.
    pub(super) fn header(&self) -> Result<ResponseHeader, String> {
        let answer = self.runtime.block_on(self.soon().call_idempotent(TxnRequest::default()));
        Ok(answer
            .map_err(|error| format!("read the revision: {error}"))?
            .header
            .unwrap_or_default())
    }

    pub(super) fn has_lease(&mut self, id: i64) -> Result<bool, CallError> {
        if let Some(is_alive) = self.leases.get(&id).copied().or((id == 0).then_some(true)) {
            return Ok(is_alive);
        }
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let is_alive = match self.runtime.block_on(self.soon().call(request)) {
            Err(error) if error.is(Error::LeaseNotFound) => false,
            answer => answer?.ttl >= 0,
        };
        self.leases.insert(id, is_alive);
        Ok(is_alive)
    }

    /// Whether a key has this modification revision.
    pub(super) fn is_unchanged(&self, key: &Bytes, revision: i64) -> Result<bool, CallError> {
        let request = TxnRequest { compare: vec![unchanged(key, revision)], ..Default::default() };
        Ok(self.runtime.block_on(self.soon().call_idempotent(request))?.succeeded)
    }

    /// Reads a few keys at one revision, in their order.
    pub(super) fn get(&self, keys: &[Bytes]) -> Result<Vec<Option<KeyValue>>, String> {
        let range = |key: &Bytes| RangeRequest { key: key.clone(), ..Default::default() };
        let success = keys.iter().map(|key| op(Request::RequestRange(range(key)))).collect();
        let request = TxnRequest { success, ..Default::default() };
        let responses = match self.runtime.block_on(self.soon().call_idempotent(request)) {
            Ok(answer) => answer.responses,
            Err(error) if is_too_large(&error) && keys.len() > 1 => {
                let (first, second) = keys.split_at(keys.len() / 2);
                return Ok([self.get(first)?, self.get(second)?].concat());
            }
            Err(error) => return Err(failure("read", &keys[0], &error)),
        };
        let found = responses.into_iter().map(|answer| match answer.response {
            Some(Response::ResponseRange(range)) => range.kvs.into_iter().next(),
            _ => None,
        });
        Ok(found.collect())
    }

    /// Reads all keys with a prefix that ends with a slash.
    pub(super) fn list(&self, prefix: &str, mut each: impl FnMut(KeyValue)) -> Result<(), String> {
        assert!(prefix.ends_with('/'), "the byte after it is the digit 0");
        let range_end = Bytes::from(format!("{}0", &prefix[..prefix.len() - 1]));
        let mut key = Bytes::from(prefix.to_owned());
        loop {
            let request = RangeRequest {
                key,
                range_end: range_end.clone(),
                limit: PAGE,
                ..Default::default()
            };
            let page = self.runtime.block_on(self.soon().call(request));
            let page = page.map_err(|error| failure("read", prefix.as_bytes(), &error))?;
            let next =
                page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            page.kvs.into_iter().for_each(&mut each);
            let Some(next) = next else { return Ok(()) };
            key = next.into();
        }
    }

    /// Returns the new revision of the key, or `None` if it did not have the expected one.
    pub(super) fn put(&self, put: &Put) -> Result<Option<i64>, CallError> {
        let answer = self.runtime.block_on(self.soon().call(put.transaction()))?;
        Ok(answer.header.filter(|_| answer.succeeded).map(|header| header.revision))
    }

    /// Writes in one revision, as far as the limits of the cluster allow. The caller reads what has come of it: a
    /// key may have changed, or its lease may have ended.
    pub(super) fn put_together(&mut self, puts: &[Put]) -> Result<(), String> {
        let written = match puts {
            [] => return Ok(()),
            [one] => self.put(one).map(drop),
            _ => {
                let success = puts.iter().map(|put| op(Request::RequestTxn(put.transaction())));
                let request = TxnRequest { success: success.collect(), ..Default::default() };
                self.runtime.block_on(self.soon().call(request)).map(drop)
            }
        };
        let Err(error) = written else { return Ok(()) };
        let has_expired = error.is(Error::LeaseNotFound);
        if puts.len() > 1 && (has_expired || is_too_large(&error)) {
            let (first, second) = puts.split_at(puts.len() / 2);
            self.put_together(first)?;
            self.put_together(second)
        } else if has_expired {
            self.leases.insert(puts[0].request.lease, false);
            Ok(())
        } else {
            Err(failure("write", &puts[0].request.key, &error))
        }
    }

    /// Deletes a key if it has this modification revision, and tells whether it had.
    pub(super) fn delete(&self, key: &Bytes, revision: i64) -> Result<bool, String> {
        let delete = DeleteRangeRequest { key: key.clone(), ..Default::default() };
        let request = TxnRequest {
            compare: vec![unchanged(key, revision)],
            success: vec![op(Request::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        let answer = self.runtime.block_on(self.soon().call(request));
        Ok(answer.map_err(|error| failure("delete", key, &error))?.succeeded)
    }
}

impl Put {
    fn transaction(&self) -> TxnRequest {
        let compare = self.expected.map(|revision| unchanged(&self.request.key, revision));
        TxnRequest {
            compare: Vec::from_iter(compare),
            success: vec![op(Request::RequestPut(self.request.clone()))],
            failure: Vec::new(),
        }
    }
}
