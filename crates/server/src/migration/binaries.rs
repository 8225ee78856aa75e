//! Tracks which binary (etcd or Kelson) each member ran at its last probe reply, and computes when
//! this member's rollback window ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kelson_migration::RollbackState;
use kelson_raft::Node;
use kelson_storage::Reader;
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::events::unix_ms;

/// A header in the probe reply of a member whose rollback window is open. It holds the milliseconds
/// since that member last had evidence of a running etcd. The value is relative, because the
/// members' clocks may differ.
const ETCD_SEEN_AGO: &str = "kelson-etcd-seen-ago";

/// The program that runs on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binary {
    Etcd,
    Kelson,
}

/// When an open rollback window ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WindowDeadline {
    /// The window ends after this much more time, measured with the monotonic clock.
    In(Duration),
    /// The window stays open while these members run etcd, or have not replied since this member
    /// started.
    WaitsFor(Vec<u64>),
}

/// Returns the wall-clock time after `left` has passed, for display. Unit: milliseconds since 1970.
pub(super) fn unix_ms_after(left: Duration) -> i64 {
    unix_ms().saturating_add(left.as_millis().try_into().unwrap_or(i64::MAX))
}

pub(super) struct Binaries {
    /// The length of the rollback window, from `--rollback-window`.
    window_length: Duration,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    binaries: BTreeMap<u64, Binary>,
    /// The members that have reported an open rollback window.
    had_window: BTreeSet<u64>,
    /// The latest time at which an etcd member was seen running, by this member or according to
    /// another member's reply.
    etcd_seen: Option<Instant>,
}

impl Binaries {
    pub(super) fn new(window_length: Duration) -> Self {
        Self { window_length, known: Mutex::default() }
    }

    /// Records a member's probe reply. Returns whether the member has changed its binary within a
    /// rollback window, which the Raft log does not record.
    pub(super) fn observe_reply(
        &self,
        member: u64,
        binary: Binary,
        metadata: &MetadataMap,
    ) -> bool {
        let reported_ms =
            metadata.get(ETCD_SEEN_AGO).and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        let seen_ago_ms = if binary == Binary::Etcd { Some(0) } else { reported_ms };
        let mut known = self.known.lock();
        let seen =
            seen_ago_ms.and_then(|ago| Instant::now().checked_sub(Duration::from_millis(ago)));
        known.etcd_seen = known.etcd_seen.max(seen);
        known.had_window.extend(reported_ms.map(|_| member));
        let before = known.binaries.insert(member, binary);
        before.is_some_and(|before| before != binary) && known.had_window.contains(&member)
    }

    /// Adds to a probe reply how long ago an etcd member was last seen running. Only the time in
    /// this member's own files is sent: a time from another member would move later with each hop.
    pub(super) fn write_headers(rollback: &RollbackState, metadata: &mut MetadataMap) {
        if let Some(window) = rollback.window().filter(|window| window.is_open()) {
            let ago = window.etcd_seen().elapsed().as_millis() as u64;
            metadata.insert(ETCD_SEEN_AGO, ago.into());
        }
    }

    pub(super) fn of(&self, member: u64) -> Option<Binary> {
        self.known.lock().binaries.get(&member).copied()
    }

    pub(super) fn had_window(&self, member: u64) -> bool {
        self.known.lock().had_window.contains(&member)
    }

    /// Returns when this member's rollback window ends, or `None` if the window is not open.
    pub(super) fn deadline(
        &self,
        node: &Node,
        rollback: &RollbackState,
        reader: &Reader,
    ) -> Option<WindowDeadline> {
        let window = rollback.window().filter(|window| window.is_open())?;
        let mut awaited = reader.etcd_members();
        awaited.retain(|id| *id != node.status().member_id && reader.has_served(*id));
        awaited.retain(|id| self.of(*id) != Some(Binary::Kelson));
        if !awaited.is_empty() {
            return Some(WindowDeadline::WaitsFor(awaited));
        }
        let seen = self.known.lock().etcd_seen.max(Some(window.etcd_seen()))?;
        Some(WindowDeadline::In(self.window_length.saturating_sub(seen.elapsed())))
    }
}
