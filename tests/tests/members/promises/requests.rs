//! Requests to any member, and comparisons of what the members hold.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::TIMEOUT;
use kelson_testkit::cluster::Cluster;
use kelson_tests::tools::kelson;
use kelson_tests::{calls, request};
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub(crate) async fn put(cluster: &Cluster, member: usize, key: &str, value: &str) -> i64 {
    put_once(cluster, member, request::put(key, value)).await
}

/// Writes once and returns the revision, even if the leader changes before it answers. The key must
/// not have this value yet.
pub(crate) async fn put_once(cluster: &Cluster, member: usize, put: pb::PutRequest) -> i64 {
    let mut kv = KvClient::new(cluster.channel(member));
    let deadline = Instant::now() + TIMEOUT;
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
    calls::range(&cluster.channel(member), request::get(key)).await.kvs.pop()
}

/// Returns the term of a member that has no leader and therefore serves no calls.
pub(crate) fn term_alone(cluster: &Cluster, member: usize) -> Option<u64> {
    let said = kelson(["top", "-w", "json", "--endpoints", &cluster.endpoint(member)]);
    let report: serde_json::Value = serde_json::from_str(&said.out).ok()?;
    report["members"].as_array()?.iter().find_map(|it| it["state"]["term"].as_u64())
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
    let read = tokio::time::timeout(within, kv.range(request::get("a"))).await;
    assert!(!matches!(read, Ok(Ok(_))), "member {member} alone answered {read:?}");
    let write = tokio::time::timeout(within, kv.put(request::put("b", "2"))).await;
    assert!(!matches!(write, Ok(Ok(_))), "member {member} alone acknowledged {write:?}");
    let local = pb::RangeRequest { serializable: true, ..request::get("a") };
    let local = tokio::time::timeout(TIMEOUT, kv.range(local)).await.expect("an answer");
    assert_eq!(local.expect("a local read").into_inner().count, 1);
}
