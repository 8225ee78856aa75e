//! The errors that keep a member from starting. Only operators see these errors;
//! those for clients are in `kelson_api::Error`.

use std::error::Error;

use kelson_storage::etcd::{EtcdFileError, ImportError};
use kelson_storage::log::LogError;
use kelson_storage::{Fence, OpenError};

use crate::core::codec::DecodeError;
use crate::core::types::OpenraftError;

/// Why [`crate::Node::start`] failed. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Two members of `--initial-cluster` have the same URLs.
    #[error("--initial-cluster has the peer URLs of {0:?} twice: each member needs its own")]
    SameUrls(String),
    /// No member of the cluster to join has answered.
    #[error(
        "cannot fetch cluster info from peer urls: could not retrieve cluster information from the \
         given URLs: {0}"
    )]
    NoClusterInfo(String),
    /// `--initial-cluster` does not match the running cluster.
    #[error("error validating peerURLs: {0}")]
    OtherCluster(String),
    /// The data directory is empty, but the cluster already knows this member.
    #[error(
        "member {0:x} has already been bootstrapped: its data directory was lost; remove the member \
         from the cluster and add it again"
    )]
    AlreadyBootstrapped(u64),
    /// The data directory lacks entries that it has acknowledged.
    #[error("{}", outdated_text(*.0))]
    Outdated(u64),
    /// The directory has an identity but no vote, which is written before the identity: the log is
    /// lost.
    #[error(
        "the log of this member is gone, and with it what it had promised to the other members; \
         restore a snapshot, or replace this member"
    )]
    NoLog,
    /// The cluster has permanently removed this member.
    #[error("member {0:x} has been permanently removed from the cluster")]
    Removed(u64),
    /// `--initial-cluster` does not mention `--name`.
    #[error("--initial-cluster does not mention this member, whose --name is {0:?}")]
    NotInInitialCluster(String),
    /// `--initial-cluster` and `--initial-advertise-peer-urls` disagree.
    #[error(
        "--initial-cluster has {listed:?} for {name:?}, --initial-advertise-peer-urls has \
         {advertised:?}"
    )]
    PeerUrlsDiffer {
        /// `--name`.
        name: String,
        /// URLs in `--initial-cluster`.
        listed: Vec<String>,
        /// URLs in `--initial-advertise-peer-urls`.
        advertised: Vec<String>,
    },
    /// A first start was interrupted and then repeated with different flags.
    #[error(
        "the data directory was prepared for member {stored:x}, but the flags describe member \
         {described:x}: if a running cluster has added {stored:x}, its leader will call; to make a new \
         cluster, start with the flags of the first start"
    )]
    OtherMember {
        /// Id in the data directory.
        stored: u64,
        /// Id computed from the flags.
        described: u64,
    },
    /// openraft rejects the settings, such as an election timeout that does not fit the heartbeat
    /// interval.
    #[error("consensus settings: {0}")]
    Settings(#[source] OpenraftError),
    /// The largest request does not fit into the log.
    #[error(
        "consensus settings: --max-request-bytes is {asked}, the largest possible value is {limit}"
    )]
    RequestsTooLarge {
        /// `--max-request-bytes`.
        asked: usize,
        /// The largest possible value.
        limit: usize,
    },
    /// `--force-new-cluster` was given for an empty data directory.
    #[error("consensus settings: --force-new-cluster needs a data directory that holds a member")]
    NothingToForce,
    /// The state contains entries that are missing in the log.
    #[error(
        "the log ends at {log}, but the state has applied {state}: the log was lost or replaced; \
         restore a snapshot, or replace this member"
    )]
    LogLost {
        /// Last index of the log.
        log: u64,
        /// Applied index of the state.
        state: u64,
    },
    /// The log begins after the end of the state, so the entries between them are lost.
    #[error(
        "the state has applied {state}, but the log begins after {log}: the state was lost or \
         replaced; restore a snapshot, or replace this member"
    )]
    StateLost {
        /// Last index that was purged from the log.
        log: u64,
        /// Applied index of the state.
        state: u64,
    },
    /// The data directory of an etcd cannot be taken over.
    #[error("take over the data of etcd: {0}")]
    Adopt(#[from] TakeoverError),
    /// The log cannot be opened.
    #[error("open the log: {0}")]
    Log(#[from] LogError),
    /// The state or the data directory cannot be opened.
    #[error("open the data directory: {0}")]
    Store(#[from] OpenError),
    /// The data of this member cannot be used, but its directory still identifies the member.
    #[error("{source}")]
    Unusable {
        /// Its id.
        member: u64,
        /// Why.
        source: Box<StartError>,
    },
    /// Invalid data in the log or the state.
    #[error("read the log: {0}")]
    Decode(#[from] DecodeError),
    /// openraft has failed.
    #[error("start consensus: {0}")]
    Consensus(#[source] OpenraftError),
    /// The task that opens the data directory has panicked.
    #[error("open the data directory: {0}")]
    OpenTask(#[from] tokio::task::JoinError),
    /// The data directory does not say which member it belongs to.
    #[error("the data directory has no identity")]
    NoIdentity,
}

impl StartError {
    pub(crate) fn consensus(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Consensus(Box::new(error))
    }

    /// The error of a member that is fenced.
    pub(crate) fn fenced(member: u64, fence: Fence) -> Self {
        match fence {
            Fence::Emptied => Self::AlreadyBootstrapped(member),
            Fence::Reverted => Self::Outdated(member),
            // No loss of data, so `--auto-heal` leaves it to the operator.
            Fence::Diverged => Self::Consensus(diverged_text(member).into()),
        }
    }

    /// Adds the id of the member that the data directory belongs to.
    pub(crate) fn for_member(self, member: Option<u64>) -> Self {
        match member.filter(|_| self.member().is_none()) {
            Some(member) => Self::Unusable { member, source: Box::new(self) },
            None => self,
        }
    }

    /// The member that the error concerns, if known.
    pub fn member(&self) -> Option<u64> {
        match self {
            Self::Unusable { member, .. } => Some(*member),
            Self::AlreadyBootstrapped(member) | Self::Outdated(member) => Some(*member),
            _ => None,
        }
    }

    /// True if the cluster has other members, although the flags may name none.
    pub fn has_other_members(&self) -> bool {
        matches!(self, Self::Outdated(_) | Self::AlreadyBootstrapped(_))
    }

    /// True if acknowledged data of this member is damaged or lost. In a cluster, the member can
    /// then only be replaced.
    pub fn is_data_loss(&self) -> bool {
        match self {
            Self::Unusable { source, .. } => source.is_data_loss(),
            Self::AlreadyBootstrapped(_) | Self::Outdated(_) => true,
            Self::NoLog | Self::LogLost { .. } | Self::StateLost { .. } | Self::Decode(_) => true,
            // The log directory contains only Kelson's files, so one with a foreign header has been
            // damaged.
            Self::Log(error) => matches!(
                error,
                LogError::Corrupt { .. }
                    | LogError::Missing { .. }
                    | LogError::NoVote { .. }
                    | LogError::Foreign { .. }
            ),
            Self::Store(error) => matches!(error, OpenError::Damaged { .. }),
            _ => false,
        }
    }
}

fn outdated_text(member: u64) -> String {
    format!(
        "the data directory of member {member:x} is an older copy, or its disk lost what it had synced: \
         it lacks entries that it has acknowledged; remove it with `etcdctl member remove {member:x}` \
         and add it again with an empty directory"
    )
}

fn diverged_text(member: u64) -> String {
    format!(
        "the leader's log contradicts that of member {member:x}: other members were reverted to older \
         copies, and this one may have acknowledged writes that they lack; save its data with `kelson \
         export`, then remove it with `etcdctl member remove {member:x}` and add it again with an empty \
         directory"
    )
}

/// Why a data directory of etcd was not taken over. The directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// A file of etcd cannot be read.
    #[error(transparent)]
    File(#[from] EtcdFileError),
    /// The directory is in a state that cannot be taken over.
    #[error("{0}")]
    Refused(String),
    /// The state cannot be written.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The new directory cannot be created.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The identity or the log cannot be written.
    #[error(transparent)]
    Seed(#[from] SeedError),
}

/// Why the identity or the log could not be written.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// The directory cannot be written.
    #[error(transparent)]
    Dir(#[from] OpenError),
    /// The log cannot be written.
    #[error("write the log: {0}")]
    Log(#[from] LogError),
    /// The members cannot form a cluster.
    #[error("impossible membership: {0}")]
    Membership(#[source] OpenraftError),
}
