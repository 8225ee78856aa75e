//! Lets the tasks of the server share the wakeups and the thread of consensus.

use std::time::Duration;

use tokio::runtime::Handle;

use super::Node;
use crate::core::ticker::Ticker;

impl Node {
    /// Times a periodic check.
    pub fn ticker(&self, period: Duration) -> Ticker {
        self.inner.progress.clock.ticker(period)
    }

    /// The runtime in which this member was started. It runs consensus and the connections to the others.
    pub fn runtime(&self) -> &Handle {
        self.inner.peers.runtime()
    }
}
