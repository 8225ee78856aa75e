//! Progress after reads: a watcher with `progress_notify` learns at once the revision that its client has
//! just read. kube-apiserver waits for that before it answers a consistent list from its cache, and asks
//! for it only every 100 ms. This module passes the news of a read to the watch hub and to the other members.
//!
//! A member cannot know which watchers belong to the client of a read, so it takes those with the same
//! [`Topic`]. A wrong guess costs one notification that is true, and a missed read makes the client wait
//! until it asks. So each queue on the way drops what does not fit.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::peer::KeyRead;
use tokio::sync::mpsc;

use crate::clients::budget::ConnectionBudget;
use crate::clients::call::Call;

/// Most reads in a queue.
pub(crate) const READS_MAX: usize = 1024;

/// What a read and a watcher can have in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Connection(usize),
    /// A hash of the first key. A client with several endpoints has no other mark on all members.
    Key(u32),
}

impl Topic {
    pub(crate) fn of_connection(connection_budget: &Arc<ConnectionBudget>) -> Topic {
        Topic::Connection(Arc::as_ptr(connection_budget).addr())
    }

    pub(crate) fn of_key(key: &[u8]) -> Topic {
        Topic::Key(key_hash(key))
    }
}

/// kube-apiserver reads `/registry/pods` and watches from `/registry/pods/` on.
fn key_hash(key: &[u8]) -> u32 {
    crc32c::crc32c(key.strip_suffix(b"/").unwrap_or(key))
}

/// Whether a range begins inside a prefix and goes to its end. Nobody waits for progress after such a page,
/// and the tests of Kubernetes expect that its cache stays where it is.
pub(crate) fn is_further_page(RangeRequest { key, range_end, .. }: &RangeRequest) -> bool {
    let Some((last, start)) = range_end.split_last() else { return false };
    let inside = key.strip_prefix(start);
    matches!(inside, Some([first, _, ..]) if first.checked_add(1) == Some(*last))
}

/// The topic of a read, and its revision, which this member may not have applied yet.
pub(crate) type Notice = (Topic, i64);

#[derive(Default)]
pub(crate) struct ReadNotices {
    /// The feature gate ProgressAfterReads.
    is_enabled: bool,
    /// With the number of the watchers that want notifications.
    to_hub: OnceLock<(mpsc::Sender<Notice>, Arc<AtomicI64>)>,
    to_peers: OnceLock<mpsc::Sender<KeyRead>>,
}

impl ReadNotices {
    pub(crate) fn new(is_enabled: bool) -> ReadNotices {
        ReadNotices { is_enabled, ..ReadNotices::default() }
    }

    /// The hub's queue, which gets notices while `listeners` is above 0. `None` if the feature is off.
    pub(crate) fn for_hub(&self, listeners: Arc<AtomicI64>) -> Option<mpsc::Receiver<Notice>> {
        let (sender, receiver) = mpsc::channel(READS_MAX);
        (self.is_enabled && self.to_hub.set((sender, listeners)).is_ok()).then_some(receiver)
    }

    /// The queue of the reads that other members should hear of. `None` if the feature is off.
    pub(crate) fn for_peers(&self) -> Option<mpsc::Receiver<KeyRead>> {
        let (sender, receiver) = mpsc::channel(READS_MAX);
        (self.is_enabled && self.to_peers.set(sender).is_ok()).then_some(receiver)
    }

    /// Notes that a call has read at `revision`. With a `key`, this also reaches the watchers from that key
    /// on, whichever connection and member they have. Never waits.
    pub(crate) fn note(&self, call: &Call, key: Option<&[u8]>, revision: i64) {
        self.tell_hub(Topic::of_connection(&call.connection_budget), revision);
        let Some((key, to_peers)) = key.zip(self.to_peers.get()) else { return };
        let key_hash = key_hash(key);
        self.tell_hub(Topic::Key(key_hash), revision);
        to_peers.try_send(KeyRead { key_hash, revision }).ok();
    }

    /// Notes the reads of another member. Returns whether any watcher here wants notifications.
    pub(crate) fn note_of_peer(&self, reads: &[KeyRead]) -> bool {
        reads.iter().for_each(|read| self.tell_hub(Topic::Key(read.key_hash), read.revision));
        self.listening_hub().is_some()
    }

    fn tell_hub(&self, topic: Topic, revision: i64) {
        if let Some(hub) = self.listening_hub() {
            hub.try_send((topic, revision)).ok();
        }
    }

    fn listening_hub(&self) -> Option<&mpsc::Sender<Notice>> {
        let (hub, listeners) = self.to_hub.get()?;
        (listeners.load(Relaxed) > 0).then_some(hub)
    }
}
