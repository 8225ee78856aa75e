//! Clients that break the rules of HTTP/2, or keep them in a way that could cost the server more
//! than themselves. Each must meet its limit, while another client is served and the memory stays
//! low. `KELSON_BIN` selects another binary.

use std::time::Instant;

use kelson_api::Message;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use kelson_http2::frame::{flag, kind, setting};
use kelson_testkit::member::Member;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::frames::{RawClient, head, put, put_call};
use kelson_tests::metrics::{memory, metrics, open_files};

const MIB: u64 = 1024 * 1024;
const RANGE: &str = "/etcdserverpb.KV/Range";
const PUT: &str = "/etcdserverpb.KV/Put";

fn get(key: &str) -> Vec<u8> {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }.encode_to_vec()
}

/// A server that has a value of this size at `key`.
fn server_with_value(len: usize, extra: &[String]) -> Member {
    let server = Member::start(&kelson_binary(), extra);
    let value = vec![b'v'; len].into();
    let request = PutRequest { key: "key".into(), value, ..Default::default() };
    assert!(answers(&server, PUT, &request.encode_to_vec()));
    server
}

/// Whether a call of a new client is answered without an error.
fn answers(server: &Member, path: &str, message: &[u8]) -> bool {
    let mut client = RawClient::connect(server, &[(setting::INITIAL_WINDOW_SIZE, 1 << 30)]);
    let mut call = Vec::new();
    let growth = (1u32 << 30).to_be_bytes();
    put(&mut call, kind::WINDOW_UPDATE, 0, 0, &growth);
    // The client takes larger frames than it may send.
    put_call_in_parts(&mut call, 1, path, message);
    assert!(client.send(&call));
    let mut is_answered = false;
    while let Some((header, _)) = client.read() {
        is_answered |= header.kind == kind::DATA;
        if header.stream == 1 && header.has(flag::END_STREAM) {
            return is_answered;
        }
    }
    false
}

fn put_call_in_parts(out: &mut Vec<u8>, stream: u32, path: &str, message: &[u8]) {
    put(out, kind::HEADERS, flag::END_HEADERS, stream, &head(path, &[]));
    let len = u32::try_from(message.len()).expect("a short message").to_be_bytes();
    let body = [&[0][..], &len, message].concat();
    let mut parts = body.chunks(16_384).peekable();
    while let Some(part) = parts.next() {
        let flags = if parts.peek().is_none() { flag::END_STREAM } else { 0 };
        put(out, kind::DATA, flags, stream, part);
    }
}

/// Sends frames without reading until the server closes the connection.
fn flood(server: &Member, what: &str, mut next: impl FnMut(&mut Vec<u8>)) {
    let before = memory(server);
    let begun = Instant::now();
    let mut client = RawClient::connect(server, &[]);
    let mut sent = 0;
    let mut is_open = true;
    while is_open {
        let mut frames = Vec::new();
        while frames.len() < 100_000 {
            next(&mut frames);
        }
        sent += frames.len();
        is_open = client.send(&frames);
        assert!(begun.elapsed() < TIMEOUT, "{what}: {sent} bytes and no end");
    }
    let grown = memory(server).saturating_sub(before) / MIB;
    println!("{what}: closed after {sent} bytes, {grown} MiB");
    assert!(grown < 100, "{what}: {grown} MiB");
    assert!(answers(server, RANGE, &get("key")), "{what}: others are served");
}

#[test]
fn floods_of_frames_that_need_an_answer_end() {
    let server = server_with_value(10, &[]);
    flood(&server, "PING", |out| put(out, kind::PING, 0, 0, &[0; 8]));
    flood(&server, "SETTINGS", |out| put(out, kind::SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 0]));
    let mut stream = 1;
    flood(&server, "malformed requests", |out| {
        put(out, kind::HEADERS, flag::END_HEADERS | flag::END_STREAM, stream, &[0x82]);
        stream += 2;
    });
    let mut stream = 1;
    flood(&server, "requests for what is not there", |out| {
        let end = flag::END_HEADERS | flag::END_STREAM;
        put(out, kind::HEADERS, end, stream, &head("/none", &[]));
        stream += 2;
    });
}

#[test]
fn a_header_block_without_an_end_is_cut_off() {
    let server = server_with_value(10, &[]);
    for (what, payload) in [("empty", &[][..]), ("full", &[0; 16_384])] {
        let mut client = RawClient::connect(&server, &[]);
        let mut frames = Vec::new();
        put(&mut frames, kind::HEADERS, 0, 1, &head(RANGE, &[]));
        while frames.len() < 2 * MIB as usize {
            put(&mut frames, kind::CONTINUATION, 0, 1, payload);
        }
        client.send(&frames);
        assert_eq!(client.farewell().as_deref(), Some("the headers are too long"), "{what}");
    }
}

#[test]
fn headers_that_unpack_to_much_are_refused_alone() {
    let server = server_with_value(10, &[]);
    let before = memory(&server);
    let mut client = RawClient::connect(&server, &[]);
    // The first list is longer than allowed, the second has more fields than any map takes.
    for (stream, len, repeats) in [(1, 100, 15_000), (3, 0, 30_000)] {
        let mut block = head(RANGE, &[]);
        // The field enters the table, and then one byte repeats it.
        block.extend([0x40, 1, b'a', len]);
        block.extend(vec![b'x'; usize::from(len)]);
        block.extend(vec![0xbe; repeats]);
        let (first, rest) = block.split_at(16_384.min(block.len()));
        let mut frames = Vec::new();
        put(&mut frames, kind::HEADERS, flag::END_STREAM, stream, first);
        for part in rest.chunks(16_384) {
            put(&mut frames, kind::CONTINUATION, 0, stream, part);
        }
        put(&mut frames, kind::CONTINUATION, flag::END_HEADERS, stream, &[]);
        assert!(client.send(&frames));
    }
    let mut last = Vec::new();
    put_call(&mut last, 5, RANGE, &get("key"));
    assert!(client.send(&last));
    assert_eq!(client.read_until(kind::DATA).expect("the connection goes on").0.stream, 5);
    let grown = memory(&server).saturating_sub(before) / MIB;
    assert!(grown < 50, "{grown} MiB");
}

#[test]
fn canceled_calls_leave_nothing() {
    let server = server_with_value(10, &[]);
    let before = memory(&server);
    let mut client = RawClient::connect(&server, &[]);
    let mut stream = 1;
    for _ in 0..200 {
        let mut frames = Vec::new();
        for _ in 0..100 {
            put_call(&mut frames, stream, RANGE, &get("key"));
            put(&mut frames, kind::RST_STREAM, 0, stream, &[0, 0, 0, 8]);
            stream += 2;
        }
        assert!(client.send(&frames));
    }
    let mut last = Vec::new();
    put(&mut last, kind::WINDOW_UPDATE, 0, 0, &(1u32 << 30).to_be_bytes());
    put_call(&mut last, stream, RANGE, &get("key"));
    assert!(client.send(&last));
    while client.read_until(kind::DATA).expect("an answer").0.stream != stream {}
    let grown = memory(&server).saturating_sub(before) / MIB;
    assert!(grown < 50, "{grown} MiB");
}

#[test]
fn responses_that_nobody_accepts_are_dropped_with_their_connection() {
    const CALLS: u32 = 100;
    let server = server_with_value(MIB as usize, &[]);
    let before = memory(&server);
    let held = || metrics(&server)["kelson_clients_memory_bytes"] as u64;
    for (what, window) in [("a window of zero", 0), ("no reading", 1 << 30)] {
        let mut client = RawClient::connect(&server, &[(setting::INITIAL_WINDOW_SIZE, window)]);
        let mut frames = Vec::new();
        put(&mut frames, kind::WINDOW_UPDATE, 0, 0, &(1u32 << 30).to_be_bytes());
        for call in 0..CALLS {
            put_call(&mut frames, 2 * call + 1, RANGE, &get("key"));
        }
        assert!(client.send(&frames));
        let responses = u64::from(CALLS) * MIB;
        eventually("the calls are done", || held() > u64::from(CALLS) * 8192);
        assert!(answers(&server, RANGE, &get("key")), "{what}");
        let grown = memory(&server).saturating_sub(before);
        assert!(grown < responses / 2, "{what}: the value is copied: {} MiB", grown / MIB);
        drop(client);
        eventually("the memory is free again", || held() == 0);
    }
}

/// The server stops reading while more than 16 MiB wait. It must read again when the socket has taken
/// all that the windows allow, or it never sees them open.
#[test]
fn a_connection_with_a_long_backlog_goes_on_when_its_client_reads() {
    const WINDOW: u32 = 16 << 20;
    for (calls, len) in [(5000, 15 << 10), (500, 200 << 10), (120, MIB as usize)] {
        let server = server_with_value(len, &[]);
        let mut client = RawClient::connect(&server, &[(setting::INITIAL_WINDOW_SIZE, WINDOW)]);
        let mut frames = Vec::new();
        put(&mut frames, kind::WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
        (0..calls).for_each(|call| put_call(&mut frames, 2 * call + 1, RANGE, &get("key")));
        assert!(client.send(&frames));
        let held = || metrics(&server)["kelson_clients_memory_bytes"];
        eventually("the responses wait", || held() >= f64::from(calls.min(1000)) * 8192.0);
        let mut answered = 0;
        let mut received = 0;
        let mut returned = 0;
        while answered < calls {
            let (header, payload) = client.read().expect("the connection goes on");
            answered += u32::from(header.kind == kind::HEADERS && header.has(flag::END_STREAM));
            received += if header.kind == kind::DATA { payload.len() } else { 0 };
            if received - returned >= WINDOW as usize {
                let mut update = Vec::new();
                put(&mut update, kind::WINDOW_UPDATE, 0, 0, &WINDOW.to_be_bytes());
                assert!(client.send(&update));
                returned += WINDOW as usize;
            }
        }
        assert!(received > calls as usize * len, "{received} bytes for {calls} calls");
    }
}

#[test]
fn a_client_that_falls_silent_is_given_up() {
    let flags = ["--grpc-keepalive-interval=1s", "--grpc-keepalive-timeout=1s"];
    let server = server_with_value(10, &flags.map(str::to_owned));
    let mut frame = Vec::new();
    put_call(&mut frame, 1, RANGE, &get("key"));
    let mut client = RawClient::connect(&server, &[]);
    assert!(client.send(&frame[..frame.len() - 3]));
    assert!(client.read_until(kind::PING).is_some(), "it is asked first");
    assert_eq!(client.read(), None);
}

#[test]
fn idle_connections_cost_little() {
    const CONNECTIONS: usize = 1000;
    let server = server_with_value(10, &[]);
    let connect = || {
        let mut client = RawClient::connect(&server, &[]);
        let mut call = Vec::new();
        put_call(&mut call, 1, RANGE, &get("key"));
        assert!(client.send(&call));
        assert!(client.read_until(kind::DATA).is_some());
        client
    };
    let first: Vec<RawClient> = (0..100).map(|_| connect()).collect();
    let files = open_files(&server);
    let before = memory(&server);
    let clients: Vec<RawClient> = (0..CONNECTIONS).map(|_| connect()).collect();
    let each = memory(&server).saturating_sub(before) / CONNECTIONS as u64;
    println!("{each} bytes for each idle connection");
    assert!(each < 20_000, "{each} bytes");
    drop(clients);
    eventually("the connections are closed", || open_files(&server) <= files);
    drop(first);
}
