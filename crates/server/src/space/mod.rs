//! The limits on the size of the store, and the NOSPACE alarm.
//!
//! - `cost` computes the cost of a write, and `quota` admits the write or has the alarm raised.
//! - `reserve` admits the writes that keep Kubernetes alive while the store is full.
//! - `disks` asks the voters for their free disk space, and `disk` decides whether the disks are
//!   full.
//! - `alarm` is the only task that raises and clears the alarm, as `decision` determines.
//! - `reclaim` defragments the store.
//! - `compact` implements automatic compaction, and `bootstrap` the defragmentation at the start.

pub(crate) mod alarm;
pub(crate) mod bootstrap;
pub(crate) mod compact;
pub(crate) mod cost;
mod decision;
mod disk;
mod disks;
pub(crate) mod quota;
pub(crate) mod reclaim;
pub(crate) mod reserve;
mod state;

pub(crate) use state::SpaceState;
