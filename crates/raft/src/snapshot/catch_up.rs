//! Sends log entries instead of a snapshot where possible. openraft retries a failed snapshot
//! transfer without querying the member again, although the member may have fetched a state itself
//! in the meantime and have no room for another.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::AppendEntriesRequest;

use super::Transfers;
use super::outgoing::describe;
use crate::core::background::blocking;
use crate::core::codec;
use crate::core::types::{TypeConfig, Vote, raft_log_id};
use crate::peers::link::Link;

const REQUEST_BYTES: usize = 1 << 20;

/// Replicates the log to the member up to the committed entry `last`, if the local log reaches back
/// to the member's state. Returns `None` if the member needs a snapshot.
pub(crate) async fn catch_up(
    client: &mut impl RaftNetworkV2<TypeConfig>,
    transfers: &Transfers,
    link: &Link,
    vote: Vote,
    last: u64,
) -> Option<()> {
    if link.is_etcd() {
        return None;
    }
    let has = describe(link).await.ok()?.durable_index.min(last);
    if has < transfers.purge_target.load(Ordering::Relaxed) {
        return None;
    }
    let purged = transfers.log.purged();
    let known = if has == purged.index { purged } else { transfers.log.id_at(has)? };
    let mut previous = raft_log_id(known)?;
    loop {
        // openraft's indexes start at 0, and the log's indexes at 1.
        let next = previous.index + 2;
        let log = transfers.log.clone();
        let entries = if next > last {
            Vec::new()
        } else {
            let read = move || log.read(next, last + 1, REQUEST_BYTES);
            let entries = blocking(transfers.is_simulated, read).await.ok()?.ok()?;
            entries.first().filter(|entry| entry.id.index == next)?;
            entries.into_iter().map(codec::decode_entry).collect::<Result<_, _>>().ok()?
        };
        let end = entries.last().map_or(previous, |entry| entry.log_id);
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: Some(previous),
            entries,
            leader_commit: Some(end),
        };
        // No RPC timeout is needed, because replication streams have their own timeouts.
        let option = RPCOption::new(Duration::MAX);
        let mut replies =
            client.stream_append(futures::stream::iter([request]), option).await.ok()?;
        let matched = replies.next().await?.ok()?.ok()?;
        if matched != Some(end) {
            return None;
        }
        if end.index + 1 >= last {
            return Some(());
        }
        previous = end;
    }
}
