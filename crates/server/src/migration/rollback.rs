//! Proposes the end of the rollback window when its time is over.

use std::sync::Arc;
use std::time::Duration;

use kelson_etcd_files::RollbackWindow;

use super::binaries::WindowDeadline;
use crate::app::App;
use crate::peers::key_hashes::others;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Returns when the window has ended, for any reason.
pub(crate) async fn until_ended(app: &App, window: &Arc<RollbackWindow>) {
    while window.is_open() {
        let is_decided = app.reader.rollback_windows_ended_at() > window.opened_at();
        let deadline = app.probes.binaries.deadline(&app.node, &app.rollback, &app.reader);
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
