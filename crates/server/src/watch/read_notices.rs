//! Progress notifications after reads: a watcher with `progress_notify` is notified immediately of
//! the revision that its client has just read. kube-apiserver waits for that notification before it
//! serves a consistent list from its cache, and requests progress only every 100 ms. This module
//! reports each read to the watch hub and to the other members.
//!
//! A member cannot determine which watchers belong to the client of a read, so it notifies the
//! watchers with the same [`Topic`]. A wrong match costs one needless but correct notification, and
//! a missed read makes the client wait until its next progress request. Every queue on the way may
//! therefore drop the reads that do not fit.

use std::sync::atomic::AtomicI64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::peer::KeyRead;
use tokio::sync::mpsc;

use crate::clients::budget::ConnectionBudget;
use crate::clients::call::Call;

/// The maximum number of clients' reads that are queued for the watch hub or for another member.
pub(crate) const READS_MAX: usize = 1024;

/// A property by which a client's KV read is matched with the same client's watchers, which then
/// get a progress notification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Connection(usize),
    /// A hash of the first key of the range. For a client with several endpoints, nothing else is
    /// the same on all members.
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

/// Hashes a key without its trailing slash, because kube-apiserver reads `/registry/pods` but
/// watches the prefix `/registry/pods/`.
fn key_hash(key: &[u8]) -> u32 {
    crc32c::crc32c(key.strip_suffix(b"/").unwrap_or(key))
}

/// Whether a range starts inside a prefix and extends to its end, as the later pages of a paginated
/// list do. No client waits for progress after such a page, and Kubernetes' tests expect that the
/// page does not advance the watch cache.
pub(crate) fn is_further_page(RangeRequest { key, range_end, .. }: &RangeRequest) -> bool {
    let Some((last, start)) = range_end.split_last() else { return false };
    let inside = key.strip_prefix(start);
    matches!(inside, Some([first, _, ..]) if first.checked_add(1) == Some(*last))
}

/// The [`Topic`] of a client's KV read, and the revision that was read. This member may not have
/// applied that revision yet.
pub(crate) type Notice = (Topic, i64);

#[derive(Default)]
pub(crate) struct ReadNotices {
    /// The feature gate ProgressAfterReads.
    is_enabled: bool,
    /// The sender of the hub's queue, and the number of watchers that receive progress
    /// notifications.
    to_hub: OnceLock<(mpsc::Sender<Notice>, Arc<AtomicI64>)>,
    to_peers: OnceLock<mpsc::Sender<KeyRead>>,
}

impl ReadNotices {
    pub(crate) fn new(is_enabled: bool) -> ReadNotices {
        ReadNotices { is_enabled, ..ReadNotices::default() }
    }

    /// The hub's queue, which gets notices while `listeners` is above 0. `None` if the feature is
    /// off.
    pub(crate) fn for_hub(&self, listeners: Arc<AtomicI64>) -> Option<mpsc::Receiver<Notice>> {
        let (sender, receiver) = mpsc::channel(READS_MAX);
        (self.is_enabled && self.to_hub.set((sender, listeners)).is_ok()).then_some(receiver)
    }

    /// Returns the queue of the reads to report to other members, or `None` if the feature is off.
    pub(crate) fn for_peers(&self) -> Option<mpsc::Receiver<KeyRead>> {
        let (sender, receiver) = mpsc::channel(READS_MAX);
        (self.is_enabled && self.to_peers.set(sender).is_ok()).then_some(receiver)
    }

    /// Records that a call has read at `revision`, so that the watchers on its connection are
    /// notified. With a `key`, the watchers whose range starts at that key are notified too, on any
    /// connection and any member. This never waits.
    pub(crate) fn note(&self, call: &Call, key: Option<&[u8]>, revision: i64) {
        self.notify_hub(Topic::of_connection(&call.connection_budget), revision);
        let Some((key, to_peers)) = key.zip(self.to_peers.get()) else { return };
        let key_hash = key_hash(key);
        self.notify_hub(Topic::Key(key_hash), revision);
        to_peers.try_send(KeyRead { key_hash, revision }).ok();
    }

    /// Records the reads that another member has reported. Returns whether any watcher on this
    /// member receives progress notifications.
    pub(crate) fn note_of_peer(&self, reads: &[KeyRead]) -> bool {
        reads.iter().for_each(|read| self.notify_hub(Topic::Key(read.key_hash), read.revision));
        self.listening_hub().is_some()
    }

    fn notify_hub(&self, topic: Topic, revision: i64) {
        if let Some(hub) = self.listening_hub() {
            hub.try_send((topic, revision)).ok();
        }
    }

    fn listening_hub(&self) -> Option<&mpsc::Sender<Notice>> {
        let (hub, listeners) = self.to_hub.get()?;
        (listeners.load(Relaxed) > 0).then_some(hub)
    }
}
