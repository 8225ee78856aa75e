//! Finds out who makes a request. `authenticator` knows users by their tokens and client
//! certificates.

pub(crate) mod authenticator;
mod peer_tokens;
