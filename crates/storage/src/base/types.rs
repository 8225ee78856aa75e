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

/// The largest revision that is accepted from outside. No store reaches this revision in practice,
/// and it leaves enough headroom that later increments cannot overflow.
pub const REVISION_MAX: i64 = i64::MAX / 4;

/// The initial auth revision, which applies until users or roles are first changed.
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
    /// The compaction has taken effect for readers. Holds a ticket to wait for the removal of the
    /// rows if the request set `physical`.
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

/// A handle with which a caller waits until a compaction has removed its rows and the removal is
/// durable.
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

/// A point in the history of a store. Leases, users and roles also change between two revisions, so
/// a revision alone is not enough.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Position {
    /// The store revision.
    pub revision: i64,
    /// The index of the newest included log entry that changed leases, users or roles after
    /// `revision` was created, or 0 if no such entry is included.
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
    /// The remaining TTL at the lease's last checkpoint, or 0 if the lease was never checkpointed.
    /// Unit: seconds.
    pub remaining_ttl: i64,
}

/// A lease with a number that identifies this grant. A lease id can be granted again after its
/// lease is gone, so anything remembered about a lease, such as its deadline, must be keyed by
/// `grant`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantedLease {
    /// The replicated part of the lease, which is determined by the raft log.
    pub row: LeaseRow,
    /// A number that is unique among all leases granted since this process started. The number is
    /// local: other members use other numbers for the same lease.
    pub grant: u64,
}

/// Sizes for the quota and the status response. Unit: bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Sizes {
    /// Size of the state's files on disk.
    pub total: i64,
    /// The size of the retained revisions, which is the size that would remain if all free space
    /// were reclaimed.
    pub in_use: i64,
}

impl Sizes {
    /// Returns `in_use`, capped at `total`, because clients expect the size in use not to exceed
    /// the total size. The files are compressed, so the uncapped size of the revisions can exceed
    /// the size of the files.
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
    /// The key-value pair before this revision, or `None` if the key did not exist or its previous
    /// revision is compacted. In events from the feed, the field is also `None` if the previous
    /// value was not in memory; see `lacks_prev_kv`.
    pub prev_kv: Option<KeyValue>,
}

impl FeedEvent {
    /// Returns true if `prev_kv` is `None` although the key may have existed before this revision.
    /// `Reader::kv_before` looks up the previous key-value pair in that case.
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

/// The result of asking the in-memory feed of changes for recent revisions.
#[derive(Clone, Debug)]
pub enum RecentRevisions {
    /// All revisions after the requested revision, in ascending order and without a gap. The list
    /// is empty if there is no newer revision.
    Batches(Vec<Arc<RevisionEvents>>),
    /// The feed has already dropped some of the requested revisions. The caller must read them with
    /// `Reader::changes`.
    TooOld,
}

/// A run of consecutive revisions from the history, as returned by `Reader::changes`.
#[derive(Clone, Debug)]
pub struct Changes {
    /// Revisions in ascending order. All changes of a revision are in one batch.
    pub batches: Vec<Arc<RevisionEvents>>,
    /// The first revision that is not included. The next call should continue from this revision.
    pub next: i64,
    /// Store revision when the history was read.
    pub store_revision: i64,
}

/// One row of history, as it is stored on disk and in the snapshot file.
#[derive(Clone, PartialEq, Debug)]
pub struct Row {
    /// Position of the change.
    pub key: RevisionKey,
    /// True if the row is a tombstone, which records a deletion. etcd appends `t` to the revision
    /// key of such a row.
    pub tombstone: bool,
    /// Encoded `KeyValue`, byte for byte what etcd stores.
    pub kv: Bytes,
}

/// A change to anything other than keys: leases, alarms, members, users, roles and compaction
/// marks.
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
    /// Records the log position of a membership change, and the encoded raft membership.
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
    /// Records that a compaction to this revision has taken effect for readers.
    ScheduledCompaction(i64),
    /// Records that a compaction to this revision has removed all of its rows. The persister writes
    /// this change itself; no log entry causes it.
    FinishedCompaction(i64),
}

/// The value of the hash chain after one log entry. The chain is a running hash over all applied
/// entries and their changes, by which members detect that their states have diverged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HashChain {
    /// The running hash over all entries after `since`.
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
    /// Whether authentication is enabled, or `None` if it was never enabled.
    pub enabled: Option<bool>,
    /// The auth revision, or `None` if users and roles were never changed.
    pub revision: Option<u64>,
    /// The users, sorted by name.
    pub users: Vec<User>,
    /// The roles, sorted by name.
    pub roles: Vec<Role>,
}

impl AuthRows {
    /// The auth revision; 1 if users and roles were never changed.
    pub fn revision(&self) -> u64 {
        self.revision.unwrap_or(FIRST_REVISION)
    }
}

/// Selects whose semantics apply to a request that Kelson and etcd would apply differently.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Rules {
    /// The request is applied with Kelson's semantics.
    #[default]
    Kelson,
    /// The request is applied with etcd's semantics, because a member that runs etcd has applied
    /// the same entry or may apply it later.
    Etcd,
}

/// The changes that one log entry makes to the state. The rows of a large entry are split over
/// several deltas, called parts. Either way, an entry becomes durable atomically.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Delta {
    pub(crate) id: LogId,
    pub(crate) rules: Rules,
    pub(crate) rows: Vec<Row>,
    pub(crate) meta: Vec<MetaChange>,
    /// The hash chain after the entry.
    pub(crate) chain: HashChain,
    /// Approximate memory use in bytes, which counts against the limit of the persister's queue.
    pub(crate) bytes: usize,
    /// True if the next delta belongs to the same log entry. Such a partial delta carries only
    /// rows, and its `chain` is not set.
    pub(crate) is_part: bool,
    /// Number of rows in the earlier parts of the entry.
    pub(crate) earlier_rows: usize,
}

/// Operation counters since the store was opened, for metrics.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stats {
    /// The number of keys that were put.
    pub puts: u64,
    /// Bytes of the keys and values put.
    pub put_bytes: u64,
    /// The number of keys that were deleted.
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
    /// The number of reads that went to disk, for old revisions and for values that did not fit
    /// into the memory limit.
    pub disk_reads: u64,
}

/// A reserved member id, which no real member has. The table of the members' storage UUIDs stores
/// the [`etcd_mark`] under this id. The mark has no table of its own, because older versions
/// preserve such a row but reject an unknown table.
pub(crate) const ETCD_MARK: u64 = 0;

/// A reserved member id in the table of the members' storage UUIDs. The row with this id holds the
/// revision at which the cluster was restored.
pub const RESTORE_MARK: u64 = 1 << 63;

/// A reserved member id in the table of the members' storage UUIDs. The row with this id holds the
/// index of the last log entry that ended the rollback windows (the periods in which a member can
/// return to etcd).
pub(crate) const WINDOW_END_MARK: u64 = RESTORE_MARK + 1;

/// The payload of the log entry that ends the rollback windows, after which no member can return to
/// etcd. It is encoded as a checkpoint of lease 0, which cannot exist, so etcd and earlier versions
/// of Kelson replicate the entry unchanged and otherwise ignore it.
pub const WINDOW_END: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -1 };

/// A reserved member id in the table of the members' storage UUIDs. The row with this id describes
/// the last raise of the revision after a restore or recovery.
pub(crate) const RAISE_MARK: u64 = RESTORE_MARK + 2;

/// A reserved member id in the table of the members' storage UUIDs. The row with this id exists
/// from the first backup of the cluster until backups are turned off.
pub const BACKUPS_MARK: u64 = RESTORE_MARK + 3;

/// The payload of a log entry that marks the cluster as having backups, by adding the
/// `BACKUPS_MARK` row. Like [`WINDOW_END`], it has no effect on etcd or on earlier versions of
/// Kelson.
pub const BACKUPS_ON: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -2 };

/// The payload of a log entry that marks backups as turned off, by removing the `BACKUPS_MARK` row.
pub const BACKUPS_OFF: LeaseCheckpoint = LeaseCheckpoint { id: 0, remaining_ttl: -3 };

/// Returns the id and the value of a marker row. The row states that etcd members may belong to the
/// raft membership in the log entry `membership`. That is the case if the membership comes from
/// etcd's files, from a restore, or from a membership change in etcd's format.
pub fn etcd_mark(membership: LogId) -> (u64, Bytes) {
    (ETCD_MARK, Bytes::copy_from_slice(&membership.index.to_be_bytes()))
}
