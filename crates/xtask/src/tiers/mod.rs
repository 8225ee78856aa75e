//! The three tiers of tests: `gate` before each commit, `ci` for each push, and `night` for the rest.
//! Each is a list of `steps`. `.config/nextest.toml` says which Rust tests belong to which tier.

mod budget;
pub(crate) mod ci;
mod due;
mod fuzzers;
pub(crate) mod gate;
mod lints;
mod nextest;
pub(crate) mod night;
mod nightly_steps;
mod record;
pub(crate) mod steps;
