//! Reads the messages in the body of a request.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use futures::Stream;
use hyper::body::Body;
use kelson_api::Message;
use prometheus::IntCounter;
use tonic::Status;

use super::{MESSAGE_HEADER, RequestBody};
use crate::clients::budget::CHUNK;
use crate::clients::call::Call;

/// The input of a streaming call, from which [`Requests`] decodes the request messages.
pub(crate) struct RequestSource {
    /// The body of the call.
    pub(crate) body: RequestBody,
    /// The metric that counts received messages.
    pub(crate) received: IntCounter,
    /// The call that is charged for the memory of a partly received message.
    pub(crate) call: Arc<Call>,
}

/// The decoded request messages of a streaming call. The stream ends after the first error.
pub(crate) struct Requests<T> {
    body: Option<RequestBody>,
    bytes: BytesMut,
    bytes_max: usize,
    received: IntCounter,
    call: Arc<Call>,
    message: PhantomData<fn() -> T>,
}

impl<T> Requests<T> {
    /// Reads messages of up to `bytes_max` bytes.
    pub(crate) fn new(source: RequestSource, bytes_max: usize) -> Self {
        let RequestSource { body, received, call } = source;
        Self {
            body: Some(body),
            bytes: BytesMut::new(),
            bytes_max,
            received,
            call,
            message: PhantomData,
        }
    }

    /// Removes the next message from the receive buffer. Returns `None` if the message is not
    /// complete yet.
    fn take(&mut self) -> Option<Result<Bytes, Status>> {
        let &[flag, a, b, c, d] = self.bytes.first_chunk::<MESSAGE_HEADER>()?;
        let len = u32::from_be_bytes([a, b, c, d]) as usize;
        if let Err(status) = super::message::check_header(flag, len, self.bytes_max) {
            return Some(Err(status));
        }
        if self.bytes.len() < MESSAGE_HEADER + len {
            return None;
        }
        self.bytes.advance(MESSAGE_HEADER);
        // The message is copied, so that neither a watcher nor an idle stream keeps the whole
        // buffer alive.
        let message = Bytes::copy_from_slice(&self.bytes[..len]);
        self.bytes.advance(len);
        if self.bytes.is_empty() {
            self.bytes = BytesMut::new();
            self.call.notes().request = None;
        }
        Some(Ok(message))
    }
}

impl<T: Message + Default> Stream for Requests<T> {
    type Item = Result<T, Status>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<T, Status>>> {
        let this = &mut *self;
        let result = loop {
            if let Some(message) = this.take() {
                this.received.inc();
                break message.and_then(super::message::decode);
            }
            let Some(body) = &mut this.body else { return Poll::Ready(None) };
            match ready!(Pin::new(body).poll_frame(context)) {
                None if this.bytes.is_empty() => {
                    this.body = None;
                    return Poll::Ready(None);
                }
                None => break Err(Status::internal("unexpected EOF")),
                Some(Err(status)) => break Err(status),
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        this.bytes.extend_from_slice(&data);
                    }
                    if this.bytes.len() > CHUNK
                        && let Err(status) = this.call.reserve_request(this.bytes.capacity())
                    {
                        break Err(status);
                    }
                }
            }
        };
        if result.is_err() {
            this.body = None;
            this.bytes = BytesMut::new();
        }
        Poll::Ready(Some(result))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use futures::StreamExt;
    use kelson_api::etcdserverpb::LeaseKeepAliveRequest;

    use super::super::{channel, put_message};
    use super::*;

    fn requests(bytes: &[u8], size: usize) -> Requests<LeaseKeepAliveRequest> {
        let (sender, body) = channel(Waker::noop().clone());
        bytes.chunks(size).for_each(|part| sender.push(part, false));
        sender.push(&[], true);
        let received = IntCounter::new("received", "for the test").expect("a name");
        Requests::new(RequestSource { body, received, call: Arc::default() }, 16)
    }

    #[tokio::test]
    async fn messages_are_read_however_they_are_cut() {
        let ids = [1, 0, 1 << 60];
        let mut bytes = Vec::new();
        for id in ids {
            let message = LeaseKeepAliveRequest { id }.encode_to_vec();
            put_message(&mut bytes, |out| out.extend(message));
        }
        for size in 1..=bytes.len() {
            let requests = requests(&bytes, size);
            let received = requests.received.clone();
            let read: Vec<i64> = requests.map(|read| read.expect("valid").id).collect().await;
            assert_eq!(read, ids, "cut into {size}");
            assert_eq!(received.get(), 3);
        }
    }

    #[tokio::test]
    async fn the_first_error_ends_the_stream() {
        for (bytes, text) in [
            (&[0, 0, 0, 0, 2, 8][..], "unexpected EOF"),
            (&[0, 0, 0, 0, 17], "grpc: received message larger than max (17 vs. 16)"),
            (&[1, 0, 0, 0, 0], "grpc: compressed flag set with identity or empty encoding"),
        ] {
            let mut requests = requests(bytes, 100);
            let error = requests.next().await.expect("an error").expect_err(text);
            assert_eq!(error.message(), text);
            assert!(requests.next().await.is_none());
        }
    }
}
