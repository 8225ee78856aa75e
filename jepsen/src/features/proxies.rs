//! A proxy before each peer port that repeats and delays calls, as the sidecar of a service mesh does when it takes a
//! connection for broken. It does so throughout the run, so that its copies meet all faults.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kelson_fabric::{Fabric, address};
use kelson_random::Rng;
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tonic::body::Body;

use crate::dial::{PEER_PORT, PROXIED_PORT};
use crate::plan::Plan;
use crate::report::Extra;
use crate::run::Run;

/// The methods with one request, which a proxy can keep.
const UNARY: [&str; 7] =
    ["Forward", "Heartbeat", "Vote", "TransferLeader", "ChangeMembers", "LeaseRenew", "Inherit"];
/// The share of them that is sent twice.
const SHARE: f64 = 0.1;
/// The pause before a copy is a power of two below this one: up to 4 s. Unit: milliseconds.
const PAUSE_BITS: u64 = 13;

/// The forwarded batches that were sent twice.
static REPEATED_BATCHES: AtomicU64 = AtomicU64::new(0);

struct Proxy {
    member: SocketAddr,
    rng: Mutex<Rng>,
}

/// Starts a thread in the namespace of each member. They last as long as the process.
pub(super) fn start(plan: &Plan, fabric: &Fabric) -> io::Result<()> {
    for slot in 1..=plan.members + plan.spare {
        let rng = Mutex::new(Rng::fork(plan.seed, 2000 + slot as u64));
        let proxy = Arc::new(Proxy { member: (address(slot), PROXIED_PORT).into(), rng });
        let fabric = fabric.clone();
        let serve = move || -> io::Result<()> {
            fabric.enter(slot)?;
            tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
                let listener = TcpListener::bind((address(slot), PEER_PORT)).await?;
                loop {
                    tokio::spawn(Arc::clone(&proxy).serve(listener.accept().await?.0));
                }
            })
        };
        let thread = std::thread::Builder::new().name(format!("proxy-{slot}"));
        thread.spawn(move || serve().inspect_err(|error| println!("proxy {slot}: {error}")))?;
    }
    Ok(())
}

pub(super) fn check(run: &Run) -> Extra {
    let repeated = REPEATED_BATCHES.load(Ordering::Relaxed);
    if repeated == 0 {
        run.gap("no proxy has repeated a forwarded write".to_owned());
    }
    vec![("forwarded batches that a proxy has repeated".into(), repeated as f64, String::new())]
}

impl Proxy {
    async fn serve(self: Arc<Self>, mut caller: TcpStream) -> io::Result<()> {
        caller.set_nodelay(true)?;
        let mut first = [0; 3];
        caller.peek(&mut first).await?;
        if first != *b"PRI" {
            let mut member = self.dial().await?;
            return tokio::io::copy_bidirectional(&mut caller, &mut member).await.map(drop);
        }
        let (member, running) = self.connect().await?;
        let service =
            hyper::service::service_fn(|call| Arc::clone(&self).pass(member.clone(), call));
        let mut server = Builder::new(TokioExecutor::new());
        tokio::select! {
            _ = running => Ok(()),
            served = server.adaptive_window(true).serve_connection(TokioIo::new(caller), service) => {
                served.map_err(io::Error::other)
            }
        }
    }

    async fn dial(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(self.member).await?;
        stream.set_nodelay(true).map(|()| stream)
    }

    /// The task ends with the connection.
    async fn connect(&self) -> io::Result<(SendRequest<Body>, JoinHandle<hyper::Result<()>>)> {
        let stream = TokioIo::new(self.dial().await?);
        let (calls, running) =
            handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
        Ok((calls, tokio::spawn(running)))
    }

    /// The caller gets the answer to either copy.
    async fn pass(
        self: Arc<Self>,
        mut member: SendRequest<Body>,
        call: Request<Incoming>,
    ) -> io::Result<Response<Incoming>> {
        let method = call.uri().path().rsplit('/').next().unwrap_or_default();
        let is_batch = method == "Forward";
        if !(UNARY.contains(&method) && self.rng.lock().chance(SHARE)) {
            return member.send_request(call.map(Body::new)).await.map_err(io::Error::other);
        }
        let (head, body) = call.into_parts();
        let bytes = body.collect().await.map_err(io::Error::other)?.to_bytes();
        let [first, second] = [(); 2]
            .map(|()| Request::from_parts(head.clone(), Body::new(Full::new(bytes.clone()))));
        let pause = Duration::from_millis(1 << self.rng.lock().below(PAUSE_BITS));
        let waits_for_second = self.rng.lock().chance(0.5);
        let first = tokio::spawn(member.send_request(first));
        let second = tokio::spawn(async move {
            tokio::time::sleep(pause).await;
            let (mut member, _running) = self.connect().await?;
            REPEATED_BATCHES.fetch_add(is_batch.into(), Ordering::Relaxed);
            member.send_request(second).await.map_err(io::Error::other)
        });
        if waits_for_second { second.await? } else { first.await?.map_err(io::Error::other) }
    }
}
