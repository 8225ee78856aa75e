//! A TCP proxy that can suspend its traffic, so that a test can partition the network without
//! privileges.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::basics::free_port;
use crate::cluster::Cluster;

/// A proxy before the peer port of a member. While it is shut, connections stay open but no bytes
/// pass in either direction.
pub struct Proxy(watch::Sender<State>, tokio::task::AbortHandle);

#[derive(Clone, Copy, Default)]
struct State {
    /// Bytes so far, in both directions, and at how many it is shut.
    passed: u64,
    limit: u64,
    cuts: u64,
}

impl Proxy {
    /// Takes the peer port of a member that does not run yet, and gives the member another one.
    pub async fn before(cluster: &mut Cluster, member: usize) -> Proxy {
        let member = &mut cluster.members[member];
        let hidden = free_port();
        member.flags.push(format!("--listen-peer-urls=http://127.0.0.1:{hidden}"));
        let listener = TcpListener::bind(("127.0.0.1", member.peer_port)).await.expect("a port");
        let state = watch::Sender::new(State { limit: u64::MAX, ..State::default() });
        let own = state.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((outside, _)) = listener.accept().await {
                tokio::spawn(connect(outside, hidden, state.clone()));
            }
        });
        Proxy(own, accepting.abort_handle())
    }

    /// Starts a new cluster, with a proxy before each member.
    pub async fn start_cluster(
        binary: &std::path::Path,
        size: usize,
        flags: &[&str],
    ) -> (Cluster, Vec<Proxy>) {
        let mut cluster = Cluster::reserved(binary, size);
        let mut proxies = Vec::new();
        for member in 0..size {
            proxies.push(Proxy::before(&mut cluster, member).await);
        }
        cluster.bootstrap(flags);
        (cluster, proxies)
    }

    /// Shuts or opens it.
    pub fn shut(&self, is_shut: bool) {
        self.0.send_modify(|state| state.limit = if is_shut { 0 } else { u64::MAX });
    }

    /// Opens it for about so many bytes, and returns when it is shut again.
    pub async fn let_pass(&self, bytes: u64) {
        self.0.send_modify(|state| state.limit = state.passed + bytes);
        let mut seen = self.0.subscribe();
        seen.wait_for(|state| state.passed >= state.limit).await.expect("the proxy is there");
    }

    /// Closes the present connections. What waits in them is lost.
    pub fn cut(&self) {
        self.0.send_modify(|state| state.cuts += 1);
    }

    /// Refuses all later connections. The present ones live on.
    pub fn refuse(&self) {
        self.1.abort();
    }

    /// Closes the present connections, and refuses all later ones.
    pub fn remove(&self) {
        self.refuse();
        self.cut();
    }

    /// Number of bytes so far.
    pub fn passed(&self) -> u64 {
        self.0.borrow().passed
    }
}

async fn connect(outside: TcpStream, port: u16, state: watch::Sender<State>) {
    let mut seen = state.subscribe();
    let cuts = state.borrow().cuts;
    let state = &state;
    let admit = |bytes: usize| async move {
        // A member that dies behind a shut proxy still closes its connections.
        if bytes > 0 {
            let _never_closed =
                state.subscribe().wait_for(|it| it.passed < it.limit).await.map(drop);
            state.send_modify(|state| state.passed += bytes as u64);
        }
    };
    tokio::select! {
        biased;
        _ = seen.wait_for(|state| state.cuts != cuts) => {}
        _ = relay(outside, ([127, 0, 0, 1], port).into(), admit) => {}
    }
}

/// Connects `outside` with `target`. Each chunk waits for `admit`, which gets its length, and so does
/// the end of a direction, with a length of 0.
///
/// # Errors
/// If either connection fails.
pub async fn relay<F: Future<Output = ()>>(
    mut outside: TcpStream,
    target: SocketAddr,
    admit: impl Fn(usize) -> F,
) -> io::Result<()> {
    let mut inside = TcpStream::connect(target).await?;
    outside.set_nodelay(true).and(inside.set_nodelay(true))?;
    let (from_outside, to_outside) = outside.split();
    let (from_inside, to_inside) = inside.split();
    tokio::try_join!(pass(from_outside, to_inside, &admit), pass(from_inside, to_outside, &admit))
        .map(drop)
}

async fn pass<F: Future<Output = ()>>(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    admit: &impl Fn(usize) -> F,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let read = from.read(&mut buffer).await?;
        admit(read).await;
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}
