//! Metrics of scheduled backups. They exist only on members that have `--backup-to`, so that an
//! alert can tell a missing backup from a member on which backups are not configured.

use prometheus::{IntCounter, IntGauge};

use crate::metrics::MetricFactory;

/// The metrics of the cluster's backups. Only the member that makes the backups inspects them and
/// updates these metrics.
pub(super) struct BackupMetrics {
    /// `kelson_backup_interval_seconds`: the time between two scheduled backups.
    pub(super) interval: IntGauge,
    /// `kelson_backup_verified_timestamp_seconds`: when the newest verified backup was begun.
    pub(super) verified_time: IntGauge,
    /// `kelson_backup_verified_revision`: the revision of the newest verified backup.
    pub(super) verified_revision: IntGauge,
    /// `kelson_backup_failures_total`: failed attempts.
    pub(super) failures: IntCounter,
    /// `kelson_backup_gaps`: the number of gaps, which are intervals between backups with changes
    /// missing from the repository.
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

/// The metrics of the changes that are saved between backups.
pub(super) struct ChangeMetrics {
    /// `kelson_backup_changes_timestamp_seconds`: the Unix time up to which all changes are saved.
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
