//! Asks the member at a URL for its view of the cluster. The caller needs no member identity.

use std::time::Duration;

use kelson_api::peer::peer_client::PeerClient;
use kelson_api::peer::{DescribeReply, DescribeRequest};
use tonic::{Response, Status};

use crate::core::connect::{PeerConnector, channel_to};

/// Maximum time for one member to answer.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Why a member did not describe the cluster.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The member cannot be reached.
    #[error("{}", root_cause(.0))]
    Unreachable(#[source] tonic::transport::Error),
    /// The member has refused the RPC.
    #[error("{}", .0.message())]
    Refused(#[source] Status),
    /// The member did not respond in time.
    #[error("no answer within {ANSWER_TIMEOUT:?}")]
    Late,
}

/// Asks the member at `url` for its view of the cluster. The fallback `otherwise` runs only if no
/// Kelson member responds there. Both attempts share one timeout.
pub async fn describe_or(
    connect: &PeerConnector,
    url: &str,
    otherwise: impl Future<Output = Option<DescribeReply>>,
) -> Result<DescribeReply, DescribeError> {
    let asking = async {
        let channel = channel_to(connect, url).await;
        let mut client = PeerClient::new(channel.map_err(DescribeError::Unreachable)?);
        let reply = client.describe(DescribeRequest {}).await;
        reply.map(Response::into_inner).map_err(DescribeError::Refused)
    };
    let both = async {
        match asking.await {
            Err(error) => otherwise.await.ok_or(error),
            description => description,
        }
    };
    tokio::time::timeout(ANSWER_TIMEOUT, both).await.unwrap_or(Err(DescribeError::Late))
}

/// The innermost cause of a transport error. The outer messages contain no useful detail.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    cause.to_string()
}
