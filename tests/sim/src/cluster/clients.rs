//! Simulated clients. Each one sends one request at a time to a fixed member, through the API of
//! `Node`, and records the request and its result in the history. Writes use a handful of keys, and
//! every written value is unique.

use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kelson_raft::{Node, ProposeError};
use kelson_random::Rng;
use kelson_storage::{GrantedLease, Reader, Reply};
use parking_lot::Mutex;

use super::history::{Changes, History, Outcome, Read, Write};

/// Number of keys that the clients use.
const KEYS: u64 = 6;
/// Pause before a retry of a request that must succeed.
const AGAIN: Duration = Duration::from_millis(50);
/// Longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Number of reads per simulated millisecond in `probe_between`.
const PROBES: usize = 12;
/// Number of revisions that a compaction keeps.
const KEPT_REVISIONS: i64 = 30;

/// One client.
pub(super) struct Client {
    pub(super) name: String,
    pub(super) rng: Rng,
    pub(super) node: Node,
    pub(super) reader: Reader,
    pub(super) history: Arc<Mutex<History>>,
    /// Flaw: linearizable reads skip the read barrier.
    pub(super) reads_locally: bool,
    pub(super) lease: Option<i64>,
}

fn key(number: u64) -> Vec<u8> {
    format!("k{number}").into_bytes()
}

/// Lets all other ready tasks run first, without letting simulated time pass.
async fn behind_the_others() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Client {
    /// Sends random requests until the member stops or the simulated time `until` is reached.
    pub(super) async fn run(mut self, until: u64) {
        loop {
            let pause = 5 + self.rng.below(60);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if self.history.lock().now >= until {
                return;
            }
            if self.history.lock().is_hushed {
                continue;
            }
            match self.rng.below(20) {
                0..=6 => self.put().await,
                7..=12 => self.read().await,
                13 | 14 => self.swap().await,
                15 | 16 => self.put_two().await,
                17 => self.delete().await,
                18 => self.lease().await,
                _ => self.compact().await,
            }
        }
    }

    /// Tests reads through a member that is the only voter while another member joins. It asks for
    /// a read barrier many times per millisecond, between all steps of the member's tasks, and
    /// reports one that covers less than what was committed when it began.
    ///
    /// A stale value would not show here: applying takes no simulated time, so no other member can
    /// learn of an entry before its leader has applied it. On a busy machine that can happen.
    pub(super) async fn probe_between(self) {
        loop {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let is_sole = self.node.voters() == [self.node.status().member_id];
            if !is_sole || self.reader.members().len() < 2 {
                continue;
            }
            for _ in 0..PROBES {
                let committed = self.node.status().committed_index;
                let barrier = self.node.read_barrier().now_or_never();
                if let Some(Ok(covered)) = barrier
                    && covered < committed
                {
                    self.history.lock().violate(format!(
                        "a read may be stale: {} reads at entry {covered}, and {committed} is \
                         committed and may be known to others",
                        self.name
                    ));
                    return;
                }
                behind_the_others().await;
            }
        }
    }

    fn value(&mut self, id: u64) -> Vec<u8> {
        // Some values are long, so that the log gets new segments and the state gets checkpoints.
        let len = if self.rng.below(8) == 0 { 2_000 } else { 10 };
        format!("{id}:{}", "x".repeat(len)).into_bytes()
    }

    fn next_id(&self) -> u64 {
        let mut history = self.history.lock();
        history.operations += 1;
        history.operations
    }

    async fn put(&mut self) {
        let id = self.next_id();
        let key = key(self.rng.below(KEYS));
        let value = self.value(id);
        let changes = vec![(key.clone(), Some(value.clone()))];
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        self.write(id, "put", changes, Op::Put(put)).await;
    }

    async fn put_two(&mut self) {
        let id = self.next_id();
        let first = self.rng.below(KEYS);
        let mut changes = Vec::new();
        let mut success = Vec::new();
        for (part, number) in [first, (first + 1) % KEYS].into_iter().enumerate() {
            let mut value = self.value(id);
            value.extend(format!("/{part}").bytes());
            changes.push((key(number), Some(value.clone())));
            let key = key(number).into();
            let value = value.into();
            let put = PutRequest { key, value, ..PutRequest::default() };
            success.push(RequestOp { request: Some(Request::RequestPut(put)) });
        }
        let txn = TxnRequest { success, ..TxnRequest::default() };
        self.write(id, "txn", changes, Op::Txn(txn)).await;
    }

    /// Puts a value only if the key is unchanged since this member's current state.
    async fn swap(&mut self) {
        let id = self.next_id();
        let key = key(self.rng.below(KEYS));
        let value = self.value(id);
        let range = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
        let Ok((found, _)) = self.reader.range(&range) else { return };
        let revision = found.kvs.first().map_or(0, |kv| kv.mod_revision);
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone().into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Compare::default()
        };
        let changes = vec![(key.clone(), Some(value.clone()))];
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
        let txn = TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        self.write(id, "swap", changes, Op::Txn(txn)).await;
    }

    async fn delete(&mut self) {
        let id = self.next_id();
        let key = key(self.rng.below(KEYS));
        let changes = vec![(key.clone(), None)];
        let delete = DeleteRangeRequest { key: key.into(), ..DeleteRangeRequest::default() };
        self.write(id, "delete", changes, Op::DeleteRange(delete)).await;
    }

    async fn lease(&mut self) {
        let id = self.next_id();
        if let Some(lease) = self.lease.take() {
            self.history.lock().revoked.insert(lease);
            let former = self.reader.granted_lease(lease);
            let revoke = LeaseRevokeRequest { id: lease };
            match self.propose(id, "revoke", Op::LeaseRevoke(revoke)).await {
                Some(Ok(_)) => self.grant_again(lease, former).await,
                Some(Err(())) => _ = self.history.lock().revoked.remove(&lease),
                None => {}
            }
            return;
        }
        let lease = id.cast_signed();
        let grant = LeaseGrantRequest { ttl: 60, id: lease };
        let outcome = self.propose(id, "grant", Op::LeaseGrant(grant)).await;
        if !matches!(outcome, Some(Ok(_))) {
            return;
        }
        self.lease = Some(lease);
        let id = self.next_id();
        let key = key(self.rng.below(KEYS));
        let value = self.value(id);
        let changes = vec![(key.clone(), Some(value.clone()))];
        let put =
            PutRequest { key: key.into(), value: value.into(), lease, ..PutRequest::default() };
        self.write(id, "put-leased", changes, Op::Put(put)).await;
    }

    /// Grants a lease with the id of a revoked one. The member must treat it as a new lease.
    async fn grant_again(&mut self, lease: i64, former: Option<GrantedLease>) {
        let id = self.next_id();
        let grant = LeaseGrantRequest { ttl: 60, id: lease };
        let outcome = self.propose(id, "grant-again", Op::LeaseGrant(grant)).await;
        if !matches!(outcome, Some(Ok(_))) {
            return;
        }
        let next = self.reader.granted_lease(lease);
        if let (Some(former), Some(next)) = (former, next)
            && former.grant == next.grant
        {
            let text = format!(
                "{}: lease {lease} was granted again and is taken for the former",
                self.name
            );
            self.history.lock().violate(text);
        }
    }

    async fn compact(&mut self) {
        let id = self.next_id();
        let revision = self.reader.revision() - KEPT_REVISIONS;
        if revision > self.reader.compacted() {
            let compaction = CompactionRequest { revision, physical: false };
            self.propose(id, "compact", Op::Compaction(compaction)).await;
        }
    }

    /// Proposes a write and records its outcome. Returns whether it was acknowledged. A transaction
    /// whose comparison was false counts as failed.
    async fn write(&mut self, id: u64, what: &str, changes: Changes, op: Op) -> bool {
        let lease = match &op {
            Op::Put(put) => Some(put.lease).filter(|lease| *lease != 0),
            _ => None,
        };
        self.history.lock().writes.insert(id, Write { changes, lease, outcome: None });
        let outcome = match self.propose(id, what, op).await {
            None => return false,
            Some(Err(())) => Outcome::Failed,
            Some(Ok((reply, revision))) => {
                let has_changed = match reply {
                    Reply::Txn(txn) => txn.succeeded,
                    Reply::DeleteRange(deleted) => deleted.deleted > 0,
                    _ => true,
                };
                if has_changed {
                    Outcome::Done(revision)
                } else {
                    // The entry was applied but changed nothing, so the value must not appear.
                    let is_delete = what == "delete";
                    if is_delete { Outcome::Done(0) } else { Outcome::Failed }
                }
            }
        };
        if let Some(write) = self.history.lock().writes.get_mut(&id) {
            write.outcome = Some(outcome);
        }
        matches!(outcome, Outcome::Done(_))
    }

    /// Proposes an operation. Returns `None` if the outcome is unknown, and an error if the
    /// operation certainly had no effect.
    async fn propose(&mut self, id: u64, what: &str, op: Op) -> Option<Result<(Reply, i64), ()>> {
        let answer = tokio::time::timeout(TIMEOUT, self.node.propose(op)).await;
        let (text, result) = match answer {
            Err(_) => ("unknown".to_owned(), None),
            Ok(Err(ProposeError::Unknown(error))) => (format!("unknown: {error}"), None),
            Ok(Err(ProposeError::NotProposed(error))) => {
                (format!("failed: {error}"), Some(Err(())))
            }
            Ok(Ok(outcome)) => match outcome.result {
                Ok(reply) => {
                    (format!("done {}", outcome.revision), Some(Ok((reply, outcome.revision))))
                }
                Err(error) => (format!("refused: {error}"), Some(Err(()))),
            },
        };
        let mut history = self.history.lock();
        match &result {
            None => history.unknown += 1,
            Some(Ok((_, revision))) => history.told = history.told.max(*revision),
            Some(Err(())) => {}
        }
        history.say(&format!("{} {what} {id} {text}", self.name));
        result
    }

    async fn read(&mut self) {
        let key = key(self.rng.below(KEYS));
        self.read_key(key).await;
    }

    /// Does a linearizable read. Returns whether it was answered.
    async fn read_key(&mut self, key: Vec<u8>) -> bool {
        let id = self.next_id();
        let floor = self.history.lock().told;
        if !self.reads_locally {
            let barrier = tokio::time::timeout(TIMEOUT, self.node.read_barrier()).await;
            if !matches!(barrier, Ok(Ok(_))) {
                self.history.lock().say(&format!("{} read {id} failed", self.name));
                return false;
            }
        }
        let range = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
        // There is no `await` between the read and its record, so that no other event comes between
        // them.
        let answer = self.reader.range(&range);
        let mut history = self.history.lock();
        let (response, revision) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                history.violate(format!("{} cannot read its own state: {error}", self.name));
                return false;
            }
        };
        history.say(&format!("{} read {id} done {revision}", self.name));
        let value = response.kvs.first().map(|kv| kv.value.to_vec());
        history.answer(Read { floor, revision, key, value });
        true
    }

    /// Checks at the end of a run that the member can still write and do a linearizable read. It
    /// retries until both succeed.
    pub(super) async fn finish(mut self) {
        let key = b"end".to_vec();
        while !self.write_end(key.clone()).await {
            tokio::time::sleep(AGAIN).await;
        }
        while !self.read_key(key.clone()).await {
            tokio::time::sleep(AGAIN).await;
        }
    }

    async fn write_end(&mut self, key: Vec<u8>) -> bool {
        let id = self.next_id();
        let value = self.value(id);
        let changes = vec![(key.clone(), Some(value.clone()))];
        let put = PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() };
        self.write(id, "end", changes, Op::Put(put)).await
    }
}
