//! Binds openraft to Kelson's types: openraft's type configuration, the contents of a log entry,
//! and the conversion between openraft's log ids and those of the storage crate. The types are
//! encoded in `codec`.

use std::fmt;

use bytes::Bytes;
use kelson_storage::{LogId, ReceivedState};
use openraft::RaftTypeConfig;
use openraft::entry::RaftPayload;
use openraft::impls::leader_id_std;
use openraft::raft::responder::Responder;

use crate::core::runtime::Runtime;

/// openraft's type parameters for this project.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Commands;
    type R = ();
    type NodeId = u64;
    type Node = Peer;
    type Term = u64;
    // A term has one leader, so a log id is (term, index), as in etcd.
    type LeaderId = leader_id_std::LeaderId<u64, u64>;
    type Vote = Vote;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, Peer>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = Runtime;
    type Responder<T>
        = CallbackResponder<T>
    where
        T: Send + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: Send + 'static;
    type ErrorSource = openraft::AnyError;
}

/// The leader or candidate of a term.
pub(crate) type LeaderId = leader_id_std::LeaderId<u64, u64>;
/// A vote in openraft's form.
pub type Vote = openraft::Vote<LeaderId>;
/// The part of the leader's identity that a log id contains: the term.
pub(crate) type CommittedLeaderId = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
/// A log entry in openraft's form.
pub type Entry = openraft::Entry<CommittedLeaderId, Payload>;
/// openraft's log id. Its first index is 0.
pub type RaftLogId = openraft::LogId<CommittedLeaderId>;
/// The voters and learners.
pub type Membership = openraft::Membership<u64, Peer>;
/// A membership with the log id of its entry.
pub(crate) type StoredMembership = openraft::StoredMembership<CommittedLeaderId, Membership>;
/// The last log id and the membership of a snapshot.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<CommittedLeaderId, Membership>;
/// A snapshot in openraft's form.
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, SnapshotHandle>;

/// A type-erased error of openraft, so that the server does not depend on openraft's types.
pub(crate) type OpenraftError = Box<dyn std::error::Error + Send + Sync>;

/// The snapshot data type for openraft.
pub enum SnapshotHandle {
    /// The local state.
    Own,
    /// A state received from another member, verified and durable, but not yet installed.
    Received(Box<ReceivedState>),
}

/// openraft's record of a member: how to reach it, and its name for the bootstrap entry.
#[derive(Debug, Clone, Default, Eq)]
pub struct Peer {
    /// Name from `--initial-cluster`; empty for members that were added later.
    pub name: String,
    /// The URLs at which other members reach this member.
    pub peer_urls: Vec<String>,
}

/// Compares only the URLs. openraft refuses a change of one voter that also modifies a `Peer`, and
/// a membership change in etcd's format drops the names.
impl PartialEq for Peer {
    fn eq(&self, other: &Self) -> bool {
        self.peer_urls == other.peer_urls
    }
}

/// An encoded `kelson.command.Batch`. Memory, log and network use the same bytes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Commands(pub Bytes);

impl Commands {
    /// Whether the batch also carries the same entry in etcd's format, as the batches of a cluster
    /// with both etcd and Kelson members do.
    pub(crate) fn has_original(&self) -> bool {
        <Carrier as prost::Message>::decode(self.0.clone()).is_ok_and(|it| it.original.is_some())
    }
}

/// Decodes only the field of a `Batch` that holds the entry in etcd's format. The state machine
/// ignores that field, and only the migration crate interprets its content.
#[derive(Clone, PartialEq, prost::Message)]
struct Carrier {
    #[prost(message, optional, tag = "2")]
    original: Option<()>,
}

/// Shows only the size: openraft logs entries, and a command may contain a password hash or a
/// token.
impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of commands", self.0.len())
    }
}

/// The contents of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// An empty entry. Each leader appends one at the start of its term.
    Blank,
    /// Client commands.
    Commands(Commands),
    /// A new membership and the matching change of the members table (an encoded `Batch`, empty if
    /// there is none).
    Membership(Membership, Commands),
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Payload::Blank => write!(f, "blank"),
            Payload::Commands(commands) => write!(f, "{commands}"),
            Payload::Membership(membership, change) => {
                write!(f, "membership {membership} with {change}")
            }
        }
    }
}

impl RaftPayload for Payload {
    type D = Commands;
    type Membership = Membership;

    fn blank() -> Self {
        Payload::Blank
    }

    fn with_normal(self, data: Commands) -> Self {
        match self {
            Payload::Blank | Payload::Commands(_) => Payload::Commands(data),
            Payload::Membership(membership, _) => Payload::Membership(membership, data),
        }
    }

    fn with_membership(self, membership: Membership) -> Self {
        let change = match self {
            Payload::Blank => Commands::default(),
            Payload::Commands(change) | Payload::Membership(_, change) => change,
        };
        Payload::Membership(membership, change)
    }

    fn get_membership(&self) -> Option<Membership> {
        match self {
            Payload::Blank | Payload::Commands(_) => None,
            Payload::Membership(membership, _) => Some(membership.clone()),
        }
    }
}

/// Passes the result of an entry to its proposer by calling a closure once.
pub struct CallbackResponder<T>(Box<dyn FnOnce(T) + Send>);

impl<T> CallbackResponder<T> {
    /// Wraps the closure. It runs on openraft's tasks and must not block.
    pub(crate) fn new(then: impl FnOnce(T) + Send + 'static) -> Self {
        CallbackResponder(Box::new(then))
    }
}

impl<T: Send + 'static> Responder<TypeConfig, T> for CallbackResponder<T> {
    fn on_complete(self, result: T) {
        (self.0)(result)
    }
}

/// Converts an openraft log id to a storage log id. openraft counts from 0 and uses `None` for no
/// entry; storage counts from 1, like etcd, and uses index 0 for no entry.
pub fn storage_log_id(id: &RaftLogId) -> LogId {
    LogId { term: id.leader_id.term, index: id.index + 1 }
}

/// The inverse of [`storage_log_id`].
pub fn raft_log_id(id: LogId) -> Option<RaftLogId> {
    let index = id.index.checked_sub(1)?;
    Some(RaftLogId::new_term_index(id.term, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_map_both_ways() {
        assert_eq!(raft_log_id(LogId::default()), None);
        let first = RaftLogId::new_term_index(0, 0);
        assert_eq!(storage_log_id(&first), LogId { term: 0, index: 1 });
        assert_eq!(raft_log_id(storage_log_id(&first)), Some(first));
    }

    #[test]
    fn membership_keeps_the_change_it_was_made_with() {
        let change = Commands(Bytes::from_static(b"change"));
        let payload = Payload::normal(change.clone()).with_membership(Membership::default());
        assert_eq!(payload, Payload::Membership(Membership::default(), change));
        let payload = Payload::membership(Membership::default());
        assert_eq!(payload, Payload::Membership(Membership::default(), Commands::default()));
    }
}
