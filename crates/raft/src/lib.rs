//! Raft consensus for Kelson, built on openraft. [`Node`] is the entry point: it runs consensus on
//! an open log and state, and returns the result of a command once it is applied locally.
//!
//! Each module uses only those above it in this list:
//!
//! - `core`: shared definitions: openraft's types, their encoding, settings and errors.
//! - `fair`: the queue and the admission rule with which connections share a resource.
//! - `hooks`: the extension points for a migration from etcd.
//! - `admission`: the rule that refuses members that lost data or predate a restore.
//! - `peers`: the other members: their URLs, their identities and the connections to them.
//! - `storage`: openraft's log and state machine, the callers that wait for them, the status.
//! - `snapshot`: sends and receives the whole state, and purges the log that it replaces.
//! - `requests`: passes writes and linearizable reads to the leader.
//! - `membership`: elections, leadership transfers and membership changes.
//! - `transport`: sends openraft's messages to other members, and handles their messages.
//! - `node`: a running member, which starts all of the above and delegates to it.
//! - `internals`: the items that `kelson-migration` and `kelson-member` need.
//!
//! A write passes `proposer` (admission, batching) -> openraft -> `log_store` (fsync on the log's
//! writer thread) -> openraft (commit) -> `state_machine` (apply) -> the caller, which is
//! registered in `waiters`. A linearizable read first passes `reads`, where the leader asks a
//! quorum (`read_index`) whether it still leads. The caller then reads the store itself.
//!
//! Only this crate and `kelson-migration` depend on openraft, and only `codec` defines how
//! consensus data is encoded on disk. The crate does not communicate with clients and does not
//! decide what a command does.

mod admission;
mod core;
pub mod fair;
pub mod hooks;
pub mod internals;
mod membership;
mod node;
mod peers;
mod requests;
mod snapshot;
mod storage;
mod transport;

pub use self::core::codec::DecodeError;
pub use self::core::config::{CompletionHook, NodeConfig, Simulated, Standby, StartReport};
pub use self::core::connect::{
    PeerConnector, PeerIo, authority_of, channel_to, lazy_channel, plain_connector,
};
pub use self::core::epoch::{epoch_of, first_term_after};
pub use self::core::error::StartError;
pub use self::core::http2_probe::{Http2Answer, probe_http2};
pub use self::core::identity::{bootstrap_member_id, cluster_id};
pub use self::core::ids::{LogIndex, MemberId, Term};
pub use self::core::names::member_name;
pub use self::core::propose_error::ProposeError;
pub use self::core::ticker::Ticker;
pub use membership::member_change::MemberChange;
pub use membership::succession::Opinions;
pub use node::opened::{FirstStart, Hooks, Opened, OpenedFiles};
pub use node::{Ending, FailoverState, Node};
pub use peers::PeerChannel;
pub use peers::admit::disputed_revision;
pub use peers::credentials::Credentials;
pub use peers::link::PeerCounters;
pub use peers::route::Route;
pub use snapshot::blocking_throttle::BlockingThrottle;
pub use storage::last_request::last_request;
pub use storage::status::{NodeCounters, Status};
pub use storage::waiters::ProposalTimes;
