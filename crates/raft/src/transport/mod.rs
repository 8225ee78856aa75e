//! Consensus between members: openraft's client for the others, and the service that answers them.

mod commit_notices;
pub(crate) mod forwarded;
mod heartbeat_client;
pub(crate) mod heartbeats;
pub(crate) mod network;
pub(crate) mod peer_service;
pub(crate) mod pipeline;
mod replies;
