//! Message types of etcd's API, of the Raft log and of the traffic between members, and the table
//! of etcd's errors. Most of the code is generated. The service stubs need the feature `rpc`, so
//! that the storage crate builds without tonic.
//!
//! Each module uses only those above it in this list:
//!
//! - `unary`: the code that all unary methods share.
//! - `generated`: the messages and stubs that `cargo xtask codegen` generates from proto/.
//! - `error`: etcd's errors, with their codes and texts.
//! - `cause`: the causes of events.
//! - `nested`: decodes transactions with a limit on their depth.
//! - `range`: computes the range end for a key prefix.

mod cause;
mod error;
pub mod nested;
mod range;
#[cfg(feature = "rpc")]
pub mod unary;

pub use cause::EventCause;
pub use error::{Code, Error};
pub use range::prefix_end;

#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all, reason = "generated code")]
#[rustfmt::skip]
mod generated {
    pub mod mvccpb { include!("generated/mvccpb.rs"); }
    pub mod authpb { include!("generated/authpb.rs"); }
    pub mod etcdserverpb { include!("generated/etcdserverpb.rs"); }
    pub mod v3lockpb { include!("generated/v3lockpb.rs"); }
    pub mod v3electionpb { include!("generated/v3electionpb.rs"); }
    pub mod health { include!("generated/grpc.health.v1.rs"); }
    pub mod command { include!("generated/kelson.command.rs"); }
    pub mod otlp { include!("generated/opentelemetry.proto.collector.trace.v1.rs"); }
    pub mod peer { include!("generated/kelson.peer.rs"); }
}

pub use generated::{
    authpb, command, etcdserverpb, health, mvccpb, otlp, peer, v3electionpb, v3lockpb,
};

/// Descriptors of etcd's packages, as an encoded `FileDescriptorSet`, for code that needs the names
/// of messages and fields. Source: proto/etcd.
pub const ETCD_DESCRIPTORS: &[u8] = include_bytes!("generated/etcd_descriptors.bin");

/// While a lease with this id exists, no other one expires. `kelson mirror` grants it in its target, where
/// an expiry would add a revision that the source lacks.
pub const MIRROR_LEASE: i64 = i64::from_be_bytes(*b"kelsonmi");

pub use prost::Message;
