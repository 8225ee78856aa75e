//! The three tiers of tests: `gate` before each commit, `ci` for each push, and `night` for the rest.
//! Each is a list of `steps`. `.config/nextest.toml` says which Rust tests belong to which tier.

pub(crate) mod ci;
mod fuzzers;
pub(crate) mod gate;
mod nextest;
pub(crate) mod night;
mod record;
pub(crate) mod steps;
