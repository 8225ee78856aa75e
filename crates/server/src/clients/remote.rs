//! The remote end of a connection, and the state that the calls of the connection share.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use super::budget::ConnectionBudget;
use super::client::{Client, ClientName};

/// The remote end of a connection. Requests carry it in their HTTP extensions.
#[derive(Default)]
pub(crate) struct Remote {
    pub(crate) address: Option<SocketAddr>,
    common_name: Option<Arc<str>>,
    /// The client that owns the connection. It is set by the first call.
    pub(crate) client: OnceLock<Arc<Client>>,
    pub(super) connection_budget: OnceLock<Arc<ConnectionBudget>>,
    /// Signals the connection to close, because other clients need its memory.
    pub(crate) closing: Arc<Notify>,
}

impl Remote {
    /// `address` is `None` on a Unix socket.
    #[must_use]
    pub(crate) fn new(address: Option<SocketAddr>, common_name: Option<Arc<str>>) -> Self {
        Self { address, common_name, ..Self::default() }
    }

    /// Records that the client has read a part of a response.
    pub(crate) fn note_progress(&self) {
        self.connection_budget
            .get()
            .iter()
            .for_each(|connection_budget| connection_budget.note_progress());
    }

    /// Whether the connection uses the loopback interface or a Unix socket.
    pub(crate) fn is_local(&self) -> bool {
        self.address.is_none_or(|address| address.ip().to_canonical().is_loopback())
    }

    pub(super) fn name(&self, agent: &[u8]) -> ClientName {
        ClientName::new(self.address, self.common_name.as_deref().unwrap_or_default(), agent)
    }
}
