//! The tests of the storage crate that use only its public items.

mod etcd_pages;
mod etcd_users;
mod hashed_snapshot;
mod journal;
mod log_abort;
mod log_basic;
mod log_crash;
mod log_dump;
mod log_format;
mod log_recovery;
mod log_support;
mod marks;
mod state_apply_cost;
mod state_auth;
mod state_changes;
mod state_checksums;
mod state_deletion;
mod state_listing;
mod state_memory;
mod state_quirks;
mod state_reopening;
mod state_samples;
mod state_scan;
mod state_transfer;
mod state_usage;
mod support;

mod slow {
    mod recovery_damage;
    mod snapshot_etcd;
}

mod nightly {
    mod failing_calls;
    mod fuzz_short;
    mod import_cut;
    mod state_concurrent;
    mod state_model;
    pub(crate) mod state_values;
}
