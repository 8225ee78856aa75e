//! Where watches get revisions and response headers from: the running member, or a model in tests.
//! All data is what this member has applied; nothing here waits for a quorum.

use kelson_api::Error;
use kelson_api::etcdserverpb::ResponseHeader;
use kelson_api::mvccpb::KeyValue;
use kelson_raft::Node;
use kelson_storage::{Changes, Reader, RecentRevisions};
use tokio::sync::watch;

/// What the hub and the streams read.
pub trait WatchSource: Clone + Send + Sync + 'static {
    /// Newest applied revision.
    fn revision(&self) -> i64;

    /// Revision of the last compaction, -1 = never.
    fn compacted(&self) -> i64;

    /// Changes when revisions are added to the feed; the value is the newest one. Closed when the
    /// store is gone.
    fn feed(&self) -> watch::Receiver<i64>;

    /// Everything in the feed after revision `after`. Does not block.
    fn recent(&self, after: i64) -> RecentRevisions;

    /// History from revision `from` on, whole revisions up to about the given size. May block.
    ///
    /// # Errors
    /// `Compacted` if revisions from `from` on are gone. Any other error means that the store
    /// cannot be read.
    fn changes(&self, from: i64, max_revisions: usize, max_bytes: usize) -> Result<Changes, Error>;

    /// As [`Self::changes`], but events of keys that are not `wanted` may be left out, and any event
    /// may lack its `prev_kv`.
    ///
    /// # Errors
    /// As [`Self::changes`].
    fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        _wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes(from, max_revisions, max_bytes)
    }

    /// State of `key` just before `revision`, if it existed and is not compacted. May block.
    fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue>;

    /// A response header with this revision.
    fn header(&self, revision: i64) -> ResponseHeader;
}

/// The running member.
#[derive(Clone)]
pub struct MemberSource {
    /// For the ids in response headers.
    pub node: Node,
    /// The applied state.
    pub reader: Reader,
}

impl WatchSource for MemberSource {
    fn revision(&self) -> i64 {
        self.reader.revision()
    }

    fn compacted(&self) -> i64 {
        self.reader.compacted()
    }

    fn feed(&self) -> watch::Receiver<i64> {
        self.reader.feed().revision()
    }

    fn recent(&self, after: i64) -> RecentRevisions {
        self.reader.feed().recent(after)
    }

    fn changes(&self, from: i64, max_revisions: usize, max_bytes: usize) -> Result<Changes, Error> {
        self.reader.changes(from, max_revisions, max_bytes)
    }

    fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.reader.changes_of(from, max_revisions, max_bytes, wanted)
    }

    fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.reader.kv_before(key, revision)
    }

    fn header(&self, revision: i64) -> ResponseHeader {
        crate::app::header(&self.node, revision)
    }
}
