//! The tests of real members that also need binaries of etcd, which `cargo xtask peers` builds.

mod bucket;
mod chart;
mod export;
mod manual;
mod mirror;
mod mixed;
mod replace;
mod restore;
mod rollback;
mod round_trip;
mod rules;
mod starts;
mod strangers;
mod takeover;

mod slow {
    mod meanings;
}
