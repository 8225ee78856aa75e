//! Turns the responses of a stream into bytes, in both ways of a call.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use kelson_api::Message;
use tonic::Status;

use crate::activity::budget::PIECE;
use crate::net::direct::{Progress, ReplyStream, message_header};

/// Writes the responses of a stream as bytes, about one piece at a time.
struct Writer<S, W> {
    replies: S,
    split: W,
    /// What is missing of the last message.
    rest: VecDeque<Bytes>,
}

/// `split` divides a response into a message and the encoded fields that follow it.
pub(super) fn writer<S, T, M, W>(replies: S, split: W) -> Box<dyn ReplyStream>
where
    S: Stream<Item = Result<T, Status>> + Send + 'static,
    M: Message,
    W: Fn(T) -> (M, Vec<Bytes>) + Send + 'static,
{
    Box::new(Writer { replies: Box::pin(replies), split, rest: VecDeque::new() })
}

impl<S, T, M, W> ReplyStream for Writer<S, W>
where
    S: Stream<Item = Result<T, Status>> + Send + Unpin,
    M: Message,
    W: Fn(T) -> (M, Vec<Bytes>) + Send,
{
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress) {
        let mut messages = 0;
        while out.len() < PIECE {
            if let Some(bytes) = self.rest.front_mut() {
                let len = bytes.len().min(PIECE - out.len());
                out.extend_from_slice(&bytes[..len]);
                bytes.advance(len);
                if bytes.is_empty() {
                    self.rest.pop_front();
                }
                continue;
            }
            // An idle stream keeps no buffer.
            self.rest = VecDeque::new();
            match self.replies.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(reply))) => {
                    let (first, rest) = (self.split)(reply);
                    let len = first.encoded_len() + rest.iter().map(Bytes::len).sum::<usize>();
                    match message_header(len) {
                        Ok(header) => out.extend_from_slice(&header),
                        Err(status) => return (messages, Progress::Ended(Err(status))),
                    }
                    first.encode(out).expect("a vector grows as needed");
                    (self.rest, messages) = (rest.into(), messages + 1);
                }
                Poll::Ready(Some(Err(status))) => return (messages, Progress::Ended(Err(status))),
                Poll::Ready(None) => return (messages, Progress::Ended(Ok(()))),
                Poll::Pending => return (messages, Progress::Waiting),
            }
        }
        (messages, Progress::Ready)
    }
}
