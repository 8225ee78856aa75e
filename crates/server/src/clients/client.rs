//! A client is one program on one machine, with any number of connections.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use kelson_report::text::shortened;
use tokio::sync::Notify;

use super::budget::ConnectionBudget;
use super::share::Share;

/// The other end of a connection. Requests have it among their extensions.
#[derive(Default)]
pub(crate) struct Remote {
    pub(crate) address: Option<SocketAddr>,
    common_name: Option<Arc<str>>,
    /// Known from the first call on.
    pub(crate) client: OnceLock<Arc<Client>>,
    pub(super) connection_budget: OnceLock<Arc<ConnectionBudget>>,
    /// Tells the connection to close, because others need its memory.
    pub(crate) closing: Arc<Notify>,
}

impl Remote {
    /// `address` is `None` on a Unix socket.
    #[must_use]
    pub(crate) fn new(address: Option<SocketAddr>, common_name: Option<Arc<str>>) -> Self {
        Self { address, common_name, ..Self::default() }
    }

    /// Notes that the client has taken a part of a response.
    pub(crate) fn note_progress(&self) {
        self.connection_budget
            .get()
            .iter()
            .for_each(|connection_budget| connection_budget.note_progress());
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
pub(crate) struct ClientName {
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
pub(crate) struct Client {
    /// Who it is.
    pub name: ClientName,
    /// Its part of the load.
    pub share: Arc<Share>,
}
