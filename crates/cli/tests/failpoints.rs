//! Tests of a build with failpoints through gofail's HTTP protocol: list, enable, count, disable,
//! invalid requests, and a process that exits at a failpoint.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson_api::etcdserverpb::{DefragmentRequest, PutRequest, RangeRequest};
use kelson_testkit::member::Member;
use kelson_testkit::{TIMEOUT, free_port};

#[allow(dead_code, reason = "the other tests use the rest")]
#[path = "cli/process/mod.rs"]
mod process;

fn ask(port: u16, method: &str, path: &str, body: &str) -> (u16, String) {
    kelson_testkit::http::send(port, method, path, "", body)
}

fn put(server: &Member) -> Result<(), tonic::Status> {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut kv = KvClient::connect(format!("http://127.0.0.1:{}", server.client_port))
            .await
            .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let request = PutRequest { key: "a".into(), ..Default::default() };
        kv.put(request).await.map(drop)
    })
}

fn get(server: &Member, serializable: bool) -> Result<(), tonic::Status> {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut kv = KvClient::connect(format!("http://127.0.0.1:{}", server.client_port))
            .await
            .map_err(|error| tonic::Status::unavailable(error.to_string()))?;
        let request = RangeRequest { key: "a".into(), serializable, ..Default::default() };
        kv.range(request).await.map(drop)
    })
}

#[test]
fn failpoints_are_listed_armed_counted_and_passed() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let environment =
        [("GOFAIL_HTTP", address.as_str()), ("GOFAIL_FAILPOINTS", "beforeCommit=sleep(1)")];
    let mut server = process::start_with(&[], &environment);
    let (status, list) = ask(port, "GET", "/", "");
    assert_eq!((status, list.lines().count()), (200, 24), "{list}");
    assert!(list.contains("\nbeforeCommit=sleep(1)\n"), "{list}");

    assert_eq!(ask(port, "PUT", "/raftAfterSave", "sleep(\"5ms\")").0, 204);
    put(&server).expect("a put that takes longer");
    let (status, count) = ask(port, "GET", "/raftAfterSave/count", "");
    assert!(status == 200 && count.parse::<u64>().is_ok_and(|count| count > 0), "{count}");
    assert_eq!(ask(port, "DELETE", "/raftAfterSave", "").0, 204);
    assert_eq!(ask(port, "DELETE", "/raftAfterSave", "").0, 400);
    for (path, term, status) in [
        ("/nowhere", "panic", 400),
        ("/raftAfterSave", "explode", 400),
        ("/a", &"x".repeat(5000), 400),
    ] {
        assert_eq!(ask(port, "PUT", path, term).0, status, "{path}");
    }
    assert_eq!(ask(port, "GET", "/nowhere", "").0, 404);
    put(&server).expect("nothing is armed");

    assert_eq!(ask(port, "PUT", "/raftBeforeSave", "panic").0, 204);
    put(&server).expect_err("nobody can have acknowledged it");
    let deadline = Instant::now() + TIMEOUT;
    while server.ended().is_none() {
        assert!(Instant::now() < deadline, "it still runs");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(server.log().contains("failpoint raftBeforeSave: panic"), "{}", server.log());
}

/// etcd's test suite relies on this, see `kelson_storage::failpoint::save_sleeps`.
#[test]
fn linearizable_reads_wait_while_a_save_sleeps() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let server = process::start_with(&[], &[("GOFAIL_HTTP", address.as_str())]);
    put(&server).expect("nothing is armed");
    for failpoint in ["raftBeforeSave", "raftAfterSave"] {
        let deadline = Instant::now() + TIMEOUT;
        // If the machine stalls, the serializable read may be answered after the sleep, so the test
        // tries again.
        while !serializable_read_comes_first(&server, port, failpoint) {
            assert!(Instant::now() < deadline, "{failpoint}: a serializable read asks nobody");
        }
    }
}

/// Reads while a save sleeps. Returns whether the serializable read was answered before the end of
/// the sleep. The linearizable read must wait until then.
fn serializable_read_comes_first(server: &Member, port: u16, failpoint: &str) -> bool {
    // Much shorter than the timeout of the put.
    let sleep = Duration::from_secs(2);
    let start = Instant::now();
    assert_eq!(ask(port, "PUT", &format!("/{failpoint}"), "1*sleep(\"2s\")").0, 204);
    std::thread::scope(|scope| {
        let sleeping = scope.spawn(|| put(server));
        let deadline = Instant::now() + TIMEOUT;
        while ask(port, "GET", &format!("/{failpoint}/count"), "").1 != "1" {
            assert!(Instant::now() < deadline, "no save came to {failpoint}");
            std::thread::sleep(Duration::from_millis(5));
        }
        get(server, true).expect("a serializable read");
        let is_first = start.elapsed() < sleep;
        get(server, false).expect("a linearizable read");
        assert!(start.elapsed() >= sleep, "{failpoint}: a linearizable read waits");
        sleeping.join().expect("it does not panic").expect("a put that takes longer");
        is_first
    })
}

/// A defragmentation continues after its client has disconnected. The metrics must show it as
/// running until it ends.
#[test]
fn a_defragmentation_that_its_client_left_is_counted_until_its_end() {
    let port = free_port();
    let address = format!("127.0.0.1:{port}");
    let server = process::start_with(&[], &[("GOFAIL_HTTP", address.as_str())]);
    assert_eq!(ask(port, "PUT", "/defragBeforeCopy", "1*sleep(\"3s\")").0, 204);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let deadline = Instant::now() + TIMEOUT;
    runtime.block_on(async {
        let endpoint = format!("http://127.0.0.1:{}", server.client_port);
        let mut maintenance = MaintenanceClient::connect(endpoint).await.expect("it listens");
        let call = tokio::spawn(async move { maintenance.defragment(DefragmentRequest {}).await });
        // If the client disconnected earlier, the defragmentation might never begin.
        while ask(port, "GET", "/defragBeforeCopy/count", "").1 != "1" {
            assert!(Instant::now() < deadline, "no defragmentation began");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        call.abort();
    });
    loop {
        let page =
            kelson_testkit::http::get(server.metrics_port, "/metrics").expect("an answer").body;
        let has = |sample: &str| page.lines().any(|line| line == sample);
        if has("etcd_disk_defrag_inflight 0")
            && has("etcd_disk_backend_defrag_duration_seconds_count 1")
        {
            return;
        }
        assert!(Instant::now() < deadline, "it still counts as running");
        std::thread::sleep(Duration::from_millis(20));
    }
}
