//! Both sides in one process. Channels stand for gRPC, and a pipe that can stall for the connection.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::TryStreamExt;
use futures::channel::mpsc;
use hyper_util::rt::TokioIo;
use kelson_api::peer::ForwardRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, copy, copy_bidirectional, duplex};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt;

use super::codec::{self, Frame, Reader};
use super::*;
use crate::core::connect::PeerIo;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

fn message(number: usize, len: usize) -> ForwardRequest {
    ForwardRequest { batch: format!("{number}{}", " ".repeat(len)).into() }
}

#[derive(Clone, Copy, PartialEq)]
enum Network {
    Sound,
    RefusesUpgrades,
    /// Passes the upgrade, and nothing after it.
    PassesNoFrames,
    OlderReceiver,
}

/// A stream whose receiver sends each request back after a delay.
struct Echo {
    requests: mpsc::UnboundedSender<ForwardRequest>,
    replies: BoxStream<'static, Result<ForwardRequest, Status>>,
    over_grpc: Arc<AtomicUsize>,
    stall: Arc<Notify>,
    /// Stalls only the direction of the requests.
    stall_requests: Arc<Notify>,
    close: Arc<Notify>,
    stop: Arc<Notify>,
}

/// Polls the stream in a task, as an HTTP/2 connection does.
fn carried<T: Send + 'static>(items: BoxStream<'static, T>) -> mpsc::UnboundedReceiver<T> {
    let (sender, receiver) = mpsc::unbounded();
    tokio::spawn(items.map(Ok).forward(sender));
    receiver
}

async fn pass_head(from: &mut DuplexStream, to: &mut DuplexStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let Ok(byte) = from.read_u8().await else { return };
        head.push(byte);
    }
    to.write_all(&head).await.ok();
}

async fn serve(connection: DuplexStream, offers: Offers, network: Network) {
    let service = hyper::service::service_fn(move |mut request: http::Request<_>| {
        if network == Network::RefusesUpgrades {
            request.headers_mut().remove(http::header::UPGRADE);
        }
        offers.clone().oneshot(request.map(Body::new))
    });
    let builder = hyper::server::conn::http1::Builder::new();
    drop(builder.serve_connection(TokioIo::new(connection), service).with_upgrades().await);
}

impl Echo {
    fn open(network: Network, delay: Duration) -> Self {
        let timing = Timing { clock: Clock::new(), election_timeout: ELECTION_TIMEOUT };
        let offers = Offers::new(timing.clone());
        let [stall, stall_requests, close, stop] = [(); 4].map(|()| Arc::new(Notify::new()));
        let (near, mut near_relay) = duplex(4096);
        let (mut far_relay, far) = duplex(4096);
        let stalled = Arc::clone(&stall).notified_owned();
        let requests_stalled = Arc::clone(&stall_requests).notified_owned();
        let closed = Arc::clone(&close).notified_owned();
        tokio::spawn(async move {
            if network == Network::PassesNoFrames {
                pass_head(&mut near_relay, &mut far_relay).await;
                pass_head(&mut far_relay, &mut near_relay).await;
                std::future::pending::<()>().await;
            }
            tokio::select! {
                _ = copy_bidirectional(&mut near_relay, &mut far_relay) => {}
                () = closed => {}
                () = stalled => std::future::pending().await,
                () = requests_stalled => drop(copy(&mut far_relay, &mut near_relay).await),
            }
        });
        tokio::spawn(serve(far, offers.clone(), network));
        let (requests, waiting) = mpsc::unbounded();
        let connecting =
            async { io::Result::Ok((Box::new(near) as Box<dyn PeerIo>, String::new())) };
        let (to_frames, waiting) = Move::prepare(waiting.boxed(), 1, connecting, timing);
        let over_grpc = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&over_grpc);
        let arriving = carried(waiting.boxed()).map(move |request| {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(request)
        });
        let stopped = Arc::clone(&stop).notified_owned().boxed();
        let response = offers.serve(arriving, stopped, |requests| {
            let replies = requests.and_then(move |request| sleep(delay).map(|()| Ok(request)));
            tonic::Response::new(replies.boxed())
        });
        let (mut metadata, replies, _) = response.into_parts();
        if network == Network::OlderReceiver {
            metadata.clear();
        }
        let replies = to_frames.replies(&metadata, carried(replies));
        Self { requests, replies, over_grpc, stall, stall_requests, close, stop }
    }

    async fn moved(delay: Duration) -> Self {
        let echo = Self::open(Network::Sound, delay);
        sleep(ELECTION_TIMEOUT / 2).await;
        echo
    }

    async fn call(&mut self) -> Option<Result<ForwardRequest, Status>> {
        self.requests.unbounded_send(message(0, 0)).ok();
        self.replies.next().await
    }
}

#[tokio::test(start_paused = true)]
async fn each_message_arrives_once_and_in_order_whenever_the_stream_moves_or_ends() {
    let mut has_moved_amid = false;
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let network = [Network::RefusesUpgrades, Network::PassesNoFrames, Network::OlderReceiver]
            .get(rng.usize(..8))
            .copied();
        let network = network.unwrap_or(Network::Sound);
        let echo = Echo::open(network, Duration::from_millis(rng.u64(..20)));
        let count = rng.usize(..40);
        let sent = Vec::from_iter((0..count).map(|it| message(it, 1 << rng.u32(..18))));
        let replies = tokio::spawn(echo.replies.try_collect::<Vec<_>>());
        for request in &sent {
            echo.requests.unbounded_send(request.clone()).expect("open");
            sleep(Duration::from_millis(rng.u64(..20))).await;
        }
        echo.requests.close_channel();
        assert!(replies.await.expect("no panic").expect("no failure") == sent, "seed {seed}");
        let over_grpc = echo.over_grpc.load(Ordering::Relaxed);
        assert!(network == Network::Sound || over_grpc == count, "seed {seed}");
        has_moved_amid |= (1..count).contains(&over_grpc);
    }
    assert!(has_moved_amid);
}

#[tokio::test(start_paused = true)]
async fn a_slow_receiver_keeps_its_stream() {
    let mut echo = Echo::moved(100 * ELECTION_TIMEOUT).await;
    assert!(matches!(echo.call().await, Some(Ok(_))));
    assert_eq!(echo.over_grpc.load(Ordering::Relaxed), 0);
}

#[tokio::test(start_paused = true)]
async fn a_lost_connection_or_receiver_is_a_failure_and_no_end() {
    let faults: [fn(&Echo) -> &Notify; 3] = [|it| &it.stall, |it| &it.close, |it| &it.stop];
    for fault in faults {
        let mut echo = Echo::moved(Duration::ZERO).await;
        assert!(matches!(echo.call().await, Some(Ok(_))));
        fault(&echo).notify_one();
        sleep(Duration::from_millis(1)).await;
        let begun = Instant::now();
        assert!(matches!(echo.call().await, Some(Err(_))));
        assert!(begun.elapsed() <= 4 * ELECTION_TIMEOUT);
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_passes_only_replies_is_a_failure() {
    let mut echo = Echo::moved(Duration::ZERO).await;
    echo.stall_requests.notify_one();
    sleep(Duration::from_millis(1)).await;
    assert!(matches!(timeout(7 * ELECTION_TIMEOUT, echo.call()).await, Ok(Some(Err(_)))));
}

#[tokio::test(start_paused = true)]
async fn an_idle_caller_keeps_its_stream() {
    let mut echo = Echo::moved(Duration::ZERO).await;
    assert!(timeout(100 * ELECTION_TIMEOUT, echo.replies.next()).await.is_err());
    assert!(matches!(echo.call().await, Some(Ok(_))));
    assert_eq!(echo.over_grpc.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn an_unknown_token_gets_no_upgrade() {
    let offers = Offers::new(Timing { clock: Clock::new(), election_timeout: ELECTION_TIMEOUT });
    for token in ["", "x", "1"] {
        let request = http::Request::get(format!("/{SERVICE}/{token}")).header("upgrade", FRAMES);
        let response = offers.clone().oneshot(request.body(Body::empty()).expect("valid")).await;
        assert_eq!(response.expect("infallible").status(), 404);
    }
}

#[tokio::test]
async fn damaged_frames_end_in_an_error_or_in_their_end() {
    for seed in 0..2000 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut frames = vec![Frame::Keepalive];
        frames.extend((0..rng.usize(..5)).map(|it| Frame::Message(message(it, rng.usize(..50)))));
        frames.push(Frame::End);
        let mut bytes = Vec::new();
        codec::write(&mut bytes, futures::stream::iter(frames.clone())).await.expect("a vector");
        let whole = bytes.len();
        let is_damaged = rng.bool();
        if is_damaged {
            bytes[rng.usize(..whole)] = rng.u8(..);
        }
        bytes.truncate(rng.usize(..2 * whole));
        let is_cut = bytes.len() < whole;
        let (mut near, far) = duplex(rng.usize(1..20));
        tokio::spawn(async move { near.write_all(&bytes).await });
        let mut reader = Reader::new(far);
        let mut read = Vec::new();
        while let Ok(frame) = reader.next::<ForwardRequest>().await {
            read.push(frame);
        }
        assert!(
            is_damaged || frames.starts_with(&read) && is_cut == (read != frames),
            "seed {seed}"
        );
    }
}
