//! Identifies the user who makes a request. `authenticator` identifies users by their tokens and
//! client certificates.

pub(crate) mod authenticator;
mod peer_tokens;
