//! The tests of real members that also need programs of etcd, which `cargo xtask peers` builds.

mod bucket;
mod export;
mod manual;
mod meanings;
mod mirror;
mod mixed;
mod replace;
mod restore;
mod round_trip;
mod rules;
mod takeover;
mod way_back;
