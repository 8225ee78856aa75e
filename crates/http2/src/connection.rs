//! The state of a connection: its limits, flow-control windows and streams, and its shutdown.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::flow::Inflow;
use crate::frame::{self, ErrorCode, kind, setting};
use crate::head::Head;
use crate::hpack::{Decoder, Encoder, Memo};
use crate::keepalive::{Keepalive, Silence};
use crate::pings::PingRules;
use crate::streams::{Stream, StreamMap};

/// Most streams that are remembered because the response ended before the request. The client may
/// still send frames on them.
const ABANDONED_MAX: usize = 1024;

/// Payload of the ping that tells when the client knows that the connection ends.
pub(crate) const GOODBYE: &[u8; 8] = b"goodbye.";

/// Payload of the pings that ask whether the client is still there.
const HELLO: &[u8; 8] = b"hello...";

/// Limits and rules of a connection.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Most open streams of a client.
    pub streams_max: u32,
    /// Most bytes that a client may send on a stream before they are consumed.
    pub stream_window: u32,
    /// The same for all streams of the connection.
    pub connection_window: u32,
    /// Longest list of headers of a request, and longest header block.
    pub headers_max: u32,
    /// Most bytes of responses that wait for the client. While there are more, new requests are
    /// refused.
    pub queued_max: usize,
    /// Shortest time between two pings of a client with open streams; `None` = no limit.
    pub ping_min_time: Option<Duration>,
    /// Silence after which the client is pinged, and how long it may take to react.
    pub keepalive: Option<(Duration, Duration)>,
    /// Header fields that responses often have. They take one byte each from their second use on.
    pub frequent_fields: &'static [(&'static str, &'static str)],
}

/// What a client has done.
#[derive(Debug)]
pub enum Event<'a, T> {
    /// A request begins.
    Request {
        /// Its stream.
        stream: u32,
        /// Its headers. Equal headers are often the same `Arc`.
        head: Arc<Head>,
        /// Whether the request has no body.
        is_end: bool,
    },
    /// A part of a request's body. Report it with [`Connection::consume`] once it is used.
    Data {
        /// Its stream.
        stream: u32,
        /// The bytes; may be empty.
        bytes: &'a [u8],
        /// Whether the request is complete.
        is_end: bool,
    },
    /// The client, or a fault of the client, has ended the stream before its response was sent.
    Reset {
        /// What the caller kept for the stream.
        slot: T,
    },
}

/// The connection has ended because the client broke the protocol. Write the remaining output, which
/// tells the client why, and close the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Closed {
    /// The kind of fault.
    pub code: ErrorCode,
    /// The fault.
    pub reason: &'static str,
}

/// A header block whose last part has not arrived.
#[derive(Debug)]
pub(crate) struct OpenBlock {
    pub(crate) stream: u32,
    pub(crate) is_end: bool,
    pub(crate) depends_on_itself: bool,
    pub(crate) bytes: Vec<u8>,
    /// Bytes of its frames with their headers, so that empty frames count, too.
    pub(crate) received: usize,
}

/// How far a graceful end has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    No,
    /// The client was told, but may have sent requests before it knew.
    Told,
    /// Later requests are ignored.
    Final,
}

/// A connection with a client.
#[derive(Debug)]
pub struct Connection<T> {
    pub(crate) limits: Limits,
    pub(crate) decoder: Decoder,
    pub(crate) memo: Memo<Arc<Head>>,
    pub(crate) open_block: Option<OpenBlock>,
    pub(crate) inflow: Inflow,
    pub(crate) pings: PingRules,
    pub(crate) keepalive: Keepalive,
    pub(crate) ending: Ending,
    pub(crate) closed: Option<Closed>,
    pub(crate) has_preface: bool,
    /// Number of SETTINGS frames that the client has sent.
    pub(crate) settings: u32,
    pub(crate) newest: u32,
    abandoned: VecDeque<u32>,
    pub(crate) streams: StreamMap<T>,
    pub(crate) encoder: Encoder,
    pub(crate) output: Vec<u8>,
    /// How much of `output` was written to the socket.
    pub(crate) written: usize,
    /// Streams that have data to send, in turn.
    pub(crate) ready: VecDeque<u32>,
    /// Streams that have only trailers to send. They need no window.
    pub(crate) ending_streams: VecDeque<u32>,
    /// Bytes in the queues of all streams.
    pub(crate) queued: usize,
    /// Bytes of bodies that have gone to the output.
    pub(crate) sent: u64,
    /// Awaited streams whose queue has become shorter.
    pub(crate) drained: Vec<u32>,
    /// What the client accepts on all streams together.
    pub(crate) window: i64,
    /// What the client accepts on a new stream.
    pub(crate) window_initial: i64,
    /// Whether `window_initial` has changed, so that streams that could not send may now.
    pub(crate) has_new_window: bool,
    pub(crate) payload_max: usize,
}

impl<T: Default> Connection<T> {
    /// Creates the connection of a new socket.
    #[must_use]
    pub fn new(limits: Limits, now: Instant) -> Self {
        let mut output = Vec::new();
        let mut settings = vec![
            (setting::INITIAL_WINDOW_SIZE, limits.stream_window),
            (setting::MAX_HEADER_LIST_SIZE, limits.headers_max),
        ];
        if limits.streams_max < u32::MAX {
            settings.push((setting::MAX_CONCURRENT_STREAMS, limits.streams_max));
        }
        frame::put_settings(&mut output, &settings);
        let growth = limits.connection_window.saturating_sub(frame::WINDOW_DEFAULT);
        if growth > 0 {
            frame::put_number(&mut output, kind::WINDOW_UPDATE, 0, growth);
        }
        Self {
            decoder: Decoder::default(),
            memo: Memo::default(),
            open_block: None,
            inflow: Inflow::new(limits.connection_window.max(frame::WINDOW_DEFAULT)),
            pings: PingRules::new(limits.ping_min_time),
            keepalive: Keepalive::new(limits.keepalive, now),
            ending: Ending::No,
            closed: None,
            has_preface: false,
            settings: 0,
            newest: 0,
            abandoned: VecDeque::new(),
            streams: StreamMap::default(),
            encoder: Encoder::new(limits.frequent_fields),
            output,
            written: 0,
            ready: VecDeque::new(),
            ending_streams: VecDeque::new(),
            queued: 0,
            sent: 0,
            drained: Vec::new(),
            window: i64::from(frame::WINDOW_DEFAULT),
            window_initial: i64::from(frame::WINDOW_DEFAULT),
            has_new_window: false,
            payload_max: frame::PAYLOAD_MAX,
            limits,
        }
    }

    /// What the caller keeps for an open stream.
    pub fn slot(&mut self, stream: u32) -> Option<&mut T> {
        self.streams.get_mut(&stream).map(|stream| &mut stream.slot)
    }

    /// Number of open streams.
    #[must_use]
    pub fn open_streams(&self) -> usize {
        self.streams.len()
    }

    /// Received bytes that the caller has not consumed.
    #[must_use]
    pub fn unconsumed(&self) -> usize {
        self.inflow.held()
    }

    /// Reports that received data were used, so that the client may send more. The end of a stream
    /// does this for all its data.
    pub fn consume(&mut self, stream: u32, len: usize) {
        let Some(known) = self.streams.get_mut(&stream) else { return };
        let len = len.min(known.held);
        known.held -= len;
        let growth = known.inflow.consume(len).filter(|_| !known.is_received);
        if let Some(growth) = growth {
            frame::put_number(&mut self.output, kind::WINDOW_UPDATE, stream, growth);
        }
        self.give_back(len);
    }

    /// Grows the window of the connection by consumed data.
    pub(crate) fn give_back(&mut self, len: usize) {
        if let Some(growth) = self.inflow.consume(len) {
            frame::put_number(&mut self.output, kind::WINDOW_UPDATE, 0, growth);
        }
    }

    pub(crate) fn remove(&mut self, stream: u32) -> Option<Stream<T>> {
        let removed = self.streams.remove(&stream)?;
        self.give_back(removed.held);
        self.queued -= removed.queue.len();
        Some(removed)
    }

    /// Ends a stream at once. Returns what the caller kept for it, if it was open.
    pub fn reset(&mut self, stream: u32, code: ErrorCode) -> Option<T> {
        frame::put_number(&mut self.output, kind::RST_STREAM, stream, code as u32);
        let known = self.remove(stream)?;
        if !known.is_received {
            self.abandon(stream);
        }
        Some(known.slot)
    }

    /// Tells the client to send no further requests. Those that are open continue.
    pub fn shut_down(&mut self) {
        if self.ending == Ending::No {
            self.ending = Ending::Told;
            let last = frame::WINDOW_MAX as u32;
            frame::put_goaway(&mut self.output, last, ErrorCode::NoError, "");
            frame::put_ping(&mut self.output, GOODBYE, 0);
        }
    }

    /// Whether the connection was shut down and all its requests are answered. Write the remaining
    /// output before closing the socket.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.ending == Ending::Final && self.streams.is_empty()
    }

    /// When to call [`Connection::check_silence`], if the client sends nothing before.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        self.keepalive.deadline()
    }

    /// Pings a client that has been silent for too long. Returns false if it is gone.
    pub fn check_silence(&mut self, now: Instant) -> bool {
        match self.keepalive.check(now) {
            Silence::Short => true,
            Silence::Ask => {
                frame::put_ping(&mut self.output, HELLO, 0);
                true
            }
            Silence::Dead => false,
        }
    }

    /// Remembers a stream on which the client may still send, although it has ended.
    pub(crate) fn abandon(&mut self, stream: u32) {
        if self.abandoned.len() >= ABANDONED_MAX {
            self.abandoned.pop_front();
        }
        self.abandoned.push_back(stream);
    }

    pub(crate) fn has_sent(&mut self) {
        self.pings.sent();
    }

    pub(crate) fn is_abandoned(&self, stream: u32) -> bool {
        self.abandoned.contains(&stream)
    }

    pub(crate) fn forget_abandoned(&mut self, stream: u32) -> bool {
        let found = self.abandoned.iter().rposition(|other| *other == stream);
        found.is_some_and(|at| self.abandoned.remove(at).is_some())
    }

    pub(crate) fn close(&mut self, code: ErrorCode, reason: &'static str) -> Closed {
        frame::put_goaway(&mut self.output, self.newest, code, reason);
        *self.closed.insert(Closed { code, reason })
    }
}
