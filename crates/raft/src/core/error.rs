//! The errors that keep a member from starting. Only operators see these errors;
//! those for clients are in `kelson_api::Error`.

use std::error::Error;

use kelson_storage::log::LogError;
use kelson_storage::{Fence, OpenError};

use crate::core::codec::DecodeError;
use crate::core::types::OpenraftError;

/// The advice that error messages give for a member that can only be recovered by replacing it.
pub const REPLACE: &str = "remove this member and add it again with `kelson recover --data-dir DIR \
                                  --rejoin CLIENT-URL`, which keeps its files";

/// Why a member did not start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Two members of `--initial-cluster` have the same URLs.
    #[error(
        "--initial-cluster has the peer URLs of {0:?} twice: each member needs its own peer \
        URLs"
    )]
    SameUrls(String),
    /// No member of the cluster that this member should join has responded.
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
        "member {0:x} has already been bootstrapped: a cluster expects a member with data at this \
         peer URL, so its data directory was lost; {REPLACE}. To create a new cluster at this URL \
         instead, remove the member from the old cluster, and use a new data directory"
    )]
    AlreadyBootstrapped(u64),
    /// The data directory lacks entries that the member has acknowledged.
    #[error("{}", outdated_text(*.0))]
    Outdated(u64),
    /// This member's log contradicts the leader's log.
    #[error("{}", diverged_text(*.0))]
    Diverged(u64),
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
    /// Files of this member are damaged or missing. The failed start has not modified them.
    #[error("{damage}; {advice}")]
    Lost {
        /// The member's id, if it can still be read from the data directory.
        member: Option<u64>,
        /// A description of the damage and its location.
        damage: String,
        /// The action that the operator should take.
        advice: String,
        /// Whether the member must be replaced, because neither Kelson nor etcd can start from
        /// these files.
        needs_replacing: bool,
    },
    /// The data directory requires an action of the operator, for the given reason. The directory
    /// has not been modified.
    #[error("{0}")]
    Refused(String),
    /// The data directory of an etcd cannot be taken over.
    #[error("take over the data of etcd: {0}")]
    Adopt(#[source] Box<dyn Error + Send + Sync>),
    /// The log cannot be opened.
    #[error("open the log: {0}")]
    Log(#[from] LogError),
    /// The state or the data directory cannot be opened.
    #[error("open the data directory: {0}")]
    Store(#[from] OpenError),
    /// Invalid data in the log or the state.
    #[error("read the log: {0}")]
    Decode(#[from] DecodeError),
    /// openraft has failed.
    #[error("start consensus: {0}")]
    Consensus(#[source] OpenraftError),
    /// The task that opens the data directory has panicked.
    #[error("open the data directory: {0}")]
    OpenTask(#[from] tokio::task::JoinError),
}

impl StartError {
    /// Wraps an error of openraft.
    pub fn consensus(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Consensus(Box::new(error))
    }

    /// Returns the startup error of a member that is fenced (permanently barred from its cluster).
    pub fn fenced(member: u64, fence: Fence) -> Self {
        match fence {
            Fence::Emptied => Self::AlreadyBootstrapped(member),
            Fence::Reverted => Self::Outdated(member),
            // Divergence does not count as data loss, so `--auto-heal` leaves it to the operator.
            Fence::Diverged => Self::Diverged(member),
        }
    }

    /// The member that the error concerns, if known.
    pub fn member(&self) -> Option<u64> {
        match self {
            Self::Lost { member, .. } => *member,
            Self::AlreadyBootstrapped(member) | Self::Outdated(member) => Some(*member),
            _ => None,
        }
    }

    /// True if acknowledged data of this member is damaged or lost. In a cluster, the member can
    /// then only be replaced.
    pub fn is_data_loss(&self) -> bool {
        matches!(
            self,
            Self::Outdated(_)
                | Self::AlreadyBootstrapped(_)
                | Self::Lost { needs_replacing: true, .. }
        )
    }
}

fn outdated_text(member: u64) -> String {
    format!(
        "the data directory of member {member:x} is an older copy, or its disk lost what it had synced: \
         it lacks entries that it has acknowledged; {REPLACE}"
    )
}

fn diverged_text(member: u64) -> String {
    format!(
        "the leader's log contradicts that of member {member:x}: other members were reverted to older \
         copies, and this one may have acknowledged writes that they lack; save its data with `kelson \
         export`, then {REPLACE}"
    )
}
