//! The policy of a cluster in which members may run etcd: what enters the log (`commands`, `changes`), and whose
//! consent a leader needs (`rule`).

pub(crate) mod changes;
pub(crate) mod commands;
mod leaving;
pub(crate) mod rule;
