//! The commands for a migration from etcd and for the rollback.
//!
//! - `preflight` checks whether a running etcd can be migrated.
//! - `finalize` ends the rollback window.
//! - `hand_back` begins the rollback of a member to etcd.
//! - `mirror` copies a running cluster to another one.

pub mod finalize;
pub mod hand_back;
pub mod mirror;
pub mod preflight;
