//! The rollback window of etcd 3.5, which applies some requests otherwise than later releases, and has v2 keys.

use kelson_testkit::cluster::Cluster;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{assert_contains, peer};

use super::{Mixed, etcd};

#[test]
fn a_forced_etcd_has_the_last_write_and_refused_requests_keep_it_startable() {
    let mut mixed = Mixed::start("3.5", 1, &[]);
    mixed.migrate(0);
    let refusal = |words: &[&str]| mixed.try_ctl(0, words).failure(1);
    assert_contains(refusal(&["role", "add", &"r".repeat(32_769)]), "at most 32768 bytes");
    assert_contains(
        refusal(&["member", "add", "b", "--peer-urls=http://127.0.0.1:1"]),
        "--learner",
    );
    mixed.ctl(0, &["role", "add", "app"]);
    let grant = ["role", "grant-permission", "app"];
    for range in [&["a"][..], &["a", "b"]] {
        mixed.ctl(0, &[&grant[..], &["readwrite"], range].concat());
    }
    assert_contains(refusal(&[&grant[..], &["read", "a", "b"]].concat()), "revoke it");
    let version = kelson_testkit::http::http_get(mixed.cluster.members[0].peer_port, "/version");
    assert_contains(version.expect("it answers").1, format!(r#""etcdserver":"{}."#, mixed.release));
    mixed.ctl(0, &["put", "last", "write"]);
    mixed.cluster.stop(0);
    mixed.cluster.become_of(&etcd(mixed.release));
    mixed.cluster.spawn_with(0, &["--force-new-cluster".to_owned()]);
    mixed.wait_healthy(0);
    assert_eq!(mixed.ctl(0, &["get", "last"]), "last\nwrite\n");
}

#[test]
fn keys_of_the_v2_api_are_refused_until_they_are_deleted() {
    let mut cluster = Cluster::start(&peer("etcd-3.5"), 1, "http", &["--enable-v2".to_owned()]);
    let port = cluster.client_port(0);
    let ask = |method| {
        kelson_testkit::http::ask(port, method, "/v2/keys/only?value=copy", "").expect("answers")
    };
    ask("PUT");
    cluster.stop(0);
    let before = kelson_tests::tools::files(&cluster.data_dir(0));
    cluster.spawn_as(0, &kelson_binary());
    assert_contains(cluster.expect_exit(0, 1), "keys of the v2 API");
    assert!(kelson_tests::tools::files(&cluster.data_dir(0)) == before);
    cluster.spawn_as(0, &peer("etcd-3.5"));
    cluster.wait_ready(0);
    ask("DELETE");
    cluster.stop(0);
    cluster.spawn_as(0, &kelson_binary());
    cluster.wait_ready(0);
}
