//! Which binary each member has last answered with, and when the rollback window of this one ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use kelson_migration::RollbackState;
use kelson_raft::Node;
use kelson_storage::Reader;
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::events::unix_ms;

/// In the reply with the version, from a member whose window is open: how many milliseconds ago it last knew
/// of a running etcd. It is no time of day, because clocks differ.
const ETCD_SEEN_AGO: &str = "kelson-etcd-seen-ago";

/// What runs on a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Binary {
    Etcd,
    Kelson,
}

/// When an open rollback window ends.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WindowDeadline {
    /// After so much more time, whatever the clock says.
    In(Duration),
    /// Not while these members run etcd, or have not answered since this one started.
    WaitsFor(Vec<u64>),
}

/// The time of day after a duration, for people. Unit: milliseconds since 1970.
pub(super) fn unix_ms_after(left: Duration) -> i64 {
    unix_ms().saturating_add(left.as_millis().try_into().unwrap_or(i64::MAX))
}

pub(super) struct Binaries {
    /// `--rollback-window`.
    window_length: Duration,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    binaries: BTreeMap<u64, Binary>,
    /// The members that have told of an open window.
    had_window: BTreeSet<u64>,
    /// The last answer of an etcd, or the last such time that a member has told.
    etcd_seen: Option<Instant>,
}

impl Binaries {
    pub(super) fn new(window_length: Duration) -> Self {
        Self { window_length, known: Mutex::default() }
    }

    /// Records an answer. Returns whether the member has changed its binary in a way that the log does not tell.
    pub(super) fn hear(&self, member: u64, binary: Binary, metadata: &MetadataMap) -> bool {
        let told = metadata.get(ETCD_SEEN_AGO).and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        let seen_ago_ms = if binary == Binary::Etcd { Some(0) } else { told };
        let mut known = self.known.lock();
        let seen =
            seen_ago_ms.and_then(|ago| Instant::now().checked_sub(Duration::from_millis(ago)));
        known.etcd_seen = known.etcd_seen.max(seen);
        known.had_window.extend(told.map(|_| member));
        let before = known.binaries.insert(member, binary);
        before.is_some_and(|before| before != binary) && known.had_window.contains(&member)
    }

    /// Only the time in the member's files: one that it has heard would grow on each way around.
    pub(super) fn tell(rollback: &RollbackState, metadata: &mut MetadataMap) {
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

    /// `None` unless this member's window is open.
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
