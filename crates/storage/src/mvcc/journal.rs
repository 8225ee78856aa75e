//! A journal of the recent changes of leases, users and roles, each with its position relative to
//! the revisions. The history of keys is stored in their rows, but these tables keep no history,
//! and a point-in-time backup needs one. The journal is kept only in memory.

use std::collections::VecDeque;

use kelson_api::Message;
use kelson_api::authpb::{Role, User};

use crate::base::types::{LeaseRow, MetaChange, Position};

/// Memory limit of the journal, unless `StoreMaintenance::keep_table_changes` sets a higher limit.
/// Unit: bytes.
const FIRST_LIMIT: usize = 256 << 10;

/// Number of recent log entries for which the journal keeps the resulting revision. The list takes
/// 64 KiB.
const ENTRIES_KEPT: usize = 4096;

/// One change of a lease, a user or a role.
#[derive(Clone, PartialEq, Message)]
pub struct TableChange {
    /// The store revision after the change. See [`Position`].
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// The index of the log entry that made the change, or 0 if the same command also created the
    /// revision. See [`Position`].
    #[prost(uint64, tag = "2")]
    pub entry: u64,
    /// The operation, or `None` if a later version of Kelson has written an operation that this
    /// version cannot decode.
    #[prost(oneof = "TableOp", tags = "3, 4, 5, 6, 7, 8, 9, 10")]
    pub op: Option<TableOp>,
}

/// The operation of a [`TableChange`].
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TableOp {
    /// Adds or replaces a lease.
    #[prost(message, tag = "3")]
    LeasePut(LeaseTimes),
    /// Removes a lease.
    #[prost(int64, tag = "4")]
    LeaseRemove(i64),
    /// Adds or replaces a user.
    #[prost(message, tag = "5")]
    UserPut(User),
    /// Removes a user.
    #[prost(string, tag = "6")]
    UserRemove(String),
    /// Adds or replaces a role.
    #[prost(message, tag = "7")]
    RolePut(Role),
    /// Removes a role.
    #[prost(string, tag = "8")]
    RoleRemove(String),
    /// Turns authentication on or off.
    #[prost(bool, tag = "9")]
    AuthEnabled(bool),
    /// Sets the revision of users and roles.
    #[prost(uint64, tag = "10")]
    AuthRevision(u64),
}

/// A [`LeaseRow`] as a protobuf message.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseTimes {
    /// The id of the lease.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// The granted TTL. Unit: seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// The remaining TTL at the last lease checkpoint. Unit: seconds.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

impl TableChange {
    /// Converts a change of a lease, a user, a role or the auth settings. Returns `None` for a
    /// change of any other table.
    pub(super) fn of(change: &MetaChange, at: Position) -> Option<Self> {
        let op = match change {
            &MetaChange::LeasePut(LeaseRow { id, ttl, remaining_ttl }) => {
                TableOp::LeasePut(LeaseTimes { id, ttl, remaining_ttl })
            }
            MetaChange::LeaseRemove(id) => TableOp::LeaseRemove(*id),
            MetaChange::UserPut(user) => TableOp::UserPut(user.clone()),
            MetaChange::UserRemove(name) => TableOp::UserRemove(name.clone()),
            MetaChange::RolePut(role) => TableOp::RolePut(role.clone()),
            MetaChange::RoleRemove(name) => TableOp::RoleRemove(name.clone()),
            MetaChange::AuthEnabled(is_enabled) => TableOp::AuthEnabled(*is_enabled),
            MetaChange::AuthRevision(revision) => TableOp::AuthRevision(*revision),
            _ => return None,
        };
        Some(Self { revision: at.revision, entry: at.entry, op: Some(op) })
    }

    /// Returns the first position at which this change is in effect.
    pub fn position(&self) -> Position {
        Position { revision: self.revision, entry: self.entry }
    }

    fn cost(&self) -> usize {
        size_of::<JournalRecord>() + self.encoded_len()
    }
}

/// A change, and the digest of the leases, users and roles after the command that made the change.
pub(super) type JournalRecord = (TableChange, u64);

/// All changes of leases, users and roles between the positions `start` and `end`.
#[derive(Default)]
pub(crate) struct Journal {
    pub(super) start: Position,
    start_digest: u64,
    pub(super) end: Position,
    /// The position after each of the recent log entries that precede `end`, in ascending order.
    earlier_ends: VecDeque<Position>,
    changes: VecDeque<JournalRecord>,
    bytes: usize,
    pub(super) limit: usize,
}

impl Journal {
    /// Discards all changes and starts the journal at `start`, the position of a state that was
    /// just loaded.
    pub(super) fn restart(&mut self, start: Position, start_digest: u64) {
        *self = Self { start, start_digest, end: start, limit: self.limit, ..Self::default() };
    }

    /// Adds the changes of one log entry.
    pub(super) fn add(&mut self, changes: Vec<JournalRecord>, end: Position) {
        if self.earlier_ends.len() == ENTRIES_KEPT {
            self.earlier_ends.pop_front();
        }
        self.earlier_ends.push_back(std::mem::replace(&mut self.end, end));
        self.bytes += changes.iter().map(|(change, _)| change.cost()).sum::<usize>();
        self.changes.extend(changes);
        // All changes with the same position are dropped together.
        while self.bytes > self.limit.max(FIRST_LIMIT)
            || self.changes.front().is_some_and(|(first, _)| first.position() == self.start)
        {
            let Some((oldest, digest)) = self.changes.pop_front() else { break };
            self.bytes -= oldest.cost();
            self.start = oldest.position();
            self.start_digest = digest;
        }
    }

    /// The position after the log entry with this index, if that entry is recent.
    pub(super) fn after_entry(&self, index: u64) -> Option<Position> {
        let mut ends = std::iter::once(&self.end).chain(self.earlier_ends.iter().rev());
        ends.find(|end| end.entry == index).copied()
    }

    /// Returns the number of changes in the journal up to and including `at`, or `None` if the
    /// journal does not cover that position.
    fn count(&self, at: Position) -> Option<usize> {
        let count = || self.changes.partition_point(|(change, _)| change.position() <= at);
        (self.start..=self.end).contains(&at).then(count)
    }

    pub(super) fn between(&self, after: Position, last: Position) -> Option<Vec<TableChange>> {
        let changes = self.changes.range(self.count(after)?..self.count(last.max(after))?);
        Some(changes.map(|(change, _)| change.clone()).collect())
    }

    pub(super) fn digest(&self, at: Position) -> Option<u64> {
        let last = self.count(at)?.checked_sub(1);
        Some(last.map_or(self.start_digest, |last| self.changes[last].1))
    }
}

/// Hashes three numbers into one, with the finalizer of SplitMix64. Backups store the result, so
/// this function must stay the same in every version.
pub(super) fn mix(numbers: [u64; 3]) -> u64 {
    numbers.into_iter().fold(1, |mixed: u64, number| {
        let mixed = mixed.wrapping_add(number);
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}
