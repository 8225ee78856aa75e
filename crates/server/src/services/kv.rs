//! The KV service: Range, Put, DeleteRange, Txn and Compact; `range_stream` has RangeStream. The
//! checks run in etcd's order, so a request with several faults gets etcd's error.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Instant;

use bytes::Bytes;
use kelson_api::etcdserverpb::kv_server::Kv;
use kelson_api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use kelson_api::{Error, Message};
use kelson_storage::{first_range_of, logged_range};
use tonic::{Request, Response, Status};

use super::admission::{Admission, CallInfo};
use super::{range_stream, reads, sizes, validate};
use crate::app::App;
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::CHUNK;
use crate::clients::call::{Audited, Call};
use crate::net::fast_path::{ChunkEncoder, FastPathReply};
use crate::space::cost::{put_cost, txn_cost};
use crate::space::quota::Quota;
use crate::space::reserve::Puts;
use crate::watch::read_notices::{ReadNotices, is_further_page};

/// Serves keys and values.
pub(super) struct KvService {
    app: App,
    admission: Admission,
    quota: Arc<Quota>,
    read_notices: Arc<ReadNotices>,
    blocking: BlockingPool,
}

impl KvService {
    pub(super) fn new(app: &App, quota: Arc<Quota>, read_notices: Arc<ReadNotices>) -> Self {
        let admission = Admission::new(app);
        let blocking = BlockingPool::new();
        Self { app: app.clone(), admission, quota, read_notices, blocking }
    }

    /// Waits until this member has applied every write that was acknowledged before this call. A
    /// serializable read does not wait.
    async fn catch_up(&self, call: &Call, serializable: bool) -> Result<(), Error> {
        if serializable {
            return Ok(());
        }
        let mut barrier = pin!(self.app.node.read_barrier());
        // A sole voter passes the barrier without waiting, so there is no waiting time to record.
        if let Poll::Ready(passed) = futures::poll!(&mut barrier) {
            return passed.map(drop);
        }
        let start = Instant::now();
        let passed = barrier.await;
        let end = Instant::now();
        self.app.activity.throttle.note_request(start, end);
        call.notes().replication = end - start;
        passed.map(drop)
    }

    /// Counts and logs a read that has spent too much time in the store.
    fn note_slow_read(&self, call: &Call, op: &str, response: Option<&impl Message>) {
        let notes = call.notes();
        let took = notes.apply;
        let expected = self.app.limits.warning_apply_duration;
        if took <= expected || expected.is_zero() {
            return;
        }
        let listed: usize = notes.listed.iter().flatten().map(|listed| listed.len).sum();
        let size = listed + response.map_or(0, Message::encoded_len);
        let request = logged_range(&notes.key, &notes.range_end);
        drop(notes);
        self.app.metrics.slow_reads.fetch_add(1, Relaxed);
        tracing::warn!(
            op,
            ?took,
            ?expected,
            "expected-duration" = ?expected,
            prefix = "read-only range ",
            request,
            response = format!("size:{size}"),
            "apply request took too long"
        );
    }
}

/// The KV methods that both the fast path and tonic's router call.
impl KvService {
    pub(super) async fn answer_range(
        &self,
        info: CallInfo,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let caller = self.admission.admit_call(info, request.serializable)?;
        caller.call.note_range(&request.key, &request.range_end);
        validate::range(&request)?;
        self.catch_up(&caller.call, request.serializable).await?;
        let permit = caller.authorize_range(&request.key, &request.range_end).await?;
        let workers = (&self.blocking, &self.app.activity.throttle);
        let key = request.key.clone();
        let is_list = !request.range_end.is_empty();
        let is_further_page = is_further_page(&request);
        let answer = reads::run(&self.app.reader, workers, &caller.call, request).await;
        self.app.metrics.server_range_duration.record(answer.is_ok(), caller.call.notes().apply);
        self.note_slow_read(&caller.call, "Range", answer.as_ref().ok().map(|it| &it.0));
        let (mut response, revision) = answer?;
        permit.recheck()?;
        // A client that finds the single key it asked for is interested only in that key. Such
        // reads are frequent, so they are not reported to other members for watch progress
        // notifications.
        let key = (is_list || response.count == 0).then_some(&key[..]);
        if !is_further_page {
            self.read_notices.note(&caller.call, key, revision);
        }
        response.header = self.app.header(revision);
        Ok(response)
    }

    pub(super) async fn answer_put(
        &self,
        info: CallInfo,
        request: PutRequest,
    ) -> Result<PutResponse, Status> {
        let caller = self.admission.admit_call(info, false)?;
        caller.call.note_range(&request.key, &Bytes::new());
        let cost = put_cost(&request, &|key| self.app.reader.size_of(key));
        let _admitted = self.quota.admit(cost, Puts::One(&request)).await?;
        validate::put(&request)?;
        let (mut response, revision) = caller.put(request).await?;
        caller.keep(sizes::of_keys(response.prev_kv.as_slice()), false);
        response.header = self.app.header(revision);
        Ok(response)
    }

    pub(super) async fn answer_delete_range(
        &self,
        info: CallInfo,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let caller = self.admission.admit_call(info, false)?;
        caller.call.note_range(&request.key, &request.range_end);
        validate::delete_range(&request)?;
        caller.make_room(sizes::expected_of_deletion(&self.app.reader, &request), false).await?;
        let (mut response, revision) = caller.delete_range(request).await?;
        caller.keep(sizes::of_keys(&response.prev_kvs), false);
        response.header = self.app.header(revision);
        Ok(response)
    }

    pub(super) async fn answer_txn(
        &self,
        info: CallInfo,
        request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        let caller = self.admission.admit_call(info, false)?;
        if let Some((key, range_end)) = first_range_of(&request) {
            caller.call.note_range(key, range_end);
        }
        let is_read_only = validate::is_read_only(&request);
        if is_read_only {
            caller.call.notes().audited = Audited::OnlyReads;
        }
        let cost = txn_cost(&request, &|key| self.app.reader.size_of(key));
        let _admitted = self.quota.admit(cost, Puts::Txn(&request)).await?;
        validate::txn(&request, self.app.limits.max_txn_ops)?;
        let durations = &self.app.metrics.grpc;
        let durations = if is_read_only { &durations.read_only_txn } else { &durations.txn };
        let running = durations.start();
        let (mut response, revision) = if is_read_only {
            self.catch_up(&caller.call, validate::is_serializable(&request)).await?;
            let permit = caller.authorize_txn(&request).await?;
            let answer = reads::run(
                &self.app.reader,
                (&self.blocking, &self.app.activity.throttle),
                &caller.call,
                request,
            )
            .await?;
            self.note_slow_read(&caller.call, "Txn", Some(&answer.0));
            permit.recheck()?;
            self.read_notices.note(&caller.call, None, answer.1);
            answer
        } else {
            let expected = sizes::expected_of_txn(&self.app.reader, &request, false);
            let has_old_rows = sizes::reads_old_rows(&request);
            caller.check_fits(expected, has_old_rows)?;
            caller.make_room(expected, has_old_rows).await?;
            let answer = caller.txn(request).await?;
            caller.keep(sizes::of_txn(&answer.0), has_old_rows);
            answer
        };
        running.succeed();
        response.header = self.app.header(revision);
        Ok(response)
    }
}

/// Splits a request from tonic's router into the details of the call and the request message.
fn parts<T>(request: Request<T>) -> (CallInfo, T) {
    let info = CallInfo::new(request.metadata(), request.extensions());
    (info, request.into_inner())
}

/// Wraps a response for tonic. tonic would encode a long response in one piece, so it gets an empty
/// response instead, and `grpc_layer` replaces the body with one that is encoded in chunks.
fn respond<T: Message + Default>(
    call: &Call,
    response: T,
    reply: fn(T) -> FastPathReply,
) -> Result<Response<T>, Status> {
    let listed = std::mem::take(&mut call.notes().listed);
    if !call.takes_chunks.load(Relaxed) || listed.is_empty() && response.encoded_len() <= CHUNK {
        return Ok(Response::new(response));
    }
    call.notes().body = Some(ChunkEncoder::new(reply(response), listed)?.into_body());
    Ok(Response::new(T::default()))
}

#[tonic::async_trait]
impl Kv for KvService {
    type RangeStreamStream = range_stream::Chunks;

    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let (info, request) = parts(request);
        respond(
            &Arc::clone(&info.call),
            self.answer_range(info, request).await?,
            FastPathReply::Range,
        )
    }

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let (caller, leader_watch) =
            self.admission.admit_stream(&metadata, &extensions, false).await?;
        caller.call.note_range(&request.key, &request.range_end);
        validate::range_stream(&request)?;
        self.catch_up(&caller.call, request.serializable).await?;
        let permit = caller.authorize_range(&request.key, &request.range_end).await?;
        let noted =
            (!is_further_page(&request)).then(|| (request.key.clone(), caller.call.clone()));
        let conditions = range_stream::StreamConditions { leader_watch, permit, call: caller.call };
        let chunks = range_stream::start(&self.app, &self.blocking, request, conditions).await?;
        if let Some((key, call)) = noted {
            self.read_notices.note(&call, Some(&key), self.app.reader.revision());
        }
        Ok(Response::new(chunks))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (info, request) = parts(request);
        respond(&Arc::clone(&info.call), self.answer_put(info, request).await?, FastPathReply::Put)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (info, request) = parts(request);
        respond(
            &Arc::clone(&info.call),
            self.answer_delete_range(info, request).await?,
            FastPathReply::DeleteRange,
        )
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (info, request) = parts(request);
        respond(&Arc::clone(&info.call), self.answer_txn(info, request).await?, FastPathReply::Txn)
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.compact(request).await?;
        let header = self.app.header(self.app.reader.revision());
        Ok(Response::new(CompactionResponse { header }))
    }
}
