//! The members of the cluster and their leader: elections, leadership transfers and membership
//! changes.

pub(crate) mod campaign;
pub(crate) mod changes;
pub(crate) mod disk_stall;
pub(crate) mod force_new_cluster;
pub(crate) mod leader_crash;
pub(crate) mod leader_host;
pub(crate) mod member_change;
pub(crate) mod sole_voter;
pub(crate) mod succession;
pub(crate) mod transfer;
