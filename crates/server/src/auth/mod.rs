//! Finds out who makes a request. `authenticator` knows users by their tokens and client
//! certificates.

pub mod authenticator;
mod peer_tokens;
