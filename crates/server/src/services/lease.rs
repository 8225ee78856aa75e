//! The Lease service. Grants and revocations go through the log. Renewals and TimeToLive requests
//! go to the lessor, which keeps the deadlines on the leader.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{Stream, StreamExt, TryStreamExt};
use kelson_api::etcdserverpb::lease_server::Lease;
use kelson_api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::admission::{Admission, CallInfo, LeaderWatch};
use super::caller::Caller;
use super::error_texts;
use crate::app::App;
use crate::clients::budget::Use;
use crate::clients::job::Job;
use crate::lease::Lessor;
use crate::space::cost::LEASE_COST;
use crate::space::quota::Quota;
use crate::space::reserve::Puts;

/// Maximum number of renewals of one stream that wait for the leader at the same time.
const OPEN_PER_STREAM: usize = 512;
/// Maximum number of waiting renewals across all streams, not counting the first renewal of each
/// stream. A renewal takes about 2 KiB.
const OPEN_BEYOND_FIRST: usize = 4096;

/// Serves leases.
pub(super) struct LeaseService {
    app: App,
    admission: Admission,
    quota: Arc<Quota>,
    lessor: Arc<Lessor>,
    ids: LeaseIds,
    further_renewals: Arc<Semaphore>,
}

impl LeaseService {
    pub(super) fn new(app: &App, lessor: Arc<Lessor>, quota: Arc<Quota>) -> Self {
        let ids = LeaseIds::new(app.node.status().member_id);
        let further_renewals = Arc::new(Semaphore::new(OPEN_BEYOND_FIRST));
        Self {
            app: app.clone(),
            admission: Admission::new(app),
            quota,
            lessor,
            ids,
            further_renewals,
        }
    }
}

impl LeaseService {
    /// Answers renewals in the order of their requests.
    pub(super) async fn renewals<R>(
        &self,
        info: CallInfo,
        requests: R,
    ) -> Result<impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send + 'static, Status>
    where
        R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send + Unpin + 'static,
    {
        let (caller, leader_watch) =
            self.admission.admit_stream_call(info, false, Use::Lease).await?;
        let app = self.app.clone();
        let lessor = Arc::clone(&self.lessor);
        let stream = KeepAlive {
            app,
            lessor,
            caller: Arc::new(caller),
            leader_watch,
            requests: Some(requests),
            open: FuturesOrdered::new(),
            further: Arc::clone(&self.further_renewals),
        };
        Ok(futures::stream::try_unfold(stream, |mut stream| async move {
            Ok(stream.answer().await?.map(|answer| (answer, stream)))
        }))
    }

    /// Grants a lease, and ensures that the leader has started the lease's TTL before the client
    /// gets the response.
    async fn grant(
        &self,
        caller: &Caller,
        request: LeaseGrantRequest,
        is_new_id: bool,
    ) -> Result<(LeaseGrantResponse, i64), Status> {
        loop {
            let started = Instant::now();
            let granted = caller.grant_lease(request).await?;
            // The leader may have started the lease's TTL at any moment since `started`.
            let is_prompt = started.elapsed() < self.app.limits.heartbeat;
            if is_new_id && is_prompt {
                return Ok(granted);
            }
            // A proposal to revoke an earlier lease with this id may still be applied, and would
            // revoke this lease too. The leader answers the renewal only when no such proposal is
            // open. By then, this lease has either survived or been revoked, in which case it must
            // be granted again.
            if self.lessor.renew(request.id).await? > 0 {
                return Ok(granted);
            }
        }
    }
}

/// Creates lease ids that are unlikely to collide with those of other members: low bits of the
/// member id, then a counter that begins at the start time.
struct LeaseIds {
    member: u64,
    next: AtomicU64,
}

impl LeaseIds {
    /// Bits of the counter: 40 for the start time in milliseconds, 8 for the ids of one
    /// millisecond.
    const COUNTER_BITS: u32 = 48;

    fn new(member_id: u64) -> Self {
        let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let millis = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        Self { member: member_id << Self::COUNTER_BITS, next: AtomicU64::new(millis << 8) }
    }

    /// The next id, always positive.
    fn next(&self) -> i64 {
        loop {
            let counter = self.next.fetch_add(1, Ordering::Relaxed) + 1;
            let id = self.member | (counter & ((1 << Self::COUNTER_BITS) - 1));
            // The sign bit is cleared, so that the id prints like etcd's ids.
            match i64::try_from(id & (u64::MAX >> 1)).unwrap_or(0) {
                0 => continue,
                id => return id,
            }
        }
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let (caller, mut request) = self.admission.admit(request)?;
        let _admitted = self.quota.admit(LEASE_COST, Puts::None).await?;
        if request.id == kelson_api::MIRROR_LEASE {
            caller.require_admin().await?;
            let lease = format!("{:x}", request.id);
            tracing::warn!(
                lease,
                "a mirror writes to this cluster: no lease expires until the mirror's lease ends"
            );
        }
        let is_chosen = request.id != 0;
        if !is_chosen {
            request.id = self.ids.next();
        }
        request.ttl = request.ttl.max(self.app.limits.min_lease_ttl);
        let (mut response, revision) = self.grant(&caller, request, !is_chosen).await?;
        response.header = self.app.header(revision);
        Ok(Response::new(response))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let revision = caller.revoke_lease(request).await?;
        Ok(Response::new(LeaseRevokeResponse { header: self.app.header(revision) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let info = CallInfo::new(request.metadata(), request.extensions());
        Ok(Response::new(Box::pin(self.renewals(info, request.into_inner()).await?)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        caller.require_user().await?;
        if request.keys {
            // The keys are in memory twice: once as a list, and once encoded.
            caller.wait_for_room(2 * self.app.reader.lease_keys_memory(request.id)).await?;
        }
        let mut response = self.lessor.time_to_live(request.id, request.keys).await?;
        // Permissions are checked for the keys in the leader's response, which may differ from the
        // keys that this member has for the lease.
        self.app.reader.check_keys(&caller.auth_info().await?, &response.keys)?;
        response.header = self.app.header(self.app.reader.revision());
        Ok(Response::new(response))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        caller.require_user().await?;
        let ids = self.lessor.by_time_left();
        self.app.reader.check_lease_keys(&caller.auth_info().await?, &ids)?;
        let leases = ids.into_iter().map(|id| LeaseStatus { id }).collect();
        let header = self.app.header(self.app.reader.revision());
        Ok(Response::new(LeaseLeasesResponse { header, leases }))
    }
}

/// A stream of lease renewals. The stream reads a request only while the limits on open renewals
/// allow it, so flow control slows down a client that sends faster than it is served.
struct KeepAlive<R> {
    app: App,
    lessor: Arc<Lessor>,
    caller: Arc<Caller>,
    leader_watch: LeaderWatch,
    /// `None` once the client has closed its side.
    requests: Option<R>,
    /// The renewals in progress, in request order. A client renews all its leases on one stream, so
    /// a renewal must not wait for the response to an earlier renewal.
    open: FuturesOrdered<BoxFuture<'static, Result<LeaseKeepAliveResponse, Status>>>,
    further: Arc<Semaphore>,
}

impl<R> KeepAlive<R>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
{
    /// Returns the next response, or `None` once the client has closed its side and all responses
    /// were returned.
    async fn answer(&mut self) -> Result<Option<LeaseKeepAliveResponse>, Status> {
        loop {
            if let Poll::Ready(Some(answer)) = futures::poll!(self.open.next()) {
                return answer.map(Some);
            }
            let is_first = self.open.is_empty();
            let permit = (!is_first && self.open.len() < OPEN_PER_STREAM)
                .then(|| Arc::clone(&self.further).try_acquire_owned().ok())
                .flatten();
            let Some(requests) = self.requests.as_mut().filter(|_| is_first || permit.is_some())
            else {
                return self.open.next().await.transpose();
            };
            let request = tokio::select! {
                // A request that has arrived is served even if the leader is lost. The renewal then
                // returns the error to the client.
                biased;
                Some(answer) = self.open.next() => return answer.map(Some),
                request = requests.try_next() => request.map_err(|status| {
                    self.app.metrics.count_unreadable("lease-keepalive", status.code());
                    error_texts::translate(status)
                })?,
                error = self.leader_watch.ended(), if is_first => return Err(error.into()),
            };
            match request {
                Some(LeaseKeepAliveRequest { id }) => self.begin(id, permit),
                None => self.requests = None,
            }
        }
    }

    fn begin(&mut self, id: i64, permit: Option<OwnedSemaphorePermit>) {
        // Read the revision before renewing: a success must never look newer than a revocation.
        let revision = self.app.reader.revision();
        let caller = Arc::clone(&self.caller);
        let lessor = Arc::clone(&self.lessor);
        let renewal = Job::run(Box::pin(async move {
            let _permit = permit;
            caller.require_user().await?;
            caller.app.reader.check_renewal(&caller.auth_info().await?, id)?;
            let ttl = lessor.renew(id).await?;
            Ok::<_, kelson_api::Error>(LeaseKeepAliveResponse {
                header: caller.app.header(revision),
                id,
                ttl,
            })
        }));
        self.open.push_back(Box::pin(async move { Ok(renewal.await??) }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_ids_are_positive_and_differ_between_members() {
        for member in [0, 1, 0x8e9e_05c5_2164_694d, u64::MAX] {
            let ids = LeaseIds::new(member);
            let made: Vec<i64> = (0..1000).map(|_| ids.next()).collect();
            assert!(made.iter().all(|id| *id > 0));
            assert!(made.windows(2).all(|pair| pair[0] != pair[1]));
            let prefix = i64::try_from(member & 0x7fff).expect("15 bits");
            assert!(made.iter().all(|id| id >> LeaseIds::COUNTER_BITS == prefix));
        }
    }

    #[test]
    fn the_id_zero_is_skipped() {
        let ids = LeaseIds { member: 0, next: AtomicU64::new((1 << LeaseIds::COUNTER_BITS) - 1) };
        assert_eq!(ids.next(), 1);
    }
}
