//! Brings a member from its data directory to a running [`kelson_raft::Node`], and works on the
//! files of a stopped member. A starting member and the offline tools gather the same facts and use
//! the same planning function.
//!
//! Each module uses only those above it in this list:
//!
//! - `plan`: decides the next step of a start from the gathered facts.
//! - `files`: gathers the facts, and opens a member's own files.
//! - `tools`: checks, restores, recovers and migrates a member that does not run.
//! - `start`: performs the steps of the plan, and starts consensus.

mod files;
mod plan;
mod start;
mod tools;

/// The argument of [`start()`].
pub use kelson_raft::NodeConfig;
pub use start::join::NO_DATA;
pub use start::start;
pub use start::steps::{Prepared, prepare};
pub use tools::check::{CheckReport, check};
pub use tools::dump::{DecodedRecord, DumpError, decode_log};
pub use tools::migrate::{PreparedTakeover, hand_back, prepare_takeover};
pub use tools::readdress::readdress;
pub use tools::recover::{make_survivor, skip_revisions};
pub use tools::replace::{Cluster, OldMember, Replacement};
pub use tools::replay::read_member;
pub use tools::restore::{Beginning, Restore, RestoreError, Restored, Revisions, restore};
pub use tools::salvage::{Losses, salvage};
pub use tools::survey::{PeerAnswer, Survey, ask_member, survey};
