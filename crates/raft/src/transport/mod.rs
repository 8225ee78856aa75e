//! The network layer of consensus: openraft's client for other members, and the gRPC service that
//! handles their requests.

mod append_replies;
mod commit_notices;
pub(crate) mod forwarded;
mod heartbeat_client;
pub(crate) mod heartbeats;
pub(crate) mod network;
pub(crate) mod peer_service;
pub(crate) mod pipeline;
