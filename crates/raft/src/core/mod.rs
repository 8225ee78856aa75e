//! The definitions that all other modules use: openraft's types for Kelson, their encoding on disk
//! and on the network, and the settings, errors and log positions of a member.

pub(crate) mod abort;
pub(crate) mod background;
pub(crate) mod binaries;
pub mod codec;
pub(crate) mod config;
pub(crate) mod connect;
pub(crate) mod disk;
pub(crate) mod epoch;
pub(crate) mod error;
pub(crate) mod http2_probe;
pub(crate) mod identity;
pub(crate) mod ids;
pub(crate) mod names;
pub(crate) mod progress;
pub(crate) mod propose_error;
pub(crate) mod runtime;
pub(crate) mod ticker;
pub(crate) mod types;
pub mod wire;
