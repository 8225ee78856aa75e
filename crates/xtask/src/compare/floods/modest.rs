//! The modest client. Like kube-apiserver, it has one connection for each kind of call. It begins its calls on
//! schedule, whether or not earlier ones have ended.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseKeepAliveRequest, TxnRequest, WatchResponse,
};
use kelson_testkit::member::Member;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::requests::{get, list, operation, put, watch};

const TIMEOUT: Duration = Duration::from_secs(5);
/// A call that begins late counts from its planned time. Up to this delay, it may be the timer that is late.
const DELAY_MIN: Duration = Duration::from_millis(2);
/// The prefix and the number of the updated keys. Each has its turn every ten seconds, like the Lease of a node.
const LEASES: (&str, usize) = ("/registry/leases/kube-node-lease/", 200);
/// The prefix and the number of the listed keys.
const NODES: (&str, usize) = ("/registry/minions/", 1500);
/// The client keeps so many watchers all the time. Without them, its connection would stay within the allowance
/// that Kelson gives to each connection.
const WATCHERS: usize = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Update,
    Read,
    Renewal,
    Watch,
    List,
}

/// Each kind of call, with its number per second.
const RATES: [(Kind, u32); 5] =
    [(Kind::Update, 20), (Kind::Read, 20), (Kind::Renewal, 20), (Kind::Watch, 1), (Kind::List, 1)];

pub(super) struct Call {
    pub(super) kind: Kind,
    /// The time that the call took, or its error.
    pub(super) result: Result<Duration, String>,
}

/// Returns the 99th percentile in milliseconds. A failed call counts as the timeout.
pub(super) fn p99<'a>(calls: impl IntoIterator<Item = &'a Call>) -> f64 {
    let mut times =
        Vec::from_iter(calls.into_iter().map(|it| *it.result.as_ref().unwrap_or(&TIMEOUT)));
    times.sort();
    let rank = (times.len() * 99).div_ceil(100).saturating_sub(1);
    times.get(rank).map_or(0.0, |time| time.as_secs_f64() * 1e3)
}

/// Returns the kind of call with the highest p99, and that p99.
pub(super) fn slowest(calls: &[Call]) -> (Kind, f64) {
    let kinds = RATES.map(|(kind, _)| (kind, p99(calls.iter().filter(|call| call.kind == kind))));
    kinds.into_iter().max_by(|one, other| one.1.total_cmp(&other.1)).expect("there are kinds")
}

fn key(prefix: &str, number: usize) -> String {
    format!("{prefix}node-{number:05}")
}

/// Writes keys of 200 bytes.
pub(super) async fn fill(member: &Member, (prefix, count): (&str, usize)) -> Result<(), Status> {
    const PER_TXN: usize = 100;
    let channel = member.channel();
    let writes = stream::iter((0..count).step_by(PER_TXN)).map(|first| {
        let puts = (first..count.min(first + PER_TXN)).map(|number| put(key(prefix, number), 200));
        let success = puts.map(Request::RequestPut).map(operation).collect();
        let mut kv = KvClient::new(channel.clone());
        async move { kv.txn(TxnRequest { success, ..Default::default() }).await.map(drop) }
    });
    writes.buffer_unordered(50).try_collect().await
}

pub(super) struct Modest {
    connections: Arc<Connections>,
    _watchers: Streaming<WatchResponse>,
}

struct Connections {
    channels: [Channel; RATES.len()],
    lease: i64,
    /// The last known revision of each updated key.
    revisions: Vec<AtomicI64>,
}

impl Modest {
    /// Writes the keys of the client, and opens its connections.
    pub(super) async fn prepare(member: &Member) -> Result<Modest, Box<dyn Error>> {
        tokio::try_join!(fill(member, LEASES), fill(member, NODES))?;
        let leases = KvClient::new(member.channel()).range(list(LEASES.0)).await?.into_inner();
        let grant = LeaseGrantRequest { ttl: 3600, id: 0 };
        let connections = Connections {
            channels: RATES.map(|_| member.channel()),
            lease: LeaseClient::new(member.channel()).lease_grant(grant).await?.into_inner().id,
            revisions: leases.kvs.iter().map(|it| it.mod_revision.into()).collect(),
        };
        for (kind, _) in RATES {
            connections.call(kind, 0).await?;
        }
        let _watchers = connections.watch(WATCHERS).await?;
        Ok(Modest { connections: Arc::new(connections), _watchers })
    }

    /// Begins calls for so many seconds, and returns when all have ended.
    pub(super) async fn run(&self, seconds: u32) -> Vec<Call> {
        let start = Instant::now() + Duration::from_millis(20);
        let mut calls = JoinSet::new();
        for (place, (kind, rate)) in (0..).zip(RATES) {
            // Each kind has its own offset, so that the client does not queue behind itself.
            let first = start + Duration::from_millis(10) * place;
            for number in 0..seconds * rate {
                let due = first + Duration::from_secs(1) * number / rate;
                let connections = self.connections.clone();
                calls.spawn(async move {
                    sleep_until(due).await;
                    let begun = if due.elapsed() > DELAY_MIN { due } else { Instant::now() };
                    let result =
                        match timeout(TIMEOUT, connections.call(kind, number as usize)).await {
                            Ok(Ok(())) => Ok(begun.elapsed()),
                            Ok(Err(status)) => Err(status.message().to_owned()),
                            Err(_) => Err(format!("no answer in {TIMEOUT:?}")),
                        };
                    Call { kind, result }
                });
            }
        }
        calls.join_all().await
    }
}

impl Connections {
    fn channel(&self, kind: Kind) -> Channel {
        self.channels[kind as usize].clone()
    }

    async fn call(&self, kind: Kind, number: usize) -> Result<(), Status> {
        let node = number % LEASES.1;
        let mut kv = KvClient::new(self.channel(kind));
        let is_complete = match kind {
            Kind::Update => return self.update(node).await,
            Kind::Watch => return self.watch(1).await.map(drop),
            Kind::Read => kv.range(get(key(LEASES.0, node))).await?.get_ref().kvs.len() == 1,
            Kind::List => kv.range(list(NODES.0)).await?.get_ref().kvs.len() == NODES.1,
            Kind::Renewal => {
                let request = stream::iter([LeaseKeepAliveRequest { id: self.lease }]);
                let mut answers =
                    LeaseClient::new(self.channel(kind)).lease_keep_alive(request).await?;
                answers.get_mut().message().await?.is_some_and(|answer| answer.ttl > 0)
            }
        };
        if is_complete { Ok(()) } else { Err(Status::not_found("a key or the lease is missing")) }
    }

    /// Updates a key as kube-apiserver does. After a conflict, it repeats the transaction with the revision that
    /// the failed one has read.
    async fn update(&self, node: usize) -> Result<(), Status> {
        let key = key(LEASES.0, node);
        let known = &self.revisions[node];
        loop {
            let txn = TxnRequest {
                compare: vec![Compare {
                    key: key.clone().into(),
                    result: CompareResult::Equal.into(),
                    target: CompareTarget::Mod.into(),
                    target_union: Some(TargetUnion::ModRevision(known.load(Ordering::Relaxed))),
                    ..Default::default()
                }],
                success: vec![operation(Request::RequestPut(put(key.clone(), 400)))],
                failure: vec![operation(Request::RequestRange(get(key.clone())))],
            };
            let answer = KvClient::new(self.channel(Kind::Update)).txn(txn).await?.into_inner();
            let revision = match answer.responses.first().and_then(|it| it.response.as_ref()) {
                Some(Response::ResponseRange(range)) => range.kvs.first().map(|it| it.mod_revision),
                _ => answer.header.map(|header| header.revision),
            };
            known.store(revision.unwrap_or(0), Ordering::Relaxed);
            if answer.succeeded {
                return Ok(());
            }
        }
    }

    /// Opens a stream with so many watchers, and waits until the member has confirmed them.
    async fn watch(&self, watchers: usize) -> Result<Streaming<WatchResponse>, Status> {
        let requests =
            stream::iter(vec![watch("/registry/pods/modest"); watchers]).chain(stream::pending());
        let mut answers =
            WatchClient::new(self.channel(Kind::Watch)).watch(requests).await?.into_inner();
        for _ in 0..watchers {
            let answer = answers.message().await?.unwrap_or_default();
            if !answer.created || answer.canceled {
                return Err(Status::aborted(format!(
                    "the watch was refused: {}",
                    answer.cancel_reason
                )));
            }
        }
        Ok(answers)
    }
}
