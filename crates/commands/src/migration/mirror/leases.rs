//! Copies the leases of the source to the target, with the same ids and TTLs. Clients still renew
//! them at the source, so the mirror renews them at the target. When a lease has ended in the
//! source, it is revoked in the target. By then its keys are already deleted there, so this creates
//! no revision.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest,
};
use kelson_api::{Error, MIRROR_LEASE};
use parking_lot::Mutex;

use super::client::MirrorClient;
use super::replay;

/// Most concurrent requests when the TTLs of many leases are read.
const CONCURRENT_MAX: usize = 64;
/// TTL of a lease that had already ended in the source when the mirror read it. The source soon
/// deletes its keys. Unit: seconds.
const ENDED_TTL: i64 = 60;
/// Pause between two checks for leases that must be renewed.
const PAUSE: Duration = Duration::from_millis(500);
/// Longest wait for the response to a renewal, before another endpoint is asked. A lease may last
/// only seconds, and a member that hangs refuses nothing.
const RENEWAL_TIME: Duration = Duration::from_secs(3);

/// For how long a Kelson target keeps its leases for a mirror that has stopped. Unit: seconds.
const RESUME_TTL: i64 = 3600;
const RESUME_RENEWAL: Duration = Duration::from_secs(60);

/// The leases in the target. Clones share them.
#[derive(Clone)]
pub(super) struct MirroredLeases {
    mirrored: Arc<Mutex<BTreeMap<i64, MirroredLease>>>,
}

struct MirroredLease {
    /// The granted TTL. Unit: seconds.
    ttl: i64,
    /// The target began the current TTL at this time or later.
    renewed: Instant,
}

impl MirroredLeases {
    /// Takes over the leases of a restored snapshot. They are renewed first, because they may have
    /// little time left.
    pub(super) async fn of_snapshot(target: &MirrorClient) -> Result<MirroredLeases, String> {
        let ids: Vec<i64> = lease_ids(target).await?.into_iter().collect();
        let (renewed, _) = renew(target, &ids).await?;
        let ttls = granted_ttls(target, &ids).await?;
        let mirrored =
            ttls.into_iter().map(|(id, ttl)| (id, MirroredLease { ttl, renewed })).collect();
        Ok(MirroredLeases { mirrored: Arc::new(Mutex::new(mirrored)) })
    }

    /// Number of leases.
    pub(super) fn len(&self) -> usize {
        self.mirrored.lock().len()
    }

    /// Makes sure that a lease exists in the target before a key is attached to it.
    pub(super) async fn ensure(
        &self,
        id: i64,
        source: &MirrorClient,
        target: &MirrorClient,
    ) -> Result<(), String> {
        if id == 0 || self.mirrored.lock().contains_key(&id) {
            return Ok(());
        }
        let ttl = granted_ttls(source, &[id]).await?.get(&id).copied().unwrap_or(ENDED_TTL);
        self.grant(id, ttl, target).await
    }

    /// Grants the leases of the source that the target lacks, and revokes those that have ended in the
    /// source if the target has caught up. Returns the source's revision.
    ///
    /// # Errors
    /// The target is not at `target_revision`, or a cluster stays away.
    pub(super) async fn follow(
        &self,
        source: &MirrorClient,
        target: &MirrorClient,
        target_revision: i64,
    ) -> Result<i64, String> {
        let there = lease_ids(source).await?;
        // The revision must be read after the list. A lease that is missing in the list has lost
        // its keys by this revision, and a target that stands there has deleted them, too.
        let source_revision = source.revision().await?;
        let here: BTreeSet<i64> = self.mirrored.lock().keys().copied().collect();
        let kept = &here & &lease_ids(target).await?;
        // A lease that has ended in the target may have taken keys with it, and one that is revoked
        // below must not take a key of somebody else.
        replay::check_unchanged(target, target_revision).await?;
        let new: Vec<i64> = there.difference(&kept).copied().collect();
        for (id, ttl) in granted_ttls(source, &new).await? {
            self.grant(id, ttl, target).await?;
        }
        if target_revision >= source_revision {
            for id in here.difference(&there) {
                target.call_or(LeaseRevokeRequest { id: *id }, Some(Error::LeaseNotFound)).await?;
                self.mirrored.lock().remove(id);
            }
        }
        Ok(source_revision)
    }

    async fn grant(&self, id: i64, ttl: i64, target: &MirrorClient) -> Result<(), String> {
        let since = Instant::now();
        // An earlier attempt may have succeeded although its response was lost.
        target.call_or(LeaseGrantRequest { id, ttl }, Some(Error::LeaseExists)).await?;
        self.mirrored.lock().insert(id, MirroredLease { ttl, renewed: since });
        Ok(())
    }

    /// Fails if a lease would end too early in the target. A client of the source can revoke a lease
    /// and grant its id again between two lists. A longer TTL passes: it can be the target's minimum.
    pub(super) async fn check_ttls(&self, source: &MirrorClient) -> Result<(), String> {
        for (id, there) in granted_ttls(source, &self.ids()).await? {
            let here = self.mirrored.lock().get(&id).map_or(0, |lease| lease.ttl);
            if here < there {
                return Err(format!(
                    "lease {id:x} lasts {there} s in the source, but {here} s in the target, because its \
                     id was used again. Restore a newer snapshot of the source into the target"
                ));
            }
        }
        Ok(())
    }

    /// Renews each lease after a third of its TTL, until that fails. Returns the reason.
    pub(super) async fn renew_until_failure(self, target: MirrorClient) -> String {
        let mut own_due = Instant::now();
        loop {
            tokio::time::sleep(PAUSE).await;
            let mut due = self.ids();
            due.retain(|id| self.mirrored.lock().get(id).is_some_and(MirroredLease::is_due));
            if own_due <= Instant::now() {
                due.push(MIRROR_LEASE);
                own_due = Instant::now() + RESUME_RENEWAL;
            }
            // `follow` deals with the leases that have ended.
            if let Err(text) = self.renew(due, &target).await {
                return text;
            }
        }
    }

    /// Renews all leases, and fails if one has ended.
    pub(super) async fn renew_all(&self, target: &MirrorClient) -> Result<(), String> {
        let Some(id) = self.renew(self.ids(), target).await? else { return Ok(()) };
        Err(target.describe(&format!(
            "lease {id:x} has just expired in this cluster: start the mirror again"
        )))
    }

    fn ids(&self) -> Vec<i64> {
        self.mirrored.lock().keys().copied().collect()
    }

    /// Returns a lease that has ended, if there is one.
    async fn renew(&self, ids: Vec<i64>, target: &MirrorClient) -> Result<Option<i64>, String> {
        let (renewed, ended) = renew(target, &ids).await?;
        let mut leases = self.mirrored.lock();
        for id in ids {
            if let Some(mirrored) = leases.get_mut(&id) {
                mirrored.renewed = renewed;
            }
        }
        Ok(ended)
    }
}

impl MirroredLease {
    fn is_due(&self) -> bool {
        self.renewed.elapsed() >= Duration::from_secs(self.ttl.max(0) as u64) / 3
    }
}

/// See [`MIRROR_LEASE`]. The mirror works without it, as it does with etcd.
pub(super) async fn pause_expiry(target: &MirrorClient) {
    let grant = LeaseGrantRequest { id: MIRROR_LEASE, ttl: RESUME_TTL };
    if let Err(why) = target.call_or(grant, Some(Error::LeaseExists)).await {
        eprintln!("warning: leases can expire in the target while the mirror is stopped: {why}");
    }
}

pub(super) async fn resume_expiry(target: &MirrorClient) -> Result<(), String> {
    target
        .call_or(LeaseRevokeRequest { id: MIRROR_LEASE }, Some(Error::LeaseNotFound))
        .await
        .map(drop)
}

/// Renews leases in the target. Returns a time before the renewals, and a lease that has ended.
async fn renew(target: &MirrorClient, ids: &[i64]) -> Result<(Instant, Option<i64>), String> {
    let since = Instant::now();
    if ids.is_empty() {
        return Ok((since, None));
    }
    loop {
        let renewed = Instant::now();
        match keep_alive(target, ids).await {
            Ok(ended) => return Ok((renewed, ended)),
            Err(status) => target.prepare_retry(status, since).await?,
        }
    }
}

async fn keep_alive(target: &MirrorClient, ids: &[i64]) -> Result<Option<i64>, tonic::Status> {
    let requests: Vec<_> = ids.iter().map(|id| LeaseKeepAliveRequest { id: *id }).collect();
    let stream = futures::stream::iter(requests);
    let late = |_: tokio::time::error::Elapsed| {
        tonic::Status::unavailable("the renewal of a lease takes too long")
    };
    let mut client = LeaseClient::new(target.channel().await?);
    let opened = tokio::time::timeout(RENEWAL_TIME, client.lease_keep_alive(stream)).await;
    let mut answers = opened.map_err(late)??.into_inner();
    let mut ended = None;
    for _ in ids {
        let answer =
            tokio::time::timeout(RENEWAL_TIME, answers.message()).await.map_err(late)??;
        let answer =
            answer.ok_or_else(|| tonic::Status::unavailable("the renewals ended early"))?;
        if answer.ttl <= 0 {
            ended = Some(answer.id);
        }
    }
    Ok(ended)
}

pub(super) async fn lease_ids(cluster: &MirrorClient) -> Result<BTreeSet<i64>, String> {
    let listed = cluster.call_current(LeaseLeasesRequest {}, None).await?.unwrap_or_default();
    Ok(listed.leases.into_iter().map(|lease| lease.id).filter(|id| *id != MIRROR_LEASE).collect())
}

/// Returns the granted TTLs of the leases that still exist. Unit: seconds.
async fn granted_ttls(cluster: &MirrorClient, ids: &[i64]) -> Result<BTreeMap<i64, i64>, String> {
    let ask = |id| {
        cluster.call_or(LeaseTimeToLiveRequest { id, keys: false }, Some(Error::LeaseNotFound))
    };
    let asking = futures::stream::iter(ids.iter().copied()).map(ask).buffered(CONCURRENT_MAX);
    let answers: Vec<_> = asking.try_collect().await?;
    // The remaining TTL is 0 in the last second of a lease, which may still be renewed.
    let existing = answers.into_iter().flatten().filter(|reply| reply.granted_ttl > 0);
    Ok(existing.map(|reply| (reply.id, reply.granted_ttl)).collect())
}
