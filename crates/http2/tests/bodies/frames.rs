//! Arbitrary bytes from a client. The server must not panic, hold more than its limits allow, or
//! write a frame that is not valid.

use std::collections::HashSet;
use std::time::Instant;

use kelson_http2::frame::{
    FrameHeader, HEADER_LEN, PAYLOAD_MAX, PREFACE, flag, kind, put_settings,
};
use kelson_http2::hpack::Decoder;
use kelson_http2::{Connection, ErrorCode, Event, Limits};

const STREAMS_MAX: usize = 20;
const WINDOW: usize = 65_535;
const QUEUED_MAX: usize = 100_000;
const RESPONSE_MAX: usize = 50_000;
const HEAD: &[(&[u8], &[u8])] = &[(b"content-type", b"a"), (b"x", b"frequent")];

/// Returns the number of requests that the bytes contain. The first byte tells whether a valid
/// beginning stands before the others, and how they are cut.
pub(crate) fn frames(input: &[u8]) -> usize {
    let Some((&how, bytes)) = input.split_first() else { return 0 };
    let limits = Limits {
        streams_max: STREAMS_MAX as u32,
        stream_window: WINDOW as u32 / 2,
        connection_window: WINDOW as u32,
        headers_max: 20_000,
        queued_max: QUEUED_MAX,
        ping_min_time: None,
        keepalive: None,
        frequent_fields: &[("x", "frequent")],
    };
    let mut sent = Vec::new();
    if how % 8 > 0 {
        sent.extend_from_slice(PREFACE);
        put_settings(&mut sent, &[]);
    }
    sent.extend_from_slice(bytes);
    let now = Instant::now();
    let mut connection = Connection::<()>::new(limits, now);
    let mut rest = Vec::new();
    let mut output = Output::default();
    let mut requests = 0;
    for chunk in sent.chunks(1 << (how / 16)) {
        rest.extend_from_slice(chunk);
        let mut left = &rest[..];
        let result = loop {
            match connection.receive(&mut left, now) {
                Ok(Some(event)) => requests += answer(&mut connection, event),
                Ok(None) => break Ok(()),
                Err(closed) => break Err(closed),
            }
        };
        rest.drain(..rest.len() - left.len());
        output.check(&mut connection);
        if let Err(closed) = result {
            assert_eq!(output.farewell, Some(closed.code as u32), "{}", closed.reason);
            return requests;
        }
        assert!(rest.len() < HEADER_LEN + PAYLOAD_MAX, "a complete frame is left");
        assert!(connection.open_streams() <= STREAMS_MAX);
        assert!(connection.unconsumed() <= WINDOW);
        assert!(connection.queued() <= QUEUED_MAX + STREAMS_MAX * RESPONSE_MAX);
        assert!(connection.queued_memory() >= connection.queued());
    }
    requests
}

/// Treats each stream in a way of its own. Returns the number of new requests.
fn answer(connection: &mut Connection<()>, event: Event<'_, ()>) -> usize {
    match event {
        Event::Request { stream, is_end, head } => {
            let _answered_by_the_caller = head.to_request();
            match stream / 2 % 6 {
                0 => whole(connection, stream, 100),
                1 => whole(connection, stream, RESPONSE_MAX),
                2 => {
                    connection.send_head(stream, 200, HEAD, false);
                    connection.send_data(stream, vec![0; 1000].into());
                    if is_end {
                        connection.send_end(stream, &[]);
                    }
                }
                3 => connection.send_head(stream, 404, HEAD, true),
                4 => drop(connection.reset(stream, ErrorCode::Cancel)),
                _ => {}
            }
            1
        }
        Event::Data { stream, bytes, is_end } => {
            if stream % 4 == 1 {
                connection.consume(stream, bytes.len());
            }
            match stream / 2 % 6 {
                2 if is_end => connection.send_end(stream, HEAD),
                5 if is_end => whole(connection, stream, 1000),
                _ => {}
            }
            0
        }
        Event::Reset { slot: () } => 0,
    }
}

fn whole(connection: &mut Connection<()>, stream: u32, len: usize) {
    connection.respond(stream, HEAD, len, |out| out.resize(out.len() + len, 7), HEAD);
}

/// What the server has written.
#[derive(Default)]
struct Output {
    decoder: Decoder,
    begun: HashSet<u32>,
    ended: HashSet<u32>,
    /// A header block whose end is missing, with its stream.
    block: Option<(u32, Vec<u8>)>,
    /// The code of the last GOAWAY.
    farewell: Option<u32>,
}

impl Output {
    /// Takes the output of the connection, and checks that a client understands it.
    fn check(&mut self, connection: &mut Connection<()>) {
        loop {
            let output = connection.output().to_vec();
            let mut left = &output[..];
            while let Some(header) = FrameHeader::read(left) {
                let (frame, after) = left.split_at(HEADER_LEN + header.len);
                self.frame(header, &frame[HEADER_LEN..]);
                left = after;
            }
            assert_eq!(left, b"", "a frame is cut");
            connection.wrote(output.len());
            if output.is_empty() {
                return;
            }
        }
    }

    fn frame(&mut self, header: FrameHeader, payload: &[u8]) {
        let FrameHeader { len, kind, stream, .. } = header;
        assert!(len <= PAYLOAD_MAX, "{header:?}");
        assert_eq!(self.block.is_some(), kind == kind::CONTINUATION, "{header:?}");
        let is_of_stream = matches!(kind, kind::DATA | kind::HEADERS | kind::CONTINUATION);
        if is_of_stream {
            assert!(stream % 2 == 1 && !self.ended.contains(&stream), "{header:?}");
            let is_valid = match kind {
                // The second headers are the trailers.
                kind::HEADERS => !self.begun.contains(&stream) || header.has(flag::END_STREAM),
                kind::DATA => self.begun.contains(&stream),
                _ => true,
            };
            assert!(is_valid, "{header:?}");
        }
        match kind {
            kind::HEADERS | kind::CONTINUATION => {
                let (begun, mut block) = self.block.take().unwrap_or((stream, Vec::new()));
                assert_eq!(begun, stream);
                block.extend_from_slice(payload);
                if header.has(flag::END_HEADERS) {
                    self.decoder.decode(&block, |_| {}).expect("a valid block");
                    self.begun.insert(stream);
                } else {
                    self.block = Some((stream, block));
                }
            }
            kind::RST_STREAM => assert_eq!(len, 4),
            kind::WINDOW_UPDATE => assert!(len == 4 && payload != [0; 4]),
            kind::SETTINGS => assert!(stream == 0 && len % 6 == 0),
            kind::PING => assert!(stream == 0 && len == 8),
            kind::GOAWAY => {
                let code = payload[4..8].try_into().expect("four bytes");
                self.farewell = Some(u32::from_be_bytes(code));
            }
            _ => assert_eq!(kind, kind::DATA),
        }
        let ends = is_of_stream && kind != kind::CONTINUATION && header.has(flag::END_STREAM);
        if ends || kind == kind::RST_STREAM {
            self.ended.insert(stream);
        }
    }
}
