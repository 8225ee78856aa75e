//! The items that `kelson-migration` and `kelson-member` need beyond the API of [`crate::Node`]:
//! the types and encodings of the log, and the components of a member. No other crate uses this
//! module.

pub use crate::admission::contradict;
pub use crate::core::abort::abort;
pub use crate::core::background::blocking;
pub use crate::core::binaries::Binaries;
pub use crate::core::config::sorted;
pub use crate::core::error::REPLACE;
pub use crate::core::types::{
    Commands, Entry, Membership, Payload, Peer, RaftLogId, TypeConfig, Vote, raft_log_id,
    storage_log_id,
};
pub use crate::core::{codec, wire};
pub use crate::membership::force_new_cluster::make_sole_member;
pub use crate::membership::transfer::LeadershipTransfer;
pub use crate::node::opened::Parts;
pub use crate::peers::describe::{ANSWER_TIMEOUT, DescribeError, describe_or};
pub use crate::peers::link::Direction;
pub use crate::peers::moved::{PARKED, PeerUrls, counting, unwritten};
pub use crate::peers::{MESSAGE_MAX, Peers};
pub use crate::requests::forward::{Binding, bind};
pub use crate::requests::proposer::first_request_id;
pub use crate::requests::repeats::Unsettled;
pub use crate::snapshot::{CHUNK_TIMEOUT, CountedTransfer, install};
pub use crate::storage::log_store::{
    READ_CHUNK_BYTES, implied_commit, last_etcd_change, membership_entries, memberships,
    run_durably,
};
pub use crate::storage::state_machine::{Raft, members_change, replay, replay_entry};
pub use crate::transport::peer_service::{followed, wait_until_written};
