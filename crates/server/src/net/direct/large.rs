//! Sends a large response in pieces, as fast as its client may have them. A list is encoded piece by
//! piece, too: it shares its values with the store, so it needs no copy and holds no thread for long.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::etcdserverpb::RangeResponse;
use kelson_api::mvccpb::KeyValue;
use prost::encoding::message;
use tokio::time::{Sleep, sleep_until};

use super::{DirectReply, MESSAGE_HEADER};
use crate::activity::budget::Share;

const PIECE_BYTES: usize = 64 << 10;
/// A write waits for at most one piece, in this process and in a client on the same machine.
const SLOW_PIECE_BYTES: usize = 16 << 10;
/// Field number of `RangeResponse::kvs`.
const KVS: u32 = 2;

/// What is left of a response, in this order.
#[derive(Default)]
pub(crate) struct LargeReply {
    encoded: Bytes,
    kvs: std::vec::IntoIter<KeyValue>,
    last_fields: Vec<u8>,
    pause: Option<Pin<Box<Sleep>>>,
}

impl LargeReply {
    /// `len` is the length of the message with its header.
    pub(crate) fn new(reply: DirectReply, len: usize) -> Self {
        let DirectReply::Range(RangeResponse { header, kvs, more, count }) = reply else {
            let mut whole = Vec::with_capacity(len);
            reply.write(&mut whole);
            return Self { encoded: whole.into(), ..Self::default() };
        };
        let len = ((len - MESSAGE_HEADER) as u32).to_be_bytes();
        let first_fields = RangeResponse { header, ..Default::default() }.encode_to_vec();
        Self {
            encoded: [&[0], &len[..], &first_fields].concat().into(),
            kvs: kvs.into_iter(),
            last_fields: RangeResponse { more, count, ..Default::default() }.encode_to_vec(),
            pause: None,
        }
    }

    /// The next piece; `None` after the last one.
    pub(crate) fn poll_piece(
        &mut self,
        share: &Share,
        context: &mut Context<'_>,
    ) -> Poll<Option<Bytes>> {
        if let Some(pause) = &mut self.pause {
            ready!(pause.as_mut().poll(context));
        }
        let bytes = if share.is_slowed() { SLOW_PIECE_BYTES } else { PIECE_BYTES };
        if self.encoded.is_empty() {
            self.encoded = self.encode_more(bytes).into();
        }
        let piece = self.encoded.split_to(self.encoded.len().min(2 * bytes));
        self.pause = share.turn(piece.len()).map(|turn| Box::pin(sleep_until(turn)));
        Poll::Ready((!piece.is_empty()).then_some(piece))
    }

    fn encode_more(&mut self, bytes: usize) -> Vec<u8> {
        let (mut count, mut len) = (0, 0);
        while let Some(kv) = self.kvs.as_slice().get(count).filter(|_| len < bytes) {
            (count, len) = (count + 1, len + message::encoded_len(KVS, kv));
        }
        if count == 0 {
            return std::mem::take(&mut self.last_fields);
        }
        let mut out = Vec::with_capacity(len);
        self.kvs.by_ref().take(count).for_each(|kv| message::encode(KVS, &kv, &mut out));
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::activity::client::Client;

    #[test]
    fn the_pieces_are_the_bytes_of_the_whole() {
        let mut random = fastrand::Rng::with_seed(1);
        let kv = |bits: u32| KeyValue {
            value: vec![7; random.usize(..1_usize << (bits % 20))].into(),
            ..Default::default()
        };
        let kvs = (0..100).map(kv).collect();
        let reply = DirectReply::Range(RangeResponse {
            header: Some(Default::default()),
            kvs,
            more: true,
            count: 500,
        });
        let (mut whole, mut pieces) = (Vec::new(), Vec::new());
        reply.write(&mut whole);
        let (mut large, client) = (LargeReply::new(reply, whole.len()), Client::default());
        let mut context = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(piece)) = large.poll_piece(&client.share, &mut context) {
            pieces.extend_from_slice(&piece);
        }
        assert!(pieces == whole);
    }
}
