//! Watches: from the feed of applied revisions to the streams of clients.
//!
//! One task, the `hub`, follows the feed and puts each revision into the queue of every stream that
//! has a watcher for it. If that queue is full, the watcher leaves the hub, reads history until it
//! has caught up, and joins again. Its position is a single number, the first revision that it has
//! not sent.
//!
//! Live events and history both come as a [`SharedRevision`], which is complete up to its revision.
//! Only that revision goes into the header of a response, so a client that resumes after it misses
//! nothing.
//!
//! The hub waits for no stream, and each stream waits only for its own client, so no client can
//! slow down another. Watches only read; they propose nothing.

mod batched;
mod catch_up;
mod event;
mod hub;
mod interval_index;
mod listeners;
pub(crate) mod peer_reads;
pub(crate) mod read_notices;
mod response;
mod router;
mod sharing;
mod slice_cache;
mod source;
mod stats;
mod stream;
mod subscription;
mod watchers;

pub use event::{BatchedRevision, SharedRevision};
pub use hub::Hub;
pub use interval_index::{IntervalIndex, KeyRange};
pub(crate) use response::WatchCodec;
pub use response::WatchReply;
pub(crate) use source::MemberSource;
pub use source::{PreviousValues, WatchSource};
pub(crate) use stats::WatchStats;
pub(crate) use stream::RangeAuthorizer;
pub use stream::{EndSignal, StreamOptions, WatchStream};
pub use subscription::HubHandle;

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// Limits of queues and reads. Tests use tiny ones.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    /// The maximum number of deliveries in the queue of one stream. If a further delivery does not
    /// fit, its watchers leave the hub and read history to catch up.
    pub queue_len: usize,
    /// The maximum size of the events in the queue of one stream. Watchers whose events do not fit
    /// leave the hub. All streams that have a revision queued share its memory. Small deliveries
    /// may exceed this limit by half. Unit: bytes.
    pub queue_bytes: usize,
    /// How far behind the hub a watcher may be and still join it. The watcher gets the revisions in
    /// between from the feed. Unit: revisions.
    pub join_gap: i64,
    /// The maximum number of revisions in one read of history.
    pub slice_revisions: usize,
    /// The maximum size of one read of history. Unit: bytes.
    pub slice_bytes: usize,
    /// The maximum number of events that one read of history selects, for all watchers together.
    pub slice_events: usize,
    /// The maximum number of concurrent reads of one kind, for all streams together. Further reads
    /// wait.
    pub slice_reads_max: usize,
}

impl Default for Tuning {
    fn default() -> Self {
        Tuning {
            queue_len: 512,
            queue_bytes: 16 << 20,
            join_gap: 1000,
            // etcd puts at most 1000 revisions into a response.
            slice_revisions: 960,
            slice_bytes: 2 << 20,
            slice_events: 16 * 1024,
            slice_reads_max: 4,
        }
    }
}

/// Identifies a stream's subscription to the hub. Every subscription gets a new number.
type StreamId = u64;

/// Identifies a watcher within its stream. Unlike the client's watch id, it is never reused.
type WatcherKey = u64;

/// A map whose keys come from a counter in the server, so clients cannot cause hash collisions.
type IdMap<V> = HashMap<u64, V, BuildHasherDefault<CountedIdHasher>>;

/// Hashes ids that come from a counter, with one multiplication.
#[derive(Default)]
struct CountedIdHasher(u64);

impl Hasher for CountedIdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        // The odd constant is 2^64 divided by the golden ratio: neighbors land far apart.
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
