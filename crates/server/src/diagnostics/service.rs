//! The service that gives reports to `kelson top`, `doctor` and `diagnose`.

use std::sync::Arc;

use kelson_api::peer::insight_server::{Insight, InsightServer};
use kelson_api::peer::{ReportReply, ReportRequest};
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tower::ServiceExt;

use super::Reporter;
use crate::net::listen::OverTls;
use crate::services::admission::Admission;

pub(crate) struct InsightService {
    reporter: Arc<Reporter>,
    is_ready: bool,
}

pub(crate) fn server(reporter: &Arc<Reporter>) -> InsightServer<InsightService> {
    InsightServer::new(InsightService { reporter: Arc::clone(reporter), is_ready: true })
}

/// The report service that is used until the member is ready.
#[derive(Clone)]
pub(crate) struct EarlyReport(InsightServer<InsightService>);

impl EarlyReport {
    pub(crate) fn new(reporter: &Arc<Reporter>) -> Self {
        Self(InsightServer::new(InsightService { reporter: Arc::clone(reporter), is_ready: false }))
    }

    pub(crate) fn serves(request: &http::Request<Body>) -> bool {
        request.uri().path() == "/kelson.peer.Insight/Report"
    }

    pub(crate) async fn call(self, request: http::Request<Body>) -> http::Response<Body> {
        let Ok(response) = self.0.oneshot(request).await;
        response
    }
}

pub(crate) fn reply(content: &impl serde::Serialize) -> Response<ReportReply> {
    let json = serde_json::to_vec(content).expect("numbers and texts always serialize");
    Response::new(ReportReply { json: json.into() })
}

#[tonic::async_trait]
impl Insight for InsightService {
    async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        let Self { reporter, is_ready } = self;
        if !is_ready {
            let viewer = reporter.early_viewer(request.extensions().get::<OverTls>().is_some());
            let report = reporter.report(viewer, false).await?;
            return Ok(reply(&report));
        }
        let caller = Admission::new(&reporter.app).admit_unary(
            request.metadata(),
            request.extensions(),
            true,
        )?;
        let for_support = request.get_ref().for_support;
        if for_support {
            caller.require_admin().await?;
        }
        // An unauthenticated caller gets a report too, because a login would need a leader. That
        // report contains no more than /metrics shows to anybody.
        let viewer = reporter.viewer(caller.auth_info().await?);
        let report = reporter.report(viewer, for_support).await?;
        Ok(reply(&report))
    }
}
