//! Relays between the members, so that the network can split without privileges. A member advertises
//! the port of its relay. Across a split, connections stay open and no byte passes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, watch};
use tokio::task::{JoinHandle, JoinSet};

use crate::locks::lock;
use crate::sockets;

#[derive(Default)]
pub(crate) struct Links {
    /// The machines on one side of the split; empty without a split.
    side: watch::Sender<BTreeSet<usize>>,
    /// How often the split has held bytes back.
    held: AtomicU64,
    relays: Mutex<BTreeMap<usize, Relay>>,
}

/// The open ports of a running member.
struct Relay {
    pid: u32,
    tasks: Vec<JoinHandle<()>>,
}

/// One relayed connection.
struct Connection {
    links: Arc<Links>,
    caller: SocketAddr,
    relay: SocketAddr,
    to: usize,
    /// The machine of the caller. The search is dear, so only a split makes it.
    from: OnceCell<Option<usize>>,
}

impl Links {
    /// Relays from each advertised address to the one on which the member listens.
    pub(crate) async fn open(
        self: &Arc<Self>,
        machine: usize,
        pid: u32,
        advertised: &[SocketAddr],
        target: SocketAddr,
    ) {
        self.close(machine).await;
        let mut tasks = Vec::new();
        for &address in advertised {
            let listener = listen(address).await;
            tasks.push(tokio::spawn(self.clone().accept(listener, address, machine, target)));
        }
        lock(&self.relays).insert(machine, Relay { pid, tasks });
    }

    /// Closes the ports of a member that has ended: `kelson recover` asks whether anything listens.
    pub(crate) async fn close(&self, machine: usize) {
        let relay = lock(&self.relays).remove(&machine);
        for task in relay.into_iter().flat_map(|relay| relay.tasks) {
            task.abort();
            let _aborted = task.await;
        }
    }

    pub(crate) fn split(&self, side: BTreeSet<usize>) {
        self.held.store(0, Ordering::Relaxed);
        self.side.send_replace(side);
    }

    /// Ends the split, and tells whether it has held anything back.
    pub(crate) fn join(&self) -> bool {
        self.side.send_replace(BTreeSet::new());
        self.held.load(Ordering::Relaxed) > 0
    }

    async fn accept(
        self: Arc<Self>,
        listener: TcpListener,
        relay: SocketAddr,
        to: usize,
        target: SocketAddr,
    ) {
        let mut connections = JoinSet::new();
        loop {
            let Ok((stream, caller)) = listener.accept().await else { continue };
            while connections.try_join_next().is_some() {}
            let links = self.clone();
            let from = OnceCell::new();
            connections.spawn(Connection { links, caller, relay, to, from }.relay(stream, target));
        }
    }
}

/// A process that another thread is starting holds a copy of a closed listener for a moment.
async fn listen(address: SocketAddr) -> TcpListener {
    for _ in 0..1000 {
        if let Ok(listener) = TcpListener::bind(address).await {
            return listener;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("cannot listen on {address}");
}

impl Connection {
    async fn relay(self, outside: TcpStream, target: SocketAddr) -> std::io::Result<()> {
        kelson_testkit::proxy::relay(outside, target, |_| self.until_connected()).await
    }

    async fn until_connected(&self) {
        if self.links.side.borrow().is_empty() {
            return;
        }
        let from = *self.from.get_or_init(|| self.find_caller()).await;
        // A caller that has closed its socket cannot be found, and may be on either side.
        let is_open = |side: &BTreeSet<usize>| {
            side.is_empty()
                || from.is_some_and(|from| side.contains(&from) == side.contains(&self.to))
        };
        let mut side = self.links.side.subscribe();
        if from.is_some() && !is_open(&side.borrow()) {
            self.links.held.fetch_add(1, Ordering::Relaxed);
        }
        side.wait_for(is_open).await.expect("the links have the sender");
    }

    async fn find_caller(&self) -> Option<usize> {
        let pids: Vec<(u16, u32)> =
            lock(&self.links.relays).iter().map(|(at, relay)| (*at as u16, relay.pid)).collect();
        let caller = self.caller;
        let relay = self.relay;
        let found = tokio::task::spawn_blocking(move || sockets::owner(caller, relay, &pids));
        found.await.ok()?.map(usize::from)
    }
}
