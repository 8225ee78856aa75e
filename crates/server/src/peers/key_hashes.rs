//! Asks the members for the hashes of their keys at one revision, whichever binary they run.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kelson_api::etcdserverpb::{HashKvRequest, HashKvResponse, RangeRequest};
use kelson_api::peer::side_client::SideClient;
use kelson_report::majority::Tally;
use kelson_storage::HashKv;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response};

use super::revisions::has_same_revision;
use crate::app::App;

/// A request header that asks for the hash as etcd would compute it. The reply has the same header
/// if it contains that hash.
pub(crate) const AS_ETCD: &str = "kelson-hash-as-etcd";

/// Longest wait for another member to hash its key space.
const HASH_TIMEOUT: Duration = Duration::from_secs(300);

/// How often to ask a member that has not yet applied the revision, and the pause in between.
const HASH_ATTEMPTS: usize = 3;
const HASH_PAUSE: Duration = Duration::from_millis(500);

/// One comparison of the members' key hashes. It starts with this member's own hash.
pub(crate) struct Poll<'a> {
    app: &'a App,
    as_etcd: bool,
    pub(crate) ours: HashKv,
    pub(crate) tally: Tally<u32>,
}

impl<'a> Poll<'a> {
    /// Starts a comparison by hashing this member's newest revision. Returns `None` if that hash
    /// cannot be compared.
    pub(crate) async fn begin(app: &'a App) -> Option<Self> {
        let as_etcd = others(app).into_iter().any(|member| app.node.may_run_etcd(member));
        let ours = own_hash(app, 0, as_etcd).await?;
        // etcd computes the hash of the compacted revision itself differently, so the hashes would
        // not match.
        if as_etcd && ours.hash_revision <= ours.compact_revision {
            return None;
        }
        let mut tally = Tally::new(app.node.voters());
        tally.add(app.node.status().member_id, ours.hash);
        Some(Self { app, as_etcd, ours, tally })
    }

    /// Asks `members` for their hashes concurrently, and adds the replies to the tally until
    /// `is_enough` returns true.
    pub(crate) async fn ask(&mut self, members: &[u64], is_enough: impl Fn(&Tally<u32>) -> bool) {
        let Self { app, as_etcd, ours, .. } = *self;
        let ask =
            |member: u64| async move { (member, comparable(app, member, ours, as_etcd).await) };
        let mut answers: FuturesUnordered<_> = members.iter().copied().map(ask).collect();
        while !is_enough(&self.tally)
            && let Some((member, hash)) = answers.next().await
        {
            if let Some(hash) = hash {
                self.tally.add(member, hash);
            }
        }
    }

    /// Whether a difference between the hashes proves that the keys differ.
    pub(crate) async fn is_proof(&self) -> bool {
        // Hash again, because a snapshot may have replaced this member's state during the
        // comparison.
        covers_only_keys(self.app, &self.ours).await
            && own_hash(self.app, self.ours.hash_revision, self.as_etcd).await == Some(self.ours)
    }
}

/// The ids of the other members.
pub(crate) fn others(app: &App) -> Vec<u64> {
    let own = app.node.status().member_id;
    app.reader.members().iter().map(|member| member.id).filter(|id| *id != own).collect()
}

/// Returns another member's key hash, or `None` if it cannot be compared with this member's.
async fn comparable(app: &App, member: u64, ours: HashKv, as_etcd: bool) -> Option<u32> {
    let answer =
        peer_hash(app, member, ours.hash_revision, as_etcd).await.map(Response::into_inner);
    match answer.filter(|theirs| theirs.compact_revision == ours.compact_revision) {
        Some(theirs) => Some(theirs.hash),
        // An etcd member whose revisions have diverged never returns a comparable hash, and does
        // not detect the divergence itself. It is counted as a different hash.
        None if app.node.runs_etcd(member) => {
            (has_same_revision(app, member).await == Some(false)).then_some(!ours.hash)
        }
        None => None,
    }
}

/// The hash of this member's key space.
pub(crate) async fn own_hash(app: &App, revision: i64, as_etcd: bool) -> Option<HashKv> {
    let reader = app.reader.clone();
    let hash =
        move || if as_etcd { reader.hash_kv_as_etcd(revision) } else { reader.hash_kv(revision) };
    match tokio::task::spawn_blocking(hash).await {
        Ok(Ok(hashed)) => Some(hashed),
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot hash the key space for a comparison");
            None
        }
        Err(error) => {
            tracing::error!(%error, "hashing the key space ended unexpectedly");
            None
        }
    }
}

/// The hash of another member's key space at a revision; `None` if the member returns none.
pub(crate) async fn peer_hash(
    app: &App,
    member: u64,
    revision: i64,
    as_etcd: bool,
) -> Option<Response<HashKvResponse>> {
    for attempt in 0..HASH_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(HASH_PAUSE).await;
        }
        let mut request = Request::new(HashKvRequest { revision });
        if as_etcd {
            request.metadata_mut().insert(AS_ETCD, MetadataValue::from_static("1"));
        }
        let mut client = SideClient::new(app.node.peer_channel(member));
        match tokio::time::timeout(HASH_TIMEOUT, client.hash_kv(request)).await {
            Ok(Ok(answer)) => return Some(answer),
            // The member has not applied the revision yet, but may catch up.
            Ok(Err(status)) if status.code() == tonic::Code::OutOfRange => {}
            Ok(Err(status)) => {
                let member = format!("{member:x}");
                let error = status.message();
                tracing::info!("remote-peer-id" = member, error, "no hash from another member");
                return None;
            }
            Err(_) => return None,
        }
    }
    None
}

/// Whether a hash depends only on the keys. If no key exists, the hash also covers compacted rows
/// that the member has not removed yet.
pub(crate) async fn covers_only_keys(app: &App, hashed: &HashKv) -> bool {
    if hashed.compact_revision <= 0 {
        return true;
    }
    let key = Bytes::from_static(b"\0");
    let range_end = Bytes::from_static(b"\0");
    let revision = hashed.hash_revision;
    let all = RangeRequest { key, range_end, revision, count_only: true, ..Default::default() };
    let reader = app.reader.clone();
    let counted = tokio::task::spawn_blocking(move || reader.range(&all)).await;
    let has_keys = matches!(counted, Ok(Ok((found, _))) if found.count > 0);
    if !has_keys {
        tracing::debug!(revision, "the hashes of an empty key space prove nothing");
    }
    has_keys
}
