//! Proposes the end of the rollback window when its time is over.

use std::sync::Arc;
use std::time::Duration;

use kelson_storage::etcd::RollbackWindow;

use super::key_hashes::others;
use crate::app::App;
use crate::app::binaries::WindowDeadline;
use crate::events::unix_ms;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// While an etcd runs, the member records that so often. Unit: milliseconds.
const RECORD_INTERVAL_MS: u64 = 60_000;

/// Returns when the window has ended, for any reason.
pub(crate) async fn until_ended(app: &App, window: &Arc<RollbackWindow>) {
    while window.is_open() {
        let now = unix_ms();
        let is_decided = app.reader.rollback_windows_ended_at() > window.opened_at();
        let deadline = app.probes.binaries.deadline(&app.node, &app.reader);
        if !is_decided
            && matches!(deadline, Some(WindowDeadline::At(end)) if end <= now)
            && let Err(error) = app.node.propose(RollbackWindow::end_command()).await
        {
            tracing::debug!(%error, "the rollback window has not ended yet");
        }
        let now = now.cast_unsigned();
        if now > window.etcd_seen_ms() + RECORD_INTERVAL_MS
            && others(app).into_iter().any(|id| app.node.runs_etcd(id))
        {
            let window = Arc::clone(window);
            if let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || window.keep_etcd_seen(now)).await
            {
                tracing::debug!(%error, "cannot record that an etcd runs");
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
