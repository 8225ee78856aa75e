//! A proxy before the peer port of a member, which a test can shut.

use kelson_testkit::cluster::Cluster;
use kelson_testkit::free_port;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// While it is shut, connections stay open but no bytes pass in either direction.
pub struct Door(watch::Sender<State>, tokio::task::AbortHandle);

#[derive(Clone, Copy, Default)]
struct State {
    /// Bytes so far, in both directions, and at how many it is shut.
    passed: u64,
    limit: u64,
    cuts: u64,
}

impl Door {
    /// Takes the peer port of a member that does not run yet, and gives the member another one.
    pub async fn before(cluster: &mut Cluster, member: usize) -> Door {
        let (member, hidden) = (&mut cluster.members[member], free_port());
        member.flags.push(format!("--listen-peer-urls=http://127.0.0.1:{hidden}"));
        let listener = TcpListener::bind(("127.0.0.1", member.peer_port)).await.expect("a port");
        let state = watch::Sender::new(State { limit: u64::MAX, ..State::default() });
        let own = state.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((outside, _)) = listener.accept().await {
                tokio::spawn(connect(outside, hidden, state.clone()));
            }
        });
        Door(own, accepting.abort_handle())
    }

    /// Shuts or opens it.
    pub fn shut(&self, is_shut: bool) {
        self.0.send_modify(|state| state.limit = if is_shut { 0 } else { u64::MAX });
    }

    /// Opens it for about so many bytes, and returns when it is shut again.
    pub async fn let_pass(&self, bytes: u64) {
        self.0.send_modify(|state| state.limit = state.passed + bytes);
        let mut seen = self.0.subscribe();
        seen.wait_for(|state| state.passed >= state.limit).await.expect("the door is there");
    }

    /// Closes the present connections. What waits in them is lost.
    pub fn cut(&self) {
        self.0.send_modify(|state| state.cuts += 1);
    }

    /// Closes the present connections, and refuses all later ones.
    pub fn remove(&self) {
        self.1.abort();
        self.cut();
    }

    /// Number of bytes so far.
    pub fn passed(&self) -> u64 {
        self.0.borrow().passed
    }
}

async fn connect(outside: TcpStream, port: u16, state: watch::Sender<State>) {
    let (mut seen, cuts) = (state.subscribe(), state.borrow().cuts);
    let Ok(inside) = TcpStream::connect(("127.0.0.1", port)).await else { return };
    let (from_outside, to_outside) = outside.into_split();
    let (from_inside, to_inside) = inside.into_split();
    tokio::select! {
        biased;
        _ = seen.wait_for(|state| state.cuts != cuts) => {}
        () = pass(from_outside, to_inside, &state) => {}
        () = pass(from_inside, to_outside, &state) => {}
    }
}

/// Forwards bytes until either end closes. Waits while the door is shut.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    state: &watch::Sender<State>,
) {
    let (mut buffer, mut seen) = (vec![0; 64 << 10], state.subscribe());
    while let Ok(read @ 1..) = from.read(&mut buffer).await {
        if seen.wait_for(|state| state.passed < state.limit).await.is_err() {
            return;
        }
        state.send_modify(|state| state.passed += read as u64);
        if to.write_all(&buffer[..read]).await.is_err() {
            return;
        }
    }
}
