//! The mirror refuses to start if its source and its target are not two clusters.

use std::path::Path;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::free_port;
use kelson_testkit::member::Member;
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::start;
use kelson_tests::tools::assert_contains;
use pb::lease_client::LeaseClient;

use super::{ended, hash, mirror, mirror_between, put, refused, right};

/// Starts clusters that all have the same id.
fn with_one_id<const N: usize>(binary: &Path) -> [Member; N] {
    let url = "http://127.0.0.1:1";
    let flags = format!("--name=a --initial-cluster=a={url} --initial-advertise-peer-urls={url}");
    let flags: Vec<_> = flags.split(' ').map(str::to_owned).collect();
    [(); N].map(|()| Member::start(binary, &flags))
}

/// Returns the id of the cluster, and its leases.
async fn leases(server: &Member) -> (u64, Vec<pb::LeaseStatus>) {
    let mut client = LeaseClient::new(server.channel());
    let reply = client.lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner();
    (reply.header.unwrap().cluster_id, reply.leases)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_not_its_own_target() {
    for binary in [kelson_binary(), etcd_binary()] {
        let cluster = Cluster::start(&binary, 2, "http", &[]);
        let [one, two] = [0, 1].map(|it| &cluster.members[it]);
        let other = Member::start(&binary, &[]);
        let text = refused(&ended(mirror(one, two, &["--until-caught-up"])));
        assert!(text.contains("are the same cluster"), "{text}");
        // The mirror would turn to the wrong endpoint when the right one fails.
        let mixed = format!("{},{}", one.endpoint(), other.endpoint());
        let text =
            refused(&ended(mirror_between(&mixed, &other.endpoint(), &["--until-caught-up"])));
        assert!(text.contains("--source names two clusters"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_may_have_the_id_of_its_source() {
    let [source, target] = with_one_id(&kelson_binary());
    put(&source, "key".into(), 0).await;
    let down = format!("http://127.0.0.1:{}", free_port());
    let endpoints = format!("{},{down}", source.endpoint());
    let output = ended(mirror_between(&endpoints, &target.endpoint(), &["--until-caught-up"]));
    right(&output);
    assert_contains(String::from_utf8_lossy(&output.stderr), format!("{down} is not checked"));
    assert_eq!(hash(&source).await, hash(&target).await);
    assert_eq!(leases(&source).await, leases(&target).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flag_does_not_name_two_clusters_with_one_id() {
    for binary in [kelson_binary(), etcd_binary()] {
        let twins = with_one_id(&binary);
        let other = Member::start(&binary, &[]);
        let [one, two] = twins.each_ref().map(Member::endpoint);
        let both = format!("{one},{two}");
        let cases = [
            (&both, &two, "source"),
            (&two, &both, "target"),
            (&other.endpoint(), &both, "target"),
        ];
        for (source, target, flag) in cases {
            let text = refused(&ended(mirror_between(source, target, &["--until-caught-up"])));
            assert!(text.contains(&format!("--{flag} names two clusters")), "{text}");
        }
        let (id, _) = leases(&twins[0]).await;
        for twin in &twins {
            assert_eq!(leases(twin).await, (id, Vec::new()));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_target_is_refused_with_the_flag_of_its_quota() {
    let source = start::member(&[]);
    let target = Member::start(&etcd_binary(), &["--quota-backend-bytes=1".to_owned()]);
    super::grant(&source, 1, 600).await;
    let text = refused(&ended(mirror(&source, &target, &["--until-caught-up"])));
    assert!(text.contains("--quota-backend-bytes") && text.contains("disarm"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_that_answers_late_is_checked_then() {
    let [source, target, mut other] = with_one_id(&kelson_binary());
    other.stop();
    put(&source, "key".into(), 0).await;
    let both = format!("{},{}", target.endpoint(), other.endpoint());
    let following = mirror_between(&source.endpoint(), &both, &[]);
    super::level(&source, &target).await;
    other.spawn();
    assert_contains(refused(&ended(following)), "--target names two clusters");
}
