//! Encodes the responses of a stream as bytes, both on the fast path and for calls that go through
//! tonic.

use std::collections::VecDeque;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use futures::{Stream, StreamExt};
use kelson_api::Message;
use tonic::Status;

use crate::clients::budget::CHUNK;
use crate::net::fast_path::{MessagePart, Progress, ReplyStream, message_header};

/// Writes the responses of a stream as bytes, about one chunk at a time.
struct Writer<S> {
    replies: S,
    /// The encoded fields of the current message part that have not been written yet.
    rest: VecDeque<Bytes>,
}

pub(super) fn writer<S, M>(replies: S) -> Box<dyn ReplyStream>
where
    S: Stream<Item = Result<MessagePart<M>, Status>> + Send + 'static,
    M: Message,
{
    Box::new(Writer { replies: Box::pin(replies), rest: VecDeque::new() })
}

impl<S, M> ReplyStream for Writer<S>
where
    S: Stream<Item = Result<MessagePart<M>, Status>> + Send + Unpin,
    M: Message,
{
    fn write(&mut self, context: &mut Context<'_>, out: &mut Vec<u8>) -> (u64, Progress) {
        let mut messages = 0;
        while out.len() < CHUNK {
            if let Some(bytes) = self.rest.front_mut() {
                let len = bytes.len().min(CHUNK - out.len());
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
                Poll::Ready(Some(Ok(MessagePart { head, fields, remaining }))) => {
                    self.rest = fields.into();
                    let Some(head) = head else { continue };
                    let len = head.encoded_len() + self.rest.iter().map(Bytes::len).sum::<usize>();
                    match message_header(len + remaining) {
                        Ok(header) => out.extend_from_slice(&header),
                        Err(status) => return (messages, Progress::Ended(Err(status))),
                    }
                    head.encode(out).expect("a vector grows as needed");
                    messages += 1;
                }
                Poll::Ready(Some(Err(status))) => return (messages, Progress::Ended(Err(status))),
                Poll::Ready(None) => return (messages, Progress::Ended(Ok(()))),
                Poll::Pending => return (messages, Progress::Waiting),
            }
        }
        (messages, Progress::Ready)
    }
}
