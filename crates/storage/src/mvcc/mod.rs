//! The multi-version key space: what commands change in it, and what reads find in it. There is one
//! writer. Readers work at a fixed revision and wait at most for one small step of the writer.

pub(crate) mod apply;
pub(crate) mod auth;
mod blocks;
pub(crate) mod cache;
pub(crate) mod changed;
pub(crate) mod compact;
pub(crate) mod costs;
mod entry;
pub(crate) mod event_batches;
pub(crate) mod feed;
mod history;
pub(crate) mod index;
pub(crate) mod journal;
pub(crate) mod lease;
pub(crate) mod listing;
pub(crate) mod load;
mod locate;
pub(crate) mod maintenance;
pub(crate) mod memory;
mod pages;
mod quick;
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
