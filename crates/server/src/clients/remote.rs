//! The remote end of a connection, and the state that the calls of the connection share.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use super::budget::ConnectionBudget;
use super::client::{Client, ClientName};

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
        ClientName::new(self.address, self.common_name.as_deref().unwrap_or_default(), agent)
    }
}
