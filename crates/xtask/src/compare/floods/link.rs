//! A connection that keeps calls open. It sends requests that were encoded before, and does not decode the
//! responses. A flood through tonic would need more CPU time than the members that serve it.

use std::collections::{HashMap, VecDeque};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use kelson_api::Message;
use kelson_http2::frame::{self, FrameHeader, HEADER_LEN, PAYLOAD_MAX, flag, kind, setting};
use kelson_http2::hpack::{Decoder, Encoder};

/// The server may send so many bytes ahead, on the connection and on each stream.
const WINDOW: u32 = 1 << 30;
/// A round waits at most so long for the server.
const POLL: Duration = Duration::from_millis(20);
/// A connection counts as broken if the server reads nothing for so long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of bytes that gRPC puts before a message.
pub(super) const PREFIX_LEN: usize = 5;

/// Encodes a request as gRPC sends it.
pub(super) fn encode(request: &impl Message) -> Vec<u8> {
    let mut bytes = vec![0];
    bytes.extend((request.encoded_len() as u32).to_be_bytes());
    bytes.extend(request.encode_to_vec());
    bytes
}

pub(super) enum Event<'a> {
    /// A part of a response has arrived.
    Data(&'a [u8]),
    /// A call has ended, with the message of its status if that is an error.
    End(Option<String>),
}

struct Call<'a> {
    window: i64,
    unsent: &'a [u8],
}

pub(super) struct Link<'a> {
    socket: TcpStream,
    headers: &'static [(&'static str, &'static str)],
    /// Whether a call ends its side of the stream after its request.
    is_unary: bool,
    encoder: Encoder,
    decoder: Decoder,
    calls: HashMap<u32, Call<'a>>,
    /// The streams with unsent bytes, the oldest first.
    waiting: VecDeque<u32>,
    next_stream: u32,
    window: i64,
    window_of_streams: i64,
    /// The received bytes that no update of the window has returned yet.
    received: u32,
    input: Vec<u8>,
    input_len: usize,
    output: Vec<u8>,
}

impl<'a> Link<'a> {
    pub(super) fn open(
        address: SocketAddr,
        path: &'static str,
        is_unary: bool,
    ) -> io::Result<Self> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(POLL))?;
        socket.set_write_timeout(Some(WRITE_TIMEOUT))?;
        let headers = vec![
            (":method", "POST"),
            (":scheme", "http"),
            (":path", path),
            (":authority", "member"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let headers = &*headers.leak();
        let mut output = frame::PREFACE.to_vec();
        frame::put_settings(&mut output, &[(setting::INITIAL_WINDOW_SIZE, WINDOW)]);
        frame::put_number(&mut output, kind::WINDOW_UPDATE, 0, WINDOW - frame::WINDOW_DEFAULT);
        Ok(Link {
            socket,
            headers,
            is_unary,
            encoder: Encoder::new(headers),
            decoder: Decoder::default(),
            calls: HashMap::new(),
            waiting: VecDeque::new(),
            next_stream: 1,
            window: frame::WINDOW_DEFAULT.into(),
            window_of_streams: frame::WINDOW_DEFAULT.into(),
            received: 0,
            input: vec![0; 256 << 10],
            input_len: 0,
            output,
        })
    }

    /// Begins a call with a request from [`encode`].
    pub(super) fn call(&mut self, request: &'a [u8]) {
        let stream = self.next_stream;
        self.next_stream += 2;
        let start = self.output.len();
        frame::put_header(&mut self.output, 0, kind::HEADERS, flag::END_HEADERS, stream);
        self.encoder.begin(&mut self.output);
        for (name, value) in self.headers {
            self.encoder.field(&mut self.output, name.as_bytes(), value.as_bytes());
        }
        frame::set_len(&mut self.output, start);
        self.calls.insert(stream, Call { window: self.window_of_streams, unsent: request });
        if !self.waiting.is_empty() || !self.send(stream) {
            self.waiting.push_back(stream);
        }
    }

    /// Appends what the windows allow of a request. Returns whether nothing is left.
    fn send(&mut self, stream: u32) -> bool {
        let Some(call) = self.calls.get_mut(&stream) else { return true };
        while !call.unsent.is_empty() {
            let room = self.window.min(call.window).clamp(0, PAYLOAD_MAX as i64) as usize;
            if room == 0 {
                return false;
            }
            let (part, rest) = call.unsent.split_at(room.min(call.unsent.len()));
            let flags = if rest.is_empty() && self.is_unary { flag::END_STREAM } else { 0 };
            frame::put_header(&mut self.output, part.len(), kind::DATA, flags, stream);
            self.output.extend_from_slice(part);
            call.unsent = rest;
            call.window -= part.len() as i64;
            self.window -= part.len() as i64;
        }
        true
    }

    /// Writes what it can, reads once, and passes the events with their streams to `each`.
    pub(super) fn round(&mut self, mut each: impl FnMut(u32, Event)) -> io::Result<()> {
        let mut waiting = std::mem::take(&mut self.waiting);
        waiting.retain(|stream| self.window <= 0 || !self.send(*stream));
        self.waiting = waiting;
        self.socket.write_all(&self.output)?;
        self.output.clear();
        self.input_len += match self.socket.read(&mut self.input[self.input_len..]) {
            Ok(0) => return Err(io::Error::other("the member has closed the connection")),
            Err(error)
                if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
            {
                0
            }
            result => result?,
        };
        let mut input = std::mem::take(&mut self.input);
        let mut rest = &input[..self.input_len];
        while let Some(header) = FrameHeader::read(rest)
            && let Some((frame, next)) = rest.split_at_checked(HEADER_LEN + header.len)
        {
            if let Some(event) = self.receive(header, &frame[HEADER_LEN..])? {
                each(header.stream, event);
            }
            rest = next;
        }
        let kept = rest.len();
        input.copy_within(self.input_len - kept..self.input_len, 0);
        (self.input, self.input_len) = (input, kept);
        Ok(())
    }

    /// Handles a frame. Neither server pads its frames or continues a header block.
    fn receive<'b>(
        &mut self,
        header: FrameHeader,
        payload: &'b [u8],
    ) -> io::Result<Option<Event<'b>>> {
        let malformed = || io::Error::other(format!("a malformed frame of type {}", header.kind));
        match header.kind {
            kind::DATA => {
                self.received += payload.len() as u32;
                if self.received > WINDOW / 2 {
                    let received = std::mem::take(&mut self.received);
                    frame::put_number(&mut self.output, kind::WINDOW_UPDATE, 0, received);
                }
                return Ok(Some(Event::Data(payload)));
            }
            kind::HEADERS => {
                let mut is_ok = false;
                let mut message = String::new();
                let decoded = self.decoder.decode(payload, |field| match &field.name[..] {
                    b"grpc-status" => is_ok = field.value == "0",
                    b"grpc-message" => {
                        message = String::from_utf8_lossy(&field.value).replace("%20", " ")
                    }
                    _ => {}
                });
                decoded.map_err(|_| malformed())?;
                if header.has(flag::END_STREAM) && self.calls.remove(&header.stream).is_some() {
                    return Ok(Some(Event::End((!is_ok).then_some(message))));
                }
            }
            kind::RST_STREAM if self.calls.remove(&header.stream).is_some() => {
                return Ok(Some(Event::End(Some("the call was reset".to_owned()))));
            }
            kind::SETTINGS if !header.has(flag::ACK) => {
                let mut settings = frame::settings(payload);
                if let Some((_, size)) = settings.find(|it| it.0 == setting::INITIAL_WINDOW_SIZE) {
                    let growth = i64::from(size) - self.window_of_streams;
                    self.calls.values_mut().for_each(|call| call.window += growth);
                    self.window_of_streams = size.into();
                }
                frame::put_header(&mut self.output, 0, kind::SETTINGS, flag::ACK, 0);
            }
            kind::PING if !header.has(flag::ACK) => {
                frame::put_ping(
                    &mut self.output,
                    payload.first_chunk().ok_or_else(malformed)?,
                    flag::ACK,
                );
            }
            kind::WINDOW_UPDATE => {
                let growth =
                    i64::from(u32::from_be_bytes(*payload.first_chunk().ok_or_else(malformed)?));
                if header.stream == 0 {
                    self.window += growth;
                } else if let Some(call) = self.calls.get_mut(&header.stream) {
                    call.window += growth;
                }
            }
            kind::GOAWAY => return Err(io::Error::other("the member has ended the connection")),
            _ => {}
        }
        Ok(None)
    }
}
