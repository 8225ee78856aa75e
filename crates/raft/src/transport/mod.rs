//! Consensus between members: openraft's client for the others, and the service that answers them.

pub(crate) mod forwarded;
pub(crate) mod heartbeats;
pub(crate) mod network;
pub(crate) mod peer_service;
pub(crate) mod pipeline;
mod replies;
