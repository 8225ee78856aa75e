//! The HTTP endpoints of a running member: paths, bodies, status codes and listeners as in etcd,
//! and the counters for gRPC calls in `/metrics`.

use kelson_api::etcdserverpb::auth_client::AuthClient;
use kelson_api::etcdserverpb::cluster_client::ClusterClient;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::request_op::Request as Operation;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthenticateRequest,
    LeaseGrantRequest, LeaseRevokeRequest, MemberPromoteRequest, PutRequest, RangeRequest,
    RequestOp, TxnRequest, WatchCreateRequest, WatchRequest, watch_request::RequestUnion,
};
use kelson_config::version::ETCD_VERSION;
use kelson_testkit::{eventually, free_port};
use rustix::process::Signal;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use kelson_testkit::http::{ask, get};
use tonic::transport::{Channel, Endpoint};

use crate::process;

#[test]
fn probes_and_versions_answer_as_etcd_does() {
    let server = process::start(&[]);
    for port in [server.client_port, server.metrics_port] {
        for path in ["/health", "/health?serializable=true", "/health?exclude=NOSPACE"] {
            let answer = get(port, path).expect("an answer");
            assert_eq!((answer.status, answer.body.as_str()), (200, HEALTHY), "{path}");
            assert!(answer.headers.contains("content-type: text/plain; charset=utf-8"));
        }
        for path in ["/livez", "/readyz", "/livez/serializable_read", "/readyz/non_learner"] {
            let answer = get(port, path).expect("an answer");
            assert_eq!((answer.status, answer.body.as_str()), (200, "ok\n"), "{path}");
        }
        let answer = get(port, "/livez?verbose").expect("an answer");
        assert_eq!(answer.body, "[+]serializable_read ok\nok\n");
        let answer = get(port, "/readyz?verbose&exclude=non_learner&exclude=nothing");
        let body = answer.expect("an answer").body;
        assert_eq!(body.lines().count(), 4, "{body}");
        assert!(!body.contains("non_learner"), "{body}");
        let root = if port == server.metrics_port { 307 } else { 404 };
        assert_eq!(
            get(port, "/").expect("an answer").status,
            root,
            "only there it leads to the page"
        );
        for path in ["/livez/non_learner", "/readyz/nothing", "/v2/keys", "/debug/pprof/"] {
            let answer = get(port, path).expect("an answer");
            assert_eq!((answer.status, answer.body.as_str()), (404, NOT_FOUND), "{path}");
        }
        let answer = ask(port, "POST", "/health", "").expect("an answer");
        assert_eq!(answer.status, 405);
        assert!(answer.headers.contains("allow: get"), "{}", answer.headers);
        assert_eq!(get(port, "/metrics").expect("an answer").status, 200);
    }
}

const HEALTHY: &str = "{\"health\":\"true\",\"reason\":\"\"}";
const NOT_FOUND: &str = "404 page not found\n";

#[test]
fn each_listener_has_its_own_paths() {
    let server = process::start(&[]);
    assert_eq!(get(server.metrics_port, "/v3/kv/range").expect("an answer").status, 404);
    assert_eq!(get(server.peer_port, "/v3/kv/range").expect("an answer").status, 404);
    assert_eq!(get(server.client_port, "/v3/kv/range").expect("an answer").status, 501);
    let version = format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"3.7.0\",\"storage\":\"3.7.0\"}}"
    );
    eventually("the version of the cluster is known", || {
        get(server.client_port, "/version").expect("an answer").body == version
    });
    assert_eq!(get(server.peer_port, "/version").expect("an answer").body, version);
    assert_eq!(get(server.metrics_port, "/version").expect("an answer").status, 404);
    assert_eq!(get(server.metrics_port, "/members").expect("an answer").status, 404);
    assert_eq!(get(server.peer_port, "/health").expect("an answer").status, 404);

    let members = get(server.peer_port, "/members").expect("an answer");
    assert!(members.headers.contains("x-etcd-cluster-id: "), "{}", members.headers);
    let rows: serde_json::Value = serde_json::from_str(&members.body).expect("JSON");
    assert_eq!(rows[0]["name"], "default");
    assert_eq!(rows[0]["peerURLs"][0], format!("http://127.0.0.1:{}", server.peer_port));
    assert_eq!(rows[0]["clientURLs"][0], format!("http://127.0.0.1:{}", server.client_port));
    assert!(rows[0]["id"].is_u64());
    assert!(rows[0].get("isLearner").is_none());

    let variables = get(server.client_port, "/debug/vars").expect("an answer");
    let variables: serde_json::Value = serde_json::from_str(&variables.body).expect("JSON");
    assert!(variables["file_descriptor_limit"].as_u64() > Some(0));
}

#[test]
fn browsers_and_host_names_are_let_in_by_the_flags() {
    let server = process::start(&["--cors=http://good.example", "--host-whitelist=good.example"]);
    let good = "Host: good.example:2379\r\nOrigin: http://good.example\r\n";
    let answer = ask(server.client_port, "OPTIONS", "/health", good).expect("an answer");
    assert_eq!(answer.status, 200);
    assert!(answer.headers.contains("access-control-allow-origin: http://good.example"));
    // If all origins are allowed, the headers are always present. The scripts gateway/browsers and
    // gateway/origins cover the rest.
    let foreign = "Host: good.example\r\nOrigin: http://evil.example\r\n";
    let answer = ask(server.client_port, "GET", "/health", foreign).expect("an answer");
    assert_eq!(answer.status, 200);
    assert!(!answer.headers.contains("access-control"), "{}", answer.headers);
    assert_eq!(get(server.client_port, "/health").expect("an answer").status, 421);
    assert_eq!(get(server.metrics_port, "/health").expect("an answer").status, 200);
}

/// Returns the value of one sample.
fn sample(page: &str, name: &str) -> Option<f64> {
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    line.parse().ok()
}

#[test]
fn the_metrics_that_alerts_use_exist_from_the_start() {
    let server = process::start(&["--quota-backend-bytes=1000000000", "--metrics=extensive"]);
    let mut page = String::new();
    // The member may still be writing the cluster version to its log.
    eventually("no write is pending", || {
        page = get(server.metrics_port, "/metrics").expect("an answer").body;
        sample(&page, "etcd_server_proposals_pending") == Some(0.0)
    });
    let version = format!("etcd_server_version{{server_version=\"{ETCD_VERSION}\"}}");
    for (name, value) in [
        ("etcd_server_has_leader", 1.0),
        ("etcd_server_is_leader", 1.0),
        ("etcd_server_quota_backend_bytes", 1e9),
        ("etcd_server_proposals_failed_total", 0.0),
        ("etcd_server_proposals_pending", 0.0),
        (version.as_str(), 1.0),
        ("etcd_network_client_grpc_sent_bytes_total", 0.0),
    ] {
        assert_eq!(sample(&page, name), Some(value), "{name}");
    }
    for name in [
        "etcd_server_leader_changes_seen_total",
        "etcd_server_proposals_committed_total",
        "etcd_server_proposals_applied_total",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "etcd_disk_wal_fsync_duration_seconds_count",
        "etcd_disk_wal_fsync_duration_seconds_bucket{le=\"8.192\"}",
        "etcd_disk_backend_commit_duration_seconds_bucket{le=\"0.001\"}",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_max_fds",
    ] {
        assert!(sample(&page, name).is_some(), "{name}");
    }
    let zero = "grpc_server_handled_total{grpc_code=\"Unavailable\",grpc_method=\"LeaseKeepAlive\",\
                grpc_service=\"etcdserverpb.Lease\",grpc_type=\"bidi_stream\"}";
    assert_eq!(sample(&page, zero), Some(0.0));
    assert!(page.contains("grpc_server_handling_seconds_bucket"));
}

fn handled(page: &str, kind: &str, service: &str, method: &str, code: &str) -> Option<f64> {
    let labels = format!(
        "{{grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"{service}\",\
         grpc_type=\"{kind}\"}}"
    );
    sample(page, &format!("grpc_server_handled_total{labels}"))
}

/// Makes one put, one invalid range and one watch, and then drops the connection.
fn call_and_leave(port: u16) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let channel = Endpoint::from_shared(format!("http://127.0.0.1:{port}"));
    let channel = channel.expect("an endpoint");
    runtime.block_on(async {
        let channel = channel.connect().await.expect("connected");
        let mut kv = KvClient::new(channel.clone());
        let put = PutRequest { key: "k".into(), value: "v".into(), ..Default::default() };
        let mut request = tonic::Request::new(put);
        request.metadata_mut().insert("client-api-version", "3.6".parse().expect("a value"));
        kv.put(request).await.expect("stored");
        kv.range(RangeRequest::default()).await.expect_err("no key was given");

        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = futures::StreamExt::chain(
            futures::stream::iter([create]),
            futures::stream::pending::<WatchRequest>(),
        );
        let events = WatchClient::new(channel).watch(requests).await.expect("a stream");
        let created = events.into_inner().message().await.expect("an answer");
        assert!(created.expect("a message").created);
    });
}

#[test]
fn calls_are_counted_by_method_and_code() {
    let server = process::start(&[]);
    call_and_leave(server.client_port);
    let page = || get(server.metrics_port, "/metrics").expect("an answer").body;
    let kv = "etcdserverpb.KV";
    // The server notices the disconnect slightly later.
    eventually("the watch is counted", || {
        handled(&page(), "bidi_stream", "etcdserverpb.Watch", "Watch", "Canceled") == Some(1.0)
    });
    let page = page();
    assert_eq!(handled(&page, "unary", kv, "Put", "OK"), Some(1.0));
    assert_eq!(handled(&page, "unary", kv, "Range", "InvalidArgument"), Some(1.0));
    assert_eq!(handled(&page, "unary", kv, "Range", "OK"), Some(0.0));
    let requests = "etcd_server_client_requests_total";
    let known = format!("{requests}{{client_api_version=\"3.6\",type=\"unary\"}}");
    let unknown = format!("{requests}{{client_api_version=\"unknown\",type=\"unary\"}}");
    assert_eq!(sample(&page, &known), Some(1.0));
    assert_eq!(sample(&page, &unknown), Some(1.0));
    for direction in ["sent", "received"] {
        let name = format!("etcd_network_client_grpc_{direction}_bytes_total");
        assert!(sample(&page, &name) > Some(0.0), "{name}");
    }
    let labels = "{grpc_method=\"Watch\",grpc_service=\"etcdserverpb.Watch\",\
                  grpc_type=\"bidi_stream\"}";
    for direction in ["sent", "received"] {
        let name = format!("grpc_server_msg_{direction}_total{labels}");
        assert_eq!(sample(&page, &name), Some(1.0), "{name}");
    }
}

async fn connect(port: u16) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://127.0.0.1:{port}"));
    endpoint.expect("an endpoint").connect().await.expect("connected")
}

/// Returns how many requests of a type have succeeded.
fn succeeded(page: &str, kind: &str) -> Option<f64> {
    let name = "etcd_server_request_duration_seconds_count";
    sample(page, &format!("{name}{{success=\"true\",type=\"{kind}\"}}"))
}

#[tokio::test]
async fn leases_transactions_and_failures_are_counted_as_in_etcd() {
    let server = tokio::task::spawn_blocking(|| process::start(&[])).await.expect("a server");
    let channel = connect(server.client_port).await;
    let mut lease = LeaseClient::new(channel.clone());
    for (id, ttl) in [(1, 100), (2, 3000)] {
        lease.lease_grant(LeaseGrantRequest { id, ttl }).await.expect("granted");
    }
    lease.lease_revoke(LeaseRevokeRequest { id: 1 }).await.expect("revoked");
    let mut kv = KvClient::new(channel.clone());
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let put = PutRequest { key: "k".into(), ..Default::default() };
    for operation in [Operation::RequestRange(range), Operation::RequestPut(put)] {
        let success = vec![RequestOp { request: Some(operation) }];
        kv.txn(TxnRequest { success, ..Default::default() }).await.expect("done");
    }
    let unknown = MemberPromoteRequest { id: 9 };
    ClusterClient::new(channel.clone()).member_promote(unknown).await.expect_err("unknown");
    // This request is larger than the limit.
    let large = "x".repeat(4 << 20);
    let create = WatchCreateRequest { key: large.into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let events = WatchClient::new(channel).watch(futures::stream::iter([create])).await;
    events.expect("a stream").into_inner().message().await.expect_err("too large");

    let page = tokio::task::spawn_blocking(move || get(server.metrics_port, "/metrics"));
    let page = page.await.expect("no panic").expect("an answer").body;
    for (name, value) in [
        ("etcd_debugging_lease_granted_total", 2.0),
        ("etcd_debugging_lease_revoked_total", 1.0),
        ("etcd_debugging_lease_ttl_total_sum", 3100.0),
        ("etcd_debugging_lease_ttl_total_bucket{le=\"128\"}", 1.0),
        ("etcd_server_learner_promote_failures{Reason=\"membership: ID not found\"}", 1.0),
        ("etcd_network_server_stream_failures_total{API=\"watch\",Type=\"receive\"}", 1.0),
    ] {
        assert_eq!(sample(&page, name), Some(value), "{name}");
    }
    assert_eq!((succeeded(&page, "Txn"), succeeded(&page, "ReadonlyTxn")), (Some(1.0), Some(1.0)));
}

/// Clients may have large tokens. By default, the HTTP/2 library takes only 16 KiB of headers.
#[tokio::test]
async fn headers_may_be_as_large_as_with_etcd() {
    let server = tokio::task::spawn_blocking(|| process::start(&[])).await.expect("a server");
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let mut request = tonic::Request::new(range);
    let text = "x".repeat(900 << 10);
    request.metadata_mut().insert("x-trace", text.parse().expect("a value"));
    let mut kv = KvClient::new(connect(server.client_port).await);
    kv.range(request).await.expect("an answer");
}

/// Prometheus asks for compressed pages.
#[test]
fn metrics_are_compressed_for_those_who_ask() {
    let server = process::start(&[]);
    let ask = |accepted: &str| {
        let mut stream = TcpStream::connect(("127.0.0.1", server.metrics_port)).expect("connected");
        let request = "GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
        write!(stream, "{request}Accept-Encoding: {accepted}\r\n\r\n").expect("sent");
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).expect("an answer");
        let end = answer.windows(4).position(|part| part == b"\r\n\r\n").expect("headers");
        let headers = String::from_utf8_lossy(&answer[..end]).to_lowercase();
        (headers.contains("content-encoding: gzip"), answer[end + 4..].to_vec())
    };
    for accepted in ["gzip", "deflate, gzip;q=1.0, *;q=0.5"] {
        let (is_compressed, body) = ask(accepted);
        assert!(is_compressed, "{accepted}");
        let page = std::io::read_to_string(flate2::read::GzDecoder::new(&body[..]));
        assert_eq!(sample(&page.expect("gzip"), "etcd_server_has_leader"), Some(1.0));
    }
    for accepted in ["identity", "gzip;q=0"] {
        let (is_compressed, body) = ask(accepted);
        assert!(!is_compressed && body.starts_with(b"# HELP"), "{accepted}");
    }
}

#[test]
fn an_open_watch_does_not_hold_up_the_end() {
    use std::os::unix::process::ExitStatusExt;
    let mut server = process::start(&[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let endpoint = format!("http://127.0.0.1:{}", server.client_port);
    let mut events = runtime.block_on(async {
        let endpoint = Endpoint::from_shared(endpoint).expect("an endpoint");
        let mut watch = WatchClient::new(endpoint.connect().await.expect("connected"));
        let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = futures::StreamExt::chain(
            futures::stream::iter([create]),
            futures::stream::pending::<WatchRequest>(),
        );
        let mut events = watch.watch(requests).await.expect("a stream").into_inner();
        assert!(events.message().await.expect("an answer").expect("a message").created);
        events
    });
    server.signal(Signal::TERM);
    let status = runtime.block_on(events.message()).expect_err("the stream ends");
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert_eq!(status.message(), "etcdserver: server stopped");
    assert_eq!(server.wait_end().signal(), Some(15));
    assert!(!server.log().contains("although requests are in flight"), "{}", server.log());
}

#[test]
fn local_sockets_are_served_and_removed() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("etcd.sock");
    // This socket is left over from a process that was killed.
    drop(std::os::unix::net::UnixListener::bind(&path).expect("a socket"));
    let flag = format!("--listen-client-http-urls=unix://{}", path.display());
    let mut server = process::start(&[&flag]);
    let mut stream = std::os::unix::net::UnixStream::connect(&path).expect("connected");
    let request = "GET /health HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).expect("sent");
    let answer = std::io::read_to_string(stream).expect("an answer");
    assert!(answer.ends_with(HEALTHY), "{answer}");
    server.signal(Signal::TERM);
    server.wait_end();
    assert!(!path.exists());
}

/// Uses a raw HTTP/2 call, because the gRPC client would enforce the deadline itself.
#[tokio::test]
async fn a_passed_deadline_ends_the_call() {
    let server = tokio::task::spawn_blocking(|| process::start(&[])).await.expect("a server");
    let stream = tokio::net::TcpStream::connect(("127.0.0.1", server.client_port)).await;
    let io = hyper_util::rt::TokioIo::new(stream.expect("connected"));
    let executor = hyper_util::rt::TokioExecutor::new();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(executor, io).await.expect("a handshake");
    tokio::spawn(connection);
    // A range request for the key "k" with a timeout of zero.
    let message = bytes::Bytes::from_static(b"\0\0\0\0\x03\x0a\x01k");
    let request = http::Request::post("http://localhost/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("grpc-timeout", "0n")
        .body(http_body_util::Full::new(message))
        .expect("a request");
    let response = sender.send_request(request).await.expect("an answer");
    assert_eq!(response.headers()["grpc-status"], "4");
    assert_eq!(response.headers()["grpc-message"], "context%20deadline%20exceeded");
}

#[test]
fn http_listeners_of_their_own_leave_grpc_alone() {
    let free = free_port();
    let flag = format!("--listen-client-http-urls=http://127.0.0.1:{free}");
    let server = process::start(&[&flag]);
    assert_eq!(get(free, "/health").expect("an answer").body, HEALTHY);
    assert_eq!(get(free, "/v3/kv/range").expect("an answer").status, 501);
    // On the client port, a request that is not gRPC is answered with an error by the gRPC server.
    let answer = get(server.client_port, "/health").expect("an answer");
    assert!(!answer.body.contains("health"), "{}", answer.body);
}

mod slow {
    use super::*;

    /// After a restart, all clients log in at once. Each must wait for its turn.
    #[tokio::test]
    async fn a_thousand_logins_at_once_succeed() {
        let start = || process::start(&["--bcrypt-cost=4"]);
        let server = tokio::task::spawn_blocking(start).await.expect("a server");
        let mut auth = AuthClient::new(connect(server.client_port).await);
        let name = "root".to_owned();
        let password = "secret".to_owned();
        let add = AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            ..Default::default()
        };
        auth.user_add(add).await.expect("added");
        let grant = AuthUserGrantRoleRequest { user: name.clone(), role: name.clone() };
        auth.user_grant_role(grant).await.expect("granted");
        auth.auth_enable(AuthEnableRequest {}).await.expect("enabled");
        let logins = (0..1000).map(|_| {
            let mut auth = auth.clone();
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            async move { auth.authenticate(request).await }
        });
        for login in futures::future::join_all(logins).await {
            login.expect("a token");
        }
        let page = tokio::task::spawn_blocking(move || get(server.metrics_port, "/metrics"));
        let page = page.await.expect("no panic").expect("an answer").body;
        assert_eq!(succeeded(&page, "Authenticate"), Some(1000.0));
    }

    /// Clients of the gateway reuse connections. By default, the HTTP library would close them after 30
    /// seconds without a request.
    #[test]
    fn a_quiet_connection_stays_open() {
        let server = process::start(&[]);
        let mut connection =
            TcpStream::connect(("127.0.0.1", server.client_port)).expect("a connection");
        let mut ask = || {
            connection.write_all(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
            let mut answer = vec![0; 4096];
            let length = connection.read(&mut answer)?;
            std::io::Result::Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
        };
        for pause in [0, 31] {
            std::thread::sleep(Duration::from_secs(pause));
            let answer = ask().expect("an answer");
            assert!(answer.starts_with("HTTP/1.1 200 OK"), "after {pause} s: {answer:?}");
        }
    }
}
