//! The frames on a connection: a length of four bytes, big-endian, and a protobuf message of that length. Two
//! lengths stand for frames without a message.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::{Buf, BufMut, BytesMut};
use futures::{Stream, StreamExt};
use kelson_api::Message;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;
use tonic::Status;

use crate::peers::MESSAGE_MAX;

const HEADER_BYTES: usize = 4;
const KEEPALIVE: u32 = u32::MAX;
const END: u32 = u32::MAX - 1;

/// Smaller frames share a buffer and a system call.
const READ_BYTES: usize = 16 << 10;
const WRITE_BYTES: usize = 64 << 10;
/// A larger buffer is released after its write.
const KEPT_BYTES: usize = 2 << 20;

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Frame<T> {
    Message(T),
    Keepalive,
    /// Tells the end of the stream from a broken connection.
    End,
}

impl<T: Message> Frame<T> {
    fn encode(&self, buffer: &mut Vec<u8>) {
        match self {
            Self::Keepalive => buffer.put_u32(KEEPALIVE),
            Self::End => buffer.put_u32(END),
            Self::Message(message) => {
                let len = message.encoded_len();
                buffer.reserve(HEADER_BYTES + len);
                // The reader refuses a length that does not fit.
                buffer.put_u32(len.min(MESSAGE_MAX + 1) as u32);
                message.encode(buffer).expect("a vector grows");
            }
        }
    }
}

pub(super) async fn write_keepalive(connection: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    connection.write_u32(KEEPALIVE).await?;
    connection.flush().await
}

/// Reads nothing beyond it.
pub(super) async fn read_keepalive(connection: &mut (impl AsyncRead + Unpin)) -> io::Result<()> {
    match connection.read_u32().await? {
        KEEPALIVE => Ok(()),
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "a keepalive is missing")),
    }
}

/// Writes frames up to the first `End`. Those that are ready together are written together.
pub(super) async fn write<T: Message>(
    mut connection: impl AsyncWrite + Unpin,
    frames: impl Stream<Item = Frame<T>>,
) -> io::Result<()> {
    let mut frames = pin!(frames);
    let mut buffer = Vec::new();
    loop {
        let mut next = Poll::Ready(frames.next().await);
        let mut is_last = false;
        while let Poll::Ready(frame) = next {
            is_last = matches!(frame, None | Some(Frame::End));
            frame.inspect(|frame| frame.encode(&mut buffer));
            if is_last || buffer.len() >= WRITE_BYTES {
                break;
            }
            next = futures::future::poll_fn(|context| frames.poll_next_unpin(context).into()).await;
        }
        connection.write_all(&buffer).await?;
        if is_last {
            return connection.shutdown().await;
        }
        connection.flush().await?;
        buffer.clear();
        if buffer.capacity() > KEPT_BYTES {
            buffer = Vec::new();
        }
    }
}

/// Since when a [`Reader`] waits for its next byte, if it does. Clones share it.
#[derive(Clone, Default)]
pub(super) struct ReadWait(Arc<Mutex<Option<Instant>>>);

impl ReadWait {
    pub(super) fn exceeds(&self, limit: Duration) -> bool {
        self.0.lock().is_some_and(|since| since.elapsed() > limit)
    }
}

pub(super) struct Reader<R> {
    connection: R,
    buffer: BytesMut,
    pub(super) wait: ReadWait,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) fn new(connection: R) -> Self {
        Self { connection, buffer: BytesMut::new(), wait: ReadWait::default() }
    }

    /// Cancel safe.
    pub(super) async fn next<T: Message + Default>(&mut self) -> Result<Frame<T>, Status> {
        self.fill(HEADER_BYTES).await?;
        let (frame, len) = match (&self.buffer[..]).get_u32() {
            KEEPALIVE => (Some(Frame::Keepalive), 0),
            END => (Some(Frame::End), 0),
            len => (None, len as usize),
        };
        if len > MESSAGE_MAX {
            return Err(Status::out_of_range(format!("a frame exceeds {MESSAGE_MAX} bytes")));
        }
        self.fill(HEADER_BYTES + len).await?;
        self.buffer.advance(HEADER_BYTES);
        if let Some(frame) = frame {
            return Ok(frame);
        }
        let message = T::decode(self.buffer.split_to(len).freeze());
        message.map(Frame::Message).map_err(|error| Status::internal(error.to_string()))
    }

    async fn fill(&mut self, len: usize) -> Result<(), Status> {
        while self.buffer.len() < len {
            if self.buffer.capacity() < len {
                self.buffer.reserve(len - self.buffer.len() + READ_BYTES);
            }
            *self.wait.0.lock() = Some(Instant::now());
            let read = self.connection.read_buf(&mut self.buffer).await;
            *self.wait.0.lock() = None;
            match read {
                Ok(0) => return Err(Status::unavailable("the member has closed the connection")),
                Ok(_) => {}
                Err(error) => return Err(Status::unavailable(error.to_string())),
            }
        }
        Ok(())
    }
}
