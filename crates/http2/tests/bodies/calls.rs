//! Sends requests from the client `h2` to this server, in memory. The fuzz input determines the
//! requests, the flow-control windows, and how the byte stream is split. Each response must arrive
//! complete and in order unless its request was canceled, and at the end the server must have
//! released all state.

use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request};
use kelson_http2::{Connection, Event, Head, Limits};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;

use super::Choices;

/// Longest run. It is far longer than any that goes well.
const TIMEOUT: Duration = Duration::from_secs(60);

const FREQUENT: &[(&str, &str)] = &[("x-kind", "frequent")];

/// How the server answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Style {
    /// All at once.
    #[default]
    Whole,
    /// In parts, with trailers.
    Parts,
    /// In parts, without trailers.
    Plain,
    /// With headers only.
    Head,
    /// Before it has the request.
    Early,
}

const STYLES: [Style; 5] = [Style::Whole, Style::Parts, Style::Plain, Style::Head, Style::Early];

/// What one call does.
#[derive(Clone, Copy, Debug)]
struct Plan {
    style: usize,
    request_len: usize,
    response_len: usize,
    has_trailers: bool,
    /// The client gives up after this many bytes of the response.
    read_max: usize,
    /// The client cancels after this many bytes of the request.
    send_max: usize,
    /// Rounds that the client waits between two reads.
    pause: usize,
}

impl Plan {
    fn new(choices: &mut Choices<'_>, len_max: usize) -> Self {
        let mut limit = || if choices.below(6) == 0 { choices.below(len_max) } else { usize::MAX };
        let read_max = limit();
        let send_max = limit();
        let mut len = || match choices.below(4) {
            0 => 0,
            1 => choices.below(100),
            _ => choices.below(len_max),
        };
        Self {
            request_len: len(),
            response_len: len(),
            style: choices.below(STYLES.len()),
            has_trailers: choices.below(4) == 0,
            read_max,
            send_max,
            pause: choices.below(4),
        }
    }
}

/// A part of a body. Each byte depends on its place and on the length of the whole.
fn body(len: usize, from: usize, to: usize) -> Bytes {
    (from..to).map(|at| (at ^ at >> 8 ^ len) as u8).collect()
}

/// Returns the number of calls that were answered.
pub(crate) fn calls(input: &[u8]) -> usize {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime");
    let run = async { tokio::time::timeout(TIMEOUT, run(Choices::new(input))).await };
    runtime.block_on(run).expect("the calls end")
}

async fn run(mut choices: Choices<'_>) -> usize {
    let (near, far) = tokio::io::duplex(1 + choices.below(100_000));
    let server = tokio::spawn(serve(far, fastrand::Rng::with_seed(choices.below(1000) as u64)));
    let window = choices.one_of(&[1, 30, 1000, 65_535, 1 << 20]);
    let (client, mut connection) = Builder::new()
        .initial_window_size(window)
        .initial_connection_window_size(choices.one_of(&[65_535, 100_000, 1 << 24]))
        .max_concurrent_reset_streams(1000)
        .max_frame_size(choices.one_of(&[16_384, 1 << 20]))
        .header_table_size(choices.one_of(&[0, 100, 4096, 65_536]))
        .enable_push(false)
        .handshake::<_, Bytes>(near)
        .await
        .expect("a connection");

    let (windows, mut new_windows) = mpsc::unbounded_channel();
    let mut wanted = None;
    let driver = tokio::spawn(poll_fn(move |context| {
        while let std::task::Poll::Ready(Some(window)) = new_windows.poll_recv(context) {
            wanted = Some(window);
        }
        // The client refuses a change until the one before is acknowledged.
        wanted = wanted.filter(|window| connection.set_initial_window_size(*window).is_err());
        std::pin::Pin::new(&mut connection).poll(context)
    }));

    let len_max = if window < 1000 { 3000 } else { 200_000 };
    let mut running = Vec::new();
    for _ in 0..choices.below(30) {
        running.push(tokio::spawn(call(client.clone(), Plan::new(&mut choices, len_max))));
        for _ in 0..choices.below(20) {
            tokio::task::yield_now().await;
        }
        if choices.below(5) == 0 {
            windows.send(choices.one_of(&[0, 1, 500, 65_535])).expect("it is open");
        }
    }
    windows.send(window).expect("it is open");
    let mut answered = 0;
    for call in running {
        answered += usize::from(call.await.expect("a call"));
    }
    // This call leaves after the resets of those that were given up.
    let last = Plan {
        style: 0,
        request_len: 1,
        response_len: 1,
        has_trailers: false,
        read_max: usize::MAX,
        send_max: usize::MAX,
        pause: 0,
    };
    assert!(call(client, last).await, "the last call");
    driver.await.expect("a connection").expect("no error");
    server.await.expect("a server");
    answered
}

/// Makes one call. Returns whether it was answered, and not given up.
async fn call(client: SendRequest<Bytes>, plan: Plan) -> bool {
    let mut client = client.ready().await.expect("the server takes calls");
    let request = Request::post("http://a/b")
        .header("x-plan", format!("{} {} {}", plan.style, plan.request_len, plan.response_len))
        .header("x-kind", if plan.pause == 0 { "frequent" } else { "rare" })
        .header("x-long", "y".repeat(plan.response_len.min(40_000)));
    let is_end = plan.request_len == 0 && !plan.has_trailers;
    let request = request.body(()).expect("valid");
    let (response, sending) = client.send_request(request, is_end).expect("a stream");
    let receive = async {
        let response = match response.await {
            Ok(response) => response,
            Err(error) => return Err(error),
        };
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["x-kind"], "frequent");
        read(response.into_body(), plan).await
    };
    let (sent, received) = tokio::join!(send(sending, is_end, plan), receive);
    match received {
        Ok(is_read) => is_read,
        Err(_) if !sent => false,
        Err(error) => panic!("{plan:?}: {error}"),
    }
}

/// Sends the body of a request. Returns false if the client gives up.
async fn send(mut stream: SendStream<Bytes>, is_end: bool, plan: Plan) -> bool {
    if is_end {
        return true;
    }
    let len = plan.request_len;
    let mut sent = 0;
    while sent < len {
        if sent >= plan.send_max {
            stream.send_reset(Reason::CANCEL);
            return false;
        }
        stream.reserve_capacity(len - sent);
        // The server has answered and needs no more.
        let Some(Ok(room)) = poll_fn(|context| stream.poll_capacity(context)).await else {
            return true;
        };
        let to = len.min(sent + room);
        let is_end = to == len && !plan.has_trailers;
        if stream.send_data(body(len, sent, to), is_end).is_err() {
            return true;
        }
        sent = to;
    }
    if plan.has_trailers {
        let mut trailers = HeaderMap::new();
        trailers.insert("x-end", "1".parse().expect("valid"));
        let _answered_early = stream.send_trailers(trailers);
    }
    true
}

/// Reads a response. Returns false if the client gives up.
async fn read(mut stream: RecvStream, plan: Plan) -> Result<bool, h2::Error> {
    let len = if STYLES[plan.style] == Style::Head { 0 } else { plan.response_len };
    let mut read = 0;
    while let Some(chunk) = stream.data().await {
        let chunk = match chunk {
            Ok(chunk) => chunk,
            // The server needs no more of the request.
            Err(error) if error.reason() == Some(Reason::NO_ERROR) => break,
            Err(error) => return Err(error),
        };
        assert_eq!(chunk, body(len, read, read + chunk.len()), "{plan:?} at {read}");
        read += chunk.len();
        if read > plan.read_max {
            return Ok(false);
        }
        for _ in 0..plan.pause {
            tokio::task::yield_now().await;
        }
        stream.flow_control().release_capacity(chunk.len())?;
    }
    assert_eq!(read, len, "{plan:?}");
    if let (Style::Whole | Style::Parts, Ok(trailers)) =
        (STYLES[plan.style], stream.trailers().await)
    {
        let trailers = trailers.expect("trailers");
        assert_eq!(trailers["x-received"], plan.request_len.to_string(), "{plan:?}");
    }
    Ok(true)
}

/// What the server keeps of a call.
#[derive(Default)]
struct Slot {
    style: Style,
    request_len: usize,
    response_len: usize,
    received: usize,
    sent: usize,
}

/// Most bytes that the server reads or writes at a time.
const LEN_MAX: usize = 1 << 16;

/// A length, often a short one.
fn some_len(random: &mut fastrand::Rng) -> usize {
    let bits = random.u32(..=16);
    1 + random.usize(..1 << bits)
}

async fn serve(socket: DuplexStream, mut random: fastrand::Rng) {
    let limits = Limits {
        streams_max: 1000,
        stream_window: 1000 << random.u32(..10),
        connection_window: 65_535 << random.u32(..5),
        headers_max: 1 << 20,
        queued_max: usize::MAX,
        ping_min_time: None,
        keepalive: None,
        frequent_fields: FREQUENT,
    };
    let now = Instant::now();
    let mut connection = Connection::<Slot>::new(limits, now);
    let (mut reader, mut writer) = tokio::io::split(socket);
    let mut received = Vec::new();
    let mut buffer = vec![0; LEN_MAX];
    loop {
        let read_max = some_len(&mut random);
        let write_max = some_len(&mut random);
        let output = connection.output();
        let output = &output[..output.len().min(write_max)];
        tokio::select! {
            biased;
            read = reader.read(&mut buffer[..read_max]) => {
                let read = read.expect("an open socket");
                if read == 0 {
                    break;
                }
                received.extend_from_slice(&buffer[..read]);
                let mut left = &received[..];
                let mut used = Vec::new();
                while let Some(event) = connection.receive(&mut left, now).expect("valid frames") {
                    used.extend(handle(&mut connection, event));
                }
                received.drain(..received.len() - left.len());
                used.into_iter().for_each(|(stream, len)| connection.consume(stream, len));
            }
            written = writer.write(output), if !output.is_empty() => {
                let Ok(written) = written else { break };
                connection.wrote(written);
                while let Some(stream) = connection.next_drained() {
                    send_parts(&mut connection, stream);
                }
            }
        }
    }
    let farewell = connection.output().len();
    connection.wrote(farewell);
    let held = (connection.open_streams(), connection.queued_memory(), connection.unconsumed());
    assert_eq!(held, (0, 0, 0), "open streams, waiting bytes, bytes that were not consumed");
}

/// Returns the stream and the length of received data.
fn handle(connection: &mut Connection<Slot>, event: Event<'_, Slot>) -> Option<(u32, usize)> {
    let (stream, len, is_end) = match event {
        Event::Request { stream, head, is_end } => {
            let slot = connection.slot(stream).expect("it is open");
            *slot = planned(&head);
            if slot.style == Style::Early {
                answer(connection, stream);
                return None;
            }
            (stream, 0, is_end)
        }
        Event::Data { stream, bytes, is_end } => {
            let slot = connection.slot(stream).expect("it is open");
            let to = slot.received + bytes.len();
            assert_eq!(bytes, body(slot.request_len, slot.received, to), "the request");
            slot.received = to;
            (stream, bytes.len(), is_end)
        }
        Event::Reset { .. } => return None,
    };
    if is_end && connection.slot(stream).is_some_and(|slot| slot.style != Style::Early) {
        answer(connection, stream);
    }
    (len > 0).then_some((stream, len))
}

fn planned(head: &Head) -> Slot {
    let plan = std::str::from_utf8(head.get("x-plan").expect("a plan")).expect("text");
    let numbers: Vec<usize> = plan.split(' ').map(|word| word.parse().expect("valid")).collect();
    let [style, request_len, response_len] = numbers[..] else { panic!("{plan}") };
    let long = head.get("x-long").expect("a long field");
    assert_eq!(long.len(), response_len.min(40_000));
    Slot { style: STYLES[style], request_len, response_len, ..Slot::default() }
}

fn answer(connection: &mut Connection<Slot>, stream: u32) {
    const HEAD: &[(&[u8], &[u8])] = &[(b"x-kind", b"frequent")];
    let Some(slot) = connection.slot(stream) else { return };
    let len = slot.response_len;
    match slot.style {
        Style::Whole => {
            let received = slot.received.to_string();
            let write = |out: &mut Vec<u8>| out.extend_from_slice(&body(len, 0, len));
            let trailers = &[(&b"x-received"[..], received.as_bytes())];
            connection.respond(stream, HEAD, len, write, trailers);
        }
        Style::Head => connection.send_head(stream, 200, HEAD, true),
        _ => {
            connection.send_head(stream, 200, HEAD, false);
            send_parts(connection, stream);
        }
    }
}

/// Sends parts of a response until enough of them wait.
fn send_parts(connection: &mut Connection<Slot>, stream: u32) {
    while !connection.must_wait(stream) {
        let Some(slot) = connection.slot(stream) else { return };
        let from = slot.sent;
        let len = slot.response_len;
        if from == len {
            let received = slot.received.to_string();
            let trailers = [(&b"x-received"[..], received.as_bytes())];
            let has_trailers = slot.style == Style::Parts;
            return connection.send_end(stream, if has_trailers { &trailers } else { &[] });
        }
        slot.sent = len.min(from + 1 + from % 30_000);
        let to = slot.sent;
        connection.send_data(stream, body(len, from, to));
    }
}
