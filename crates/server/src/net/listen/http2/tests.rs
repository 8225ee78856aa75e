//! Tests a connection over a socket that transfers random amounts, with a client that uses random
//! flow control windows, pauses, resets and backlogs. The paused clock advances only when every
//! task is idle, so the test can detect when the connection is idle. `KELSON_SEEDS` sets the number
//! of seeds.

use std::collections::{BTreeMap, VecDeque};
use std::task::Waker;

use fastrand::Rng;
use http_body_util::Full;
use kelson_api::etcdserverpb::RangeResponse;
use kelson_api::mvccpb::KeyValue;
use kelson_http2::frame::{self, FrameHeader, HEADER_LEN, PREFACE, flag, kind, setting};
use kelson_http2::hpack::Encoder;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::*;
use crate::clients::Activity;
use crate::metrics::Metrics;
use crate::net::fast_path::{
    FastPathFuture, FastPathReply, FastPathService, OpenFuture, Progress, ReplyStream,
};

static VALUE: [u8; 2 << 20] = [0; 2 << 20];
/// A range of this size keeps revision 1 from being compacted.
const PINNED_SIZE: usize = 1_000_000;
const PATHS: [&str; 3] = ["/etcdserverpb.KV/Range", "/etcdserverpb.Watch/Watch", "/page"];

#[derive(Default)]
struct Wire {
    to_server: VecDeque<u8>,
    to_client: Vec<u8>,
    /// `room` is the number of bytes that the socket still accepts, and `step` is the maximum size
    /// of one read or write.
    room: usize,
    step: usize,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Clone, Default)]
struct Socket(Arc<Mutex<Wire>>);

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let wire = &mut *self.0.lock();
        let len = wire.to_server.len().min(wire.step).min(out.remaining());
        if len == 0 {
            wire.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        out.put_slice(&Vec::from_iter(wire.to_server.drain(..len)));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let wire = &mut *self.0.lock();
        let len = bytes.len().min(wire.room).min(wire.step);
        if len == 0 {
            wire.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        wire.room -= len;
        wire.to_client.extend_from_slice(&bytes[..len]);
        Poll::Ready(Ok(len))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// A service that answers each call with the number of bytes in its `size` header. If the size is
/// odd, the service sleeps first.
struct Sizes;

fn size_in(value: Option<&[u8]>) -> usize {
    String::from_utf8_lossy(value.expect("a size")).parse().expect("a number")
}

fn range_of(size: usize) -> FastPathReply {
    let kv = KeyValue { value: Bytes::from_static(&VALUE[..size]), ..Default::default() };
    FastPathReply::Range(RangeResponse { kvs: vec![kv], ..Default::default() })
}

async fn wait_if_odd(size: usize) {
    if size % 2 == 1 {
        sleep(Duration::from_millis(size as u64 % 7)).await;
    }
}

impl FastPathService for Sizes {
    fn message_bytes_max(&self) -> usize {
        0
    }

    fn call(&self, request: FastPathRequest<'_, Bytes>) -> FastPathFuture {
        let size = size_in(request.head.get("size").map(|value| &value[..]));
        request.call.notes().pinned = (size == PINNED_SIZE).then_some(1);
        wait_if_odd(size).map(move |()| Ok(range_of(size))).boxed()
    }

    fn open(&self, request: FastPathRequest<'_, RequestSource>) -> OpenFuture {
        let size = size_in(request.head.get("size").map(|value| &value[..]));
        wait_if_odd(size).map(move |()| Ok(Box::new(Events(size)) as _)).boxed()
    }
}

/// A response stream that still has this many bytes to send.
struct Events(usize);

impl ReplyStream for Events {
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress) {
        let len = self.0.min(1 + self.0 % 20_011);
        out.extend_from_slice(&VALUE[..len]);
        self.0 -= len;
        if self.0 > 0 && len.is_multiple_of(3) {
            context.waker().wake_by_ref();
            return (1, Progress::Waiting);
        }
        (1, if self.0 == 0 { Progress::Ended(Ok(())) } else { Progress::Ready })
    }
}

async fn page(request: Request<Body>) -> HttpResponse {
    let size = size_in(request.headers().get("size").map(http::HeaderValue::as_bytes));
    wait_if_odd(size).await;
    http::Response::new(Body::new(Full::new(Bytes::from_static(&VALUE[..size]))))
}

#[derive(Default)]
struct TestClient {
    socket: Socket,
    /// The number of response bytes that each open call has yet to receive, by stream id.
    missing: BTreeMap<u32, usize>,
    /// Received bytes for which the client has not yet sent a WINDOW_UPDATE, by stream id. Stream 0
    /// is the connection.
    owed: BTreeMap<u32, u32>,
    streams: u32,
    /// The `grpc-timeout` header that the client sends with each call.
    timeout: Option<&'static str>,
    /// The HTTP/2 error codes with which the server reset calls that had a timeout.
    resets: Vec<u8>,
}

impl TestClient {
    fn send(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = Vec::new();
        let wire = &mut *self.socket.0.lock();
        write(&mut bytes);
        wire.to_server.extend(bytes);
        wire.reader.take().into_iter().for_each(Waker::wake);
    }

    fn call(&mut self, path: &str, size: usize) {
        let stream = 2 * self.streams + 1;
        let size_text = size.to_string();
        self.streams += 1;
        self.missing.insert(stream, if path == PATHS[0] { range_of(size).len() } else { size });
        let mut block = Vec::new();
        let mut encoder = Encoder::new(&[]);
        let fields = [(":method", "POST"), (":scheme", "http"), (":path", path), GRPC_HEAD];
        let timeout = self.timeout.map(|timeout| ("grpc-timeout", timeout));
        for (name, value) in fields.into_iter().chain([("size", size_text.as_str())]).chain(timeout)
        {
            encoder.field(&mut block, name.as_bytes(), value.as_bytes());
        }
        self.send(|out| {
            frame::put_header(out, block.len(), kind::HEADERS, flag::END_HEADERS, stream);
            out.extend(block);
            frame::put_header(out, 5, kind::DATA, flag::END_STREAM, stream);
            out.extend([0; 5]);
        });
    }

    /// Processes the frames that have arrived, and lets the socket accept `room` more bytes.
    /// Returns whether any frame had arrived.
    fn read(&mut self, room: usize) -> bool {
        let wire = &mut *self.socket.0.lock();
        let mut rest = &wire.to_client[..];
        while let Some(header) =
            FrameHeader::read(rest).filter(|it| HEADER_LEN + it.len <= rest.len())
        {
            let last_byte = rest[HEADER_LEN + header.len - 1];
            rest = &rest[HEADER_LEN + header.len..];
            assert_ne!(header.kind, kind::GOAWAY);
            let len = if header.kind == kind::DATA { header.len } else { 0 };
            *self.owed.entry(0).or_default() += len as u32;
            let Some(missing) = self.missing.get_mut(&header.stream) else { continue };
            *missing -= len;
            *self.owed.entry(header.stream).or_default() += len as u32;
            if header.kind == kind::RST_STREAM && self.timeout.is_some() {
                self.missing.remove(&header.stream);
                self.resets.push(last_byte);
            } else if header.kind == kind::RST_STREAM || header.has(flag::END_STREAM) {
                assert_eq!(
                    self.missing.remove(&header.stream),
                    Some(0),
                    "stream {}",
                    header.stream
                );
            }
        }
        let used = wire.to_client.len() - rest.len();
        wire.to_client.drain(..used);
        wire.room = room;
        wire.writer.take_if(|_| room > 0).into_iter().for_each(Waker::wake);
        used > 0
    }

    /// Sends a WINDOW_UPDATE for each flow control window for which `wants` returns true.
    fn grant(&mut self, mut wants: impl FnMut() -> bool) {
        let granted: Vec<_> = self.owed.extract_if(.., |_, _| wants()).collect();
        for (stream, len) in granted.into_iter().filter(|(_, len)| *len > 0) {
            self.send(|out| frame::put_number(out, kind::WINDOW_UPDATE, stream, len));
        }
    }

    async fn wait_until_all_sleep(&self, seed: u64) {
        sleep(Duration::from_secs(1)).await;
        let wire = self.socket.0.lock();
        let has_work = wire.room > 0 && !wire.to_server.is_empty();
        assert!(!has_work, "seed {seed}: the connection sleeps although it could read and write");
    }
}

fn serve(client: &TestClient) -> (JoinHandle<()>, Arc<Activity>) {
    let services = (tonic::service::Routes::default(), Arc::new(Sizes) as _);
    let grpc = GrpcService::new(
        services,
        Arc::new(Metrics::new(false)),
        Shutdown::default(),
        Duration::ZERO,
    );
    let activity = Arc::clone(grpc.activity());
    let (_, source) = watch::channel(Some(grpc));
    let limits = Limits {
        streams_max: u32::MAX,
        stream_window: 1 << 20,
        connection_window: 1 << 20,
        headers_max: 1 << 20,
        queued_max: usize::MAX,
        ping_min_time: None,
        keepalive: None,
        frequent_fields: FREQUENT_FIELDS,
    };
    let known = Client { common_name: None, is_tls: false, remote: Arc::default() };
    let server = tokio::spawn(Http2Server::new(
        client.socket.clone(),
        &[],
        limits,
        known,
        Some(source),
        page,
    ));
    (server, activity)
}

async fn drive(seed: u64) {
    let mut random = Rng::with_seed(seed);
    let mut client = TestClient::default();
    client.socket.0.lock().step = 1 << random.u32(8..20);
    client.send(|out| {
        out.extend(PREFACE);
        frame::put_settings(out, &[(setting::INITIAL_WINDOW_SIZE, 1 << random.u32(12..24))]);
        frame::put_number(out, kind::WINDOW_UPDATE, 0, 1 << random.u32(..24));
    });
    let (server, activity) = serve(&client);

    let backlog_at = random.u32(..120);
    for step in 0..60 {
        if step == backlog_at {
            (0..QUEUED_MAX / 12_000).for_each(|_| client.call(PATHS[0], 16_000));
        }
        match random.u8(..8) {
            0 | 1 => {
                let bits = random.u32(..22);
                for _ in 0..random.u32(1..(4 << (21 - bits)).min(50)) {
                    client.call(PATHS[random.usize(..3)], random.usize(..=1 << bits));
                }
            }
            2 | 3 => drop(client.read((1 << random.u32(..26)) - 1)),
            4 => client.grant(|| random.bool()),
            5 => {
                let open = client.missing.keys().nth(random.usize(..=client.missing.len()));
                if let Some(stream) = open.copied() {
                    client.missing.remove(&stream);
                    client.send(|out| frame::put_number(out, kind::RST_STREAM, stream, 8));
                }
            }
            6 => tokio::task::yield_now().await,
            _ => client.wait_until_all_sleep(seed).await,
        }
    }
    // From here on, the client only reacts to the frames that it receives, so nothing else wakes
    // the connection.
    client.read(usize::MAX);
    while !client.missing.is_empty() {
        client.grant(|| true);
        client.wait_until_all_sleep(seed).await;
        assert!(client.read(usize::MAX), "seed {seed}: {} calls hang", client.missing.len());
    }
    server.abort();
    assert!(server.await.is_err_and(|end| end.is_cancelled()), "seed {seed}: it has ended");
    assert_eq!(activity.budget.held(), 0, "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn every_call_ends_and_no_connection_sleeps_with_work_to_do() {
    let seeds = std::env::var("KELSON_SEEDS").map_or(30, |text| text.parse().expect("a number"));
    for seed in 0..seeds {
        drive(seed).await;
    }
}

/// The client reads everything that the server sends, so no output is queued when the deadline
/// expires.
#[tokio::test(start_paused = true)]
async fn trailers_cut_no_message_at_its_deadline() {
    let mut client = TestClient { timeout: Some("1S"), ..Default::default() };
    client.socket.0.lock().step = usize::MAX;
    client.send(|out| {
        out.extend(PREFACE);
        frame::put_settings(out, &[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]);
        frame::put_number(out, kind::WINDOW_UPDATE, 0, 1 << 30);
    });
    client.read(usize::MAX);
    let _server = serve(&client);
    for rounds in 0..10 {
        (0..4).for_each(|_| client.call(PATHS[0], VALUE.len()));
        for _ in 0..rounds {
            tokio::task::yield_now().await;
        }
        tokio::time::advance(Duration::from_secs(2)).await;
        client.wait_until_all_sleep(rounds).await;
        client.read(usize::MAX);
        assert!(client.missing.is_empty(), "after {rounds} rounds");
    }
    client.resets.dedup();
    assert_eq!(client.resets, [ErrorCode::Cancel as u8]);
}

#[tokio::test(start_paused = true)]
async fn a_list_that_must_give_way_to_a_compaction_may_be_repeated() {
    let mut client = TestClient { timeout: Some("1H"), ..Default::default() };
    client.socket.0.lock().step = usize::MAX;
    client.send(|out| {
        out.extend(PREFACE);
        frame::put_settings(out, &[]);
    });
    client.read(usize::MAX);
    let (_server, activity) = serve(&client);
    client.call(PATHS[0], PINNED_SIZE);
    client.wait_until_all_sleep(0).await;
    activity.stalls.compacted.store(2, Relaxed);
    activity.stalls.is_out_of_space.store(true, Relaxed);
    activity.tick(0, false);
    client.wait_until_all_sleep(0).await;
    client.read(usize::MAX);
    assert_eq!(client.resets, [ErrorCode::RefusedStream as u8]);
}
