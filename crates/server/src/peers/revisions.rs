//! Compares this member's revision with the revision of another member, which may run etcd or Kelson.

use std::time::Duration;

use kelson_api::etcdserverpb::HashKvRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_api::peer::{ChainReply, ChainRequest, StateFingerprint};
use tokio::time::timeout;

use crate::app::App;

/// Longest wait for a hash, for which etcd reads all its keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);
/// Asks a Kelson member for its chain hash (the running hash over its applied entries) and the
/// fingerprint of its state, both as of its last applied entry.
pub(crate) async fn newest_state(app: &App, member: u64) -> Option<ChainReply> {
    let mut client = SideClient::new(app.node.peer_channel(member));
    let answer =
        timeout(app.limits.election_timeout, client.chain(ChainRequest { index: 0 })).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// Whether a member has the same revision as this member at the same log entry. Returns `None` if
/// the member does not reply, or may only be lagging.
pub(crate) async fn has_same_revision(app: &App, member: u64) -> Option<bool> {
    if !app.node.runs_etcd(member) {
        let theirs = newest_state(app, member).await?;
        if theirs.awaits_raise.is_some() {
            if app.reader.applied().index < theirs.index {
                app.node.read_barrier().await.ok()?;
            }
            return Some(are_same(app.reader.fingerprint_at(theirs.index)?, theirs.fingerprint?));
        }
    }
    // etcd and earlier Kelson versions report their revision only in a hash response, which does
    // not name the log entry. That entry is committed, so this member has applied it after the read
    // barrier.
    let before = app.reader.revision();
    let mut client = SideClient::new(app.node.peer_channel(member));
    let answer = timeout(HASH_TIMEOUT, client.hash_kv(HashKvRequest { revision: 0 })).await;
    let theirs = answer.ok()?.ok()?.into_inner().header?.revision;
    app.node.read_barrier().await.ok()?;
    // A member that has served clients since the restore has at least the restored revision.
    let least = app.reader.restored_at().filter(|_| app.reader.has_served(member)).unwrap_or(0);
    match (least..=app.reader.revision()).contains(&theirs) {
        true => (theirs >= before).then_some(true),
        false => Some(false),
    }
}

fn are_same(ours: StateFingerprint, theirs: StateFingerprint) -> bool {
    (ours.revision, ours.raised_from) == (theirs.revision, theirs.raised_from)
        && ours.tables.zip(theirs.tables).is_none_or(|(ours, theirs)| ours == theirs)
}
