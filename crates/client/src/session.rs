//! A lease that is renewed as long as the process runs, also when the leader changes or members
//! restart. The keys of locks and elections are attached to it.

use std::time::Duration;

use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseRevokeRequest,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::cluster::{Client, RETRY_PAUSE};
use super::error::{CallError, may_pass};

/// Longest time to revoke the lease at the end. After that, it ends by itself.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);

/// A lease that is kept alive in the background.
pub struct Session {
    client: Client,
    /// Id of the lease.
    pub lease: i64,
    expired: oneshot::Receiver<()>,
    renewal: JoinHandle<()>,
}

impl Session {
    /// Gets a lease and keeps it alive.
    ///
    /// # Errors
    /// The server grants no lease.
    pub async fn open(client: &Client, ttl: i64) -> Result<Session, CallError> {
        let granted = client.call(LeaseGrantRequest { ttl, id: 0 }).await?;
        let (sender, expired) = oneshot::channel();
        let lease = granted.id;
        let limit = Duration::from_secs(granted.ttl.unsigned_abs());
        let renewing = client.clone();
        let renewal = tokio::spawn(async move {
            // The lease is lost whether this returns `Ok` or an error.
            let _ = keep_alive(&renewing, lease, limit, |_| true).await;
            // This fails if the session has been dropped, which is not an error.
            let _ = sender.send(());
        });
        Ok(Session { client: client.clone(), lease, expired, renewal })
    }

    /// Waits until the lease has expired or is revoked.
    ///
    /// # Cancel safety
    /// May be called again after the future was dropped.
    pub async fn expired(&mut self) {
        // An error means that the renewal has ended, too.
        let _ = (&mut self.expired).await;
    }

    /// Revokes the lease, which deletes its keys. If that fails, the lease ends by itself.
    pub async fn close(self) {
        self.renewal.abort();
        let client = self.client.until(Some(Instant::now() + REVOKE_TIMEOUT));
        let _ = client.call(LeaseRevokeRequest { id: self.lease }).await;
    }
}

/// Renews a lease until it is gone, or until `report`, which gets each renewal, returns false.
/// `limit` is the shortest time that the lease can last without a renewal.
///
/// # Errors
/// The server refuses the renewal.
pub async fn keep_alive(
    client: &Client,
    lease: i64,
    limit: Duration,
    mut report: impl FnMut(&LeaseKeepAliveResponse) -> bool,
) -> Result<(), CallError> {
    let mut deadline = Instant::now() + limit;
    loop {
        let renewing = renew(client, lease, &mut deadline, &mut report);
        let status = match renewing.await {
            Ok(()) => return Ok(()),
            Err(status) => status,
        };
        if !may_pass(&status) && !client.is_expired(&status) {
            return Err(status.into());
        }
        if Instant::now() >= deadline {
            return Ok(());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Renews a lease over one connection. Returns `Ok` when the lease is gone or `report` has returned
/// false.
async fn renew(
    client: &Client,
    lease: i64,
    deadline: &mut Instant,
    report: &mut impl FnMut(&LeaseKeepAliveResponse) -> bool,
) -> Result<(), Status> {
    let late = |_| Status::unavailable("the lease was not renewed in time");
    // A member that hangs must leave enough time to ask another one.
    let half = |deadline: Instant| {
        let now = Instant::now();
        now + deadline.saturating_duration_since(now) / 2
    };
    let opening = async {
        // The token may have expired since the last stream was opened.
        client.log_in().await.map_err(|error| match error {
            CallError::Status(status) => status,
            other => Status::unavailable(other.to_string()),
        })?;
        Ok::<_, Status>(client.stream_channel().await)
    };
    let (endpoint, channel) = timeout_at(half(*deadline), opening).await.map_err(late)??;
    let (requests, waiting) = mpsc::channel(1);
    // This cannot fail: the channel is empty.
    let _ = requests.try_send(LeaseKeepAliveRequest { id: lease });
    let renewed = async {
        let mut client = LeaseClient::new(channel);
        let mut request = Request::new(ReceiverStream::new(waiting));
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let opened = client.lease_keep_alive(request);
        let mut responses = timeout_at(half(*deadline), opened).await.map_err(late)??.into_inner();
        loop {
            let response =
                timeout_at(half(*deadline), responses.message()).await.map_err(late)??;
            let response =
                response.ok_or_else(|| Status::unavailable("the server closed the stream"))?;
            if response.ttl <= 0 {
                return Ok(());
            }
            let ttl = Duration::from_secs(response.ttl.unsigned_abs());
            *deadline = Instant::now() + ttl;
            if !report(&response) {
                return Ok(());
            }
            tokio::time::sleep(ttl / 3).await;
            let closed = |_| Status::unavailable("the server closed the stream");
            requests.send(LeaseKeepAliveRequest { id: lease }).await.map_err(closed)?;
        }
    };
    let renewed = renewed.await;
    if renewed.is_err() {
        client.leave(endpoint);
    }
    renewed
}
