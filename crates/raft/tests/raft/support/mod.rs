//! Starts several members in one process, connected over loopback. Connections can be slow or cut
//! by a network partition.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::command::{MemberPublish, command::Op};
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use kelson_raft::{Node, NodeConfig, PeerConnector, PeerIo, StartError, plain_connector};
use kelson_storage::Reader;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;

/// A member and its peer listener.
pub(crate) struct Member {
    pub(crate) node: Node,
    pub(crate) reader: Reader,
    stop: Option<oneshot::Sender<()>>,
    serving: tokio::task::JoinHandle<()>,
    pub(crate) config: NodeConfig,
    pub(crate) address: SocketAddr,
}

impl Member {
    pub(crate) async fn start(config: NodeConfig, listener: TcpListener) -> Member {
        Self::try_start(config, listener).await.expect("the member starts")
    }

    pub(crate) async fn try_start(
        config: NodeConfig,
        listener: TcpListener,
    ) -> Result<Member, StartError> {
        let mut started = kelson_member::start(config.clone()).await;
        for _ in 0..4 {
            // A member that joins gives up after two seconds without an answer, and the machine may
            // stall that long.
            if matches!(started, Err(StartError::NoClusterInfo(_))) {
                started = kelson_member::start(config.clone()).await;
            }
        }
        let (node, reader, _) = started?;
        let address = listener.local_addr().expect("a bound socket has an address");
        let (stop, stopped) = oneshot::channel::<()>();
        let server = tonic::transport::Server::builder().add_routes(node.peer_routes());
        let incoming = TcpListenerStream::new(listener);
        let serving = tokio::spawn(async move {
            let ended = async { drop(stopped.await) };
            server.serve_with_incoming_shutdown(incoming, ended).await.expect("serve peers");
        });
        Ok(Member { node, reader, stop: Some(stop), serving, config, address })
    }

    /// Stops the listener and then the member. Returns what is needed to start the member again.
    pub(crate) async fn stop(mut self) -> (NodeConfig, SocketAddr) {
        self.serving.abort();
        drop(self.stop.take());
        drop(self.serving.await);
        self.node.shutdown().await;
        (self.config, self.address)
    }

    pub(crate) async fn put(&self, key: &str) -> Result<i64, Error> {
        let put = PutRequest {
            key: key.to_owned().into(),
            value: "value".into(),
            ..PutRequest::default()
        };
        Ok(self.node.propose(Op::Put(put)).await?.revision)
    }

    /// Passes a read barrier. If the barrier times out, which may happen when the machine stalls,
    /// this tries again.
    pub(crate) async fn barrier(&self) -> Result<u64, Error> {
        let asking = async {
            loop {
                let begun = Instant::now();
                let barrier = self.node.read_barrier().await;
                let is_late = begun.elapsed() >= self.config.request_timeout();
                if barrier != Err(Error::Timeout) || !is_late {
                    return barrier;
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), asking).await.expect("within 30 s")
    }

    /// Whether a linearizable read finds the key.
    pub(crate) async fn has(&self, key: &str) -> bool {
        self.barrier().await.expect("a quorum answers");
        let request = RangeRequest {
            key: key.to_owned().into(),
            count_only: true,
            ..RangeRequest::default()
        };
        self.reader.range(&request).expect("reads the newest revision").0.count == 1
    }

    pub(crate) fn id(&self) -> u64 {
        self.node.status().member_id
    }

    pub(crate) async fn publish(&self) {
        let publish = MemberPublish {
            id: self.id(),
            name: self.config.name.clone(),
            storage_uuid: bytes::Bytes::copy_from_slice(&self.node.storage_uuid()),
            ..MemberPublish::default()
        };
        let publish = Op::MemberPublish(publish);
        let trying = async { while self.node.propose(publish.clone()).await.is_err() {} };
        tokio::time::timeout(Duration::from_secs(30), trying).await.expect("within 30 s");
    }
}

/// Makes members whose data directories are in one temporary directory.
pub(crate) struct TestCluster {
    pub(crate) dir: TempDir,
    election_timeout: Duration,
}

impl TestCluster {
    pub(crate) fn new() -> TestCluster {
        let dir = tempfile::tempdir().expect("make a directory");
        TestCluster { dir, election_timeout: Duration::from_millis(500) }
    }

    /// For tests that need no quick election. The election timeout is so long that the leader stays
    /// even if the machine stalls, and the request timeout is 21 seconds.
    pub(crate) fn steady() -> TestCluster {
        TestCluster { election_timeout: Duration::from_secs(8), ..TestCluster::new() }
    }

    pub(crate) fn config(&self, name: &str, cluster: &[(String, Vec<String>)]) -> NodeConfig {
        let own = cluster.iter().find(|(listed, _)| listed == name).expect("it is listed");
        NodeConfig {
            name: name.to_owned(),
            initial_cluster: cluster.to_vec(),
            advertise_peer_urls: own.1.clone(),
            heartbeat_interval: Duration::from_millis(50),
            election_timeout: self.election_timeout,
            ..NodeConfig::with_defaults(self.data_dir(name))
        }
    }

    pub(crate) fn data_dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) async fn start(&self, names: &[&str]) -> Vec<Member> {
        self.start_with_partition(names, None).await
    }

    /// As [`TestCluster::start`], with a network that `partition` can split.
    pub(crate) async fn start_with_partition(
        &self,
        names: &[&str],
        partition: Option<&Arc<Partition>>,
    ) -> Vec<Member> {
        let index_of = |config: &NodeConfig| names.iter().position(|name| *name == config.name);
        self.start_with(names, |config| {
            if let Some(partition) = partition {
                let mut urls = partition.urls.lock().expect("no test panicked here");
                *urls = config.initial_cluster.iter().flat_map(|(_, urls)| urls.clone()).collect();
                drop(urls);
                config.connect = partition.connector(index_of(config).expect("it is listed"));
            }
        })
        .await
    }

    /// As [`TestCluster::start`], with settings that are changed for each member.
    pub(crate) async fn start_with(
        &self,
        names: &[&str],
        change: impl Fn(&mut NodeConfig),
    ) -> Vec<Member> {
        let mut listeners = Vec::new();
        let mut cluster = Vec::new();
        for name in names {
            let (listener, url) = bind().await;
            listeners.push(listener);
            cluster.push(((*name).to_owned(), vec![url]));
        }
        let mut members = Vec::new();
        for (name, listener) in names.iter().zip(listeners) {
            let mut config = self.config(name, &cluster);
            change(&mut config);
            members.push(Member::start(config, listener).await);
        }
        for member in &members {
            ready(member).await;
            member.publish().await;
        }
        members
    }
}

/// A network partition: members can connect, but what they send over a closed link is lost.
#[derive(Default)]
pub(crate) struct Partition {
    /// The peer URL of each member.
    urls: Mutex<Vec<String>>,
    /// One bit for each directed link among up to eight members, set if the link is closed. A
    /// closed link is never opened again.
    closed_links: AtomicU64,
}

fn bit((from, to): (usize, usize)) -> u64 {
    1 << (from * 8 + to)
}

impl Partition {
    pub(crate) fn connector(self: &Arc<Self>, from: usize) -> PeerConnector {
        let partition = self.clone();
        let connect = plain_connector();
        Arc::new(move |url: String| {
            let urls = partition.urls.lock().expect("no test panicked here");
            let to = urls.iter().position(|listed| *listed == url).expect("a known member");
            let partition = partition.clone();
            let connecting = connect(url);
            Box::pin(async move {
                let io = connecting.await?;
                Ok(Box::new(PartitionedStream { io, partition, ends: [from, to] })
                    as Box<dyn PeerIo>)
            })
        })
    }

    /// Separates these members from all others.
    pub(crate) fn isolate(&self, isolated: &[usize]) {
        self.keep_links(|a, b| isolated.contains(&a) == isolated.contains(&b));
    }

    /// Closes all links for which `is_open` is false.
    pub(crate) fn keep_links(&self, is_open: impl Fn(usize, usize) -> bool) {
        let links = (0..8).flat_map(|from| (0..8).map(move |to| (from, to)));
        let closed = links.filter(|(from, to)| !is_open(*from, *to));
        self.closed_links.store(closed.fold(0, |bits, link| bits | bit(link)), Ordering::SeqCst);
    }
}

/// A connection whose bytes are lost while its link is closed.
pub(crate) struct PartitionedStream {
    io: Box<dyn PeerIo>,
    partition: Arc<Partition>,
    ends: [usize; 2],
}

impl PartitionedStream {
    pub(crate) fn is_closed(&self) -> bool {
        let [from, to] = self.ends;
        self.partition.closed_links.load(Ordering::SeqCst) & bit((from, to)) != 0
    }
}

impl AsyncRead for PartitionedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // No wake-up is needed, because a closed link is never opened again.
        if self.is_closed() {
            Poll::Pending
        } else {
            Pin::new(&mut self.io).poll_read(context, buffer)
        }
    }
}

impl AsyncWrite for PartitionedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_closed() {
            return Poll::Ready(Ok(bytes.len()));
        }
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// These ports lie below the range that the kernel uses for outgoing connections. Otherwise a
/// process that tries to reach a stopped member could be given that member's port.
const PORTS: std::ops::Range<u32> = 12_000..32_000;

/// Listens on a port that stays free for a member that is stopped and started again.
pub(crate) async fn bind() -> (TcpListener, String) {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        // Test processes that run at the same time start at different ports.
        let number = std::process::id() * 37 + NEXT.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + number % (PORTS.end - PORTS.start);
        let address = format!("127.0.0.1:{port}");
        if let Ok(listener) = TcpListener::bind(&address).await {
            return (listener, format!("http://{address}"));
        }
    }
}

pub(crate) async fn ready(member: &Member) {
    let ready = tokio::time::timeout(Duration::from_secs(30), member.node.ready());
    ready.await.expect("a leader within 30 s").expect("ready");
}

pub(crate) async fn leader(members: &[Member]) -> usize {
    eventually(|| members.iter().position(|member| member.node.status().is_leader)).await
}

pub(crate) async fn eventually<T>(condition: impl Fn() -> Option<T>) -> T {
    let looking = async {
        loop {
            if let Some(found) = condition() {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), looking).await.expect("within 30 s")
}

/// Repeats a put until it succeeds. The failed attempts may have been applied too.
pub(crate) async fn put_until_accepted(member: &Member, key: &str) {
    let trying = async { while member.put(key).await.is_err() {} };
    tokio::time::timeout(Duration::from_secs(30), trying).await.expect("within 30 s");
}

/// A connector whose connections delay the bytes in each direction.
pub(crate) fn slow_connector(delay: Duration) -> PeerConnector {
    let connect = plain_connector();
    Arc::new(move |url: String| {
        let connecting = connect(url);
        Box::pin(async move {
            let (near, far) = tokio::io::duplex(1 << 20);
            let (from_member, to_member) = tokio::io::split(connecting.await?);
            let (from_here, to_here) = tokio::io::split(far);
            tokio::spawn(carry(from_member, to_here, delay));
            tokio::spawn(carry(from_here, to_member, delay));
            Ok(Box::new(near) as Box<dyn PeerIo>)
        })
    })
}

/// Copies bytes in one direction, with a delay, until either end closes.
async fn carry(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, delay: Duration) {
    let mut bytes = vec![0; 1 << 16];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        tokio::time::sleep(delay).await;
        if to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}
