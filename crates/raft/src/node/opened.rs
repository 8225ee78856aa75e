//! The inputs for starting a member: its open files, and the hooks for a migration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_storage::log::Log;
use kelson_storage::{Addresses, DataDir, Identity, LogId, Reader, Store};
use tokio::sync::watch;

use crate::core::progress::Progress;
use crate::core::types::{Membership, Peer, Vote};
use crate::hooks::{ChangeRule, EntryOf, PeerAdapter, PendingFiles, QuorumRule, SecondLog};
use crate::membership::changes::MembershipChanger;
use crate::membership::transfer::LeadershipTransfer;
use crate::peers::Peers;
use crate::requests::forward::Forwarder;
use crate::requests::proposer::Proposer;
use crate::requests::read_index::LeadershipCheck;
use crate::snapshot::Transfers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;
use crate::storage::waiters::Waiters;

/// A member that is ready for consensus.
pub struct Opened {
    /// The member's log and state.
    pub files: OpenedFiles,
    /// Set only if no leader has written to the log yet, and the members of the cluster are known.
    pub first_start: Option<FirstStart>,
    /// Whether this startup has forced a new cluster with this member as its only member.
    pub is_forced: bool,
}

/// The opened files of a member.
pub struct OpenedFiles {
    /// The locked directory.
    pub data_dir: Arc<DataDir>,
    /// The log.
    pub log: Log,
    /// The vote that is saved in the log.
    pub vote: Vote,
    /// The state, to which all entries that are known to be committed have been applied.
    pub store: Store,
    /// Read access to the state.
    pub reader: Reader,
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// Whether the directory was created without data.
    pub began_empty: bool,
    /// The memberships in the state and in the log after it, in order, with their log ids.
    pub memberships: Vec<(LogId, Membership)>,
    /// The index of the last unapplied membership change by an etcd; 0 if there is none.
    pub last_etcd_change: u64,
    /// The new peer URLs of the members, if `kelson readdress` has set them.
    pub addresses: Option<Addresses>,
}

/// The initial configuration of a member that starts with an empty data directory.
pub struct FirstStart {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// The known members of the cluster: the initial ones, or those that a running member reported.
    pub members: BTreeMap<u64, Peer>,
    /// Whether the member bootstraps the cluster, in which case its log already contains the first
    /// entry.
    pub is_founder: bool,
}

/// The [hooks](crate::hooks) of one member. The function fields are factories, which are called
/// once the components that their hook needs exist.
pub struct Hooks {
    /// The copy of the log in etcd's format. Set only during a rollback window, while the member
    /// can still return to etcd.
    pub second_log: Option<Arc<dyn SecondLog>>,
    /// The files of etcd. Set only while the data directory still belongs to etcd.
    pub pending_files: Option<Box<dyn PendingFiles>>,
    /// Builds the log entry for a command. Used only while some member may run etcd.
    pub entry_of: EntryOf,
    /// Creates the quorum rule. The first argument is the id of this member.
    pub quorum_rule: fn(u64, Log, Peers) -> Arc<dyn QuorumRule>,
    /// Creates the rule for membership changes. The last argument is `--max-learners`.
    pub change_rule: fn(LeadershipTransfer, Log, usize) -> Box<dyn ChangeRule>,
    /// Creates the peer adapter and starts its tasks.
    pub peer_adapter: fn(Parts) -> Arc<dyn PeerAdapter>,
}

/// The parts of a running member that a [`PeerAdapter`] drives.
pub struct Parts {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// `--initial-advertise-peer-urls`.
    pub peer_urls: Vec<String>,
    /// The handle to openraft.
    pub raft: Raft,
    /// The log.
    pub log: Log,
    /// Read access to the state.
    pub reader: Reader,
    /// The other members.
    pub peers: Peers,
    /// This member's log positions, terms and voters.
    pub progress: Arc<Progress>,
    /// Receives the changes of leader, term and role.
    pub status: watch::Receiver<Status>,
    /// Proposes commands to the log.
    pub proposer: Arc<Proposer>,
    /// The callers that are waiting for the results of their commands.
    pub waiters: Arc<Waiters>,
    /// Forwards requests to the leader.
    pub forwarder: Forwarder,
    /// Asks a quorum whether this member still leads.
    pub leadership_check: Arc<LeadershipCheck>,
    /// Performs membership changes.
    pub membership_changer: Arc<MembershipChanger>,
    /// The outgoing and incoming snapshot transfers.
    pub transfers: Transfers,
    /// `--election-timeout`.
    pub election_timeout: Duration,
    /// How long a request waits for consensus.
    pub request_timeout: Duration,
    /// `--max-learners`.
    pub max_learners: usize,
    /// Whether the member runs in a simulation.
    pub is_simulated: bool,
}
