//! Proposes the end of the rollback window when its time is over, and describes the window in
//! reports.

use std::time::Duration;

use kelson_config::Config;
use kelson_etcd_files::RollbackWindow;
use kelson_raft::member_name;
use kelson_report::model::Rollback;

use super::Migration;
use super::binaries::{WindowDeadline, unix_ms_after};
use crate::peers::key_hashes::others;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when the window has ended, for any reason.
pub(crate) async fn until_ended(migration: &Migration) {
    let app = &migration.app;
    let Some(window) = app.rollback.window() else { return };
    while window.is_open() {
        let is_decided = app.reader.rollback_windows_ended_at() > window.opened_at();
        let deadline = migration.deadline();
        if !is_decided
            && deadline == Some(WindowDeadline::In(Duration::ZERO))
            && let Err(error) = app.node.propose(RollbackWindow::end_command()).await
        {
            tracing::debug!(%error, "the rollback window has not ended yet");
        }
        if others(app).into_iter().any(|id| app.node.runs_etcd(id)) {
            window.see_etcd();
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Describes the rollback window for a report. `None` if this member has had no window.
pub(crate) fn report(migration: &Migration, config: &Config) -> Option<Rollback> {
    let app = &migration.app;
    let window = app.rollback.window();
    let given_up = app.rollback.given_up(&app.reader);
    if window.is_none() && given_up.is_none() {
        return None;
    }
    let mut rollback = Rollback {
        is_possible: window.is_some_and(|window| window.is_open()),
        given_up: given_up.unwrap_or_default(),
        window_seconds: config.rollback_window.as_secs(),
        ..Rollback::default()
    };
    match migration.deadline() {
        Some(WindowDeadline::In(left)) => rollback.until_unix_ms = Some(unix_ms_after(left)),
        Some(WindowDeadline::WaitsFor(ids)) => {
            rollback.waits_for = ids.iter().map(|id| member_name(&app.reader, *id)).collect();
        }
        None => {}
    }
    Some(rollback)
}
