//! Passes writes and linearizable reads to the leader.

pub(crate) mod forward;
pub(crate) mod group_commit;
pub(crate) mod proposer;
pub(crate) mod read_index;
pub(crate) mod reads;
pub(crate) mod repeats;
