//! What clients of HTTP/1 rely on beside the bytes of a response: its chunks, and an answer after they have
//! closed their sending side.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::http::http_get;
use kelson_testkit::{TIMEOUT, eventually, free_port};
use kelson_tests::metrics::metrics_at;
use kelson_tests::tools::kelson_script;
use kelson_tests::{request, run, start};
use pb::kv_client::KvClient;
use serde_json::Value;

fn start() -> Cluster {
    start::cluster(1, &["--max-txn-ops=5000", "--memory-limit=512MiB"])
}

fn send(cluster: &Cluster, request: &str) -> TcpStream {
    let address = ("127.0.0.1", cluster.client_port(0));
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("a request");
    stream
}

fn post(path: &str, body: &str) -> String {
    format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

/// Puts the keys `k/0` and so on in one revision, and returns that.
fn put(cluster: &Cluster, keys: usize, bytes: usize) -> i64 {
    let txn = request::txn((0..keys).map(|it| request::put_op(format!("k/{it}"), vec![7; bytes])));
    let response = run(async { KvClient::new(cluster.channel(0)).txn(txn).await });
    response.expect("a transaction").into_inner().header.expect("a header").revision
}

/// A stream whose client takes each chunk for one message.
struct Chunks(BufReader<TcpStream>);

impl Chunks {
    fn open(cluster: &Cluster, path: &str, body: &str) -> Self {
        let mut reader = BufReader::new(send(cluster, &post(path, body)));
        assert!(reader.by_ref().lines().any(|line| line.expect("a header").is_empty()));
        Self(reader)
    }

    fn watch(cluster: &Cluster, from: i64) -> Self {
        let range = r#""key":"ay8=","range_end":"azA=","prev_kv":true"#;
        let body = format!(r#"{{"create_request":{{{range},"start_revision":{from}}}}}"#);
        let mut chunks = Self::open(cluster, "watch", &body);
        assert_eq!(chunks.next()["created"], true);
        chunks
    }

    fn next(&mut self) -> Value {
        let mut size = String::new();
        self.0.read_line(&mut size).expect("the size of a chunk");
        let size = usize::from_str_radix(size.trim(), 16).expect("a number");
        let mut chunk = vec![0; size + 2];
        self.0.read_exact(&mut chunk).expect("a chunk");
        serde_json::from_slice::<Value>(&chunk).expect("a whole message")["result"].take()
    }

    fn expect_events(&mut self, count: usize) {
        let mut seen = 0;
        while seen < count {
            seen += self.next()["events"].as_array().expect("events").len();
        }
        assert_eq!(seen, count);
    }
}

#[test]
fn each_message_of_a_stream_is_one_chunk() {
    let cluster = start();
    let mut live = Chunks::watch(&cluster, 0);
    // Around the sizes at which the gateway converts a message in parts.
    let sizes = [1 << 20, 16_000, 17_000, 49_000, 50_000, 1 << 20];
    let first = put(&cluster, 1, sizes[0]);
    sizes[1..].iter().for_each(|bytes| _ = put(&cluster, 1, *bytes));
    live.expect_events(sizes.len());
    let mut observer = Chunks::open(&cluster, "election/observe", r#"{"name":"aw=="}"#);
    assert!(observer.next()["kv"]["value"].as_str().is_some_and(|value| value.len() > 1 << 20));
    put(&cluster, 5000, 100);
    live.expect_events(5000);
    let deletion = post("kv/deleterange", r#"{"key":"ay8=","range_end":"azA="}"#);
    let _open = send(&cluster, &deletion);
    live.expect_events(5000);
    Chunks::watch(&cluster, first).expect_events(sizes.len() + 10_000);
}

fn answer_after_closing(cluster: &Cluster, request: &str) -> String {
    let stream = send(cluster, request);
    stream.shutdown(Shutdown::Write).expect("an open connection");
    std::io::read_to_string(stream).expect("the member closes the connection")
}

#[test]
fn a_client_that_closes_its_side_gets_its_answers() {
    let cluster = start();
    let requests = [
        "GET /livez HTTP/1.0\r\n\r\n".to_owned(),
        "GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n".to_owned(),
        "GET /health HTTP/1.1\r\nHost: a\r\n\r\n".repeat(2),
        // Base64 as the encoders of Perl and Ruby write it.
        post("kv/put", r#"{"key":"YQ==\n","value":"YWJj\r\nZGVm\n"}"#),
    ];
    for request in requests.iter().cycle().take(80) {
        let answer = answer_after_closing(&cluster, request);
        assert_eq!(answer.matches(" 200 OK\r\n").count(), request.matches(" HTTP/1").count());
    }
    let answer = answer_after_closing(&cluster, &post("kv/range", r#"{"key":"YQ=="}"#));
    assert!(answer.contains(r#""value":"YWJjZGVm""#), "{answer}");
    let whole = post("kv/range", r#"{"key":"YQ=="}"#);
    assert!(!answer_after_closing(&cluster, &whole[..whole.len() - 3]).contains("200 OK"));
}

#[test]
fn calls_that_wait_end_with_their_client() {
    let cluster = start();
    let gauge = |name: &str| metrics_at(cluster.client_port(0))[name];
    put(&cluster, 1, 1);
    let waiting = [
        send(&cluster, &post("lock/lock", r#"{"name":"aw=="}"#)),
        send(&cluster, &post("election/campaign", r#"{"name":"aw=="}"#)),
        send(&cluster, &post("election/observe", r#"{"name":"eA=="}"#)),
        send(&cluster, &post("watch", r#"{"create_request":{"key":"eA=="}}"#)),
    ];
    eventually("all calls wait", || gauge("etcd_debugging_mvcc_watch_stream_total") == 4.0);
    waiting.iter().for_each(|stream| stream.shutdown(Shutdown::Write).expect("it is open"));
    eventually("the calls end", || gauge("etcd_debugging_mvcc_watch_stream_total") == 0.0);
    eventually("the contenders leave", || gauge("etcd_debugging_mvcc_keys_total") == 1.0);
}

#[test]
fn status_public_opens_only_the_metrics_listener() {
    let port = free_port();
    let listener = format!("--listen-metrics-urls=http://127.0.0.1:{port}");
    let cluster = start::cluster(1, &["--status-public", "--bcrypt-cost=4", &listener]);
    let script =
        "put payroll/alice/bonus 1; user add root:secret; user grant-role root root; auth enable";
    kelson_script(&cluster.endpoint(0), script);
    let shows_key = |port| http_get(port, "/metrics").expect("an answer").1.contains("payroll");
    eventually("the metrics listener shows the prefix", || shows_key(port));
    assert!(!shows_key(cluster.client_port(0)));
}
