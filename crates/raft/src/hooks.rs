//! The extension points through which a migration from etcd takes part in consensus. The crate
//! `kelson-migration` implements all of them, and [`crate::Hooks`] passes them to a member at
//! startup.
//!
//! - [`SecondLog`] receives each change of the log first, while the member can return to etcd.
//! - [`PendingFiles`] prevents the member from writing while its data still belongs to etcd.
//! - [`EntryOf`], [`ChangeRule`] and [`QuorumRule`] are the policy of a mixed cluster: which
//!   entries may enter the log, and which members must agree.
//! - [`PeerAdapter`] communicates with the members that do not run Kelson.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use kelson_api::Error;
use kelson_api::command::Command;
use kelson_api::peer::DescribeReply;
use kelson_api::peer::change_members_request::Change;
use kelson_storage::Reader;
use openraft::raft::VoteRequest;
use tonic::Status;
use tonic::body::Body;

use crate::core::connect::PeerConnector;
use crate::core::types::{Commands, Entry, Membership, Payload, TypeConfig, Vote};

/// A copy of the log in another format. Each log operation is passed to the copy before it is
/// passed to the log itself.
pub trait SecondLog: Send + Sync {
    /// Called before `entry` is appended to the log.
    fn append(&self, entry: &Entry);
    /// Called before `vote` is saved in the log.
    fn vote(&self, vote: &Vote);
    /// Called to report that the entries up to `index` are committed.
    fn commit(&self, index: u64);
    /// Called before the entries after `index` are removed from the log.
    fn truncate_after(&self, index: u64);
    /// Called after a received snapshot has replaced the state. This method blocks.
    fn renew_after_snapshot(&self);
    /// Returns the background task that maintains the copy. The member aborts the task at shutdown.
    fn keep(self: Arc<Self>) -> BoxFuture<'static, ()>;
    /// Called after the log and the state have been closed. This method blocks.
    fn close(&self);
}

/// etcd's original files, after the member's data was converted from them and before they are moved
/// aside. Dropping this value unlocks the files.
pub trait PendingFiles: Send + Sync {
    /// Permits the next startup to move the files aside.
    fn allow(&self);
}

/// Builds the log entry for one command in a mixed cluster of etcd and Kelson members. Returns an
/// error if some member could not apply the command.
pub type EntryOf = fn(&Reader, &Command) -> Result<Commands, Error>;

/// The rules by which the leader of a mixed cluster of etcd and Kelson members changes the
/// membership.
#[tonic::async_trait]
pub trait ChangeRule: Send + Sync {
    /// Builds the single log entry for `change`, based on the applied membership. If the change is
    /// rejected, the entry contains no membership.
    fn translate(&self, change: Change) -> Result<Payload, Error>;

    /// Waits until this member is able to commit the membership `next`.
    ///
    /// # Errors
    /// `NotLeader`: retry with the next leader. `UnhealthyCluster`: too few of the new voters
    /// follow this leader.
    async fn prepare(&self, next: &Membership) -> Result<(), Error>;

    /// Called after the entry at `index`, which removes `member`, has been committed.
    fn take_leave(&self, member: u64, index: u64);
}

/// The voters as they were before a membership change that is not applied yet.
pub struct FormerVoters {
    /// The ids of all former voters.
    pub ids: BTreeSet<u64>,
    /// The voter that the change removes, unless that voter is this member.
    pub leaving: Option<u64>,
}

/// Requires a candidate or a new leader to also have a majority of the former voters: those from
/// before an unapplied membership change. A vote or an acknowledgment is passed to openraft only
/// after this rule has accepted it.
#[tonic::async_trait]
pub trait QuorumRule: Send + Sync {
    /// Returns the former voters, if a majority of them must also acknowledge the first entry of
    /// `term`.
    fn former_voters(&self, term: u64) -> Result<Option<FormerVoters>, Status>;

    /// Records that `voter` has granted `request`, and waits until a majority of the former voters
    /// has granted it.
    async fn wait_for_votes(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status>;

    /// Records that `voter` has the entry at `index`, and waits until a majority of the former
    /// voters has an entry of this leader's term. The entry at `index` belongs to that term.
    async fn wait_for_entries(
        &self,
        former: &FormerVoters,
        vote: Vote,
        index: u64,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status>;
}

/// Communicates with other members in another protocol. The adapter takes over the
/// [`crate::Route`]s to these members, so it is transparent to callers.
#[tonic::async_trait]
pub trait PeerAdapter: Send + Sync {
    /// Handles a request in the adapter's protocol that arrived on a peer listener.
    async fn answer(self: Arc<Self>, request: http::Request<Body>) -> http::Response<Body>;

    /// Asks the member at `url` for its view of the cluster. Returns `None` if that member does not
    /// respond in the adapter's protocol.
    async fn describe(&self, connect: &PeerConnector, url: &str) -> Option<DescribeReply>;

    /// Ends all tasks and streams.
    fn close(&self);
}
