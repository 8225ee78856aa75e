//! Computes the quota that etcd needs when it replaces a running Kelson member.

use kelson_api::peer::ReportRequest;
use kelson_api::peer::side_client::SideClient;
use kelson_config::Config;
use kelson_etcd_files::{Note, QuotaNeed, QuotaRule, SnapshotFile};
use tonic::Status;

use crate::app::App;
use kelson_report::model::State;

/// Measures the database that etcd would get from this member, and checks its size against `rule`.
/// The result holds for `member` too, because all members have the same data.
///
/// # Errors
/// The rule refuses the size, or this member is shutting down.
pub(super) async fn check(app: &App, member: u64, rule: QuotaRule) -> Result<QuotaNeed, Status> {
    let members_flag = flag_of(app, member).await;
    let reader = app.reader.clone();
    let measured =
        tokio::task::spawn_blocking(move || SnapshotFile::of(&reader).map(|file| file.total_bytes));
    let bytes = measured.await.ok().and_then(Result::ok).ok_or(kelson_api::Error::Stopped)?;
    rule.check(members_flag, bytes).map_err(|over| Status::failed_precondition(over.to_string()))
}

/// Returns the `--quota-backend-bytes` of a member, or `None` if the member does not report it.
async fn flag_of(app: &App, member: u64) -> Option<i64> {
    if member == app.node.status().member_id {
        let reader = app.reader.clone();
        return tokio::task::spawn_blocking(move || Note::Quota.read(&reader)).await.ok()?.ok()?;
    }
    let mut client = SideClient::new(app.node.peer_channel(member));
    let asked = client.state(ReportRequest::default());
    let reply = tokio::time::timeout(app.limits.request_timeout, asked).await.ok()?.ok()?;
    let state: State = serde_json::from_slice(&reply.get_ref().json).ok()?;
    state.quota_flag
}

/// Stores the quota for `kelson export`, which has no access to the server's flags.
pub(crate) async fn note_quota(app: &App, config: &Config) {
    let reader = app.reader.clone();
    let flag = config.quota_flag();
    let noted = tokio::task::spawn_blocking(move || Note::Quota.keep(&reader, flag)).await;
    if let Ok(Err(error)) = noted {
        tracing::warn!(%error, "cannot record the quota; pass --quota-backend-bytes to `kelson export`");
    }
}
