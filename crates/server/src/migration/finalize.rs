//! The service behind `kelson finalize`.

use std::time::{Duration, Instant};

use kelson_api::peer::rollback_window_server::{RollbackWindow, RollbackWindowServer};
use kelson_api::peer::{FinalizeReply, FinalizeRequest};
use kelson_raft::member_name;
use tonic::{Request, Response, Status};

use crate::app::App;
use crate::services::admission::Admission;

/// The longest wait for the reachable members to end their rollback windows.
const END_TIMEOUT: Duration = Duration::from_secs(3);
/// Each member reads its whole store before it ends its rollback window, at about this speed. The
/// wait is extended for that read, by at most `READ_TIMEOUT`.
const READ_BYTES_PER_SECOND: u64 = 100 << 20;
const READ_TIMEOUT: Duration = Duration::from_secs(9);
const POLL: Duration = Duration::from_millis(50);

pub(crate) struct FinalizeService(App);

pub(crate) fn server(app: &App) -> RollbackWindowServer<FinalizeService> {
    RollbackWindowServer::new(FinalizeService(app.clone()))
}

#[tonic::async_trait]
impl RollbackWindow for FinalizeService {
    async fn finalize(
        &self,
        request: Request<FinalizeRequest>,
    ) -> Result<Response<FinalizeReply>, Status> {
        let Self(app) = self;
        let caller =
            Admission::new(app).admit_unary(request.metadata(), request.extensions(), true)?;
        caller.require_admin().await?;
        app.node.propose(kelson_etcd_files::RollbackWindow::end_command()).await?.result?;
        let reading =
            Duration::from_secs(app.reader.sizes().in_use.unsigned_abs() / READ_BYTES_PER_SECOND);
        let deadline = Instant::now() + END_TIMEOUT + reading.min(READ_TIMEOUT);
        let is_ending = |id: &u64| !app.node.runs_etcd(*id) && app.reader.has_served(*id);
        while app.reader.etcd_members().iter().any(is_ending) && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
        let remaining =
            app.reader.etcd_members().into_iter().filter(|id| app.reader.has_served(*id));
        let remaining = remaining.map(|id| member_name(&app.reader, id)).collect();
        Ok(Response::new(FinalizeReply { remaining }))
    }
}
