//! Encodes a response chunk by chunk, at the pace at which the client reads. A value is copied only
//! into the chunk that carries it, and the keys of a large range are read from the store only when
//! their chunk is encoded.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::StreamExt;
use http_body_util::StreamBody;
use hyper::body::Frame;
use kelson_api::Message;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse};
use kelson_api::mvccpb::KeyValue;
use prost::encoding::{WireType, encode_key, encode_varint, message};
use tonic::Status;
use tonic::body::Body;

use super::{FastPathReply, message_header, trailers};
use crate::clients::budget::CHUNK;
use crate::clients::call::Listed;

// The protobuf field numbers of the fields that this module encodes by hand.
const RANGE_KVS: u32 = 2;
const PUT_PREV_KV: u32 = 2;
const DELETION_PREV_KVS: u32 = 3;
const TXN_RESPONSES: u32 = 3;
const KV_VALUE: u32 = 5;

/// Encodes one response message in chunks. The encoder holds the parts that it has not yet emitted.
#[derive(Default)]
pub(crate) struct ChunkEncoder {
    parts: VecDeque<Part>,
    /// The total encoded length of `parts`, in bytes.
    left: usize,
}

enum Part {
    Encoded(Bytes),
    /// The protobuf field number of a repeated field, and the key-value pairs that remain to be
    /// encoded in it.
    Keys(u32, std::vec::IntoIter<KeyValue>),
    Listed(Listed),
}

impl ChunkEncoder {
    /// Creates an encoder for `reply`, preceded by its gRPC message header. `listed` has one entry
    /// per range response, in order, and each entry supplies the keys that are not yet in its
    /// response.
    pub(crate) fn new(reply: FastPathReply, listed: Vec<Option<Listed>>) -> Result<Self, Status> {
        let response = match reply {
            FastPathReply::Range(reply) => Response::ResponseRange(reply),
            FastPathReply::Put(reply) => Response::ResponsePut(reply),
            FastPathReply::DeleteRange(reply) => Response::ResponseDeleteRange(reply),
            FastPathReply::Txn(reply) => Response::ResponseTxn(reply),
        };
        let (_, message) = Self::of(response, &mut listed.into_iter());
        Ok(Self::default().bytes(message_header(message.left)?.to_vec()).then(message))
    }

    /// Converts the encoder into a response body, for calls that go through tonic instead of the
    /// fast path.
    pub(crate) fn into_body(self) -> Body {
        let mut rest = Some(self);
        Body::new(StreamBody::new(futures::stream::poll_fn(move |context| {
            let Some(chunks) = &mut rest else { return Poll::Ready(None) };
            if chunks.left == 0 {
                rest = None;
                return Poll::Ready(Some(Ok(trailers(Status::ok("")))));
            }
            let mut out = Vec::new();
            let written = ready!(chunks.poll_chunk(context, &mut out));
            Poll::Ready(Some(written.map(|()| Frame::data(Bytes::from(out)))))
        })))
    }

    /// Returns the number of bytes that remain to be emitted.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Returns the field number that `response` has in a `ResponseOp`, and an encoder for
    /// `response`.
    fn of(response: Response, listed: &mut impl Iterator<Item = Option<Listed>>) -> (u32, Self) {
        match response {
            Response::ResponseRange(RangeResponse { header, kvs, more, count }) => {
                let mut all = Self::fields(&RangeResponse { header, ..Default::default() })
                    .keys(RANGE_KVS, kvs);
                if let Some(listed) = listed.next().flatten() {
                    all.left += listed.len;
                    all.parts.push_back(Part::Listed(listed));
                }
                (1, all.then(Self::fields(&RangeResponse { more, count, ..Default::default() })))
            }
            Response::ResponsePut(PutResponse { header, prev_kv }) => {
                let first = Self::fields(&PutResponse { header, prev_kv: None });
                (2, first.keys(PUT_PREV_KV, Vec::from_iter(prev_kv)))
            }
            Response::ResponseDeleteRange(DeleteRangeResponse { header, deleted, prev_kvs }) => {
                let first = DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() };
                (3, Self::fields(&first).keys(DELETION_PREV_KVS, prev_kvs))
            }
            Response::ResponseTxn(TxnResponse { header, succeeded, responses }) => {
                let mut all =
                    Self::fields(&TxnResponse { header, succeeded, responses: Vec::new() });
                for operation in responses {
                    let inner = operation.response.map(|response| Self::of(response, listed));
                    let inner = inner.map(|(field, inner)| Self::default().nest(field, inner));
                    all = all.nest(TXN_RESPONSES, inner.unwrap_or_default());
                }
                (4, all)
            }
        }
    }

    fn fields(message: &impl Message) -> Self {
        Self::default().bytes(message.encode_to_vec())
    }

    fn bytes(mut self, bytes: Vec<u8>) -> Self {
        self.left += bytes.len();
        self.parts.push_back(Part::Encoded(bytes.into()));
        self
    }

    fn keys(mut self, field: u32, kvs: Vec<KeyValue>) -> Self {
        self.left += message::encoded_len_repeated(field, &kvs);
        self.parts.push_back(Part::Keys(field, kvs.into_iter()));
        self
    }

    fn then(mut self, mut next: Self) -> Self {
        self.left += next.left;
        self.parts.append(&mut next.parts);
        self
    }

    fn nest(self, field: u32, inner: Self) -> Self {
        let mut start = Vec::new();
        put_start(&mut start, field, inner.left);
        self.bytes(start).then(inner)
    }

    /// Appends the next chunk to `out`, which must be empty. A chunk may be empty even though more
    /// chunks follow.
    pub(crate) fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
        out: &mut Vec<u8>,
    ) -> Poll<Result<(), Status>> {
        let mut has_read = false;
        while out.len() < CHUNK {
            match self.parts.front_mut() {
                None => break,
                Some(Part::Encoded(bytes)) if !bytes.is_empty() => {
                    let len = bytes.len().min(CHUNK - out.len());
                    out.extend_from_slice(&bytes[..len]);
                    bytes.advance(len);
                }
                Some(Part::Keys(field, kvs)) if kvs.len() > 0 => {
                    let field = *field;
                    let kv = kvs.next().expect("there is one");
                    self.put_key(field, kv, out);
                }
                // Each chunk reads from the store at most once, because reads in a range of deleted
                // keys produce no bytes and would never fill the chunk.
                Some(Part::Listed(_)) if has_read || !out.is_empty() => break,
                Some(Part::Listed(listed)) => {
                    match ready!(listed.chunks.poll_next_unpin(context)) {
                        Some(kvs) => {
                            self.parts.push_front(Part::Keys(RANGE_KVS, kvs?.into_iter()));
                            has_read = true;
                        }
                        None => drop(self.parts.pop_front()),
                    }
                }
                Some(_) => drop(self.parts.pop_front()),
            }
        }
        let left =
            self.left.checked_sub(out.len()).filter(|left| *left == 0 || !self.parts.is_empty());
        self.left =
            left.ok_or_else(|| Status::internal("a range has changed while it was sent"))?;
        Poll::Ready(Ok(()))
    }

    /// Encodes a key-value pair into `out`. A long value is queued for the following chunks
    /// instead.
    fn put_key(&mut self, field: u32, kv: KeyValue, out: &mut Vec<u8>) {
        if kv.value.len() < CHUNK {
            return message::encode(field, &kv, out);
        }
        put_start(out, field, kv.encoded_len());
        let last = KeyValue { lease: kv.lease, ..Default::default() }.encode_to_vec();
        let first = KeyValue { value: Bytes::new(), lease: 0, ..kv };
        first.encode(out).expect("a vector grows as needed");
        put_start(out, KV_VALUE, kv.value.len());
        self.parts.push_front(Part::Encoded(last.into()));
        self.parts.push_front(Part::Encoded(kv.value));
    }
}

/// Appends the tag and the length prefix of a length-delimited protobuf field of `len` bytes.
fn put_start(out: &mut Vec<u8>, field: u32, len: usize) {
    encode_key(field, WireType::LengthDelimited, out);
    encode_varint(len as u64, out);
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;
    use kelson_api::etcdserverpb::{ResponseHeader, ResponseOp};

    use super::*;

    fn keys(random: &mut Rng, most: usize) -> Vec<KeyValue> {
        let count = random.usize(..=most);
        let kv = |_| {
            let bits = random.u32(..19);
            let value = vec![random.u8(..); random.usize(..1 << bits)].into();
            KeyValue {
                key: "k".into(),
                value,
                lease: random.i64(-1..2),
                version: 1,
                ..Default::default()
            }
        };
        (0..count).map(kv).collect()
    }

    fn txn(random: &mut Rng, depth: u32) -> TxnResponse {
        let header = Some(ResponseHeader { revision: random.i64(..), ..Default::default() });
        let count = random.u32(..5);
        let succeeded = random.bool();
        let response = |_| match random.u32(..4 + depth.min(1)) {
            0 => None,
            1 => {
                Some(Response::ResponsePut(PutResponse { header, prev_kv: keys(random, 1).pop() }))
            }
            2 => Some(Response::ResponseRange(RangeResponse {
                header,
                kvs: keys(random, 20),
                more: succeeded,
                count: 7,
            })),
            3 => Some(Response::ResponseDeleteRange(DeleteRangeResponse {
                header,
                deleted: 3,
                prev_kvs: keys(random, 5),
            })),
            _ => Some(Response::ResponseTxn(txn(random, depth - 1))),
        };
        let responses = (0..count).map(response).map(|response| ResponseOp { response }).collect();
        TxnResponse { header, succeeded, responses }
    }

    #[test]
    fn the_chunks_are_the_bytes_of_the_whole() {
        let mut context = Context::from_waker(std::task::Waker::noop());
        for seed in 0..200 {
            let reply = FastPathReply::Txn(txn(&mut Rng::with_seed(seed), 3));
            let mut whole = Vec::new();
            let mut sent = Vec::new();
            reply.write(&mut whole);
            let mut chunks = ChunkEncoder::new(reply, Vec::new()).expect("not too long");
            while chunks.left() > 0 {
                let mut chunk = Vec::new();
                assert!(matches!(chunks.poll_chunk(&mut context, &mut chunk), Poll::Ready(Ok(()))));
                assert!(chunk.len() < 2 * CHUNK + 100, "seed {seed}");
                sent.extend(chunk);
            }
            assert!(sent == whole, "seed {seed}");
        }
    }
}
