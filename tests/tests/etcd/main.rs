//! The tests of real members that also need programs of etcd, which `cargo xtask peers` builds.

mod adopt;
mod bucket;
mod mirror;
mod mixed;
mod replace;
mod restore;
mod round_trip;
mod way_back;
