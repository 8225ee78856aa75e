//! Runs `kelson mirror` as a process: the target has the same revisions, versions, leases and hash
//! as the source, whether Kelson follows etcd or etcd follows Kelson. If the target cannot follow
//! the source, the mirror fails and says why.

#![allow(clippy::unwrap_used, reason = "a test may fail loudly")]

mod distinct;
mod meddler;
mod sizes;
mod target;

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::member::Member;
use kelson_testkit::{eventually_async, free_port};
use kelson_tests::binaries::{etcd_binary, kelson_binary};
use kelson_tests::tools::{assert_contains, etcdctl, peer};
use kelson_tests::{calls, request, start, users};
use meddler::Change;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpListener;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::transport::Channel;

/// Id of a lease in the source.
const LEASE: i64 = 77;
/// Id of a lease that is revoked.
const REVOKED: i64 = 78;
/// Id of a lease that expires within seconds unless it is renewed.
const SHORT: i64 = 79;
/// Id of a lease that is granted just before the mirror is stopped.
const LATE: i64 = 80;

fn kv(server: &Member) -> KvClient<Channel> {
    KvClient::new(server.channel())
}

async fn put(server: &Member, key: String, lease: i64) {
    kv(server).put(request::leased(&key, format!("value of {key}"), lease)).await.unwrap();
}

async fn delete(server: &Member, key: &str, range_end: &str) {
    kv(server).delete_range(request::delete(key, range_end)).await.unwrap();
}

async fn grant(server: &Member, id: i64, ttl: i64) {
    let request = pb::LeaseGrantRequest { id, ttl };
    LeaseClient::new(server.channel()).lease_grant(request).await.unwrap();
}

/// Renews the short lease in the source until the task is aborted.
fn renew(server: &Member) -> tokio::task::JoinHandle<()> {
    let mut client = LeaseClient::new(server.channel());
    tokio::spawn(async move {
        loop {
            let request = pb::LeaseKeepAliveRequest { id: SHORT };
            let replies = client.lease_keep_alive(tokio_stream::once(request)).await.unwrap();
            let reply = replies.into_inner().message().await.unwrap().unwrap();
            assert!(reply.ttl > 0, "the source has lost the lease");
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    })
}

/// Returns the remaining TTL of a lease in seconds, rounded down, or -1 if it does not exist.
async fn left(server: &Member, id: i64) -> i64 {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    LeaseClient::new(server.channel()).lease_time_to_live(request).await.unwrap().into_inner().ttl
}

async fn has(server: &Member, key: &str) -> bool {
    kv(server).range(request::get(key)).await.unwrap().into_inner().count == 1
}

async fn compact(server: &Member, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    kv(server).compact(request).await.unwrap();
}

/// Returns the hash, the compact revision and the current revision.
async fn hash(server: &Member) -> (u32, i64, i64) {
    let reply = calls::try_hash(&server.channel(), 0).await.unwrap();
    (reply.hash, reply.compact_revision, reply.header.unwrap().revision)
}

/// Makes changes of all kinds. etcd makes some of them in one call, but no single call can repeat
/// them.
async fn live(server: &Member, round: usize) {
    for i in 0..200 {
        put(server, format!("{round}/{i:03}"), 0).await;
    }
    let put_op = |key| request::put_op(format!("{round}/{key}"), "");
    let delete_op = |key| request::delete_op(format!("{round}/{key}"), "");
    // The operations are deliberately not in key order.
    let operations = [put_op("z"), delete_op("005"), put_op("a"), delete_op("003")];
    kv(server).txn(request::txn(operations)).await.unwrap();
    // Delete more keys in one revision than a transaction may have operations: first a whole range,
    // and then the keys of a lease, which have other keys between them.
    delete(server, &format!("{round}/000"), &format!("{round}/190")).await;
    grant(server, REVOKED, 500).await;
    for i in 0..150 {
        let lease = if i % 50 == 7 { 0 } else { REVOKED };
        put(server, format!("{round}/leased{i:03}"), lease).await;
    }
    let request = pb::LeaseRevokeRequest { id: REVOKED };
    LeaseClient::new(server.channel()).lease_revoke(request).await.unwrap();
}

/// A running process.
struct Running {
    pid: Pid,
    /// Receives everything that the process has printed, once it has exited.
    output: Receiver<std::io::Result<Output>>,
}

fn started(mut command: Command) -> Running {
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_child(&child);
    let (sender, output) = mpsc::channel();
    // The output must be read while the process runs, because a full pipe blocks it.
    std::thread::spawn(move || sender.send(child.wait_with_output()));
    Running { pid, output }
}

fn mirror(source: &Member, target: &Member, more: &[&str]) -> Running {
    mirror_between(&source.endpoint(), &target.endpoint(), more)
}

fn mirror_between(source: &str, target: &str, more: &[&str]) -> Running {
    let mut command = Command::new(kelson_binary());
    command.args(["mirror", "--source", source, "--target", target]);
    command.args(more);
    started(command)
}

/// Waits up to a minute for the process to exit, and then kills it.
fn ended(process: Running) -> Output {
    let output = process.output.recv_timeout(Duration::from_secs(60)).or_else(|_| {
        // This fails if the process has just exited.
        let _ = kill_process(process.pid, Signal::KILL);
        process.output.recv()
    });
    output.unwrap().unwrap()
}

/// Asserts that a mirror succeeded and returns its output.
fn right(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {text}", output.status);
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Asserts that a mirror failed and returns its error text.
fn refused(output: &Output) -> String {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn a_process_may_print_more_than_a_pipe_holds() {
    let mut command = Command::new("head");
    command.args(["-c", "1000000", "/dev/zero"]);
    assert_eq!(right(&ended(started(command))).len(), 1_000_000);
}

async fn level(source: &Member, target: &Member) {
    eventually_async("the target has caught up", async || {
        let hashes = [hash(target).await, hash(source).await];
        (hashes[0].2 >= hashes[1].2).then_some(()).ok_or(format!("{hashes:?}"))
    })
    .await;
}

/// Sends SIGTERM, and waits for the end.
fn terminate(process: Running) -> Output {
    kill_process(process.pid, Signal::TERM).unwrap();
    ended(process)
}

async fn follow(source: &Member, target: &mut Member) {
    grant(source, LEASE, 600).await;
    put(source, "held".into(), LEASE).await;
    live(source, 1).await;
    let once = ended(mirror(source, target, &["--until-caught-up"]));
    assert!(right(&once).contains("clients can move"));
    assert_eq!(hash(source).await, hash(target).await);
    let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: true };
    let lease = LeaseClient::new(target.channel()).lease_time_to_live(request).await.unwrap();
    let lease = lease.into_inner();
    assert_eq!((lease.granted_ttl, lease.keys), (600, vec!["held".into()]));
    assert_eq!(left(target, REVOKED).await, -1);

    // The mirror resumes where it stopped, while the source changes and is compacted and the target
    // crashes.
    grant(source, SHORT, 10).await;
    put(source, "short".into(), SHORT).await;
    let renewing = renew(source);
    let following = mirror(source, target, &[]);
    live(source, 2).await;
    target.kill();
    live(source, 3).await;
    target.spawn();
    level(source, target).await;
    compact(source, hash(source).await.2 - 100).await;
    live(source, 4).await;
    // In the target, only the mirror renews the short lease.
    tokio::time::sleep(Duration::from_secs(15)).await;
    level(source, target).await;
    assert!(right(&terminate(following)).contains("clients can move"));
    assert_eq!(hash(source).await, hash(target).await);
    assert!(has(target, "short").await);
    renewing.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn kelson_follows_etcd() {
    let source = Member::start(&etcd_binary(), &[]);
    let mut target = start::member(&[]);
    follow(&source, &mut target).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_follows_kelson() {
    let source = start::member(&[]);
    let mut target = Member::start(&etcd_binary(), &[]);
    follow(&source, &mut target).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_ends_while_leases_are_listed_is_not_revoked_early() {
    let source = start::member(&[]);
    let target = start::member(&[]);
    grant(&source, LEASE, 600).await;
    put(&source, "held".into(), LEASE).await;
    right(&ended(mirror(&source, &target, &["--until-caught-up"])));

    let changes = &[Change::Put("new"), Change::Revoke(LEASE)];
    let changing = meddler::before("LeaseLeases", changes, &source);
    let following = mirror_between(&changing, &target.endpoint(), &[]);
    eventually_async("the mirror follows", async || has(&target, "new").await).await;
    level(&source, &target).await;
    right(&terminate(following));
    assert_eq!(hash(&source).await, hash(&target).await);
}

/// While the source is down, the mirror must renew the leases in the target. Otherwise the target
/// would delete their keys.
#[tokio::test(flavor = "multi_thread")]
async fn leases_outlast_an_absence_of_the_source() {
    let mut source = start::member(&[]);
    let target = start::member(&[]);
    grant(&source, SHORT, 10).await;
    put(&source, "short".into(), SHORT).await;
    let renewing = renew(&source);
    let following = mirror(&source, &target, &[]);
    level(&source, &target).await;
    renewing.abort();
    source.kill();
    // Without renewals, the lease would end in the target during this time.
    tokio::time::sleep(Duration::from_secs(13)).await;
    assert!(has(&target, "short").await);

    source.spawn();
    let renewing = renew(&source);
    put(&source, "later".into(), 0).await;
    level(&source, &target).await;
    right(&terminate(following));
    assert_eq!(hash(&source).await, hash(&target).await);
    renewing.abort();
}

/// Waits until the lease in the target has at least 590 of its 600 seconds left if `is_fresh` is
/// set, else until it has less.
async fn wait_for_lease(target: &Member, is_fresh: bool) {
    let holds = async || (left(target, LEASE).await >= 590) == is_fresh;
    eventually_async(&format!("the lease is fresh: {is_fresh}"), holds).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_are_renewed_at_the_start_and_at_the_end() {
    let source = start::member(&[]);
    let target = start::member(&[]);
    grant(&source, LEASE, 600).await;
    put(&source, "held".into(), LEASE).await;
    right(&ended(mirror(&source, &target, &["--until-caught-up"])));
    wait_for_lease(&target, false).await;
    let following = mirror(&source, &target, &[]);
    wait_for_lease(&target, true).await;

    wait_for_lease(&target, false).await;
    let before = left(&target, LEASE).await;
    grant(&source, LATE, 500).await;
    right(&terminate(following));
    assert!(left(&target, LEASE).await > before);
    assert!(left(&target, LATE).await > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_among_many_deleted_ones_is_followed() {
    let source = start::member(&[]);
    let target = start::member(&[]);
    for i in (0..100).filter(|i| *i != 50) {
        put(&source, format!("{i:03}"), 0).await;
    }
    let deletions = [request::delete_op("000", "050"), request::delete_op("051", "100")];
    let txn = request::txn(deletions.into_iter().chain([request::put_op("050", "")]));
    kv(&source).txn(txn).await.unwrap();
    right(&ended(mirror(&source, &target, &["--until-caught-up"])));
    assert_eq!(hash(&source).await, hash(&target).await);
}

/// A member that is cut off from the majority.
#[derive(Clone)]
struct Leaderless;

impl Service<http::Request<Body>> for Leaderless {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        std::future::ready(Ok(tonic::Status::from(kelson_api::Error::NoLeader).into_http()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_distant_endpoint_is_reached_behind_two_near_ones_without_a_leader() {
    let source = start::member(&[]);
    let target = start::member(&[]);
    put(&source, "key".into(), 0).await;
    let addresses = [(); 3].map(|()| SocketAddr::from(([127, 0, 0, 1], free_port())));
    for near in &addresses[..2] {
        tokio::spawn(tonic::transport::Server::builder().serve(*near, Leaderless));
    }
    let distant = TcpListener::bind(addresses[2]).await.unwrap();
    let port = source.client_port;
    tokio::spawn(async move {
        while let Ok((client, _)) = distant.accept().await {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_millis(150)).await;
                kelson_testkit::proxy::relay(client, ([127, 0, 0, 1], port).into(), async |_| {})
                    .await
            });
        }
    });
    let endpoints = addresses.map(|address| format!("http://{address}")).join(",");
    right(&ended(mirror_between(&endpoints, &target.endpoint(), &["--until-caught-up"])));
    assert!(has(&target, "key").await);
}

/// A restart ends all tokens, and etcd 3.4 takes no login from a client that still sends one.
#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_logs_in_again_at_etcd_3_4() {
    let mut source = Member::start(&peer("etcd-3.4"), &[users::CHEAP.to_owned()]);
    let target = start::member(&[users::CHEAP]);
    for member in [&source, &target] {
        users::make(&member.endpoint());
        users::enable(&member.endpoint());
    }
    let following =
        mirror(&source, &target, &["--source-user=root:r00t", "--target-user=root:r00t"]);
    for key in ["before", "after"] {
        etcdctl(&source.endpoint(), &["--user=root:r00t", "put", key, "1"]);
        let has_it = || !etcdctl(&target.endpoint(), &["--user=root:r00t", "get", key]).is_empty();
        eventually_async(key, async || has_it()).await;
        source.kill();
        source.launch(&[]);
        source.try_wait_for("/version").unwrap();
    }
    right(&terminate(following));
}

#[test]
fn clients_may_move_only_if_both_guard_the_keys_alike() {
    let source = Member::start(&peer("etcd"), &[users::CHEAP.to_owned()]);
    let target = start::member(&[users::CHEAP]);
    users::make(&source.endpoint());
    users::enable(&source.endpoint());
    let mut flags = vec!["--until-caught-up", "--source-user=root:r00t"];
    let change = |member: &Member, line: &str| {
        etcdctl(&member.endpoint(), &Vec::from_iter(line.split(' ').chain(["--user=root:r00t"])));
    };
    change(&source, "put secret x");
    assert_contains(refused(&ended(mirror(&source, &target, &flags))), "the target does not");
    assert_eq!(etcdctl(&target.endpoint(), &["get", "secret"]), "");
    users::make(&target.endpoint());
    users::enable(&target.endpoint());
    flags.push("--target-user=root:r00t");
    for (lines, difference) in [
        (&["role add late"][..], "the role \"late\" differs"),
        (&["user add late:old"], "the user \"late\" differs"),
        (&["user delete late", "user add late:new"], "a password may differ"),
    ] {
        lines.iter().for_each(|line| change(&source, line));
        assert_contains(refused(&ended(mirror(&source, &target, &flags))), difference);
        lines.iter().for_each(|line| change(&target, line));
        assert_contains(right(&ended(mirror(&source, &target, &flags))), "clients can move");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_cannot_be_followed_is_refused() {
    let source = start::member(&[]);
    for i in 0..20 {
        put(&source, format!("{i}"), 0).await;
    }
    let other = start::member(&[]);
    let text = refused(&ended(mirror(&source, &other, &["--target-user=root:x"])));
    assert!(text.contains("authentication is not enabled"), "{text}");
    let text = refused(&ended(mirror_between(
        &format!("{},a b:1", source.endpoint()),
        &other.endpoint(),
        &[],
    )));
    assert!(text.contains("is not HOST:PORT"), "{text}");
    put(&other, "of somebody else".into(), 0).await;
    assert_contains(refused(&ended(mirror(&source, &other, &[]))), "differ at revision 2");

    // Another client writes to the target while the mirror runs.
    let target = start::member(&[]);
    let following = mirror(&source, &target, &[]);
    level(&source, &target).await;
    put(&target, "of somebody else".into(), 0).await;
    put(&source, "one more".into(), 0).await;
    assert_contains(refused(&ended(following)), "somebody else writes to the target");

    let empty = start::member(&[]);
    compact(&source, 10).await;
    assert_contains(refused(&ended(mirror(&source, &empty, &[]))), "restore a newer snapshot");

    // The source has a transaction with more operations than the target allows.
    let late = start::member(&["--max-txn-ops=1"]);
    let fresh = start::member(&[]);
    put(&fresh, "a".into(), 0).await;
    put(&fresh, "b".into(), 0).await;
    kv(&fresh).txn(request::txn(["a", "b"].map(|key| request::put_op(key, "")))).await.unwrap();
    assert_contains(refused(&ended(mirror(&fresh, &late, &[]))), "larger --max-txn-ops");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_compactions_of_a_busy_source_are_followed() {
    let source = Member::start(&etcd_binary(), &[]);
    let target = start::member(&[]);
    let mut writers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut client = kv(&source);
        writers.spawn(async move {
            let request = request::put("busy", "");
            while client.put(request.clone()).await.is_ok() {}
        });
    }
    let following = mirror(&source, &target, &["--check-interval=1"]);
    let until = Instant::now() + Duration::from_secs(60);
    let mut is_compacted = false;
    while hash(&target).await.1 < 10 && Instant::now() < until {
        if !is_compacted && hash(&target).await.2 > 20 {
            compact(&source, 10).await;
            is_compacted = true;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let said = terminate(following);
    assert!(Instant::now() < until, "{said:?}");
}

#[test]
fn a_mirror_that_waits_says_why_and_ends_at_the_second_signal() {
    let nobody = format!("http://127.0.0.1:{}", free_port());
    let mut command = Command::new(kelson_binary());
    command.args(["mirror", "--source", &nobody, "--target", &nobody]).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines().map_while(Result::ok);
    for expected in ["Connection refused", "another signal"] {
        let line = lines.next().unwrap_or_default();
        assert!(line.contains(expected) && child.try_wait().unwrap().is_none(), "{line}");
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
    }
    assert!(lines.any(|line| line.contains("do not move the clients yet")));
    assert_eq!(child.wait().unwrap().code(), Some(1));
}
