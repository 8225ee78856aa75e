//! The rules for a cluster in which members may run etcd: which entries may enter the log
//! (`commands`, `changes`), and which majorities a leader needs (`rule`).

pub(crate) mod changes;
pub(crate) mod commands;
mod leaving;
pub(crate) mod rule;
