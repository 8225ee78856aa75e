//! Finds out who makes a request. `authenticator` knows users by their tokens and client
//! certificates; `jwt` signs and verifies the tokens that name their user.

pub(crate) mod authenticator;
pub(crate) mod jwt;
mod peer_tokens;
