//! The running cluster that `kelson undo` and `kelson backup restore-keys` read and write.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::ArgMatches;
use kelson_api::Error;
use kelson_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{
    Compare, LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, StatusRequest, TxnRequest,
};
use kelson_api::mvccpb::KeyValue;
use kelson_client::{CallError, Client};
use tokio::runtime::Runtime;
use tokio::time::Instant;

use crate::common::room::Room;
use crate::etcdctl::settings::Settings;
use crate::etcdctl::snapshot;

/// Time limit of each request.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Keys in one response of a list, with their values and without.
const PAGE: i64 = 200;
const PAGE_OF_KEYS: i64 = 10_000;

/// All calls block.
pub(crate) struct Live<'a> {
    client: Client,
    runtime: &'a Runtime,
    /// Whether each lease that was asked for is alive.
    leases: HashMap<i64, bool>,
}

/// A put that takes place only if its key has this modification revision; 0 = it does not exist.
pub(crate) struct Put {
    pub(crate) request: PutRequest,
    pub(crate) expected: Option<i64>,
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
pub(crate) fn is_too_large(error: &CallError) -> bool {
    error.is(Error::TooManyOps) || error.is(Error::RequestTooLarge)
}

/// The text for a request that has failed.
pub(crate) fn failure(doing: &str, key: &[u8], error: &CallError) -> String {
    let fix =
        if error.is(Error::PermissionDenied) { "; name another user with --user" } else { "" };
    format!("{doing} {}: {error}{fix}", key.escape_ascii())
}

impl<'a> Live<'a> {
    /// Connects as the flags say, and fails soon if no member answers.
    pub(crate) fn connect(matches: &ArgMatches, runtime: &'a Runtime) -> Result<Self, String> {
        let client = runtime.block_on(async {
            let settings = Settings::read(matches).await.map_err(|failure| failure.text)?;
            let client = settings.client(None).await.map_err(|failure| failure.text)?;
            let answer =
                client.until(settings.deadline()).call_idempotent(TxnRequest::default()).await;
            let endpoints = settings.options.endpoints.join(",");
            answer.map(|_| client).map_err(|error| format!("{endpoints}: {error}"))
        })?;
        Ok(Self { client, runtime, leases: HashMap::new() })
    }

    fn soon(&self) -> Client {
        self.client.until(Some(Instant::now() + ANSWER_WITHIN))
    }

    /// Unlike the status, an empty transaction is linearizable and needs no permission.
    pub(crate) fn header(&self) -> Result<ResponseHeader, String> {
        let answer = self.runtime.block_on(self.soon().call_idempotent(TxnRequest::default()));
        Ok(answer
            .map_err(|error| format!("read the revision: {error}"))?
            .header
            .unwrap_or_default())
    }

    /// The size of its database. Unit: bytes.
    pub(crate) fn size(&self) -> Result<u64, String> {
        let status = self.runtime.block_on(self.soon().call(StatusRequest {}));
        Ok(status.map_err(|error| failure("read", b"the status", &error))?.db_size.unsigned_abs())
    }

    /// The member has all that was acknowledged before the last [`Self::header`].
    pub(crate) fn save_snapshot(&self, path: &Path, room: &mut Room) -> Result<(), String> {
        let part = path.with_extension("part");
        self.runtime.block_on(snapshot::save(&self.client, &part, path, Some(room))).map(drop)
    }

    pub(crate) fn range(&self, request: RangeRequest) -> Result<RangeResponse, CallError> {
        self.runtime.block_on(self.soon().call(request))
    }

    pub(crate) fn has_lease(&mut self, id: i64) -> Result<bool, CallError> {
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

    /// Reads a few keys at one revision, in their order.
    pub(crate) fn get(
        &self,
        keys: &[Bytes],
        keys_only: bool,
    ) -> Result<Vec<Option<KeyValue>>, String> {
        let range =
            |key: &Bytes| RangeRequest { key: key.clone(), keys_only, ..Default::default() };
        let found = self.ranges(&Vec::from_iter(keys.iter().map(range)));
        let found = found.map_err(|error| failure("read", &keys[0], &error))?;
        Ok(found.into_iter().map(|range| range.kvs.into_iter().next()).collect())
    }

    /// Makes a few reads in one transaction, as far as the limits of the cluster allow.
    pub(crate) fn ranges(&self, all: &[RangeRequest]) -> Result<Vec<RangeResponse>, CallError> {
        if all.is_empty() {
            return Ok(Vec::new());
        }
        let success = all.iter().map(|range| op(Request::RequestRange(range.clone()))).collect();
        let request = TxnRequest { success, ..Default::default() };
        let responses = match self.runtime.block_on(self.soon().call_idempotent(request)) {
            Err(error) if is_too_large(&error) && all.len() > 1 => {
                let (first, second) = all.split_at(all.len() / 2);
                return Ok([self.ranges(first)?, self.ranges(second)?].concat());
            }
            answer => answer?.responses,
        };
        let found = responses.into_iter().map(|answer| match answer.response {
            Some(Response::ResponseRange(range)) => range,
            _ => RangeResponse::default(),
        });
        Ok(found.collect())
    }

    /// Reads all keys with a prefix that ends with a slash, until `each` breaks.
    pub(crate) fn list(
        &self,
        prefix: &str,
        keys_only: bool,
        mut each: impl FnMut(KeyValue) -> Result<ControlFlow<()>, String>,
    ) -> Result<(), String> {
        assert!(prefix.ends_with('/'), "the byte after it is the digit 0");
        let range_end = Bytes::from(format!("{}0", &prefix[..prefix.len() - 1]));
        let mut key = Bytes::from(prefix.to_owned());
        loop {
            let request = RangeRequest {
                key,
                range_end: range_end.clone(),
                limit: if keys_only { PAGE_OF_KEYS } else { PAGE },
                keys_only,
                ..Default::default()
            };
            let page =
                self.range(request).map_err(|error| failure("read", prefix.as_bytes(), &error))?;
            let next =
                page.kvs.last().filter(|_| page.more).map(|last| [&last.key[..], &[0]].concat());
            for kv in page.kvs {
                if each(kv)?.is_break() {
                    return Ok(());
                }
            }
            let Some(next) = next else { return Ok(()) };
            key = next.into();
        }
    }

    /// Returns the new revision of the key, or `None` if it did not have the expected one.
    pub(crate) fn put(&self, put: &Put) -> Result<Option<i64>, CallError> {
        let answer = self.runtime.block_on(self.soon().call(put.transaction()))?;
        Ok(answer.header.filter(|_| answer.succeeded).map(|header| header.revision))
    }

    /// Writes all in one revision, and returns that. `None`: one of the keys, or that of `guard`, did not have the
    /// expected revision. A repetition after a lost answer ends like that, too.
    pub(crate) fn put_together(
        &self,
        guard: Option<(Bytes, i64)>,
        puts: &[Put],
    ) -> Result<Option<i64>, CallError> {
        let mut request = TxnRequest::default();
        request.compare.extend(guard.map(|(key, revision)| unchanged(&key, revision)));
        for own in puts.iter().map(Put::transaction) {
            assert!(!own.compare.is_empty(), "only a conditional put may be repeated");
            request.compare.extend(own.compare);
            request.success.extend(own.success);
        }
        let answer = self.runtime.block_on(self.soon().call_idempotent(request))?;
        Ok(answer.header.filter(|_| answer.succeeded).map(|header| header.revision))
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
