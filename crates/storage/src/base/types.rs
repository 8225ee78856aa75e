//! Data types that this crate shares between its modules and with its callers: log positions,
//! outcomes of commands, rows and changes. No logic and no I/O.

use std::sync::Arc;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::authpb::{Role, User};
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmResponse, DeleteRangeResponse, LeaseCheckpoint, LeaseGrantResponse, Member,
    PutResponse, TxnResponse,
};
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use tokio::sync::watch;

/// Largest revision that is accepted. No store reaches it, and later increments cannot overflow.
pub const REVISION_MAX: i64 = i64::MAX / 4;

/// Auth revision before the first change of users or roles.
const FIRST_REVISION: u64 = 1;

/// Position in the raft log, ordered by term, then index. `(0, 0)` is before the first entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct LogId {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Index in the log, from 1.
    pub index: u64,
}

/// Position of one change: the store revision and the sub-revision within it, from 0.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Hash)]
pub struct RevisionKey {
    /// Store revision of the change.
    pub main: i64,
    /// Order of execution within the revision.
    pub sub: i64,
}

/// The outcome of one command.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Store revision after the command.
    pub revision: i64,
    /// The reply, or the error that the client gets. After an error nothing has changed.
    pub result: Result<Reply, Error>,
}

/// The reply to one command. The response messages have no header, with two exceptions: operations
/// in a `TxnResponse` have a header with only `revision`, and nested `TxnResponse`s have an empty
/// header.
#[derive(Clone, Debug)]
pub enum Reply {
    /// Reply to a put.
    Put(PutResponse),
    /// Reply to a delete.
    DeleteRange(DeleteRangeResponse),
    /// Reply to a transaction.
    Txn(TxnResponse),
    /// The compaction is in force for readers. The ticket is present if the request set `physical`.
    Compact(Option<CompactionTicket>),
    /// Reply to a grant: id and TTL.
    LeaseGrant(LeaseGrantResponse),
    /// The lease and its keys are deleted.
    LeaseRevoke,
    /// The remaining TTLs are recorded.
    LeaseCheckpoint,
    /// The alarms that the request listed, activated or deactivated.
    Alarm(AlarmResponse),
    /// All members after the change, by ascending id.
    Members(Vec<Member>),
    /// The member's name and URLs are recorded.
    Published,
    /// The cluster version is recorded.
    ClusterVersion,
    /// A change of users, roles or permissions is made, or authentication is turned on or off.
    Auth,
    /// The new token of a user. Every member that has applied the command accepts it.
    Login(String),
}

/// Waits until a compaction has removed its rows and the removal is on disk.
#[derive(Clone, Debug)]
pub struct CompactionTicket {
    pub(crate) revision: i64,
    pub(crate) finished: watch::Receiver<i64>,
}

impl CompactionTicket {
    /// Returns true once the rows are removed, false if the store and all its readers were dropped
    /// first. A shutdown alone does not end the wait.
    ///
    /// # Cancel safety
    /// Dropping the future only stops the wait.
    pub async fn wait(mut self) -> bool {
        let revision = self.revision;
        self.finished.wait_for(|finished| *finished >= revision).await.is_ok()
    }

    /// Whether the rows are already removed.
    pub fn is_finished(&self) -> bool {
        *self.finished.borrow() >= self.revision
    }
}

/// The state could not be written or read. The caller logs the error and ends the process, because
/// otherwise the member would acknowledge changes that may be lost.
#[derive(Clone, Debug, thiserror::Error)]
#[error("state storage failed: {0}")]
pub struct Fatal(pub String);

impl From<Fatal> for std::io::Error {
    fn from(fatal: Fatal) -> Self {
        Self::other(fatal)
    }
}

/// A point in the history of a store. Leases, users and roles also change between two revisions, so a
/// revision alone is not enough.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// The store revision.
    pub revision: i64,
    /// The last log entry whose changes after that revision are included; 0 = none.
    pub entry: u64,
}

impl Position {
    /// The position right after a revision was made.
    #[must_use]
    pub fn at(revision: i64) -> Self {
        Self { revision, entry: 0 }
    }
}

/// The persistent part of a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseRow {
    /// Lease id, any number but 0.
    pub id: i64,
    /// Granted TTL. Unit: seconds.
    pub ttl: i64,
    /// Remaining TTL at the last checkpoint; 0 = never checkpointed. Unit: seconds.
    pub remaining_ttl: i64,
}

/// A lease with a number that identifies this grant. A lease id can be granted again after its
/// lease is gone, so anything remembered about a lease, such as its deadline, must be keyed by
/// `grant`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantedLease {
    /// The part that the log determines.
    pub row: LeaseRow,
    /// Unique among all leases of this process since its start. Members have different numbers.
    pub grant: u64,
}

/// Sizes for the quota and the status response. Unit: bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    /// Size of the state's files on disk.
    pub total: i64,
    /// Size of the retained revisions: what would remain if all free space were returned.
    pub in_use: i64,
}

impl Sizes {
    /// `in_use`, but at most `total`: clients expect the part to be no larger than the whole. The
    /// files are compressed, so the revisions in them can be larger than the files.
    pub fn in_use_of_total(&self) -> i64 {
        self.in_use.min(self.total)
    }
}

/// One change as watchers see it. The `kv` of a delete has only `key` and `mod_revision`.
#[derive(Clone, PartialEq, Debug)]
pub struct FeedEvent {
    /// Put or delete.
    pub kind: EventType,
    /// The key after the change.
    pub kv: KeyValue,
    /// The key before this revision; `None` if it did not exist or that revision is compacted. In
    /// the feed also `None` if its value was only on disk: see `lacks_prev_kv`.
    pub prev_kv: Option<KeyValue>,
}

impl FeedEvent {
    /// Whether the key may have existed before this revision, but `prev_kv` does not tell.
    /// `Reader::kv_before` finds it.
    pub fn lacks_prev_kv(&self) -> bool {
        let is_creation = self.kind == EventType::Put && self.kv.version == 1;
        self.prev_kv.is_none() && !is_creation
    }
}

/// All changes of one revision, in the order in which they were made.
#[derive(Clone, PartialEq, Debug)]
pub struct RevisionEvents {
    /// The revision.
    pub revision: i64,
    /// The changes; never empty.
    pub events: Vec<FeedEvent>,
}

/// Answer of the feed to a request for recent revisions.
#[derive(Clone, Debug)]
pub enum RecentRevisions {
    /// Every revision after the requested one, ascending, without a gap; empty = nothing new.
    Batches(Vec<Arc<RevisionEvents>>),
    /// The feed has dropped some of them: read them with `Reader::changes`.
    TooOld,
}

/// A part of the history.
#[derive(Clone, Debug)]
pub struct Changes {
    /// Revisions in ascending order. All changes of a revision are in one batch.
    pub batches: Vec<Arc<RevisionEvents>>,
    /// First revision not included: where the next call continues.
    pub next: i64,
    /// Store revision when the history was read.
    pub store_revision: i64,
}

/// One row of history, as it is stored on disk and in the snapshot file.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// Position of the change.
    pub key: RevisionKey,
    /// The row records a deletion; its revision key ends in `t` in etcd.
    pub tombstone: bool,
    /// Encoded `KeyValue`, byte for byte what etcd stores.
    pub kv: Bytes,
}

/// A change outside the key space.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum MetaChange {
    /// Adds or replaces a lease.
    LeasePut(LeaseRow),
    /// Removes a lease.
    LeaseRemove(i64),
    /// Raises an alarm.
    AlarmPut(AlarmMember),
    /// Clears an alarm.
    AlarmRemove(AlarmMember),
    /// Adds or replaces a member.
    MemberPut(Member),
    /// Removes a member; its id can never be used again.
    MemberRemove(u64),
    /// Records the identity of a member's data directory.
    MemberUuid(u64, Bytes),
    /// Records the raft membership and the log position of the change.
    Membership(LogId, Bytes),
    /// Records the cluster version.
    ClusterVersion(String),
    /// Records whether authentication is enabled.
    AuthEnabled(bool),
    /// Records the auth revision.
    AuthRevision(u64),
    /// Adds or replaces a user.
    UserPut(User),
    /// Removes a user.
    UserRemove(String),
    /// Adds or replaces a role.
    RolePut(Role),
    /// Removes a role.
    RoleRemove(String),
    /// A compaction comes into force for readers.
    ScheduledCompaction(i64),
    /// A compaction has removed its rows. Written by the persister itself.
    FinishedCompaction(i64),
}

/// The hash chain at one entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HashChain {
    /// Covers all entries after `since`.
    pub(crate) hash: u64,
    /// Index of the entry after which the chain began. It is 0, unless an older version without
    /// hash chains wrote the state. Only chains with the same `since` can be compared.
    pub(crate) since: u64,
}

impl HashChain {
    /// Creates a chain that begins after the entry at `since`.
    pub(crate) fn beginning(since: u64) -> Self {
        Self { hash: 0, since }
    }
}

/// Users and roles as stored on disk.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct AuthRows {
    /// `None` = authentication was never enabled.
    pub enabled: Option<bool>,
    /// `None` = users and roles were never changed.
    pub revision: Option<u64>,
    /// By ascending name.
    pub users: Vec<User>,
    /// By ascending name.
    pub roles: Vec<Role>,
}

impl AuthRows {
    /// The auth revision; 1 if users and roles were never changed.
    pub fn revision(&self) -> u64 {
        self.revision.unwrap_or(FIRST_REVISION)
    }
}

/// Whose rules decide a request that Kelson and etcd apply differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Rules {
    /// Kelson's.
    #[default]
    Kelson,
    /// etcd's, because an etcd has applied the entry, or may do so.
    Etcd,
}

/// Everything that one log entry changes, or a part of its rows. An entry becomes durable as a whole or
/// not at all.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Delta {
    pub(crate) id: LogId,
    pub(crate) rules: Rules,
    pub(crate) rows: Vec<Row>,
    pub(crate) meta: Vec<MetaChange>,
    /// The hash chain after the entry.
    pub(crate) chain: HashChain,
    /// Approximate memory use, for the limit of the persister's queue.
    pub(crate) bytes: usize,
    /// The next delta belongs to the same entry. A part has only rows, and no chain.
    pub(crate) is_part: bool,
    /// Number of rows in the earlier parts of the entry.
    pub(crate) earlier_rows: usize,
}

/// Counters since the start, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// Keys put.
    pub puts: u64,
    /// Bytes of the keys and values put.
    pub put_bytes: u64,
    /// Keys deleted.
    pub deletes: u64,
    /// Range requests, including those in transactions.
    pub ranges: u64,
    /// Transactions.
    pub txns: u64,
    /// Events produced for watchers.
    pub events: u64,
    /// Compactions run.
    pub compactions: u64,
    /// Revisions removed by compactions.
    pub compacted_rows: u64,
    /// Old revisions and values beyond the memory limit that were read from disk.
    pub disk_reads: u64,
}

/// No member has this id. The table of data directories has the [`etcd_mark`] there, because older
/// versions keep such a row and refuse unknown tables.
pub(crate) const ETCD_MARK: u64 = 0;

/// Nor has any this one. Its row has the revision at which the cluster was restored.
pub const RESTORE_MARK: u64 = 1 << 63;

/// Nor this one. Its row has the index of the last entry that has ended the rollback windows.
pub(crate) const WINDOW_END_MARK: u64 = RESTORE_MARK + 1;

/// That entry is a checkpoint of this lease, which cannot exist. So etcd and earlier versions pass it on
/// unchanged, and ignore it.
pub const WINDOW_END: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -1 };

/// Nor this one. Its row describes the last raise of the revision.
pub(crate) const RAISE_MARK: u64 = RESTORE_MARK + 2;

/// Nor this one. Its row exists from the first backup of the cluster until backups are turned off.
pub const BACKUPS_MARK: u64 = RESTORE_MARK + 3;

/// Adds that row. Like [`WINDOW_END`], it has no effect on etcd and on earlier versions.
pub const BACKUPS_ON: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -2 };

/// Removes that row.
pub const BACKUPS_OFF: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -3 };

/// The row which says that an etcd may share the membership of this entry: it comes from etcd's files, a
/// restore or a change in etcd's form.
pub fn etcd_mark(membership: LogId) -> (u64, Bytes) {
    (ETCD_MARK, Bytes::copy_from_slice(&membership.index.to_be_bytes()))
}
