//! Forwards the traffic between members, so that the lab can cut it without privileges. The peer
//! URL that a member advertises is a port of the lab, which forwards to the port on which the
//! member listens. The lab looks up in the kernel's socket tables which member opened a connection
//! (`sockets`), so the traffic of an isolated member is cut in both directions.
//!
//! A cut behaves like a network that loses every packet: connections stay open, but no data passes.
//! When the isolation ends, they continue. If it lasts longer than [`FROZEN_MAX`], they are closed,
//! as TCP does after too many retransmissions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinHandle, JoinSet};

/// Longest time that a cut connection stays open.
const FROZEN_MAX: Duration = Duration::from_secs(30);
/// Most connections to one member at a time; further ones wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 256;
/// Size of the buffer for one direction of a connection.
const BUFFER_BYTES: usize = 64 << 10;
/// Pause after a failed accept, which means that the process has no free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// State shared by all links: the isolated members, and the process id of each member.
#[derive(Clone, Default)]
pub(crate) struct Links {
    isolated: watch::Sender<BTreeSet<u16>>,
    pids: watch::Sender<BTreeMap<u16, u32>>,
}

/// The advertised port of one member. Dropping it closes the port and all its connections.
pub(crate) struct AdvertisedPort(JoinHandle<()>);

impl Drop for AdvertisedPort {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Links {
    /// Opens the advertised port of a member. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// A message for the user: the port cannot be opened.
    pub(crate) async fn open(
        &self,
        number: u16,
        advertised: SocketAddr,
        target: SocketAddr,
    ) -> Result<AdvertisedPort, String> {
        let listener = TcpListener::bind(advertised)
            .await
            .map_err(|error| format!("cannot listen on {advertised}: {error}"))?;
        let links = self.clone();
        Ok(AdvertisedPort(tokio::spawn(async move {
            links.serve(listener, advertised, number, target).await;
        })))
    }

    /// Sets the process id of a member; `None` if it does not run.
    pub(crate) fn set_pid(&self, number: u16, pid: Option<u32>) {
        self.pids.send_modify(|pids| {
            match pid {
                Some(pid) => pids.insert(number, pid),
                None => pids.remove(&number),
            };
        });
    }

    /// Cuts the traffic of a member.
    pub(crate) fn isolate(&self, number: u16) {
        self.isolated.send_modify(|isolated| {
            isolated.insert(number);
        });
    }

    /// Ends the isolation of a member. Returns false if it was not isolated.
    pub(crate) fn heal(&self, number: u16) -> bool {
        self.isolated.send_if_modified(|isolated| isolated.remove(&number))
    }

    /// Whether a member is isolated.
    pub(crate) fn is_isolated(&self, number: u16) -> bool {
        self.isolated.borrow().contains(&number)
    }

    /// Keeps the port open while the member runs. Otherwise it is closed, as on a real machine:
    /// `kelson recover` asks whether any process listens there.
    async fn serve(
        &self,
        listener: TcpListener,
        advertised: SocketAddr,
        number: u16,
        target: SocketAddr,
    ) {
        let mut first = Some(listener);
        let mut pids = self.pids.subscribe();
        // If this task is aborted, the set is dropped, which ends all connections of the port.
        let mut connections = JoinSet::new();
        loop {
            wait_for_process(&mut pids, number, true).await;
            let opened = match first.take() {
                Some(listener) => Ok(listener),
                None => TcpListener::bind(advertised).await,
            };
            let Ok(listener) = opened else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            tokio::select! {
                () = self.accept(&listener, &mut connections, number, target) => return,
                () = wait_for_process(&mut pids, number, false) => {}
            }
        }
    }

    async fn accept(
        &self,
        listener: &TcpListener,
        connections: &mut JoinSet<()>,
        number: u16,
        target: SocketAddr,
    ) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let Ok(permit) = Arc::clone(&permits).acquire_owned().await else { return };
            while connections.try_join_next().is_some() {}
            let Ok((stream, client)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let links = self.clone();
            connections.spawn(async move {
                links.forward_connection(stream, client, number, target).await;
                drop(permit);
            });
        }
    }

    /// Forwards one connection until either side closes it.
    async fn forward_connection(
        &self,
        stream: TcpStream,
        client: SocketAddr,
        number: u16,
        target: SocketAddr,
    ) {
        let Ok(server) = stream.local_addr() else { return };
        let pids: Vec<(u16, u32)> =
            self.pids.borrow().iter().map(|(number, pid)| (*number, *pid)).collect();
        if !pids.iter().any(|(known, _)| *known == number) {
            // The member has just ended: reset the connection, as the kernel does for a closed port.
            let _gone = stream.set_zero_linger();
            return;
        }
        let find_source = move || super::sockets::owner(client, server, &pids);
        let source = tokio::task::spawn_blocking(find_source).await.unwrap_or(None);
        let gate =
            IsolationGate { isolated: self.isolated.subscribe(), ends: [source, Some(number)] };
        if !gate.clone().wait_until_open().await {
            return;
        }
        let Ok(onward) = TcpStream::connect(target).await else { return };
        // Heartbeats are small and must be sent at once.
        if stream.set_nodelay(true).and(onward.set_nodelay(true)).is_err() {
            return;
        }
        let (from_client, to_client) = stream.into_split();
        let (from_member, to_member) = onward.into_split();
        // One direction may end before the other. An error or a long cut ends both.
        let forth = forward_direction(from_client, to_member, gate.clone());
        let back = forward_direction(from_member, to_client, gate);
        let _one_failed = tokio::try_join!(forth, back);
    }
}

/// Waits until a member runs, or does not.
async fn wait_for_process(pids: &mut watch::Receiver<BTreeMap<u16, u32>>, number: u16, runs: bool) {
    // The sender exists as long as the lab.
    let _found = pids.wait_for(|pids| pids.contains_key(&number) == runs).await;
}

/// Blocks the data of a connection while either end is isolated.
#[derive(Clone)]
struct IsolationGate {
    isolated: watch::Receiver<BTreeSet<u16>>,
    ends: [Option<u16>; 2],
}

impl IsolationGate {
    /// Waits until neither end is isolated. Returns false after [`FROZEN_MAX`].
    async fn wait_until_open(&mut self) -> bool {
        let ends = self.ends;
        let open = |isolated: &BTreeSet<u16>| {
            !ends.iter().flatten().any(|number| isolated.contains(number))
        };
        tokio::time::timeout(FROZEN_MAX, self.isolated.wait_for(open)).await.is_ok()
    }
}

/// Forwards the data of one direction until its end.
async fn forward_direction(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut gate: IsolationGate,
) -> std::io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let read = from.read(&mut buffer).await?;
        if !gate.wait_until_open().await {
            return Err(std::io::ErrorKind::TimedOut.into());
        }
        if read == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..read]).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server that echoes its input, and a link to it.
    async fn echo() -> (Links, AdvertisedPort, SocketAddr) {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let server = TcpListener::bind(any).await.expect("bind");
        let target = server.local_addr().expect("address");
        tokio::spawn(async move {
            while let Ok((stream, _)) = server.accept().await {
                let (mut from, mut to) = stream.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await });
            }
        });
        let free = TcpListener::bind(any).await.expect("bind").local_addr().expect("address");
        let links = Links::default();
        let link = links.open(1, free, target).await.expect("open");
        (links, link, free)
    }

    async fn answer(stream: &mut TcpStream, wait: Duration) -> Option<u8> {
        tokio::time::timeout(wait, stream.read_u8()).await.ok()?.ok()
    }

    #[tokio::test]
    async fn a_cut_holds_bytes_back_and_healing_lets_them_pass() {
        let long = Duration::from_secs(20);
        let short = Duration::from_millis(200);
        let (links, link, address) = echo().await;
        // This process acts as member 2, and process 1 as member 1.
        links.set_pid(1, Some(1));
        links.set_pid(2, Some(std::process::id()));
        let mut stream = TcpStream::connect(address).await.expect("connect");
        stream.write_u8(1).await.expect("write");
        assert_eq!(answer(&mut stream, long).await, Some(1));
        for number in [1, 2] {
            links.isolate(number);
            assert!(links.is_isolated(number));
            stream.write_u8(7).await.expect("write");
            assert_eq!(answer(&mut stream, short).await, None, "isolated: {number}");
            let mut second = TcpStream::connect(address).await.expect("connect");
            second.write_u8(8).await.expect("write");
            assert_eq!(answer(&mut second, short).await, None, "isolated: {number}");
            assert!(links.heal(number) && !links.heal(number));
            assert_eq!(answer(&mut stream, long).await, Some(7));
            assert_eq!(answer(&mut second, long).await, Some(8));
        }
        links.isolate(3);
        stream.write_u8(9).await.expect("write");
        assert_eq!(answer(&mut stream, long).await, Some(9), "another member's isolation");
        links.set_pid(1, None);
        // `kelson recover` took an open port for a member that runs.
        let refused = async { while TcpStream::connect(address).await.is_ok() {} };
        tokio::time::timeout(long, refused).await.expect("the port is closed");
        drop(link);
        assert_eq!(answer(&mut stream, long).await, None, "closed with the link");
    }
}
