//! What tests and measurements share. It treats Kelson and etcd alike, and the product does not depend
//! on it.
//!
//! Each module uses only those above it in this list:
//!
//! - `basics`: free ports and waits.
//! - `certs`: certificates.
//! - `http`: plain HTTP requests.
//! - `page`: orders for the library that hurts system calls.
//! - `member`: one member as a process.
//! - `cluster`: several members.
//! - `ledger`: writes, and finds out whether an acknowledged write is lost.

mod basics;
pub mod certs;
#[cfg(feature = "grpc")]
pub mod cluster;
pub mod http;
#[cfg(feature = "grpc")]
pub mod ledger;
pub mod member;
pub mod page;

pub use basics::{PATIENCE, eventually, free_port, hex};
