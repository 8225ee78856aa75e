//! Communication with members that run etcd. Their protocol, rafthttp, is a second transport for
//! the same openraft instance: both transports share one vote, one log, and the same terms and
//! indexes.
//!
//! - `link` has the connections to one etcd, and `listen` answers on the peer port.
//! - `follow` passes the messages of a leader or a candidate to openraft, and `lead` serves those
//!   of followers.
//! - `adapter` serves the RPCs that this member would send to a Kelson member by translating them
//!   for the etcd member: `replicate` for log entries, `changes` for membership, and `side` for
//!   leases, hashes and the version.
//! - `message` reads the two formats of etcd's streams.
//! - After all members have changed their addresses, `relay` forwards messages between the etcd
//!   members, and `readdress` writes the new URLs into the log.
//! - `snapshot` sends and receives the whole state.
//!
//! A cluster is *mixed* while, according to the state or the log, some member may run etcd
//! (`Binaries`). Otherwise this member accepts messages from an etcd member only if that member is
//! the leader: it has won an election, so this member has yet to learn that the cluster is mixed.

mod adapter;
mod changes;
mod follow;
mod lead;
mod link;
mod listen;
mod member;
pub mod message;
mod queue;
mod readdress;
mod relay;
mod replicate;
mod side;
mod snapshot;

pub(crate) use listen::EtcdPeers;
