//! Requests to any member, and comparisons of what the members hold.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::PATIENCE;
use kelson_testkit::cluster::{Cluster, once_healthy};
use kelson_testkit::http::http_get;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub(crate) fn put_of(key: &str, value: &str, lease: i64) -> pb::PutRequest {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    pb::PutRequest { key, value, lease, ..Default::default() }
}

pub(crate) fn range_of(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub(crate) async fn put(cluster: &Cluster, member: usize, key: &str, value: &str) -> i64 {
    put_once(cluster, member, put_of(key, value, 0)).await
}

/// Writes once and returns the revision, even if the leader changes before it answers. The key must
/// not have this value yet.
pub(crate) async fn put_once(cluster: &Cluster, member: usize, put: pb::PutRequest) -> i64 {
    let mut kv = KvClient::new(cluster.channel(member));
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = match kv.put(put.clone()).await {
            Ok(answer) => return answer.into_inner().header.expect("a header").revision,
            Err(status) => status,
        };
        let is_open = matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded);
        assert!(is_open && Instant::now() < deadline, "a put: {status}");
        let found = get(cluster, member, &String::from_utf8_lossy(&put.key)).await;
        if let Some(kv) = found.filter(|kv| kv.value == put.value) {
            return kv.mod_revision;
        }
    }
}

pub(crate) async fn get(
    cluster: &Cluster,
    member: usize,
    key: &str,
) -> Option<kelson_api::mvccpb::KeyValue> {
    let ask = || async { KvClient::new(cluster.channel(member)).range(range_of(key)).await };
    once_healthy(ask).await.expect("a range").kvs.pop()
}

/// Waits until all members have the same hash at the same revision.
pub(crate) async fn all_equal(cluster: &Cluster) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut hashes = Vec::new();
        for member in 0..cluster.members.len() {
            let mut client = MaintenanceClient::new(cluster.channel(member));
            let hash = client.hash_kv(pb::HashKvRequest { revision: 0 }).await;
            let hash = hash.expect("a hash").into_inner();
            hashes.push((hash.hash_revision, hash.hash));
        }
        if hashes.windows(2).all(|pair| pair[0] == pair[1]) {
            return;
        }
        assert!(Instant::now() < deadline, "the members differ: {hashes:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

pub(crate) async fn term(cluster: &Cluster, member: usize) -> u64 {
    let mut client = MaintenanceClient::new(cluster.channel(member));
    client.status(pb::StatusRequest {}).await.expect("a status").into_inner().raft_term
}

/// Returns the term of a member that has no leader and therefore serves no calls.
pub(crate) fn term_alone(cluster: &Cluster, member: usize) -> Option<u64> {
    let (_, text) = http_get(cluster.client_port(member), "/debug/vars")?;
    let (_, rest) = text.split_once("\"term\":")?;
    let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
    digits.parse().ok()
}

pub(crate) async fn move_leader(cluster: &Cluster, from: usize, to: usize) {
    let target_id = cluster.id(to).await;
    let mut client = MaintenanceClient::new(cluster.channel(from));
    client.move_leader(pb::MoveLeaderRequest { target_id }).await.expect("moved");
}

/// Opens a watch stream that requires a leader, as kube-apiserver does.
pub(crate) async fn open_watch(channel: &Channel) -> Result<(), Status> {
    let mut request = Request::new(tokio_stream::pending::<pb::WatchRequest>());
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    WatchClient::new(channel.clone()).watch(request).await.map(drop)
}

/// Asserts that a member without a majority answers no linearizable read and acknowledges no write.
pub(crate) async fn nothing_is_agreed(cluster: &Cluster, member: usize) {
    let within = Duration::from_secs(3);
    let mut kv = KvClient::new(cluster.channel(member));
    let read = tokio::time::timeout(within, kv.range(range_of("a"))).await;
    assert!(!matches!(read, Ok(Ok(_))), "member {member} alone answered {read:?}");
    let write = tokio::time::timeout(within, kv.put(put_of("b", "2", 0))).await;
    assert!(!matches!(write, Ok(Ok(_))), "member {member} alone acknowledged {write:?}");
    let local = pb::RangeRequest { serializable: true, ..range_of("a") };
    let local = tokio::time::timeout(PATIENCE, kv.range(local)).await.expect("an answer");
    assert_eq!(local.expect("a local read").into_inner().count, 1);
}

pub(crate) async fn grant(cluster: &Cluster, member: usize, ttl: i64) -> i64 {
    let ask = || async {
        let request = pb::LeaseGrantRequest { id: 0, ttl };
        LeaseClient::new(cluster.channel(member)).lease_grant(request).await
    };
    once_healthy(ask).await.expect("granted").id
}
