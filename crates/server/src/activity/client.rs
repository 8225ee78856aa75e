//! A client is one program on one machine, with any number of connections.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use super::budget::Holder;
use crate::text::shortened;

/// A client is reported if it reads the store more often than this in a minute, and more than the size
/// below. A kube-apiserver that starts reads it once.
const USUAL_READS: u64 = 2;
const USUAL_BYTES_MIN: u64 = 512 << 20;
const TICKS_PER_MINUTE: u64 = 60;

/// The other end of a connection. Requests have it among their extensions.
#[derive(Default)]
pub struct Remote {
    pub(super) address: Option<SocketAddr>,
    common_name: Option<Arc<str>>,
    /// Known from the first call on.
    pub(crate) client: OnceLock<Arc<Client>>,
    pub(super) holder: OnceLock<Arc<Holder>>,
    /// Tells the connection to close, because others need its memory.
    pub(crate) closing: Arc<Notify>,
}

impl Remote {
    /// `address` is `None` on a Unix socket.
    #[must_use]
    pub fn new(address: Option<SocketAddr>, common_name: Option<Arc<str>>) -> Self {
        Self { address, common_name, ..Self::default() }
    }

    /// Whether it comes by loopback or a Unix socket.
    pub(crate) fn is_local(&self) -> bool {
        self.address.is_none_or(|address| address.ip().to_canonical().is_loopback())
    }

    pub(super) fn name(&self, agent: &[u8]) -> ClientName {
        ClientName {
            address: self.address.map(|address| address.ip().to_canonical()),
            certificate: shortened(self.common_name.as_deref().unwrap_or_default().as_bytes()),
            agent: shortened(agent),
        }
    }
}

/// What tells clients apart. The texts are ready to be shown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientName {
    address: Option<IpAddr>,
    /// The common name in its certificate.
    pub certificate: String,
    agent: String,
}

impl fmt::Display for ClientName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.certificate.is_empty() {
            write!(out, "{} at ", self.certificate)?;
        }
        match self.address {
            Some(address) => write!(out, "{address}")?,
            None => write!(out, "no address")?,
        }
        if self.agent.is_empty() { Ok(()) } else { write!(out, " ({})", self.agent) }
    }
}

/// A client.
#[derive(Default)]
pub struct Client {
    /// Who it is.
    pub name: ClientName,
    /// Its part of the load.
    pub share: Arc<Share>,
}

/// The load of one client, for reports. No limit depends on it.
#[derive(Default)]
pub struct Share {
    streams: AtomicUsize,
    /// Bytes of large responses beyond the usual.
    excess: AtomicU64,
    is_greedy: AtomicBool,
}

/// One open stream of a client, until it is dropped.
pub(super) struct OpenStream(Arc<Share>);

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
    }
}

impl Share {
    pub(super) fn open_stream(self: &Arc<Self>) -> OpenStream {
        self.streams.fetch_add(1, Relaxed);
        OpenStream(Arc::clone(self))
    }

    /// Number of the client's open streams.
    pub fn streams(&self) -> usize {
        self.streams.load(Relaxed)
    }

    /// Whether the client reads the store over and over.
    pub fn is_greedy(&self) -> bool {
        self.is_greedy.load(Relaxed)
    }

    /// Counts bytes of a large response that were sent.
    pub(crate) fn count_sent(&self, bytes: usize) {
        self.excess.fetch_add(bytes as u64, Relaxed);
    }

    /// Forgets what was sent within a minute. Returns whether anything is left.
    pub(super) fn tick(&self, store_bytes: u64) -> bool {
        let usual = (USUAL_READS * store_bytes).max(USUAL_BYTES_MIN);
        let forget =
            |excess: u64| Some(excess.min(2 * usual).saturating_sub(usual / TICKS_PER_MINUTE));
        let before = self.excess.fetch_update(Relaxed, Relaxed, forget).unwrap_or_default();
        self.is_greedy.store(before > usual, Relaxed);
        before > 0
    }
}
