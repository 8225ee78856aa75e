//! Clients that ask for much, read slowly or not at all, on a member with little memory. Their memory
//! has a bound, and nobody else is held up.

use std::any::Any;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use kelson_api::{Message, etcdserverpb as pb};
use kelson_http2::frame::{ErrorCode, flag, kind, put_number, setting};
use kelson_testkit::http::http_ok;
use kelson_testkit::member::Member;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::frames::{RawClient, call_often, head, put};
use kelson_tests::metrics::{highest_memory, memory, metrics};
use kelson_tests::tools::kelson_at;
use kelson_tests::watch::all_from;
use kelson_tests::{calls, request, run, start};
use pb::kv_client::KvClient;
use pb::range_request::SortOrder;
use pb::request_op::Request;
use rustix::process::Signal;

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// What docs/LIMITS.md promises with this memory limit.
const FLAGS: [&str; 2] = ["--memory-limit=512MiB", "--bcrypt-cost=4"];
const BOUND: u64 = 192 << 20;
const KEYS: usize = 20;
const VALUE: usize = 500_000;

fn fill(server: &Member, byte: u8) {
    run(async {
        let mut client = KvClient::connect(server.endpoint()).await.expect("a connection");
        for key in 0..KEYS {
            client.put(request::put(format!("k{key}"), vec![byte; VALUE])).await.expect("a put");
        }
    });
}

fn start() -> Member {
    let server = start::member(&FLAGS);
    fill(&server, b'v');
    server
}

fn ctl(server: &Member, line: &str) -> String {
    kelson_at(&server.endpoint(), line).ok()
}

fn list() -> pb::RangeRequest {
    request::range("k", "l")
}

/// Its rows may be copies from disk, so they count in full.
fn old_list() -> pb::RangeRequest {
    pb::RangeRequest { revision: KEYS as i64, ..list() }
}

fn txn(request: Request) -> pb::TxnRequest {
    request::txn([request])
}

/// Begins calls whose clients accept nothing, with further headers and these bytes of a body.
fn begin(
    server: &Member,
    count: u32,
    path: &str,
    fields: &[(&str, &str)],
    body: &[u8],
    is_end: bool,
) -> RawClient {
    let mut client = RawClient::connect(server, &[(setting::INITIAL_WINDOW_SIZE, 0)]);
    let mut frames = Vec::new();
    for stream in (0..count).map(|call| 2 * call + 1) {
        put(&mut frames, kind::HEADERS, flag::END_HEADERS, stream, &head(path, fields));
        body.chunks(16_384).for_each(|part| put(&mut frames, kind::DATA, 0, stream, part));
        if is_end {
            put(&mut frames, kind::DATA, flag::END_STREAM, stream, &[]);
        }
    }
    assert!(client.send(&frames));
    client
}

fn framed(message: &impl Message) -> Vec<u8> {
    let len = u32::try_from(message.encoded_len()).expect("a short message");
    [&[0][..], &len.to_be_bytes(), &message.encode_to_vec()].concat()
}

/// A sorted list of an old revision is not streamed from the store.
const HELD_WHOLE: &str = r#""sort_order":"DESCEND","revision":21"#;

/// Whether the last chunk of a list has come over HTTP/1.
fn is_complete(answer: &[u8]) -> bool {
    answer.ends_with(format!("\"count\":\"{KEYS}\"}}\r\n0\r\n\r\n").as_bytes())
}

/// Asks the gateway for the first `limit` keys; 0 = all.
fn list_in_json(server: &Member, limit: usize) -> TcpStream {
    let body = format!(r#"{{"key":"aw==","range_end":"bA==","limit":{limit},{HELD_WHOLE}}}"#);
    let mut stream = TcpStream::connect(("127.0.0.1", server.client_port)).expect("a connection");
    let start = "POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length";
    let request = format!("{start}: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).expect("a request");
    stream
}

/// Opens the windows, and reads the body of the first call to its end.
fn read_first(client: &mut RawClient) -> Vec<u8> {
    let mut frames = Vec::new();
    let mut body = Vec::new();
    [0, 1]
        .into_iter()
        .for_each(|stream| put_number(&mut frames, kind::WINDOW_UPDATE, stream, 1 << 30));
    assert!(client.send(&frames));
    loop {
        let (header, payload) = client.read().expect("the whole response");
        assert_ne!(header.kind, kind::RST_STREAM);
        if header.kind == kind::DATA && header.stream == 1 {
            body.extend(payload);
        } else if header.stream == 1 && header.has(flag::END_STREAM) {
            return body;
        }
    }
}

fn assert_others_are_served(server: &Member, user: &str) {
    let granted = ctl(server, &format!("lease grant 600{user}"));
    let lease = granted.split(' ').nth(1).expect("an id");
    ctl(server, &format!("lease keep-alive --once {lease}{user}"));
    assert!(ctl(server, &format!("get k l{user}")).len() > KEYS * VALUE);
}

#[test]
fn the_memory_of_clients_has_a_bound_and_others_are_served() {
    type Load = fn(&Member) -> Box<dyn Any>;
    let loads: [(&str, Load); 8] = [
        ("keys of a lease", |server| {
            run(async {
                let mut leases = pb::lease_client::LeaseClient::new(server.channel());
                let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
                leases.lease_grant(grant).await.expect("a lease");
                let mut client = KvClient::connect(server.endpoint()).await.expect("a connection");
                for key in 0..40 {
                    client
                        .put(request::leased(format!("z{key:.<60000}"), "", 7))
                        .await
                        .expect("a put");
                }
            });
            let keys = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
            Box::new(call_often(server, 0, 200, "/etcdserverpb.Lease/LeaseTimeToLive", &keys))
        }),
        ("watchers that catch up", |server| {
            Box::new(call_often(server, 100, 300, WATCH, &all_from(1)))
        }),
        ("sorted lists", |server| {
            let sorted = pb::RangeRequest { sort_order: SortOrder::Descend as i32, ..old_list() };
            Box::new(call_often(server, 0, 100, RANGE, &sorted))
        }),
        ("nested transactions", |server| {
            let nested = txn(Request::RequestTxn(txn(Request::RequestRange(old_list()))));
            Box::new(call_often(server, 0, 100, TXN, &nested))
        }),
        ("lists that take the way of compressed calls", |server| {
            let sorted = pb::RangeRequest { sort_order: SortOrder::Descend as i32, ..old_list() };
            let gzip = [("grpc-encoding", "gzip")];
            Box::new(begin(server, 100, RANGE, &gzip, &framed(&sorted), true))
        }),
        ("lists through the gateway", |server| {
            Box::new(Vec::from_iter((0..40).map(|_| list_in_json(server, 0))))
        }),
        ("half requests", |server| Box::new(half_requests(server, TXN))),
        ("half requests of streams", |server| Box::new(half_requests(server, WATCH))),
    ];
    for (what, load) in loads {
        let server = start();
        let before = memory(&server);
        let grown = || memory(&server).saturating_sub(before);
        let clients = load(&server);
        eventually(what, || {
            let now = metrics(&server);
            let has_met_limit =
                now["kelson_responses_waiting"] + now["kelson_overload_refusals_total"] > 0.0;
            has_met_limit || grown() > BOUND
        });
        assert_others_are_served(&server, "");
        assert!(grown() <= BOUND, "{what}: {} MiB", grown() >> 20);
        drop(clients);
        eventually("nothing is held", || metrics(&server)["kelson_clients_memory_bytes"] == 0.0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_that_are_read_in_turn_all_complete() {
    let server = start::member(&FLAGS);
    let endpoint = tonic::transport::Endpoint::from_shared(server.endpoint()).expect("a URL");
    let endpoint =
        endpoint.initial_stream_window_size(65_535).initial_connection_window_size(1 << 30);
    let mut client = KvClient::new(endpoint.connect().await.expect("a connection"));
    for key in 0..30 {
        client.put(request::put(format!("k{key}"), vec![b'v'; 70_000])).await.expect("a put");
    }
    let open = |_| {
        let mut client = client.clone();
        tokio::spawn(async move { client.range_stream(list()).await })
    };
    let calls = Vec::from_iter((0..400).map(open));
    // Meanwhile their first chunks fill the budget.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for call in calls {
        let mut stream = call.await.expect("no panic").expect("a stream").into_inner();
        let mut keys = 0;
        while let Some(part) = stream.message().await.expect("the stream goes on") {
            keys += part.range_response.unwrap_or_default().kvs.len();
        }
        assert_eq!(keys, 30);
        // The last stream waits for twice as long as a silent client may.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_gateway_watcher_that_reads_nothing_is_known_as_stalled() {
    let server = start();
    fill(&server, b'w');
    let body = r#"{"create_request":{"key":"aw==","range_end":"bA==","start_revision":1}}"#;
    let mut stream = TcpStream::connect(("127.0.0.1", server.client_port)).expect("a connection");
    let start = "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length";
    write!(stream, "{start}: {}\r\n\r\n{body}", body.len()).expect("a request");
    // Only a stalled response can be ended when others need its memory.
    let doctor = || kelson_at(&server.endpoint(), "doctor").out;
    eventually("it is stalled", || doctor().contains("does not read its events"));
}

#[test]
fn small_calls_overtake_lists_through_the_gateway() {
    let server = start::member(&[]);
    fill(&server, b'v');
    let read_all = |list: TcpStream| {
        std::thread::spawn(move || {
            let least = (KEYS * VALUE) as u64;
            assert_eq!(
                std::io::copy(&mut list.take(least), &mut std::io::sink()).expect("a list"),
                least
            );
        })
    };
    let mut lists = Vec::from_iter((0..16).map(|_| read_all(list_in_json(&server, 0))));
    let mut small_calls = 0;
    let start = Instant::now();
    while !lists.is_empty() {
        assert!(http_ok(server.client_port, "/version") && start.elapsed() < 3 * TIMEOUT);
        small_calls += 1;
        lists
            .extract_if(.., |list| list.is_finished())
            .for_each(|list| list.join().expect("it was read"));
    }
    assert!(small_calls > 16, "only {small_calls} small calls beside 16 lists");
}

#[test]
fn transactions_of_single_keys_wait_before_they_are_read() {
    let mut server = start();
    fill(&server, b'w');
    // After a start, each read of an old revision makes a copy from the disk.
    server.restart();
    let before = highest_memory(&server);
    let get = pb::RangeRequest { key: "k0".into(), range_end: "".into(), ..old_list() };
    let mut gets = txn(Request::RequestRange(get));
    gets.success = vec![gets.success[0].clone(); 90];
    let _client = call_often(&server, 0, 40, TXN, &gets);
    eventually("most wait", || metrics(&server)["kelson_responses_waiting"] > 30.0);
    let grown = highest_memory(&server).saturating_sub(before);
    assert!(grown <= BOUND, "{} MiB", grown >> 20);
}

#[test]
fn a_failed_range_has_its_time_in_the_metrics() {
    let server = start();
    run(async {
        let mut client = KvClient::connect(server.endpoint()).await.expect("a connection");
        let future = pb::RangeRequest { revision: i64::MAX, ..list() };
        client.range(future).await.expect_err("a future revision");
    });
    assert!(metrics(&server)["etcd_server_range_duration_seconds_sum{success=\"false\"}"] > 0.0);
}

fn half_requests(server: &Member, path: &str) -> Vec<RawClient> {
    let body = framed(&pb::PutRequest { value: vec![0; 1_500_000].into(), ..Default::default() });
    (0..30).map(|_| begin(server, 10, path, &[], &body[..1_400_000], false)).collect()
}

#[test]
fn silent_clients_lose_their_memory_only_when_it_is_needed() {
    let server = start();
    let mut watches = call_often(&server, 100, 300, WATCH, &all_from(1));
    let (_, code) = watches.read_until(kind::RST_STREAM).expect("a reset");
    assert_eq!(code[3], ErrorCode::RefusedStream as u8, "its client resumes after this code");
    let streams = metrics(&server)["etcd_debugging_mvcc_watch_stream_total"];
    assert!(streams > 10.0, "those that fit stay");
}

#[test]
fn a_list_that_is_not_read_holds_a_position_and_keeps_its_revision() {
    let server = start();
    let mut lists = call_often(&server, 0, 50, RANGE, &list());
    let mut txns = call_often(&server, 0, 50, TXN, &txn(Request::RequestRange(list())));
    for client in [&mut lists, &mut txns] {
        let begun = std::iter::from_fn(|| client.read_until(kind::HEADERS)).take(50);
        assert_eq!(begun.filter(|(header, _)| !header.has(flag::END_STREAM)).count(), 50);
    }
    fill(&server, b'w');
    ctl(&server, &format!("compaction {}", 2 * KEYS + 1));
    let range = pb::RangeResponse::decode(&read_first(&mut lists)[5..]).expect("a response");
    assert_eq!(range.kvs.iter().filter(|kv| kv.value == vec![b'v'; VALUE]).count(), KEYS);
    let mut answer = pb::TxnResponse::decode(&read_first(&mut txns)[5..]).expect("a response");
    let Some(pb::response_op::Response::ResponseRange(inner)) = answer.responses.remove(0).response
    else {
        panic!("no range");
    };
    assert!(inner.kvs == range.kvs && inner.count == KEYS as i64);
}

#[test]
fn an_unread_list_delays_no_compaction() {
    let server = start();
    let mut list = call_often(&server, 0, 1, RANGE, &list());
    list.read_until(kind::HEADERS).expect("it has begun");
    fill(&server, b'w');
    ctl(&server, &format!("compaction --physical {}", 2 * KEYS + 1));
    let range = pb::RangeResponse::decode(&read_first(&mut list)[5..]).expect("a response");
    assert_eq!(range.kvs.iter().filter(|kv| kv.value == vec![b'v'; VALUE]).count(), KEYS);
}

#[test]
fn responses_that_share_their_values_with_the_store_need_not_wait() {
    let server = start();
    let before = memory(&server);
    let nested = txn(Request::RequestTxn(txn(Request::RequestRange(list()))));
    let mut client = call_often(&server, 0, 100, TXN, &nested);
    let begun = std::iter::from_fn(|| client.read_until(kind::HEADERS)).take(100);
    assert_eq!(begun.filter(|(header, _)| !header.has(flag::END_STREAM)).count(), 100);
    assert_eq!(metrics(&server)["kelson_overload_refusals_total"], 0.0);
    assert!(memory(&server) < before + BOUND / 3);
}

#[test]
fn streams_without_a_login_leave_room_for_users() {
    let server = start();
    for line in ["user add root:r00t", "user grant-role root root", "auth enable"] {
        ctl(&server, line);
    }
    let mut strangers = Vec::new();
    eventually("strangers are refused", || {
        strangers.push(begin(&server, 2000, WATCH, &[], &[], false));
        metrics(&server)["kelson_overload_refusals_total"] > 0.0
    });
    assert_others_are_served(&server, " --user=root:r00t");
}

#[test]
fn streams_and_long_responses_end_at_their_deadline() {
    let server = start();
    for (path, body) in [(WATCH, framed(&all_from(0))), (RANGE, framed(&list()))] {
        for encoding in ["identity", "gzip"] {
            let fields = [("grpc-timeout", "500m"), ("grpc-encoding", encoding)];
            let mut client = begin(&server, 1, path, &fields, &body, path == RANGE);
            if path == WATCH {
                read_first(&mut client);
            } else {
                let is_end = |(header, _): (kelson_http2::frame::FrameHeader, _)| {
                    header.kind == kind::RST_STREAM
                        || header.kind == kind::HEADERS && header.has(flag::END_STREAM)
                };
                assert!(std::iter::from_fn(|| client.read()).any(is_end));
            }
        }
    }
    let late = metrics(&server).into_iter().filter(|(name, _)| name.contains("DeadlineExceeded"));
    assert!(late.map(|(_, count)| count).sum::<f64>() >= 3.0);
}

#[test]
fn an_orderly_stop_finishes_the_answers_on_their_way() {
    let server = start::member(&[]);
    ctl(&server, &format!("put k {}", "v".repeat(10_000)));
    let mut client = call_often(&server, 0, 1, RANGE, &list());
    client.read_until(kind::HEADERS).expect("the answer begins");
    server.signal(Signal::TERM);
    client.read_until(kind::GOAWAY).expect("the member stops");
    // It takes longer than the member waits for a silent client.
    for _ in 0..20 {
        let mut frames = Vec::new();
        put_number(&mut frames, kind::WINDOW_UPDATE, 1, 100);
        assert!(client.send(&frames));
        client.read_until(kind::DATA).expect("the next bytes");
        std::thread::sleep(Duration::from_millis(100));
    }
    assert!(read_first(&mut client).len() > 8000);
}

#[test]
fn an_orderly_stop_finishes_streams_that_have_an_end() {
    for path in ["/etcdserverpb.KV/RangeStream", "/etcdserverpb.Maintenance/Snapshot"] {
        let server = start();
        let mut client = call_often(&server, 0, 1, path, &list());
        client.read_until(kind::HEADERS).expect("the answer begins");
        server.signal(Signal::TERM);
        client.read_until(kind::GOAWAY).expect("the member stops");
        assert!(read_first(&mut client).len() > KEYS * VALUE, "{path}");
    }
}

#[test]
fn an_orderly_stop_finishes_an_answer_of_the_gateway() {
    let server = start();
    let mut list = list_in_json(&server, 0);
    let mut answer = Vec::new();
    list.peek(&mut [0]).expect("the answer begins");
    server.signal(Signal::TERM);
    // It takes longer than the member waits for a silent client.
    for _ in 0..20 {
        (&list).take(400_000).read_to_end(&mut answer).expect("the next bytes");
        std::thread::sleep(Duration::from_millis(100));
    }
    list.read_to_end(&mut answer).expect("the rest");
    assert!(is_complete(&answer));
}

#[test]
fn a_slow_reader_of_the_gateway_keeps_its_connection_while_memory_is_short() {
    let server = start();
    let mut slow = list_in_json(&server, 0);
    let mut answer = Vec::new();
    slow.peek(&mut [0]).expect("the answer begins");
    // These hold less each, so that the slow reader would be the first to go.
    let _silent = Vec::from_iter((0..20).map(|_| list_in_json(&server, KEYS - 1)));
    while metrics(&server)["kelson_overload_refusals_total"] == 0.0 {
        let read = (&slow).take(10_000).read_to_end(&mut answer).expect("the next bytes");
        assert_eq!(read, 10_000);
        std::thread::sleep(Duration::from_millis(450));
    }
    while !is_complete(&answer) {
        let mut chunk = vec![0; 1 << 16];
        let len = slow.read(&mut chunk).expect("the next bytes");
        assert!(len > 0, "cut after {} bytes", answer.len());
        answer.extend(&chunk[..len]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_a_range_stream_stay_short_when_large_values_follow_small_ones() {
    let server = tokio::task::block_in_place(start);
    let mut client = KvClient::connect(server.endpoint()).await.expect("a connection");
    for key in 0..70 {
        client.put(request::put(format!("a{key}"), "")).await.expect("a put");
    }
    let all = pb::RangeRequest { key: "a".into(), ..list() };
    let whole = client.clone().max_decoding_message_size(usize::MAX).range(all.clone()).await;
    let mut stream = client.range_stream(all).await.expect("a stream").into_inner();
    let mut kvs = Vec::new();
    while let Some(message) = stream.message().await.expect("a short message") {
        assert!(message.encoded_len() < 3 * VALUE);
        kvs.extend(message.range_response.expect("a response").kvs);
    }
    assert!(kvs == whole.expect("a list").into_inner().kvs);
}

/// Opens a WebSocket, and sends a short request.
fn websocket(server: &Member, path: &str, request: &str) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", server.client_port)).expect("a connection");
    socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    let handshake = format!(
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\n\
         Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a\r\n\r\n"
    );
    socket.write_all(handshake.as_bytes()).expect("a request");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        assert_eq!((&socket).take(1).read_to_end(&mut head).expect("a byte"), 1);
    }
    // One text frame, with a mask of zeros.
    let frame = [&[0x81, 0x80 | request.len() as u8, 0, 0, 0, 0][..], request.as_bytes()].concat();
    socket.write_all(&frame).expect("a request");
    socket
}

/// Reads the next message of a WebSocket, with a pause after each of its frames.
fn read_message(socket: &TcpStream, pause: Duration) -> Vec<u8> {
    let read = |len: u64| {
        let mut bytes = Vec::new();
        assert_eq!(socket.take(len).read_to_end(&mut bytes).expect("bytes") as u64, len);
        bytes
    };
    let number = |len| read(len).iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
    let mut bytes = Vec::new();
    loop {
        let first = number(1);
        assert_eq!(first & 0x7f, u64::from(bytes.is_empty()), "text, or its continuation");
        bytes.extend(read(match number(1) {
            126 => number(2),
            127 => number(8),
            len => len,
        }));
        if first & 0x80 != 0 {
            return bytes;
        }
        std::thread::sleep(pause);
    }
}

/// Watches a key from its first revision over a WebSocket, and returns the message with the event.
fn watch_over_websocket(server: &Member) -> (TcpStream, Vec<u8>) {
    let create = r#"{"create_request":{"key":"azA=","start_revision":1}}"#;
    let socket = websocket(server, "/v3/watch", create);
    let [_created, event] = [(); 2].map(|()| read_message(&socket, Duration::ZERO));
    (socket, event)
}

/// Simple clients take each frame for a message.
#[test]
fn an_event_comes_in_one_frame_of_a_websocket_as_from_etcd() {
    let server = start::member(&[]);
    let mut socket = websocket(&server, "/v3/watch", r#"{"create_request":{"key":"azA="}}"#);
    read_message(&socket, Duration::ZERO);
    for len in [13_000, 100_000, 1_000_000] {
        run(async { calls::put(&server.channel(), request::put("k0", vec![b'v'; len])).await });
        let mut first = [0];
        socket.peek(&mut first).expect("an event");
        assert_eq!(first, [0x81], "text, and the last frame, for {len} bytes");
        assert!(read_message(&socket, Duration::ZERO).len() > len);
    }
    socket.write_all(&[0x89, 0x80, 0, 0, 0, 0]).expect("a ping");
    let mut pong = [0; 2];
    socket.read_exact(&mut pong).expect("an answer");
    assert_eq!(pong, [0x8a, 0]);
}

const LIST_IN_JSON: &str = r#"{"key":"aw==","range_end":"bA=="}"#;

#[test]
fn an_orderly_stop_finishes_an_answer_over_a_websocket() {
    let server = start();
    let socket = websocket(&server, "/v3/kv/range", LIST_IN_JSON);
    socket.peek(&mut [0]).expect("the answer begins");
    server.signal(Signal::TERM);
    let answer = read_message(&socket, Duration::from_millis(2));
    assert!(answer.ends_with(format!(r#""count":"{KEYS}"}}"#).as_bytes()));
}

#[test]
fn silent_websockets_make_room_for_one_that_reads() {
    let server = start();
    let list = format!(r#"{{"key":"aw==","range_end":"bA==",{HELD_WHOLE}}}"#);
    let silent = Vec::from_iter((0..16).map(|_| websocket(&server, "/v3/kv/range", &list)));
    eventually("memory is short", || metrics(&server)["kelson_responses_waiting"] > 0.0);
    let reader = websocket(&server, "/v3/kv/range", &list);
    reader.set_read_timeout(Some(3 * TIMEOUT)).expect("a socket");
    let whole = read_message(&reader, Duration::ZERO).len();
    assert!(whole > KEYS * VALUE);
    let is_cut = |socket: &TcpStream| {
        let mut bytes = Vec::new();
        socket.take(whole as u64).read_to_end(&mut bytes).expect("bytes") < whole
    };
    assert!(silent.iter().any(is_cut));
}

#[test]
fn idle_websockets_keep_no_memory_of_their_messages() {
    let server = start();
    let (_first, event) = watch_over_websocket(&server);
    let before = memory(&server);
    let json: serde_json::Value = serde_json::from_slice(&event).expect("JSON");
    let value = json["result"]["events"][0]["kv"]["value"].as_str().expect("a value");
    assert_eq!(value.len(), VALUE.div_ceil(3) * 4);
    let sockets = Vec::from_iter((0..100).map(|_| watch_over_websocket(&server).0));
    let grown = memory(&server).saturating_sub(before);
    assert!(grown < (sockets.len() * VALUE * 2 / 3) as u64, "{} MiB", grown >> 20);
}
