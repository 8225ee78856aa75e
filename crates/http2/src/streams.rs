//! The open streams of a connection.

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, Hasher, RandomState};

use bytes::{Buf, Bytes};

use crate::flow::Inflow;
use crate::hpack::Field;

/// A stream, from its first header to the end of its response.
#[derive(Debug)]
pub(crate) struct Stream<T> {
    /// What the caller keeps for this stream.
    pub(crate) slot: T,
    /// Whether the client has sent its whole request.
    pub(crate) is_received: bool,
    /// What is missing of the announced length of the body.
    pub(crate) body_left: Option<u64>,
    pub(crate) inflow: Inflow,
    /// Received bytes that the caller has not consumed.
    pub(crate) held: usize,
    /// What may be sent, relative to the client's initial window. It becomes negative.
    pub(crate) credit: i64,
    pub(crate) queue: SendQueue,
    /// Whether the stream is in the connection's list of those that can send.
    pub(crate) is_scheduled: bool,
    /// Whether the caller waits until the queue is short.
    pub(crate) is_awaited: bool,
}

/// What remains to be sent on a stream.
#[derive(Debug, Default)]
pub(crate) struct SendQueue {
    chunks: VecDeque<Bytes>,
    len: usize,
    /// How the response ends, once that is known. Without trailers, the last data end it.
    pub(crate) end: Option<Vec<Field>>,
}

impl SendQueue {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn push(&mut self, bytes: Bytes) {
        self.len += bytes.len();
        self.chunks.push_back(bytes);
    }

    /// Moves up to `len` bytes to `out`.
    pub(crate) fn take(&mut self, mut len: usize, out: &mut Vec<u8>) {
        self.len -= len;
        while len > 0 {
            let Some(chunk) = self.chunks.front_mut() else { return };
            let part = chunk.len().min(len);
            out.extend_from_slice(&chunk[..part]);
            chunk.advance(part);
            len -= part;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
    }
}

pub(crate) type StreamMap<T> = HashMap<u32, Stream<T>, IdHash>;

/// Hashes stream ids with one multiplication. The random seed prevents clients from choosing ids
/// that collide.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IdHash(u64);

impl Default for IdHash {
    fn default() -> Self {
        Self(RandomState::new().hash_one(0))
    }
}

impl BuildHasher for IdHash {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for IdHash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, id: u32) {
        let product = u128::from(self.0 ^ u64::from(id)) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_gives_back_its_bytes_however_they_are_taken() {
        let mut queue = SendQueue::default();
        for chunk in [&b"one"[..], b"", b"two", b"three"] {
            queue.push(Bytes::copy_from_slice(chunk));
        }
        let mut out = Vec::new();
        for len in [1, 2, 4, 0, 4] {
            queue.take(len, &mut out);
        }
        assert_eq!(out, b"onetwothree");
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn ids_spread_out() {
        let hash = IdHash::default();
        let low = |id: u32| hash.hash_one(id) % 1024;
        let same_bits = (0..1024u32).map(|number| low(number << 16 | 1));
        let slots: std::collections::HashSet<u64> = same_bits.collect();
        assert!(slots.len() > 400, "{}", slots.len());
    }
}
