//! The standard gRPC health service. The server as a whole, named by the empty string, is healthy
//! as long as it answers. HTTP `/health` reports whether the member has a leader and enough space.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use kelson_api::Error;
use kelson_api::health::health_check_response::ServingStatus;
use kelson_api::health::health_server::Health;
use kelson_api::health::{
    HealthCheckRequest, HealthCheckResponse, HealthListRequest, HealthListResponse,
};
use tonic::{Request, Response, Status};

use super::admission::Admission;
use crate::app::App;

/// Serves health checks.
pub(super) struct HealthService {
    admission: Admission,
}

impl HealthService {
    pub(super) fn new(app: &App) -> Self {
        Self { admission: Admission::new(app) }
    }
}

fn response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status as i32 }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let (_caller, request) = self.admission.admit(request)?;
        if !request.service.is_empty() {
            return Err(Error::UnknownHealthService.into());
        }
        Ok(Response::new(response(ServingStatus::Serving)))
    }

    async fn list(
        &self,
        request: Request<HealthListRequest>,
    ) -> Result<Response<HealthListResponse>, Status> {
        let (_caller, _) = self.admission.admit(request)?;
        let statuses = [(String::new(), response(ServingStatus::Serving))].into();
        Ok(Response::new(HealthListResponse { statuses }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        let (_caller, mut leader_watch) =
            self.admission.admit_stream(&metadata, &extensions, false).await?;
        let status = if request.service.is_empty() {
            ServingStatus::Serving
        } else {
            ServingStatus::ServiceUnknown
        };
        // The status never changes during a connection, so the stream sends the status once and
        // then stays open until the client disconnects.
        let first = futures::stream::iter([Ok(response(status))]);
        let end = futures::stream::once(async move { Err(leader_watch.ended().await.into()) });
        Ok(Response::new(Box::pin(first.chain(end))))
    }
}
