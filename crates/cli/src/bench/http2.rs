//! The client side of an HTTP/2 connection for gRPC, without I/O. The state machine consumes the
//! bytes that the server sent, and appends the bytes to send to a buffer. It has one slot, called a
//! lane, for each concurrent RPC, and reuses a lane for the next RPC.

use kelson_api::Message;
use kelson_http2::frame::{self, FrameHeader, HEADER_LEN, PAYLOAD_MAX, flag, kind, setting};
use kelson_http2::hpack::{Decoder, Encoder};

use super::message::{self, PREFIX_LEN, put_message};
use super::refusal::{Refusal, Trailers};

/// How much the server may send ahead, on the connection and on each stream. It is so large that a
/// server never waits for this client.
const WINDOW: u32 = 64 << 20;

/// Largest stream id. After it, a new connection is needed.
const STREAM_MAX: u32 = (1 << 31) - 1;

/// The headers that calls have, with all paths. They are the same for all connections to an endpoint.
pub(super) type Headers = &'static [(&'static str, &'static str)];

/// What the server has sent.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The connection is ready for calls.
    Ready,
    /// More of a response has come, see [`Http2::message`].
    Data(usize),
    /// A call has ended: well, or with this error.
    End(usize, Result<(), Refusal>),
}

/// The call of a lane.
#[derive(Default)]
struct Stream {
    /// 0 if there is no call.
    id: u32,
    /// How many bytes the server still accepts.
    window: i64,
    /// What did not fit into the windows.
    unsent: Vec<u8>,
    /// Whether the request ends with what is in `unsent`.
    is_last: bool,
    received: u32,
    response: Vec<u8>,
    /// How much of `response` has been read.
    read: usize,
}

/// A connection.
pub(super) struct Http2 {
    headers: Headers,
    encoder: Encoder,
    decoder: Decoder,
    /// Encoded headers by path. They are valid until another path enters the server's table.
    heads: Vec<(&'static str, Vec<u8>)>,
    known_paths: Vec<&'static str>,
    lanes: Vec<Stream>,
    /// Finds the lane of a stream: the slot is half the id, modulo the length.
    lane_indexes: Vec<usize>,
    next_id: u32,
    window: i64,
    window_of_streams: i64,
    received: u32,
    /// Whether a request may wait for a window.
    is_waiting: bool,
    /// The beginning of a header block, with the flags of its first frame.
    block: Option<(u8, Vec<u8>)>,
    is_ready: bool,
    /// Whether the server accepts no more calls here.
    pub(super) is_closing: bool,
    /// How many calls at a time the server allows.
    pub(super) calls_max: usize,
}

impl Http2 {
    /// Creates a connection, and appends what a client sends first.
    pub(super) fn new(headers: Headers, lanes: usize, out: &mut Vec<u8>) -> Http2 {
        out.extend_from_slice(frame::PREFACE);
        let settings = [(setting::ENABLE_PUSH, 0), (setting::INITIAL_WINDOW_SIZE, WINDOW)];
        frame::put_settings(out, &settings);
        frame::put_number(out, kind::WINDOW_UPDATE, 0, WINDOW - frame::WINDOW_DEFAULT);
        Http2 {
            headers,
            encoder: Encoder::new(headers),
            decoder: Decoder::default(),
            heads: Vec::new(),
            known_paths: Vec::new(),
            lanes: std::iter::repeat_with(Stream::default).take(lanes).collect(),
            lane_indexes: vec![0; (2 * lanes).next_power_of_two()],
            next_id: 1,
            window: frame::WINDOW_DEFAULT.into(),
            window_of_streams: frame::WINDOW_DEFAULT.into(),
            received: 0,
            is_waiting: false,
            block: None,
            is_ready: false,
            is_closing: false,
            calls_max: usize::MAX,
        }
    }

    /// Whether the lane has a call.
    pub(super) fn is_open(&self, lane: usize) -> bool {
        self.lanes[lane].id != 0
    }

    /// Begins a call.
    pub(super) fn open(&mut self, lane: usize, path: &'static str, out: &mut Vec<u8>) {
        self.open_with(lane, path, [], out);
    }

    /// Begins a call that has more headers.
    pub(super) fn open_with<'a>(
        &mut self,
        lane: usize,
        path: &'static str,
        more: impl IntoIterator<Item = (&'a str, &'a str)>,
        out: &mut Vec<u8>,
    ) {
        let id = self.next_free_id();
        let slot = self.slot(id);
        self.lane_indexes[slot] = lane;
        let stream = &mut self.lanes[lane];
        stream.id = id;
        stream.window = self.window_of_streams;
        stream.received = 0;
        stream.read = 0;
        stream.is_last = false;
        stream.unsent.clear();
        stream.response.clear();
        let start = out.len();
        frame::put_header(out, 0, kind::HEADERS, flag::END_HEADERS, id);
        match self.heads.iter().find(|(known, _)| *known == path) {
            Some((_, head)) => out.extend_from_slice(head),
            None => self.encode_head(path, out),
        }
        for (name, value) in more {
            self.encoder.field(out, name.as_bytes(), value.as_bytes());
        }
        frame::set_len(out, start);
    }

    /// A long call, such as a watch, may still have the place of the next id. That id is left out.
    fn next_free_id(&mut self) -> u32 {
        loop {
            let id = self.next_id;
            self.next_id += 2;
            self.is_closing |= self.next_id > STREAM_MAX - 2 * self.lane_indexes.len() as u32;
            let other = self.lanes[self.lane_indexes[self.slot(id)]].id;
            if other == 0 || self.slot(other) != self.slot(id) {
                return id;
            }
        }
    }

    fn slot(&self, id: u32) -> usize {
        id as usize / 2 % self.lane_indexes.len()
    }

    fn lane(&self, id: u32) -> Option<usize> {
        let lane = self.lane_indexes[self.slot(id)];
        (id != 0 && self.lanes[lane].id == id).then_some(lane)
    }

    fn encode_head(&mut self, path: &'static str, out: &mut Vec<u8>) {
        let start = out.len();
        self.encoder.begin(out);
        for (name, value) in
            self.headers.iter().filter(|(name, value)| *name != ":path" || *value == path)
        {
            self.encoder.field(out, name.as_bytes(), value.as_bytes());
        }
        // The first block with a path adds it to the server's table, and so moves the other entries.
        if self.known_paths.contains(&path) {
            self.heads.push((path, out[start..].to_vec()));
        } else {
            self.known_paths.push(path);
            self.heads.clear();
        }
    }

    /// Sends a message of a call. `is_last` ends the request.
    pub(super) fn send(
        &mut self,
        lane: usize,
        message: &impl Message,
        is_last: bool,
        out: &mut Vec<u8>,
    ) {
        let stream = &mut self.lanes[lane];
        let len = message.encoded_len() + PREFIX_LEN;
        let fits = len <= PAYLOAD_MAX && len as i64 <= self.window.min(stream.window);
        if !fits || !stream.unsent.is_empty() {
            put_message(&mut stream.unsent, message);
            stream.is_last = is_last;
            self.is_waiting = true;
            return self.send_more(lane, out);
        }
        let flags = if is_last { flag::END_STREAM } else { 0 };
        frame::put_header(out, len, kind::DATA, flags, stream.id);
        put_message(out, message);
        stream.window -= len as i64;
        self.window -= len as i64;
    }

    /// Sends what the windows allow of a waiting request.
    fn send_more(&mut self, lane: usize, out: &mut Vec<u8>) {
        let stream = &mut self.lanes[lane];
        let mut sent = 0;
        while stream.id != 0 && sent < stream.unsent.len() {
            let open = self.window.min(stream.window).clamp(0, PAYLOAD_MAX as i64) as usize;
            let part = open.min(stream.unsent.len() - sent);
            if part == 0 {
                break;
            }
            let is_last = stream.is_last && sent + part == stream.unsent.len();
            let flags = if is_last { flag::END_STREAM } else { 0 };
            frame::put_header(out, part, kind::DATA, flags, stream.id);
            out.extend_from_slice(&stream.unsent[sent..sent + part]);
            sent += part;
            stream.window -= part as i64;
            self.window -= part as i64;
        }
        stream.unsent.drain(..sent);
    }

    /// The next complete message of a response.
    ///
    /// # Errors
    /// The message is compressed, which no client has asked for.
    pub(super) fn message(&mut self, lane: usize) -> Result<Option<&[u8]>, String> {
        let stream = &mut self.lanes[lane];
        let rest = &stream.response[stream.read..];
        let end = match rest {
            [0, a, b, c, d, ..] => PREFIX_LEN + u32::from_be_bytes([*a, *b, *c, *d]) as usize,
            [_, _, _, _, _, ..] => return Err("a compressed response".to_owned()),
            _ => usize::MAX,
        };
        if end > rest.len() {
            stream.response.drain(..stream.read);
            stream.read = 0;
            return Ok(None);
        }
        let start = stream.read + PREFIX_LEN;
        stream.read += end;
        Ok(Some(&stream.response[start..stream.read]))
    }

    /// Removes the items of a repeated field from the response that is arriving.
    pub(super) fn take_items(&mut self, lane: usize, field: u32, each: impl FnMut(&[u8])) {
        message::take_items(&mut self.lanes[lane].response, field, each);
    }

    /// Handles frames up to the next event. Removes them from `input`, and returns `None` when it
    /// has no complete frame any more.
    ///
    /// # Errors
    /// Why the connection cannot continue.
    pub(super) fn receive(
        &mut self,
        input: &mut &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Event>, String> {
        while let Some(header) = FrameHeader::read(input) {
            let Some((frame, rest)) = input.split_at_checked(HEADER_LEN + header.len) else {
                break;
            };
            *input = rest;
            let payload = &frame[HEADER_LEN..];
            if let Some(event) = self.frame(header, payload, out)? {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    fn frame(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Event>, String> {
        let malformed = || format!("a malformed frame of type {}", header.kind);
        let number = || payload.first_chunk().map(|bytes| u32::from_be_bytes(*bytes));
        match header.kind {
            kind::DATA => {
                let content = header.unpadded(payload).ok_or_else(malformed)?;
                return Ok(self.data(header, content, out));
            }
            kind::HEADERS | kind::CONTINUATION => return self.block(header, payload),
            kind::SETTINGS if !header.has(flag::ACK) => {
                self.settings(payload, out)?;
                frame::put_header(out, 0, kind::SETTINGS, flag::ACK, 0);
                if !std::mem::replace(&mut self.is_ready, true) {
                    return Ok(Some(Event::Ready));
                }
            }
            kind::PING if !header.has(flag::ACK) => {
                let payload = payload.first_chunk().ok_or_else(malformed)?;
                frame::put_ping(out, payload, flag::ACK);
            }
            kind::WINDOW_UPDATE => {
                let growth = i64::from(number().ok_or_else(malformed)?);
                if header.stream == 0 {
                    self.window += growth;
                    if self.is_waiting {
                        (0..self.lanes.len()).for_each(|lane| self.send_more(lane, out));
                        self.is_waiting = self.lanes.iter().any(|lane| !lane.unsent.is_empty());
                    }
                } else if let Some(lane) = self.lane(header.stream) {
                    self.lanes[lane].window += growth;
                    self.send_more(lane, out);
                }
            }
            kind::RST_STREAM => {
                let code = number().ok_or_else(malformed)?;
                let reset = Refusal::broken(format!("the call was reset ({code})"));
                return Ok(self.end(header.stream, Err(reset)));
            }
            kind::GOAWAY => {
                let code = payload.get(4..8).ok_or_else(malformed)?;
                if code != [0; 4] {
                    let reason = String::from_utf8_lossy(&payload[8..]);
                    return Err(format!("the server ended the connection: {reason}"));
                }
                self.is_closing = true;
            }
            _ => {}
        }
        Ok(None)
    }

    fn settings(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<(), String> {
        for (name, value) in frame::settings(payload) {
            match name {
                setting::HEADER_TABLE_SIZE => {
                    self.encoder.set_table_size(value);
                    self.heads.clear();
                }
                setting::MAX_CONCURRENT_STREAMS => self.calls_max = value as usize,
                setting::INITIAL_WINDOW_SIZE => {
                    let growth = i64::from(value) - self.window_of_streams;
                    self.window_of_streams += growth;
                    for lane in 0..self.lanes.len() {
                        self.lanes[lane].window += growth;
                        self.send_more(lane, out);
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn data(&mut self, header: FrameHeader, content: &[u8], out: &mut Vec<u8>) -> Option<Event> {
        let mut give_back = |received: &mut u32, stream| {
            *received += header.len as u32;
            if *received > WINDOW / 2 {
                frame::put_number(out, kind::WINDOW_UPDATE, stream, std::mem::take(received));
            }
        };
        give_back(&mut self.received, 0);
        let lane = self.lane(header.stream)?;
        let stream = &mut self.lanes[lane];
        stream.response.extend_from_slice(content);
        if header.has(flag::END_STREAM) {
            return self.end(header.stream, Err(Refusal::broken("the response has no status")));
        }
        give_back(&mut stream.received, header.stream);
        Some(Event::Data(lane))
    }

    fn block(&mut self, header: FrameHeader, payload: &[u8]) -> Result<Option<Event>, String> {
        let malformed = || "a malformed header block".to_owned();
        let mut part = payload;
        if header.kind == kind::HEADERS {
            part = header.unpadded(payload).ok_or_else(malformed)?;
            if header.has(flag::PRIORITY) {
                part = part.get(5..).ok_or_else(malformed)?;
            }
        }
        let before = self.block.take();
        let flags = before.as_ref().map_or(header.flags, |(flags, _)| *flags);
        let is_complete = header.has(flag::END_HEADERS);
        let mut whole = before.map(|(_, whole)| whole).unwrap_or_default();
        if !is_complete || !whole.is_empty() {
            whole.extend_from_slice(part);
            part = &whole;
        }
        if !is_complete {
            self.block = Some((flags, whole));
            return Ok(None);
        }
        let mut status = Trailers::default();
        self.decoder.decode(part, |field| status.take(field)).map_err(|_| malformed())?;
        let is_end = flags & flag::END_STREAM != 0;
        Ok(if is_end { self.end(header.stream, status.result()) } else { None })
    }

    fn end(&mut self, id: u32, result: Result<(), Refusal>) -> Option<Event> {
        let lane = self.lane(id)?;
        self.lanes[lane].id = 0;
        self.lanes[lane].unsent.clear();
        Some(Event::End(lane, result))
    }
}

#[cfg(test)]
mod tests {
    use kelson_api::etcdserverpb::{PutRequest, ResponseHeader};

    use super::*;

    const HEADERS: Headers = &[(":method", "POST"), (":path", "/a"), (":path", "/b"), ("te", "x")];

    /// A connection whose server has sent its settings.
    fn ready(settings: &[(u16, u32)]) -> (Http2, Vec<u8>) {
        let mut out = Vec::new();
        let mut http2 = Http2::new(HEADERS, 2, &mut out);
        let mut input = Vec::new();
        frame::put_settings(&mut input, settings);
        assert_eq!(http2.receive(&mut &input[..], &mut out), Ok(Some(Event::Ready)));
        out.clear();
        (http2, out)
    }

    /// The frames that were sent: type, flags, stream and length.
    fn frames(mut out: &[u8]) -> Vec<(u8, u8, u32, usize)> {
        let mut found = Vec::new();
        while let Some(header) = FrameHeader::read(out) {
            found.push((header.kind, header.flags, header.stream, header.len));
            out = &out[HEADER_LEN + header.len..];
        }
        found
    }

    fn trailers(stream: u32, status: &str, message: &str) -> Vec<u8> {
        let mut out = Vec::new();
        let flags = flag::END_HEADERS | flag::END_STREAM;
        frame::put_header(&mut out, 0, kind::HEADERS, flags, stream);
        let mut encoder = Encoder::new(&[]);
        encoder.field(&mut out, b"grpc-status", status.as_bytes());
        encoder.field(&mut out, b"grpc-message", message.as_bytes());
        frame::set_len(&mut out, 0);
        out
    }

    #[test]
    fn headers_are_right_while_paths_enter_the_table() {
        let (mut http2, mut out) = ready(&[]);
        let mut decoder = Decoder::default();
        for path in ["/a", "/a", "/b", "/a", "/b", "/b", "/a", "/a"] {
            out.clear();
            http2.open(0, path, &mut out);
            let mut read = Vec::new();
            let block = &out[HEADER_LEN..];
            decoder.decode(block, |field| read.push(field.value.clone())).expect("valid");
            assert_eq!(read, ["POST", path, "x"]);
            http2.lanes[0].id = 0;
        }
        assert_eq!(out.len(), HEADER_LEN + 3, "all of them are in the table");
    }

    #[test]
    fn a_call_has_its_response_and_its_status() {
        let (mut http2, mut out) = ready(&[]);
        for (stream, lane) in [(1, 0), (3, 1)] {
            http2.open(lane, "/a", &mut out);
            assert_eq!(http2.lane(stream), Some(lane));
        }
        let mut input = Vec::new();
        let answer = ResponseHeader { revision: 7, ..ResponseHeader::default() };
        frame::put_header(&mut input, 2 * (PREFIX_LEN + answer.encoded_len()), kind::DATA, 0, 3);
        put_message(&mut input, &answer);
        put_message(&mut input, &answer);
        input.extend(trailers(1, "14", "etcdserver:%20no leader 5%"));
        input.extend(trailers(3, "0", ""));
        let mut rest = &input[..];
        let mut next = |http2: &mut Http2| http2.receive(&mut rest, &mut Vec::new());
        assert_eq!(next(&mut http2), Ok(Some(Event::Data(1))));
        for _ in 0..2 {
            let message = http2.message(1).expect("not compressed").expect("complete");
            assert_eq!(ResponseHeader::decode(message).expect("valid"), answer);
        }
        assert_eq!(http2.message(1), Ok(None));
        let refused = Err(Refusal::broken("etcdserver: no leader 5%"));
        assert_eq!(next(&mut http2), Ok(Some(Event::End(0, refused))));
        assert_eq!(next(&mut http2), Ok(Some(Event::End(1, Ok(())))));
        assert_eq!(next(&mut http2), Ok(None));
    }

    #[test]
    fn a_large_request_waits_for_the_windows() {
        let (mut http2, mut out) = ready(&[(setting::INITIAL_WINDOW_SIZE, 20_000)]);
        http2.open(0, "/a", &mut out);
        out.clear();
        let request = PutRequest { value: vec![1; 70_000].into(), ..PutRequest::default() };
        let len = request.encoded_len() + PREFIX_LEN;
        http2.send(0, &request, true, &mut out);
        assert_eq!(frames(&out), [(0, 0, 1, 16_384), (0, 0, 1, 3616)]);
        for (stream, growth) in [(1, 100_000), (0, 100_000)] {
            let mut input = Vec::new();
            frame::put_number(&mut input, kind::WINDOW_UPDATE, stream, growth);
            assert_eq!(http2.receive(&mut &input[..], &mut out), Ok(None));
        }
        let sent = frames(&out);
        assert_eq!(sent.iter().map(|frame| frame.3).sum::<usize>(), len);
        assert!(sent.iter().all(|frame| frame.3 <= PAYLOAD_MAX));
        assert_eq!(sent.iter().filter(|frame| frame.1 == flag::END_STREAM).count(), 1);
    }

    #[test]
    fn a_long_call_keeps_its_lane() {
        let (mut http2, mut out) = ready(&[]);
        http2.open(1, "/b", &mut out);
        for _ in 0..100 {
            http2.open(0, "/a", &mut out);
            assert_eq!(http2.lane(1), Some(1));
            let id = http2.lanes[0].id;
            assert_eq!(http2.end(id, Ok(())), Some(Event::End(0, Ok(()))));
        }
    }
}
