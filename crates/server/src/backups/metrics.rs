//! Metrics of scheduled backups. They exist only on members that have `--backup-to`, so that an
//! alert can tell a missing backup from one that nobody wants.

use prometheus::{IntCounter, IntGauge};

use crate::metrics::MetricFactory;

/// What this member knows about the backups of its cluster. Only the leader looks at them.
pub(super) struct BackupMetrics {
    /// `kelson_backup_interval_seconds`.
    pub(super) interval: IntGauge,
    /// `kelson_backup_verified_timestamp_seconds`: when the newest verified backup was begun.
    pub(super) verified_time: IntGauge,
    /// `kelson_backup_verified_revision`: its revision.
    pub(super) verified_revision: IntGauge,
    /// `kelson_backup_failures_total`: failed attempts.
    pub(super) failures: IntCounter,
    /// `kelson_backup_gaps`: stretches between the backups whose changes are missing.
    pub(super) gaps: IntGauge,
}

impl BackupMetrics {
    pub(super) fn new(factory: &MetricFactory<'_>) -> Self {
        Self {
            interval: factory
                .gauge("kelson_backup_interval_seconds", "Time between two scheduled backups."),
            verified_time: factory.gauge(
                "kelson_backup_verified_timestamp_seconds",
                "Unix time of the newest backup that was read back and found good. 0 if this member \
                 has seen none.",
            ),
            verified_revision: factory.gauge(
                "kelson_backup_verified_revision",
                "Revision of the newest backup that was read back and found good.",
            ),
            gaps: factory.gauge(
                "kelson_backup_gaps",
                "The number of stretches between the backups whose changes cannot be restored.",
            ),
            failures: factory.counter(
                "kelson_backup_failures_total",
                "The number of scheduled backups that could not be made or verified.",
            ),
        }
    }
}

/// What this member knows about the changes that are saved between backups.
pub(super) struct ChangeMetrics {
    /// `kelson_backup_changes_timestamp_seconds`: until when all changes are saved.
    pub saved_time: IntGauge,
}

impl ChangeMetrics {
    pub(super) fn new(factory: &MetricFactory<'_>) -> Self {
        let saved_time = factory.gauge(
            "kelson_backup_changes_timestamp_seconds",
            "Unix time until which all changes are saved for a restore. 0 if this member has saved \
             none.",
        );
        Self { saved_time }
    }
}
