//! A client is one program on one machine, with any number of connections.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use kelson_report::text::shortened;

use super::share::Share;

/// The identity by which clients are distinguished. The strings are already escaped for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ClientName {
    address: Option<IpAddr>,
    /// The common name in the client's certificate.
    pub certificate: String,
    agent: String,
}

impl ClientName {
    pub(super) fn new(address: Option<SocketAddr>, common_name: &str, agent: &[u8]) -> Self {
        Self {
            address: address.map(|address| address.ip().to_canonical()),
            certificate: shortened(common_name.as_bytes()),
            agent: shortened(agent),
        }
    }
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

/// One program on one machine, with the state that all its connections share.
#[derive(Default)]
pub(crate) struct Client {
    /// The identity of the client.
    pub name: ClientName,
    /// The load that the client causes.
    pub share: Arc<Share>,
    /// The bytes that all its connections hold in the memory budget.
    pub(super) held: AtomicUsize,
}
