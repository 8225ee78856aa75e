//! Writes the server's responses into the output buffer, within the client's flow-control windows.

use bytes::Bytes;

use crate::connection::Connection;
use crate::frame::{self, ErrorCode, HEADER_LEN, flag, kind};
use crate::hpack::Field;

/// Output that may wait for the socket before streams have to keep their data.
const OUTPUT_MAX: usize = 256 * 1024;

/// Output buffers up to this size are kept for the next round.
const OUTPUT_KEPT: usize = 16 * 1024;

/// A stream takes more data only while fewer bytes than this wait in its queue.
const QUEUE_MAX: usize = 16 * 1024;

thread_local! {
    /// An empty buffer that the connections of a thread borrow until their output is written. One that grew
    /// each time would copy the output several times.
    static LARGE_OUTPUT: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}

/// Names and values of header fields.
pub type Fields<'a> = &'a [(&'a [u8], &'a [u8])];

impl<T: Default> Connection<T> {
    /// Sends the status and the headers of a response. Names must be in lower case.
    pub fn send_head(&mut self, stream: u32, status: u16, fields: Fields<'_>, is_end: bool) {
        if !self.streams.contains_key(&stream) {
            return;
        }
        self.put_headers(stream, Some(status), fields, is_end);
        if is_end {
            self.finish(stream);
        }
    }

    /// Sends a part of a response's body, as soon as the client accepts it.
    pub fn send_data(&mut self, stream: u32, bytes: Bytes) {
        if let Some(known) = self.streams.get_mut(&stream) {
            self.queued += bytes.len();
            known.queue.push(bytes);
            self.schedule(stream);
        }
    }

    /// As [`Connection::send_data`]. Bytes that the client accepts at once go directly into the
    /// output.
    pub fn send_slice(&mut self, stream: u32, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let Some(known) = self.streams.get_mut(&stream) else { return };
            let window = self.window.min(self.window_initial + known.credit);
            let (part, rest) = bytes.split_at(bytes.len().min(self.payload_max).min(QUEUE_MAX));
            let is_direct = !known.is_scheduled
                && known.queue.len() == 0
                && part.len() as i64 <= window
                && self.output.len() - self.written < OUTPUT_MAX;
            if !is_direct {
                return self.send_data(stream, Bytes::copy_from_slice(bytes));
            }
            known.credit -= part.len() as i64;
            self.window -= part.len() as i64;
            self.sent += part.len() as u64;
            if self.output.len() + HEADER_LEN + part.len() > self.output.capacity().max(OUTPUT_KEPT)
            {
                let mut large = LARGE_OUTPUT.take();
                large.reserve_exact(OUTPUT_MAX + 2 * QUEUE_MAX);
                large.extend_from_slice(&self.output);
                self.output = large;
            }
            frame::put_header(&mut self.output, part.len(), kind::DATA, 0, stream);
            self.output.extend_from_slice(part);
            self.has_sent();
            bytes = rest;
        }
    }

    /// Ends a response after all its data, with trailers or, if there are none, without.
    pub fn send_end(&mut self, stream: u32, trailers: Fields<'_>) {
        let field = |(name, value): &(&[u8], &[u8])| Field {
            name: Bytes::copy_from_slice(name),
            value: Bytes::copy_from_slice(value),
        };
        if let Some(known) = self.streams.get_mut(&stream) {
            known.queue.end = Some(trailers.iter().map(field).collect());
            self.schedule(stream);
        }
    }

    /// Sends a whole response with the status 200. `write` appends its body of `len` bytes. If the
    /// client accepts them at once, they go directly into the output.
    pub fn respond(
        &mut self,
        stream: u32,
        fields: Fields<'_>,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
        trailers: Fields<'_>,
    ) {
        let Some(known) = self.streams.get_mut(&stream) else { return };
        let window = self.window.min(self.window_initial + known.credit);
        let is_direct = len <= self.payload_max
            && len as i64 <= window
            && self.output.len() - self.written < OUTPUT_MAX;
        self.put_headers(stream, Some(200), fields, false);
        if !is_direct {
            let mut body = Vec::with_capacity(len);
            write(&mut body);
            self.send_data(stream, body.into());
            return self.send_end(stream, trailers);
        }
        let start = self.output.len();
        frame::put_header(&mut self.output, 0, kind::DATA, 0, stream);
        write(&mut self.output);
        frame::set_len(&mut self.output, start);
        self.window -= (self.output.len() - start - HEADER_LEN) as i64;
        self.sent += len as u64;
        self.put_headers(stream, None, trailers, true);
        self.finish(stream);
    }

    /// Whether enough data wait to be sent on the stream. If so, [`Connection::next_drained`] names it
    /// when the client has taken some.
    pub fn must_wait(&mut self, stream: u32) -> bool {
        let Some(known) = self.streams.get_mut(&stream) else { return false };
        known.is_awaited = known.queue.len() >= QUEUE_MAX;
        known.is_awaited
    }

    /// Bytes that wait because the client does not accept or read more.
    #[must_use]
    pub fn queued(&self) -> usize {
        self.queued + self.output.len() - self.written
    }

    /// The memory that [`Connection::queued`] takes: the output keeps its whole buffer until the
    /// socket has taken the last byte.
    #[must_use]
    pub fn queued_memory(&self) -> usize {
        self.queued + if self.output.is_empty() { 0 } else { self.output.capacity() }
    }

    /// The part of [`Connection::queued`] that is still in the queue of one stream.
    #[must_use]
    pub fn queued_on(&self, stream: u32) -> usize {
        self.streams.get(&stream).map_or(0, |known| known.queue.len())
    }

    /// Bytes of bodies that the client has accepted so far.
    #[must_use]
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// The next stream that may need more data.
    pub fn next_drained(&mut self) -> Option<u32> {
        self.drained.pop()
    }

    /// The bytes to write to the socket.
    pub fn output(&mut self) -> &[u8] {
        self.fill_output();
        &self.output[self.written..]
    }

    /// Reports that the first `len` bytes of the output were written.
    pub fn wrote(&mut self, len: usize) {
        self.written += len;
        if self.written == self.output.len() {
            self.written = 0;
            self.output.clear();
            match self.output.capacity() {
                ..=OUTPUT_KEPT => {}
                capacity if capacity <= 2 * OUTPUT_MAX => {
                    LARGE_OUTPUT.set(std::mem::take(&mut self.output));
                }
                _ => self.output = Vec::new(),
            }
        } else if self.written > OUTPUT_MAX {
            self.output.drain(..self.written);
            self.written = 0;
        }
    }

    /// Reports that the socket is full. If little output is left, it moves into a buffer of its own size.
    pub fn blocked(&mut self) {
        let rest = &self.output[self.written..];
        if self.output.capacity() > OUTPUT_MAX && rest.len() < OUTPUT_MAX / 4 {
            self.output = rest.to_vec();
            self.written = 0;
        }
    }

    /// Adds a stream to those that can send, unless it has nothing to send.
    pub(crate) fn schedule(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_scheduled) else {
            return;
        };
        if stream.queue.len() > 0 {
            stream.is_scheduled = true;
            self.ready.push_back(id);
        } else if stream.queue.end.is_some() {
            stream.is_scheduled = true;
            self.ending_streams.push_back(id);
        }
    }

    /// Schedules all streams after a change of their windows.
    fn schedule_all(&mut self) {
        for (id, stream) in &mut self.streams {
            if stream.queue.len() > 0 && !stream.is_scheduled {
                stream.is_scheduled = true;
                self.ready.push_back(*id);
            }
        }
    }

    /// The next stream that can send. Data wait for the window of the connection, trailers do not.
    fn next_ready(&mut self) -> Option<u32> {
        self.ending_streams
            .pop_front()
            .or_else(|| if self.window > 0 { self.ready.pop_front() } else { None })
    }

    /// Moves data from the streams to the output: one frame of each in turn.
    fn fill_output(&mut self) {
        if std::mem::take(&mut self.has_new_window) {
            self.schedule_all();
        }
        while self.output.len() - self.written < OUTPUT_MAX {
            let Some(id) = self.next_ready() else { return };
            let Some(stream) = self.streams.get_mut(&id) else { continue };
            stream.is_scheduled = false;
            let queued = stream.queue.len();
            if queued > 0 {
                let window = self.window.min(self.window_initial + stream.credit);
                // Without a window, the stream waits until the client names it again.
                let Ok(window @ 1..) = usize::try_from(window) else { continue };
                let len = queued.min(window).min(self.payload_max);
                let is_end = len == queued && stream.queue.end.as_ref().is_some_and(Vec::is_empty);
                let flags = if is_end { flag::END_STREAM } else { 0 };
                frame::put_header(&mut self.output, len, kind::DATA, flags, id);
                stream.queue.take(len, &mut self.output);
                self.queued -= len;
                stream.credit -= len as i64;
                self.window -= len as i64;
                self.sent += len as u64;
                if std::mem::take(&mut stream.is_awaited) {
                    self.drained.push(id);
                }
                self.has_sent();
                if is_end {
                    self.finish(id);
                    continue;
                }
                if len < queued {
                    self.schedule(id);
                    continue;
                }
            }
            let Some(trailers) = self.streams.get_mut(&id).and_then(|known| known.queue.end.take())
            else {
                continue;
            };
            if trailers.is_empty() {
                frame::put_header(&mut self.output, 0, kind::DATA, flag::END_STREAM, id);
            } else {
                let fields: Vec<_> =
                    trailers.iter().map(|field| (&field.name[..], &field.value[..])).collect();
                self.put_headers(id, None, &fields, true);
            }
            self.finish(id);
        }
    }

    fn put_headers(&mut self, stream: u32, status: Option<u16>, fields: Fields<'_>, is_end: bool) {
        self.has_sent();
        let out = &mut self.output;
        let start = out.len();
        let end_stream = if is_end { flag::END_STREAM } else { 0 };
        frame::put_header(out, 0, kind::HEADERS, flag::END_HEADERS | end_stream, stream);
        self.encoder.begin(out);
        if let Some(status) = status {
            self.encoder.status(out, status);
        }
        for (name, value) in fields {
            self.encoder.field(out, name, value);
        }
        let len = out.len() - start - HEADER_LEN;
        if len <= self.payload_max {
            return frame::set_len(out, start);
        }
        let block = out.split_off(start + HEADER_LEN);
        out.truncate(start);
        let mut parts = block.chunks(self.payload_max).peekable();
        let mut kind = kind::HEADERS;
        let mut flags = end_stream;
        while let Some(part) = parts.next() {
            if parts.peek().is_none() {
                flags |= flag::END_HEADERS;
            }
            frame::put_header(out, part.len(), kind, flags, stream);
            out.extend_from_slice(part);
            kind = kind::CONTINUATION;
            flags = 0;
        }
    }

    /// Forgets a stream whose response is complete.
    fn finish(&mut self, id: u32) {
        let Some(stream) = self.remove(id) else { return };
        if !stream.is_received {
            // The client need not send the rest of its request.
            frame::put_number(&mut self.output, kind::RST_STREAM, id, ErrorCode::NoError as u32);
            self.abandon(id);
        }
    }
}
