//! Lets the server's tasks share the timer wakeups and the thread of consensus.

use std::time::Duration;

use tokio::runtime::Handle;

use super::Node;
use crate::core::ticker::Ticker;

impl Node {
    /// Creates a ticker for a periodic check, which shares its wakeups with the member's other
    /// tickers.
    pub fn ticker(&self, period: Duration) -> Ticker {
        self.inner.progress.clock.ticker(period)
    }

    /// The runtime in which this member was started. Consensus and the connections to other members
    /// run on this runtime.
    pub fn runtime(&self) -> &Handle {
        self.inner.peers.runtime()
    }
}
