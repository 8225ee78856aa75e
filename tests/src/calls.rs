//! The calls that most tests need. Those without a `Result` are repeated while the cluster is
//! unhealthy, and panic at any other refusal. The others are sent once.

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::{Cluster, once_healthy};
use kelson_testkit::eventually_async;
use pb::auth_client::AuthClient;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::Status;
use tonic::transport::Channel;

/// Returns the revision of the put.
pub async fn try_put(channel: &Channel, put: pb::PutRequest) -> Result<i64, Status> {
    let response = KvClient::new(channel.clone()).put(put).await?;
    Ok(response.into_inner().header.expect("a header").revision)
}

/// Returns the revision of the put.
pub async fn put(channel: &Channel, put: pb::PutRequest) -> i64 {
    let ask = || async { KvClient::new(channel.clone()).put(put.clone()).await };
    once_healthy(ask).await.expect("a put").header.expect("a header").revision
}

/// Reads a range.
pub async fn try_range(
    channel: &Channel,
    range: pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    Ok(KvClient::new(channel.clone()).range(range).await?.into_inner())
}

/// Reads a range.
pub async fn range(channel: &Channel, range: pb::RangeRequest) -> pb::RangeResponse {
    let ask = || async { KvClient::new(channel.clone()).range(range.clone()).await };
    once_healthy(ask).await.expect("a range")
}

/// Returns the id of a new lease.
pub async fn grant(channel: &Channel, ttl: i64) -> i64 {
    let request = pb::LeaseGrantRequest { id: 0, ttl };
    let ask = || async { LeaseClient::new(channel.clone()).lease_grant(request).await };
    once_healthy(ask).await.expect("a lease").id
}

/// The hash at a revision; 0 is the newest.
pub async fn try_hash(channel: &Channel, revision: i64) -> Result<pb::HashKvResponse, Status> {
    let request = pb::HashKvRequest { revision };
    Ok(MaintenanceClient::new(channel.clone()).hash_kv(request).await?.into_inner())
}

/// The hash at a revision; 0 is the newest.
pub async fn hash(channel: &Channel, revision: i64) -> pb::HashKvResponse {
    let ask = || async { try_hash(channel, revision).await.map(tonic::Response::new) };
    once_healthy(ask).await.expect("a hash")
}

/// The status of a member.
pub async fn try_status(channel: &Channel) -> Result<pb::StatusResponse, Status> {
    Ok(MaintenanceClient::new(channel.clone()).status(pb::StatusRequest {}).await?.into_inner())
}

/// Returns a token.
pub async fn log_in(channel: &Channel, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(AuthClient::new(channel.clone()).authenticate(request).await?.into_inner().token)
}

/// Adds a reserved member through another one, without starting it. Returns its id.
pub async fn add_member(cluster: &Cluster, through: usize, new: usize, is_learner: bool) -> u64 {
    let request = pb::MemberAddRequest { peer_ur_ls: vec![cluster.peer_url(new)], is_learner };
    let ask =
        || async { ClusterClient::new(cluster.channel(through)).member_add(request.clone()).await };
    once_healthy(ask).await.expect("an addition").member.expect("the new member").id
}

/// Returns the remaining members.
pub async fn remove_member(channel: &Channel, id: u64) -> Vec<pb::Member> {
    let request = pb::MemberRemoveRequest { id };
    let ask = || async { ClusterClient::new(channel.clone()).member_remove(request).await };
    once_healthy(ask).await.expect("a removal").members
}

/// A linearizable list of the members.
pub async fn members(channel: &Channel) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    let ask = || async { ClusterClient::new(channel.clone()).member_list(request).await };
    once_healthy(ask).await.expect("a list").members
}

/// Waits until these members have the same revision, compaction and hash.
pub async fn all_equal(cluster: &Cluster, members: impl IntoIterator<Item = usize>) {
    let channels = Vec::from_iter(members.into_iter().map(|member| cluster.channel(member)));
    eventually_async("the members are equal", async || {
        let mut hashes = Vec::new();
        for channel in &channels {
            let hash = try_hash(channel, 0).await.expect("a hash");
            hashes.push((hash.hash_revision, hash.compact_revision, hash.hash));
        }
        hashes.iter().all(|hash| *hash == hashes[0]).then_some(()).ok_or(format!("{hashes:?}"))
    })
    .await;
}
