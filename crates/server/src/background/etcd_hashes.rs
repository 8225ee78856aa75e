//! Compares this member's keys with those of the members that run etcd. The two programs apply the same
//! log with different code. If they ever disagree, etcd is right, and this member stops.

use std::time::{Duration, Instant};

use bytes::Bytes;
use kelson_api::etcdserverpb::RangeRequest;

use super::corruption::peer_hash;
use crate::app::App;

/// Shortest pause between two comparisons.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// A hash reads all data, in etcd too. So the pause is this many times as long as the comparison.
const PAUSE_PART: u32 = 20;
/// Longest such pause. An etcd that hangs must not end the comparisons with the others.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// This member has other keys than etcd.
#[derive(Debug, thiserror::Error)]
#[error(
    "at revision {revision}, the keys of this member differ from those of etcd on {members}. This member \
     stops, so that no client sees them. Do not swap further members. Remove this one with `etcdctl member \
     remove {own:x}`, and add it again with etcd and an empty directory"
)]
pub struct DiffersFromEtcd {
    revision: i64,
    members: String,
    own: u64,
}

/// Compares for as long as the keys are the same.
pub(crate) async fn until_different(app: &App) -> DiffersFromEtcd {
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        let begun = Instant::now();
        if let Err(difference) = compare(app).await {
            return difference;
        }
        pause = (begun.elapsed() * PAUSE_PART).clamp(PAUSE_MIN, PAUSE_MAX);
    }
}

/// Compares once with each etcd that answers.
pub(crate) async fn compare(app: &App) -> Result<(), DiffersFromEtcd> {
    let mut etcds = app.reader.members();
    etcds.retain(|member| app.node.runs_etcd(member.id));
    if etcds.is_empty() {
        return Ok(());
    }
    let reader = app.reader.clone();
    let hashed = tokio::task::spawn_blocking(move || reader.hash_kv_as_etcd(0)).await;
    // For the compacted revision itself, etcd has a hash of another kind.
    let ours =
        hashed.ok().and_then(Result::ok).filter(|ours| ours.hash_revision > ours.compact_revision);
    let Some(ours) = ours else { return Ok(()) };
    let revision = ours.hash_revision;
    let asked = etcds.iter().map(|member| peer_hash(app, member.id, revision));
    let answers = futures::future::join_all(asked).await;
    let (mut same, mut differing) = (0, Vec::new());
    for (member, theirs) in etcds.iter().zip(answers) {
        match theirs.filter(|theirs| theirs.compact_revision == ours.compact_revision) {
            Some(theirs) if theirs.hash == ours.hash => same += 1,
            Some(_) => differing.push(format!("{:x}", member.id)),
            None => {}
        }
    }
    if differing.is_empty() {
        tracing::debug!(revision, members = same, "compared the keys with etcd");
        return Ok(());
    }
    if ours.compact_revision > 0 && !has_keys(app, revision).await {
        tracing::debug!(revision, "the hashes of an empty key space prove nothing");
        return Ok(());
    }
    let members = differing.join(", ");
    // A snapshot from etcd may have brought another state between the two hashes.
    let reader = app.reader.clone();
    let again = tokio::task::spawn_blocking(move || reader.hash_kv_as_etcd(revision)).await;
    if same > 0 {
        tracing::error!(revision, members, "the members that run etcd have different keys");
    } else if matches!(again, Ok(Ok(again)) if again == ours) {
        return Err(DiffersFromEtcd { revision, members, own: app.node.status().member_id });
    }
    Ok(())
}

/// Whether a key is known to exist at a revision. If none does, a hash also covers the compacted rows that
/// its member has not removed yet.
async fn has_keys(app: &App, revision: i64) -> bool {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let all = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    let reader = app.reader.clone();
    let counted = tokio::task::spawn_blocking(move || reader.range(&all)).await;
    matches!(counted, Ok(Ok((found, _))) if found.count > 0)
}
