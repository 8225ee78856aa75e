//! Scheduled backups (`--backup-to`). The member on duty, usually the leader, writes a snapshot,
//! reads it back to verify it, and then removes the oldest backups. If a step fails, the member
//! logs the error and retries, and continues to serve clients.
//!
//! - `leader` decides which member is on duty, and reports failures.
//! - `sharing` checks that this member uses the same repository as the member on duty.
//! - `task` decides when the changes between two backups are saved.
//! - `schedule` decides when a backup is due.
//! - `health` tracks this member's failures, and exchanges them with the other members in probe
//!   replies.
//! - `service` serves `kelson backup now` and `off`.
//! - `metrics` and `report` show the state of the backups to operators.

mod health;
mod leader;
mod metrics;
mod report;
mod schedule;
pub(crate) mod service;
mod sharing;
mod task;

use std::sync::{Arc, OnceLock};

use tonic::metadata::MetadataMap;

use crate::app::App;
use crate::migration::Migration;
use crate::peers::probes::Probes;
use crate::restore::RestoreState;
use health::BackupHealth;
use metrics::{BackupMetrics, ChangeMetrics};
pub(crate) use report::report;
pub(crate) use schedule::{BackupTasks, Backups, Schedule};

/// The state of this member's backups, and what it needs to decide which member makes them. A
/// member without `--backup-to` has this state too, and reports to the others that it cannot make
/// backups.
pub(crate) struct BackupState {
    app: App,
    probes: Arc<Probes>,
    migration: Arc<Migration>,
    restore: Arc<RestoreState>,
    health: Arc<BackupHealth>,
    metrics: OnceLock<BackupMetrics>,
    change_metrics: OnceLock<ChangeMetrics>,
}

impl BackupState {
    pub(crate) fn new(
        app: &App,
        probes: &Arc<Probes>,
        migration: &Arc<Migration>,
        restore: &Arc<RestoreState>,
        has_schedule: bool,
    ) -> Arc<Self> {
        let health = BackupHealth::default();
        if !has_schedule {
            health.note_no_schedule();
        }
        Arc::new(Self {
            app: app.clone(),
            probes: Arc::clone(probes),
            migration: Arc::clone(migration),
            restore: Arc::clone(restore),
            health: Arc::new(health),
            metrics: OnceLock::new(),
            change_metrics: OnceLock::new(),
        })
    }

    /// Adds the headers that describe this member's backups to a probe reply.
    pub(crate) fn write_headers(&self, headers: &mut MetadataMap) {
        self.health.write_headers(headers);
    }

    /// Reads the headers of another member's probe reply.
    pub(crate) fn observe_reply(&self, headers: &MetadataMap) {
        self.health.observe_reply(headers);
    }

    /// The metrics of scheduled backups. They are exported from the first call on.
    fn metrics(&self) -> &BackupMetrics {
        self.metrics.get_or_init(|| BackupMetrics::new(&self.app.metrics.factory()))
    }

    /// The metrics of changes that are saved between backups. They are exported from the first call
    /// on.
    fn change_metrics(&self) -> &ChangeMetrics {
        self.change_metrics.get_or_init(|| ChangeMetrics::new(&self.app.metrics.factory()))
    }
}
