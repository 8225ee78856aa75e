//! What a member gets at its start: its open files, and the hooks of a migration.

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
    /// Its log and its state.
    pub files: OpenedFiles,
    /// Only if no leader has written to the log yet, and the members are known.
    pub first_start: Option<FirstStart>,
    /// Whether this start has made it the only member of its cluster.
    pub is_forced: bool,
}

/// The opened files of a member.
pub struct OpenedFiles {
    /// The locked directory.
    pub data_dir: Arc<DataDir>,
    /// The log.
    pub log: Log,
    /// The vote in the log.
    pub vote: Vote,
    /// The state, with all entries that are known to be committed.
    pub store: Store,
    /// Read access to the state.
    pub reader: Reader,
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// Whether the directory was created without data.
    pub began_empty: bool,
    /// The memberships in the state and in the log after it, in order, with their log ids.
    pub memberships: Vec<(LogId, Membership)>,
    /// The index of the last change of members by an etcd that is not applied; 0 = none.
    pub last_etcd_change: u64,
    /// Where the members can be reached, if `kelson readdress` was used.
    pub addresses: Option<Addresses>,
}

/// What a member with an empty data directory starts with.
pub struct FirstStart {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// The known members of the cluster: the initial ones, or those that a running member reported.
    pub members: BTreeMap<u64, Peer>,
    /// Whether the member founds the cluster, so that its log has the first entry.
    pub is_founder: bool,
}

/// The [hooks](crate::hooks) of one member. The functions make theirs once the parts that they need exist.
pub struct Hooks {
    /// Only in a rollback window.
    pub second_log: Option<Arc<dyn SecondLog>>,
    /// Only while the data still belong to etcd.
    pub pending_files: Option<Box<dyn PendingFiles>>,
    /// Used only while the cluster is mixed.
    pub entry_of: EntryOf,
    /// Gets the id of this member.
    pub quorum_rule: fn(u64, Log, Peers) -> Arc<dyn QuorumRule>,
    /// Gets `--max-learners`.
    pub change_rule: fn(LeadershipTransfer, Log, usize) -> Box<dyn ChangeRule>,
    /// Starts the adapter's tasks.
    pub peer_adapter: fn(Parts) -> Arc<dyn PeerAdapter>,
}

/// The parts of a running member that a [`PeerAdapter`] drives.
pub struct Parts {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// `--initial-advertise-peer-urls`.
    pub peer_urls: Vec<String>,
    /// openraft.
    pub raft: Raft,
    /// The log.
    pub log: Log,
    /// Read access to the state.
    pub reader: Reader,
    /// The other members.
    pub peers: Peers,
    /// The positions in the log.
    pub progress: Arc<Progress>,
    /// Changes of leader, term and role.
    pub status: watch::Receiver<Status>,
    /// Brings commands into the log.
    pub proposer: Arc<Proposer>,
    /// The callers that wait for their commands.
    pub waiters: Arc<Waiters>,
    /// Calls the leader.
    pub forwarder: Forwarder,
    /// Asks a quorum whether this member still leads.
    pub leadership_check: Arc<LeadershipCheck>,
    /// Changes the members.
    pub membership_changer: Arc<MembershipChanger>,
    /// The snapshots that are sent and received.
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
