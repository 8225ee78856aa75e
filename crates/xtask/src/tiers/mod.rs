//! The three tiers of tests: `pre_commit` before each commit, `ci` for each push, and `nightly` for
//! the rest. Each is a list of `steps`. `.config/nextest.toml` says which Rust tests belong to
//! which tier.

pub(crate) mod ci;
mod fuzzers;
mod lints;
mod nextest;
pub(crate) mod nightly;
mod nightly_steps;
pub(crate) mod pre_commit;
mod scope;
pub(crate) mod steps;
