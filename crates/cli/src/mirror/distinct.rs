//! Makes sure that the source and the target are two clusters. A mirror into its own source would
//! write old values over newer ones.

use std::time::Duration;

use futures::future::join_all;
use kelson_api::Error;
use kelson_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};

use super::args::{ClusterOptions, MirrorOptions};
use super::client::MirrorClient;
use super::leases::lease_ids;

/// An endpoint that is silent for this long is not checked, because the mirror must start while a
/// member is down.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// The lease that tells the clusters apart ends by itself if the mirror is killed. Unit: seconds.
const PROBE_TTL: i64 = 600;

/// Cluster ids prove only a difference: clusters with the same peer URLs have the same id. So the target
/// also gets a lease, which is a write without a revision, and only its endpoints may have that lease.
pub(super) async fn check(
    options: &MirrorOptions,
    source: &MirrorClient,
    target: &MirrorClient,
) -> Result<(), String> {
    let grant = LeaseGrantRequest { id: 0, ttl: PROBE_TTL };
    let probe = target.call_or(grant, None).await?.unwrap_or_default().id;
    let checked = async {
        let (there, here) = tokio::try_join!(identity(source, probe), identity(target, probe))?;
        if there.has_probe {
            let same = "the source and the target are the same cluster: correct their URLs";
            return Err(same.to_owned());
        }
        // The target's client may have turned to a wrong endpoint since the grant.
        let here = Identity { has_probe: true, ..here };
        tokio::try_join!(
            check_endpoints(&options.source, there, probe),
            check_endpoints(&options.target, here, probe)
        )
    };
    let checked = checked.await;
    let revoked =
        target.call_or(LeaseRevokeRequest { id: probe }, Some(Error::LeaseNotFound)).await;
    checked.and(revoked).map(drop)
}

/// All endpoints of a cluster agree on this.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Identity {
    cluster_id: u64,
    has_probe: bool,
}

async fn identity(cluster: &MirrorClient, probe: i64) -> Result<Identity, String> {
    let cluster_id = cluster.header().await?.cluster_id;
    Ok(Identity { cluster_id, has_probe: lease_ids(cluster).await?.contains(&probe) })
}

/// Asks each endpoint alone, because the mirror turns to the next one when one fails.
async fn check_endpoints(
    options: &ClusterOptions,
    expected: Identity,
    probe: i64,
) -> Result<(), String> {
    let ask = async |url: &String| {
        let alone = ClusterOptions { endpoints: vec![url.clone()], ..options.clone() };
        let asked = async { identity(&MirrorClient::open(alone).await?, probe).await };
        let answer = tokio::time::timeout(ANSWER_TIME, asked).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no answer within {ANSWER_TIME:?}")));
        let warn = |why: &String| eprintln!("warning: the cluster of {url} is not checked: {why}");
        let found = answer.inspect_err(warn).ok()?;
        let (id, other) = (found.cluster_id, expected.cluster_id);
        (found != expected).then(|| match id == other {
            true => format!("{url} and another endpoint are in two with the id {id:x}"),
            false => format!("{url} is in {id:x}, another endpoint in {other:x}"),
        })
    };
    match join_all(options.endpoints.iter().map(ask)).await.into_iter().flatten().next() {
        Some(which) => Err(format!("--{} names two clusters: {which}", options.name)),
        None => Ok(()),
    }
}
