//! Helpers that tests and benchmarks share. This crate treats Kelson and etcd alike, and the
//! product does not depend on it.
//!
//! Each module uses only those above it in this list:
//!
//! - `basics`: free ports and waits.
//! - `tree`: lists, reads and copies directory trees.
//! - `certs`: certificates.
//! - `http`: plain HTTP requests.
//! - `page`: controls the library that injects faults into system calls.
//! - `stall`: stalls single threads of a process, or its syncs.
//! - `member`: one member as a process.
//! - `cluster`: several members.
//! - `proxy`: a TCP proxy that can suspend its traffic.
//! - `ledger`: writes keys, and checks that no acknowledged write is lost.

mod basics;
pub mod certs;
#[cfg(feature = "grpc")]
pub mod cluster;
pub mod http;
#[cfg(feature = "grpc")]
pub mod ledger;
pub mod member;
pub mod page;
#[cfg(feature = "grpc")]
pub mod proxy;
pub mod stall;
pub mod tree;

#[cfg(feature = "grpc")]
pub use basics::eventually_async;
pub use basics::{Observation, TIMEOUT, eventually, free_port, hex, retry};
