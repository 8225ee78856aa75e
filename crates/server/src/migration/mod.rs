//! The migration from etcd and the rollback to it, as far as they concern a running member.
//!
//! - `binaries` tracks which members run etcd, and `rollback` ends the rollback window when it expires.
//! - `finalize` and `hand_back` serve the commands of these names, and `etcd_quota` checks that the data fit
//!   etcd's quota.
//! - `etcd_peers` serves the HTTP paths that etcd members call.
//! - `etcd_hashes` compares the keys with those of etcd members.
//! - `proxies` detects peer URLs that do not support HTTP/2.
//! - `metrics` exports the state of the rollback window.

pub(crate) mod binaries;
pub(crate) mod etcd_hashes;
pub(crate) mod etcd_peers;
mod etcd_quota;
pub(crate) mod finalize;
pub(crate) mod hand_back;
pub(crate) mod metrics;
pub(crate) mod proxies;
pub(crate) mod rollback;
