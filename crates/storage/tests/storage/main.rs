//! The tests of the storage crate that use only its public items.

mod etcd_pages;
mod etcd_users;
mod failing_calls;
mod fuzz_short;
mod hashed_snapshot;
mod import_cut;
mod journal;
mod log_abort;
mod log_basic;
mod log_crash;
mod log_dump;
mod log_format;
mod log_recovery;
mod log_support;
mod recovery_damage;
mod snapshot_etcd;
mod state_auth;
mod state_concurrent;
mod state_listing;
mod state_memory;
mod state_model;
mod state_quirks;
mod state_reopening;
mod state_transfer;
mod state_usage;
mod support;
