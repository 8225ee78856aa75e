//! The last changes of leases, users and roles, each with its place among the revisions. Keys have their
//! history in rows. These tables have none, and a backup of any point in time needs it. The journal is
//! only in memory.

use std::collections::VecDeque;

use kelson_api::Message;
use kelson_api::authpb::{Role, User};

use crate::base::types::{LeaseRow, MetaChange, Position};

/// Memory of the journal until somebody asks for more. Unit: bytes.
const FIRST_LIMIT: usize = 256 << 10;

/// Number of log entries whose revisions are remembered, which takes 64 KiB.
const ENTRIES_KEPT: usize = 4096;

/// One change of a lease, a user or a role.
#[derive(Clone, PartialEq, Message)]
pub struct TableChange {
    /// See [`Position`].
    #[prost(int64, tag = "1")]
    pub revision: i64,
    /// See [`Position`].
    #[prost(uint64, tag = "2")]
    pub entry: u64,
    /// What is changed; `None` if a later version has written it.
    #[prost(oneof = "TableOp", tags = "3, 4, 5, 6, 7, 8, 9, 10")]
    pub op: Option<TableOp>,
}

/// What a [`TableChange`] does.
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

/// A [`LeaseRow`] as a message.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LeaseTimes {
    /// Its id.
    #[prost(int64, tag = "1")]
    pub id: i64,
    /// Unit: seconds.
    #[prost(int64, tag = "2")]
    pub ttl: i64,
    /// Unit: seconds.
    #[prost(int64, tag = "3")]
    pub remaining_ttl: i64,
}

impl TableChange {
    /// `None`: the change is about another table.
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

    /// The first position that has this change.
    pub fn position(&self) -> Position {
        Position { revision: self.revision, entry: self.entry }
    }

    fn cost(&self) -> usize {
        size_of::<Noted>() + self.encoded_len()
    }
}

/// A change, and the digest of the tables after its command.
pub(super) type Noted = (TableChange, u64);

/// All changes between two positions.
#[derive(Default)]
pub(crate) struct Journal {
    pub(super) start: Position,
    start_digest: u64,
    pub(super) end: Position,
    /// The positions after the log entries before `end`, ascending.
    earlier_ends: VecDeque<Position>,
    changes: VecDeque<Noted>,
    bytes: usize,
    pub(super) limit: usize,
}

impl Journal {
    /// Forgets all changes, because the state was loaded.
    pub(super) fn restart(&mut self, start: Position, start_digest: u64) {
        *self = Self { start, start_digest, end: start, limit: self.limit, ..Self::default() };
    }

    /// Adds the changes of one log entry.
    pub(super) fn add(&mut self, changes: Vec<Noted>, end: Position) {
        if self.earlier_ends.len() == ENTRIES_KEPT {
            self.earlier_ends.pop_front();
        }
        self.earlier_ends.push_back(std::mem::replace(&mut self.end, end));
        self.bytes += changes.iter().map(|(change, _)| change.cost()).sum::<usize>();
        self.changes.extend(changes);
        // The changes of one position go together.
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

    /// How many changes a position has. `None` if it lies outside.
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

/// Mixes numbers into one, with the last steps of SplitMix64. Saved changes have the result, so it must
/// stay the same in every version.
pub(super) fn mix(numbers: [u64; 3]) -> u64 {
    numbers.into_iter().fold(1, |mixed: u64, number| {
        let mixed = mixed.wrapping_add(number);
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    })
}
