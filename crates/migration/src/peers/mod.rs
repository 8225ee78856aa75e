//! Members that run etcd. Their protocol, rafthttp, is a second wire to the same openraft: one vote, one
//! log, the same terms and indexes.
//!
//! - `link` has the connections to one etcd, and `listen` answers on the peer port.
//! - `follow` passes the messages of a leader or a candidate to openraft, and `lead` serves those of
//!   followers.
//! - `adapter` answers the calls that this member makes to Kelson members, by asking the etcd:
//!   `replicate` for log entries, `changes` for members, and `side` for leases, hashes and the version.
//! - `message` reads the two formats of etcd's streams.
//! - After all members have moved, `relay` connects those that run etcd, and `readdress` tells them the URLs.
//! - `snapshot` sends and receives the whole state.
//!
//! A cluster is *mixed* while the state or the log allows an etcd (`Binaries`). Otherwise only an
//! etcd that leads is heard: it has won an election, so this member has yet to learn of it.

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
