//! The service behind `kelson backup now`.

use kelson_api::peer::backup_server::{Backup, BackupServer};
use kelson_api::peer::{BackupReply, BackupRequest};
use tonic::{Request, Response, Status};

use super::admission::Admission;
use crate::app::App;
use crate::backups::Backups;

pub(crate) struct BackupService(App, Option<Backups>);

pub(crate) fn server(app: &App, backups: Option<Backups>) -> BackupServer<BackupService> {
    BackupServer::new(BackupService(app.clone(), backups))
}

#[tonic::async_trait]
impl Backup for BackupService {
    async fn now(&self, request: Request<BackupRequest>) -> Result<Response<BackupReply>, Status> {
        let Self(app, backups) = self;
        let caller =
            Admission::new(app).admit_unary(request.metadata(), request.extensions(), true)?;
        caller.require_admin().await?;
        let backups =
            backups.as_ref().ok_or(Status::failed_precondition("it has no --backup-to"))?;
        let made = backups
            .make_now(request.get_ref().lower_protection)
            .await
            .ok_or(Status::failed_precondition("it does not lead"))?;
        let (name, history) = made.map_err(Status::aborted)?;
        Ok(Response::new(BackupReply { name, history }))
    }
}
