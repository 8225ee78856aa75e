//! Carries messages from one etcd to another after `kelson readdress`, until the log has the new
//! addresses.
//!
//! Until then, two members that run etcd cannot reach each other. If their logs are ahead of the
//! logs of all Kelson members, only one of these two can be elected, and it may need the other's
//! vote for a majority.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::task::JoinSet;

use super::link::{EtcdLink, Found, SILENCE};
use super::member::Local;
use super::message::Kind;

/// etcd keeps one stream for each receiver, so several Kelson members take it from each other in turn. Raft
/// repeats what is lost then.
pub(super) async fn run(local: Arc<Local>, links: impl Fn() -> Vec<Arc<EtcdLink>>) {
    let mut pairs = BTreeMap::<(u64, u64), JoinSet<()>>::new();
    while local.peers.moved().has_addresses() {
        let mut etcds = links();
        etcds.retain(|link| link.is_present());
        if !local.peers.moved().is_under_way() {
            etcds.clear();
            pairs.clear();
        }
        for from in &etcds {
            for to in etcds.iter().filter(|to| to.id != from.id) {
                let task = pairs.entry((from.id, to.id)).or_default();
                if task.is_empty() || task.try_join_next().is_some() {
                    task.spawn(carry(from.clone(), to.clone()));
                }
            }
        }
        tokio::time::sleep(local.election_timeout / 2).await;
    }
}

async fn carry(from: Arc<EtcdLink>, to: Arc<EtcdLink>) {
    let Found::Stream(stream) = from.open_stream("message", to.id).await else { return };
    let (_connection, mut frames) = *stream;
    while let Ok(message) = frames.message(SILENCE).await {
        // Without a leader, etcd does not answer the POST of a proposal, and votes would wait behind it.
        if message.to == to.id && message.kind() != Kind::Propose {
            to.pass_on(&message);
        }
    }
}
