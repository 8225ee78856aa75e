//! Handles the frames that a client sends, and updates the state of the connection.

use std::sync::Arc;
use std::time::Instant;

use crate::connection::{Closed, Connection, Ending, Event, GOODBYE, OpenBlock};
use crate::flow::Inflow;
use crate::frame::{self, ErrorCode, FrameHeader, HEADER_LEN, PREFACE, flag, kind, setting};
use crate::head::{Head, HeadBuilder, HeadFault};
use crate::streams::Stream;

/// Most bytes of headers and control frames that wait for a client that goes on sending.
const UNREAD_MAX: usize = 4 * 1024 * 1024;

/// Most SETTINGS frames of a client, which needs a few. Each can let all streams send again.
const SETTINGS_MAX: u32 = 10_000;

/// What is wrong with a frame.
enum Fault {
    Connection(ErrorCode, &'static str),
    Stream(u32, ErrorCode),
}

impl<T: Default> Connection<T> {
    /// Handles received bytes up to the next event, and removes them from `input`. `None` means
    /// that more bytes are needed: keep those that are left, and add to them.
    ///
    /// # Errors
    /// `Closed`: the connection must end.
    pub fn receive<'a>(
        &mut self,
        input: &mut &'a [u8],
        now: Instant,
    ) -> Result<Option<Event<'a, T>>, Closed> {
        if let Some(closed) = self.closed {
            return Err(closed);
        }
        if !self.has_preface {
            let len = input.len().min(PREFACE.len());
            if input[..len] != PREFACE[..len] {
                return Err(self.close(ErrorCode::ProtocolError, "this is not HTTP/2"));
            }
            let Some(rest) = input.strip_prefix(PREFACE) else { return Ok(None) };
            *input = rest;
            self.has_preface = true;
        }
        while let Some(header) = FrameHeader::read(input) {
            if header.len > frame::PAYLOAD_MAX {
                return Err(self.close(ErrorCode::FrameSizeError, "a frame is too long"));
            }
            if self.output.len() - self.written > UNREAD_MAX {
                let reason = "the client sends but does not read";
                return Err(self.close(ErrorCode::EnhanceYourCalm, reason));
            }
            let end = HEADER_LEN + header.len;
            let Some(payload) = input.get(HEADER_LEN..end) else { return Ok(None) };
            *input = &input[end..];
            self.keepalive.heard(now);
            match self.frame(header, payload, now) {
                Ok(None) => {}
                Ok(event) => return Ok(event),
                Err(Fault::Connection(code, reason)) => return Err(self.close(code, reason)),
                Err(Fault::Stream(stream, code)) => {
                    if let Some(slot) = self.reset(stream, code) {
                        return Ok(Some(Event::Reset { slot }));
                    }
                }
            }
        }
        Ok(None)
    }

    fn frame<'a>(
        &mut self,
        header: FrameHeader,
        payload: &'a [u8],
        now: Instant,
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if self.open_block.is_some() && header.kind != kind::CONTINUATION {
            return protocol_error("a header block is not complete");
        }
        if self.settings == 0 && header.kind != kind::SETTINGS {
            return protocol_error("the first frame is not SETTINGS");
        }
        match header.kind {
            kind::DATA => self.data(header, payload),
            kind::HEADERS => self.headers(header, payload),
            kind::PRIORITY => priority(header, payload),
            kind::RST_STREAM => self.rst_stream(header, payload),
            kind::SETTINGS => self.settings(header, payload),
            kind::PUSH_PROMISE => protocol_error("a client may not push"),
            kind::PING => self.ping(header, payload, now),
            kind::GOAWAY if header.stream != 0 => protocol_error("GOAWAY on a stream"),
            kind::WINDOW_UPDATE => self.window_update(header, payload),
            kind::CONTINUATION => self.continuation(header, payload),
            // A client that says goodbye closes the connection itself.
            _ => Ok(None),
        }
    }

    /// Whether a stream was never used. Most frames are not allowed on it.
    fn is_idle(&self, stream: u32) -> bool {
        stream.is_multiple_of(2) || stream > self.newest
    }

    fn data<'a>(
        &mut self,
        header: FrameHeader,
        payload: &'a [u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        let id = header.stream;
        if self.is_idle(id) {
            return protocol_error("DATA on a stream that is not open");
        }
        let Some(bytes) = header.unpadded(payload) else {
            return protocol_error("the padding is longer than its frame");
        };
        if !self.inflow.receive(payload.len()) {
            let reason = "more data than the connection's window allows";
            return Err(Fault::Connection(ErrorCode::FlowControlError, reason));
        }
        let is_end = header.has(flag::END_STREAM);
        let Some(stream) = self.streams.get_mut(&id) else {
            self.give_back(payload.len());
            let is_known = self.is_abandoned(id);
            if is_end {
                self.forget_abandoned(id);
            }
            return if is_known {
                Ok(None)
            } else {
                Err(Fault::Stream(id, ErrorCode::StreamClosed))
            };
        };
        stream.held += payload.len();
        let fault = if stream.is_received {
            Some(ErrorCode::StreamClosed)
        } else if !stream.inflow.receive(payload.len()) {
            Some(ErrorCode::FlowControlError)
        } else if !stream.count_body(bytes.len(), is_end) {
            Some(ErrorCode::ProtocolError)
        } else {
            None
        };
        stream.is_received |= is_end;
        if let Some(code) = fault {
            return Err(Fault::Stream(id, code));
        }
        if bytes.len() < payload.len() {
            self.consume(id, payload.len() - bytes.len());
        }
        Ok(Some(Event::Data { stream: id, bytes, is_end }))
    }

    fn headers<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if header.stream.is_multiple_of(2) {
            return protocol_error("HEADERS on a stream that a client cannot open");
        }
        let Some(mut block) = header.unpadded(payload) else {
            return protocol_error("the padding is longer than its frame");
        };
        let mut depends_on_itself = false;
        if header.has(flag::PRIORITY) {
            let Some((priority, rest)) = block.split_first_chunk::<5>() else {
                return Err(Fault::Connection(ErrorCode::FrameSizeError, "HEADERS is too short"));
            };
            depends_on_itself = dependency(priority) == header.stream;
            block = rest;
        }
        let is_end = header.has(flag::END_STREAM);
        if header.has(flag::END_HEADERS) {
            return self.header_block(header.stream, is_end, depends_on_itself, block);
        }
        self.open_block = Some(OpenBlock {
            stream: header.stream,
            is_end,
            depends_on_itself,
            bytes: block.to_vec(),
            received: HEADER_LEN + block.len(),
        });
        Ok(None)
    }

    fn continuation<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        let Some(mut open) = self.open_block.take_if(|open| open.stream == header.stream) else {
            return protocol_error("CONTINUATION without HEADERS before it");
        };
        open.received += HEADER_LEN + payload.len();
        if open.received > self.limits.headers_max as usize {
            let reason = "the headers are too long";
            return Err(Fault::Connection(ErrorCode::EnhanceYourCalm, reason));
        }
        open.bytes.extend_from_slice(payload);
        if header.has(flag::END_HEADERS) {
            return self.header_block(
                open.stream,
                open.is_end,
                open.depends_on_itself,
                &open.bytes,
            );
        }
        self.open_block = Some(open);
        Ok(None)
    }

    fn header_block<'a>(
        &mut self,
        id: u32,
        is_end: bool,
        depends_on_itself: bool,
        block: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if id <= self.newest {
            return self.trailers(id, is_end, block);
        }
        // Every block must be decoded, even if the request is refused: it may change the table.
        let head = self.decode(block)?;
        self.newest = id;
        if self.ending == Ending::Final {
            self.abandon(id);
            return Ok(None);
        }
        let body_left = head.as_ref().ok().and_then(|head| head.content_length);
        let is_malformed = head.as_ref().err() == Some(&HeadFault::Malformed)
            || depends_on_itself
            || is_end && body_left.is_some_and(|left| left > 0);
        let is_refused = self.streams.len() >= self.limits.streams_max as usize
            || self.queued > self.limits.queued_max;
        if is_malformed || is_refused {
            if !is_end {
                self.abandon(id);
            }
            let code =
                if is_malformed { ErrorCode::ProtocolError } else { ErrorCode::RefusedStream };
            return Err(Fault::Stream(id, code));
        }
        let stream = Stream {
            slot: T::default(),
            is_received: is_end,
            body_left,
            inflow: Inflow::new(self.limits.stream_window),
            held: 0,
            credit: 0,
            queue: Default::default(),
            is_scheduled: false,
            is_awaited: false,
        };
        self.streams.insert(id, stream);
        let Ok(head) = head else {
            const REQUEST_HEADERS_TOO_LARGE: u16 = 431;
            self.send_head(id, REQUEST_HEADERS_TOO_LARGE, &[], true);
            return Ok(None);
        };
        Ok(Some(Event::Request { stream: id, head, is_end }))
    }

    /// Handles headers on a stream that is not new: they are trailers, which no request needs.
    fn trailers<'a>(
        &mut self,
        id: u32,
        is_end: bool,
        block: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        let mut builder = HeadBuilder::new(self.limits.headers_max as usize);
        self.decoder.decode(block, |field| builder.add(field)).map_err(|_| compression_error())?;
        let Some(stream) = self.streams.get_mut(&id) else {
            if self.forget_abandoned(id) {
                return Ok(None);
            }
            let code =
                if id == self.newest { ErrorCode::StreamClosed } else { ErrorCode::ProtocolError };
            return Err(Fault::Connection(code, "HEADERS on a closed stream"));
        };
        if stream.is_received {
            return Err(Fault::Stream(id, ErrorCode::StreamClosed));
        }
        stream.is_received = is_end;
        if !is_end || builder.finish_trailers().is_err() || !stream.count_body(0, true) {
            return Err(Fault::Stream(id, ErrorCode::ProtocolError));
        }
        Ok(Some(Event::Data { stream: id, bytes: &[], is_end }))
    }

    fn decode(&mut self, block: &[u8]) -> Result<Result<Arc<Head>, HeadFault>, Fault> {
        if let Some(head) = self.memo.find(&self.decoder, block) {
            return Ok(Ok(Arc::clone(head)));
        }
        let before = self.decoder.changes();
        let mut builder = HeadBuilder::new(self.limits.headers_max as usize);
        self.decoder.decode(block, |field| builder.add(field)).map_err(|_| compression_error())?;
        Ok(builder.finish().map(|head| {
            let head = Arc::new(head);
            self.memo.keep(&self.decoder, before, block, Arc::clone(&head));
            head
        }))
    }

    fn rst_stream<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if payload.len() != 4 {
            return Err(frame_size_error("RST_STREAM has four bytes"));
        }
        if self.is_idle(header.stream) {
            return protocol_error("RST_STREAM on a stream that is not open");
        }
        let Some(stream) = self.remove(header.stream) else {
            self.forget_abandoned(header.stream);
            return Ok(None);
        };
        Ok(Some(Event::Reset { slot: stream.slot }))
    }

    fn settings<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if header.stream != 0 {
            return protocol_error("SETTINGS on a stream");
        }
        if header.has(flag::ACK) {
            let is_valid = payload.is_empty();
            return if is_valid { Ok(None) } else { Err(frame_size_error("an ACK is empty")) };
        }
        if !payload.len().is_multiple_of(6) {
            return Err(frame_size_error("SETTINGS has six bytes for each"));
        }
        for (name, value) in frame::settings(payload) {
            match name {
                setting::HEADER_TABLE_SIZE => self.encoder.set_table_size(value),
                setting::ENABLE_PUSH if value > 1 => {
                    return protocol_error("ENABLE_PUSH is 0 or 1");
                }
                setting::INITIAL_WINDOW_SIZE if i64::from(value) > frame::WINDOW_MAX => {
                    let reason = "a window is larger than 2^31-1";
                    return Err(Fault::Connection(ErrorCode::FlowControlError, reason));
                }
                setting::INITIAL_WINDOW_SIZE => {
                    self.window_initial = i64::from(value);
                    self.has_new_window = true;
                }
                setting::MAX_FRAME_SIZE if !(16_384..1 << 24).contains(&value) => {
                    return protocol_error("MAX_FRAME_SIZE is out of range");
                }
                _ => {}
            }
        }
        self.settings += 1;
        if self.settings > SETTINGS_MAX {
            return Err(Fault::Connection(ErrorCode::EnhanceYourCalm, "too many SETTINGS"));
        }
        frame::put_header(&mut self.output, 0, kind::SETTINGS, flag::ACK, 0);
        Ok(None)
    }

    fn ping<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
    ) -> Result<Option<Event<'a, T>>, Fault> {
        if header.stream != 0 {
            return protocol_error("PING on a stream");
        }
        let Ok(payload) = <&[u8; 8]>::try_from(payload) else {
            return Err(frame_size_error("PING has eight bytes"));
        };
        if header.has(flag::ACK) {
            if payload == GOODBYE && self.ending == Ending::Told {
                self.ending = Ending::Final;
                frame::put_goaway(&mut self.output, self.newest, ErrorCode::NoError, "");
            }
            return Ok(None);
        }
        if !self.pings.allow(now, self.streams.is_empty()) {
            return Err(Fault::Connection(ErrorCode::EnhanceYourCalm, "too_many_pings"));
        }
        frame::put_ping(&mut self.output, payload, flag::ACK);
        Ok(None)
    }

    fn window_update<'a>(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
    ) -> Result<Option<Event<'a, T>>, Fault> {
        let Some(number) = payload.first_chunk::<4>().filter(|_| payload.len() == 4) else {
            return Err(frame_size_error("WINDOW_UPDATE has four bytes"));
        };
        let growth = i64::from(u32::from_be_bytes(*number) & 0x7fff_ffff);
        let id = header.stream;
        if id == 0 {
            if growth == 0 {
                return protocol_error("a window grows by at least 1");
            }
            self.window += growth;
            if self.window > frame::WINDOW_MAX {
                let reason = "a window is larger than 2^31-1";
                return Err(Fault::Connection(ErrorCode::FlowControlError, reason));
            }
            return Ok(None);
        }
        if self.is_idle(id) {
            return protocol_error("WINDOW_UPDATE on a stream that is not open");
        }
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(None) };
        if growth == 0 {
            return Err(Fault::Stream(id, ErrorCode::ProtocolError));
        }
        stream.credit += growth;
        if self.window_initial + stream.credit > frame::WINDOW_MAX {
            return Err(Fault::Stream(id, ErrorCode::FlowControlError));
        }
        self.schedule(id);
        Ok(None)
    }
}

impl<T> Stream<T> {
    /// Counts a part of the body. Returns false if the body has not the announced length.
    fn count_body(&mut self, len: usize, is_end: bool) -> bool {
        let Some(left) = &mut self.body_left else { return true };
        let Some(rest) = left.checked_sub(len as u64) else { return false };
        *left = rest;
        rest == 0 || !is_end
    }
}

/// Checks a PRIORITY frame. Priorities have no effect: RFC 9113 has removed them. All faults end the
/// connection, because a stream that was never opened cannot be reset.
fn priority<'a, T>(header: FrameHeader, payload: &[u8]) -> Result<Option<Event<'a, T>>, Fault> {
    if header.stream == 0 {
        return protocol_error("PRIORITY without a stream");
    }
    let Some(priority) = payload.first_chunk::<5>().filter(|_| payload.len() == 5) else {
        return Err(frame_size_error("PRIORITY has five bytes"));
    };
    if dependency(priority) == header.stream {
        return protocol_error("a stream depends on itself");
    }
    Ok(None)
}

/// The stream that another one depends on.
fn dependency(priority: &[u8; 5]) -> u32 {
    let [a, b, c, d, _weight] = *priority;
    u32::from_be_bytes([a, b, c, d]) & 0x7fff_ffff
}

fn protocol_error<'a, T>(reason: &'static str) -> Result<Option<Event<'a, T>>, Fault> {
    Err(Fault::Connection(ErrorCode::ProtocolError, reason))
}

fn frame_size_error(reason: &'static str) -> Fault {
    Fault::Connection(ErrorCode::FrameSizeError, reason)
}

fn compression_error() -> Fault {
    Fault::Connection(ErrorCode::CompressionError, "a malformed header block")
}
