//! The multi-version key-value store: applies commands to the keys, and serves reads of them. There
//! is a single writer. Each reader works at a fixed revision, and waits at most for one small step
//! of the writer.

pub(crate) mod alarms;
pub(crate) mod apply;
mod apply_cost;
pub(crate) mod auth;
mod blocks;
pub(crate) mod cache;
pub(crate) mod changed;
pub(crate) mod compact;
pub(crate) mod costs;
mod entry;
pub(crate) mod event_batches;
pub(crate) mod feed;
pub(crate) mod hash;
mod history;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod lease;
pub(crate) mod listing;
pub(crate) mod load;
mod locate;
pub(crate) mod maintenance;
pub(crate) mod marker;
pub(crate) mod memory;
mod pages;
mod parallel_scan;
mod quick;
pub(crate) mod raise;
pub(crate) mod range;
pub(crate) mod reader;
mod schedule;
mod scrub;
mod slots;
pub(crate) mod span;
pub(crate) mod state;
pub(crate) mod store;
pub(crate) mod streamed;
pub(crate) mod txn;
mod unload;
pub(crate) mod usage;
pub(crate) mod view;
pub(crate) mod walk;
pub(crate) mod write;
