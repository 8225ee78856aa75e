//! The tests of the raft crate that use only its public items.

mod cluster;
mod member;
mod support;
mod transitions;

mod slow {
    mod partitions;
}
