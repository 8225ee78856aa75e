//! The service that gives reports to `kelson top`, `doctor` and `diagnose`.

use std::sync::Arc;

use kelson_api::peer::insight_server::{Insight, InsightServer};
use kelson_api::peer::{ReportReply, ReportRequest};
use tonic::{Request, Response, Status};

use super::admission::Admission;
use crate::report::Reporter;

pub(crate) struct InsightService(Arc<Reporter>);

pub(crate) fn server(reporter: &Arc<Reporter>) -> InsightServer<InsightService> {
    InsightServer::new(InsightService(Arc::clone(reporter)))
}

pub(super) fn reply(content: &impl serde::Serialize) -> Response<ReportReply> {
    let json = serde_json::to_vec(content).expect("numbers and texts always serialize");
    Response::new(ReportReply { json: json.into() })
}

#[tonic::async_trait]
impl Insight for InsightService {
    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        let Self(reporter) = self;
        let caller = Admission::new(&reporter.app).admit_unary(
            request.metadata(),
            request.extensions(),
            true,
        )?;
        let for_support = request.get_ref().for_support;
        if for_support {
            caller.require_admin().await?;
        }
        // Without a user, the report has what /metrics shows to anybody. A login would need a leader.
        let viewer = reporter.viewer(caller.auth_info().await?);
        Ok(reply(&reporter.report(viewer, for_support).await?))
    }
}
