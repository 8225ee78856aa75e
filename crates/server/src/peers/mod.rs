//! The other members, as this member sees them.
//!
//! - `probe` sends each member a version request at intervals, and `probes` stores the last reply.
//!   Other features send their own headers with these replies, and this module does not interpret
//!   them.
//! - `leader_quality` estimates whether the leader is slow, and `leadership` passes the result to
//!   Raft.
//! - `version` sets the cluster version.
//! - `revisions` and `key_hashes` compare revisions and keys with other members, and `corruption`
//!   raises the CORRUPT alarm.
//! - `cpu` enables group commit while the machine is short of CPU.

pub(crate) mod corruption;
pub(crate) mod cpu;
pub(crate) mod key_hashes;
mod leader_quality;
pub(crate) mod leadership;
pub(crate) mod probe;
pub(crate) mod probes;
pub(crate) mod revisions;
pub(crate) mod version;
