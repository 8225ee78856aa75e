//! The service behind `kelson backup now` and `off`.

use kelson_api::peer::backup_server::{Backup, BackupServer};
use kelson_api::peer::{BackupOffReply, BackupOffRequest, BackupReply, BackupRequest};
use tonic::{Request, Response, Status};

use super::Backups;
use super::leader::set_expected;
use crate::app::App;
use crate::services::admission::Admission;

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

    async fn off(
        &self,
        request: Request<BackupOffRequest>,
    ) -> Result<Response<BackupOffReply>, Status> {
        let Self(app, backups) = self;
        let caller =
            Admission::new(app).admit_unary(request.metadata(), request.extensions(), true)?;
        caller.require_admin().await?;
        if backups.is_some() {
            return Err(Status::failed_precondition(
                "it still has --backup-to: first remove that flag from all members",
            ));
        }
        set_expected(app, false).await?;
        Ok(Response::new(BackupOffReply {}))
    }
}
