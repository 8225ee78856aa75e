//! The state on disk: the data directory, the database, the encoding of its keys and values,
//! checkpoints, and the recovery at a start.

pub(crate) mod addresses;
pub(crate) mod chain;
pub(crate) mod copy;
pub(crate) mod dir;
pub(crate) mod disk_space;
pub(crate) mod engine;
pub(crate) mod exchange;
pub(crate) mod generation;
pub(crate) mod keys;
pub(crate) mod marks;
pub(crate) mod measured;
pub(crate) mod persist;
pub(crate) mod pin;
pub(crate) mod pointer;
pub(crate) mod readable;
pub(crate) mod recover;
pub(crate) mod rewrite;
pub(crate) mod salvage;
mod state_error;
pub(crate) mod values;
