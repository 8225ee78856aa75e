//! What a migration from etcd plugs into consensus. The crate `kelson-migration` implements all of it, and
//! [`crate::Hooks`] brings it to a member at the start.
//!
//! | hook | task |
//! |---|---|
//! | [`SecondLog`] | gets each change of the log first, during a rollback window |
//! | [`PendingFiles`] | keeps the member from writing while its data still belong to etcd |
//! | [`EntryOf`], [`ChangeRule`], [`QuorumRule`] | the policy of a mixed cluster: what enters the log, and whose consent counts |
//! | [`PeerAdapter`] | speaks to the members that do not run Kelson |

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

/// A copy of the log in another form. It hears of each operation before the log gets it.
pub trait SecondLog: Send + Sync {
    /// The log gets this entry.
    fn append(&self, entry: &Entry);
    /// The log gets this vote.
    fn vote(&self, vote: &Vote);
    /// The entries up to `index` are committed.
    fn commit(&self, index: u64);
    /// The log drops the entries after `index`.
    fn truncate_after(&self, index: u64);
    /// A received snapshot has replaced the state. Blocks.
    fn renew_after_snapshot(&self);
    /// The task that maintains the copy. The member aborts it at the shutdown.
    fn keep(self: Arc<Self>) -> BoxFuture<'static, ()>;
    /// The log and the state are closed. Blocks.
    fn close(&self);
}

/// The files from which a member was made, while they are still in place. Dropping this unlocks them.
pub trait PendingFiles: Send + Sync {
    /// Lets the next start move the files aside.
    fn allow(&self);
}

/// Makes the entry for one command in a mixed cluster, or says why some member could not apply it.
pub type EntryOf = fn(&Reader, &Command) -> Result<Commands, Error>;

/// How the leader of a mixed cluster changes the members.
#[tonic::async_trait]
pub trait ChangeRule: Send + Sync {
    /// The single entry for a change, after the applied membership. It has no membership if the change is
    /// rejected.
    fn translate(&self, change: Change) -> Result<Payload, Error>;

    /// Returns once this member can commit `next`.
    ///
    /// # Errors
    /// `NotLeader`: ask the next leader. `UnhealthyCluster`: too few of the new voters follow.
    async fn prepare(&self, next: &Membership) -> Result<(), Error>;

    /// The committed entry at `index` has removed `member`.
    fn take_leave(&self, member: u64, index: u64);
}

/// The voters before a change that is not applied.
pub struct FormerVoters {
    /// All of them.
    pub ids: BTreeSet<u64>,
    /// The one that the change removes, unless it is this member.
    pub leaving: Option<u64>,
}

/// A second majority that a candidate or a new leader may need. openraft sees a vote or an acknowledgment only
/// after the rule has let it pass.
#[tonic::async_trait]
pub trait QuorumRule: Send + Sync {
    /// The voters whose majority the first entry of `term` needs, too.
    fn former_voters(&self, term: u64) -> Result<Option<FormerVoters>, Status>;

    /// Records a vote for `request`, and waits until most of the former voters have given theirs.
    async fn wait_for_votes(
        &self,
        request: &VoteRequest<TypeConfig>,
        is_pre_vote: bool,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status>;

    /// Records that a voter has the entry of this leader's term at `index`, and waits until most of the
    /// former voters have one.
    async fn wait_for_entries(
        &self,
        former: &FormerVoters,
        vote: Vote,
        index: u64,
        voter: u64,
        timeout: Duration,
    ) -> Result<(), Status>;
}

/// Speaks another protocol with other members. It takes over their [`crate::Route`]s, so no caller notices.
#[tonic::async_trait]
pub trait PeerAdapter: Send + Sync {
    /// Answers a request of that protocol on a peer listener.
    async fn answer(self: Arc<Self>, request: http::Request<Body>) -> http::Response<Body>;

    /// The view of the cluster that the member at `url` has, if it speaks that protocol.
    async fn describe(&self, connect: &PeerConnector, url: &str) -> Option<DescribeReply>;

    /// Ends all tasks and streams.
    fn close(&self);
}
