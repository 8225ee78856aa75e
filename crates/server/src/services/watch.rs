//! The gRPC service `etcdserverpb.Watch`: admits a stream, passes it to `watch::WatchStream`, and
//! determines the status with which the stream ends. The service is registered by hand instead of
//! through the generated stub, because it sends events that are already encoded.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt};
use kelson_api::Error;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{WatchRequest, WatchResponse};
use kelson_raft::Ticker;
use tokio::sync::{oneshot, watch};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::{Code, Request, Response, Status, Streaming};
use tower::Service;

use super::admission::{Admission, CallInfo, LeaderWatch};
use super::caller::Caller;
use super::error_texts::translate;
use super::writer::writer;
use crate::app::App;
use crate::clients::budget::Use;
use crate::metrics::Metrics;
use crate::net::fast_path::{MessagePart, into_body};
use crate::watch::read_notices::ReadNotices;
use crate::watch::{
    EndSignal, Hub, HubHandle, MemberSource, RangeAuthorizer, StreamOptions, Tuning, WatchCodec,
    WatchReply, WatchStats, WatchStream,
};

/// How often the metrics are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The empty response stream that is given to tonic in place of the real responses. tonic's encoder
/// would copy each response whole, and would keep the buffer.
type NoReplies = futures::stream::Empty<Result<WatchReply, Status>>;

/// The tasks of the Watch service. Both end when the server stops.
pub(crate) struct WatchTasks {
    /// Routes events to the streams.
    pub(crate) hub: BoxFuture<'static, ()>,
    /// Copies the hub's statistics into the metrics.
    pub(crate) stats: BoxFuture<'static, ()>,
}

/// Creates the Watch service for the member of `app`. Call it once per process. The service
/// delivers events only while the returned tasks run.
#[must_use]
pub(crate) fn server(app: &App, read_notices: &ReadNotices) -> (WatchServer, WatchTasks) {
    let member = MemberSource { node: app.node.clone(), reader: app.reader.clone() };
    let (hub, handle) = Hub::new(member.clone(), Tuning::default());
    let hub = hub.counting_in(&app.activity.budget).following(read_notices);
    let ticker = app.node.ticker(METRICS_INTERVAL);
    let stats =
        export_stats(handle.stats().clone(), app.metrics.clone(), ticker, app.stopping.clone());
    let tasks =
        WatchTasks { hub: run_hub(hub, app.stopping.clone()).boxed(), stats: stats.boxed() };
    let options = StreamOptions {
        fragment_bytes: app.limits.max_decoding_bytes(),
        progress_interval: app.limits.progress_notify_interval,
    };
    let service = WatchService {
        member,
        hub: handle,
        options,
        admission: Admission::new(app),
        metrics: Arc::clone(&app.metrics),
        stopping: app.stopping.clone(),
    };
    let max_decoding_bytes = app.limits.max_decoding_bytes();
    (WatchServer { service: Arc::new(service), max_decoding_bytes }, tasks)
}

/// Runs the hub until the server stops. The hub is then dropped, which releases its handles to the
/// member.
async fn run_hub(hub: Hub<MemberSource>, mut stopping: watch::Receiver<bool>) {
    tokio::select! {
        () = hub.run() => {}
        _ = stopping.wait_for(|stopping| *stopping) => {}
    }
}

/// The state that all watch streams share.
pub(super) struct WatchService {
    member: MemberSource,
    hub: HubHandle,
    options: StreamOptions,
    admission: Admission,
    metrics: Arc<Metrics>,
    stopping: watch::Receiver<bool>,
}

impl WatchService {
    pub(super) async fn watch<R>(
        &self,
        info: CallInfo,
        requests: R,
    ) -> Result<
        impl Stream<Item = Result<MessagePart<WatchResponse>, Status>> + Send + 'static,
        Status,
    >
    where
        R: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin + 'static,
    {
        let (caller, leader_watch) =
            self.admission.admit_stream_call(info, false, Use::Stream).await?;
        let end_signal = end_signal(leader_watch, self.stopping.clone());
        let metrics = Arc::clone(&self.metrics);
        let activity = Arc::clone(&caller.app.activity);
        let client = Arc::clone(&caller.call.client);
        let requests = requests.map(move |request| {
            if let Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }) =
                &request
                && create.start_revision > 0
            {
                activity.window.record_resumption(&client);
            }
            request.map_err(|status| {
                metrics.count_unreadable("watch", status.code());
                unreadable_request(status)
            })
        });
        let member = self.member.clone();
        let hub = self.hub.clone();
        let stream = WatchStream::new(member, hub, self.options, requests, end_signal)
            .counting_for(Arc::clone(&caller.call.connection_budget));
        caller.call.notes().watch = Some(stream.gauges());
        Ok(stream.with_authorizer(range_authorizer(caller)).parts())
    }
}

/// Returns an authorizer that checks the caller's permission for each create request, as etcd does.
/// An existing watcher continues if permissions change.
fn range_authorizer(caller: Caller) -> RangeAuthorizer {
    let caller = Arc::new(caller);
    Box::new(move |key, range_end| {
        caller.call.note_range(&key, &range_end);
        let caller = Arc::clone(&caller);
        async move {
            let result = caller.authorize_range(&key, &range_end).await.map(drop);
            // A denied watcher gets a response and the call does not fail, so the denial is audited
            // here.
            if let (Err(error), Some(audit)) = (result, &caller.app.activity.audit) {
                let mut notes = caller.call.notes();
                notes.key = key;
                notes.range_end = range_end;
                drop(notes);
                audit.end(&caller.call, "Watch", Some(&error.into()));
            }
            result
        }
        .boxed()
    })
}

/// Resolves when the server has to end the stream.
fn end_signal(mut leader_watch: LeaderWatch, mut stopping: watch::Receiver<bool>) -> EndSignal {
    async move {
        tokio::select! {
            () = leader_watch.lost() => Error::NoLeader.into(),
            // An error means that the sender was dropped, which also means that the server is
            // stopping.
            _ = stopping.wait_for(|stopping| *stopping) => Error::Stopped.into(),
        }
    }
    .boxed()
}

/// The status of a stream whose requests cannot be read any more. If the client canceled the call
/// or its connection broke, the watch counts as canceled. Malformed requests keep their own status.
fn unreadable_request(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::Unknown => Error::WatchCanceled.into(),
        _ => translate(status),
    }
}

/// Copies the counters to the metrics until the server stops.
async fn export_stats(
    stats: Arc<WatchStats>,
    metrics: Arc<Metrics>,
    mut ticker: Ticker,
    mut stopping: watch::Receiver<bool>,
) {
    let mut events_shown = 0;
    loop {
        tokio::select! {
            _ = ticker.tick() => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
        metrics.mvcc_watch_stream.set(stats.streams());
        metrics.mvcc_watcher.set(stats.watchers());
        metrics.mvcc_slow_watcher.set(stats.slow_watchers());
        metrics.mvcc_pending_events.set(stats.pending_events());
        let events = stats.events_sent();
        metrics.mvcc_events.inc_by(events - events_shown);
        events_shown = events;
    }
}

/// Adapts the Watch service to tonic's router. Clones share the service.
#[derive(Clone)]
pub(crate) struct WatchServer {
    service: Arc<WatchService>,
    max_decoding_bytes: usize,
}

impl WatchServer {
    /// Returns the underlying service, which the fast path calls without the router.
    pub(super) fn service(&self) -> Arc<WatchService> {
        Arc::clone(&self.service)
    }

    /// Counters of all watch streams.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn stats(&self) -> Arc<WatchStats> {
        self.service.hub.stats().clone()
    }
}

impl NamedService for WatchServer {
    const NAME: &'static str = "etcdserverpb.Watch";
}

/// The handler of the Watch method, with the channel through which it returns the real response
/// body.
struct WatchMethod(Arc<WatchService>, Option<oneshot::Sender<Body>>);

impl StreamingService<WatchRequest> for WatchMethod {
    type Response = WatchReply;
    type ResponseStream = NoReplies;
    type Future = BoxFuture<'static, Result<Response<NoReplies>, Status>>;

    fn call(&mut self, request: Request<Streaming<WatchRequest>>) -> Self::Future {
        let service = Arc::clone(&self.0);
        let body = self.1.take();
        async move {
            let info = CallInfo::new(request.metadata(), request.extensions());
            let responses = service.watch(info, request.into_inner()).await?;
            let replies = writer(responses);
            body.map(|body| body.send(into_body(replies)));
            Ok(Response::new(futures::stream::empty()))
        }
        .boxed()
    }
}

impl<B> Service<http::Request<B>> for WatchServer
where
    B: tonic::codegen::Body + Send + 'static,
    B::Error: Into<tonic::codegen::StdError> + Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<B>) -> Self::Future {
        if request.uri().path() != "/etcdserverpb.Watch/Watch" {
            // `error_texts` replaces the empty message with one that names the method.
            return async { Ok(Status::unimplemented("").into_http()) }.boxed();
        }
        let (sender, mut body) = oneshot::channel();
        let method = WatchMethod(self.service.clone(), Some(sender));
        let max_decoding_bytes = self.max_decoding_bytes;
        async move {
            let mut grpc = Grpc::new(WatchCodec)
                .max_decoding_message_size(max_decoding_bytes)
                .accept_compressed(CompressionEncoding::Gzip);
            Ok(grpc.streaming(method, request).await.map(|empty| body.try_recv().unwrap_or(empty)))
        }
        .boxed()
    }
}
