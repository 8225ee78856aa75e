//! Finds the leader to which lease requests are sent, without depending on this member's disk.

use std::time::Duration;

use kelson_api::Error;
use kelson_raft::Node;

/// How often the leader is polled. While this member's disk is stalled, its status does not report
/// a new leader.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Waits until there is a leader whose id satisfies `is_wanted`, and returns that id.
pub(super) async fn wait_for_leader(
    node: &Node,
    is_wanted: impl Fn(u64) -> bool,
) -> Result<u64, Error> {
    let mut status = node.watch_status();
    loop {
        status.mark_unchanged();
        if let Some(leader) = node.heard_leader().filter(|leader| is_wanted(*leader)) {
            return Ok(leader);
        }
        if let Ok(Err(_)) = tokio::time::timeout(CHECK_INTERVAL, status.changed()).await {
            return Err(Error::Stopped);
        }
    }
}
