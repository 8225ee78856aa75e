//! The metrics of the rollback window.

use super::Migration;
use super::binaries::{WindowDeadline, unix_ms_after};
use crate::metrics::families::MetricFamilies;

pub(crate) fn add(families: &mut MetricFamilies, migration: &Migration) {
    let app = &migration.app;
    let end = match migration.deadline() {
        Some(WindowDeadline::In(left)) => (unix_ms_after(left) / 1000) as f64,
        Some(WindowDeadline::WaitsFor(_)) | None => 0.0,
    };
    let window = app.rollback.window();
    let is_given_up = app.rollback.given_up(&app.reader).is_some();
    families.gauge(
        "kelson_rollback_possible",
        "1 while etcd can start on this member's directory.",
        f64::from(u8::from(window.is_some_and(|window| window.is_open()))),
    );
    families.gauge(
        "kelson_rollback_end_timestamp_seconds",
        "When the rollback window ends; 0 while a member may run etcd, and without a window.",
        end,
    );
    families.gauge(
        "kelson_rollback_given_up",
        "1 if this member has given up its rollback window, until the cluster ends all windows.",
        f64::from(u8::from(is_given_up)),
    );
}
