//! Scheduled backups (`--backup-to`). The leader writes a snapshot, reads it back and checks it, and then
//! removes the oldest ones. If something fails, it says so and tries again; the member goes on serving.
//!
//! - `leader`: which member makes the backups, and what it knows about its cluster and its failures.
//! - `sharing` finds out whether this member has the same repository as that one.
//! - `task` decides when the changes between two backups are saved.
//! - `schedule` decides when a backup is due.

pub(crate) mod health;
mod leader;
pub(crate) mod metrics;
mod schedule;
pub(crate) mod service;
mod sharing;
mod task;

pub(crate) use leader::{is_on_duty, set_expected};
pub(crate) use schedule::Backups;
pub(crate) use schedule::Schedule;
