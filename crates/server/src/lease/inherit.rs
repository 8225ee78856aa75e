//! Passes the remaining times of leases from one leader to the next, after a hand-over and after
//! any election that the former leader survives.
//!
//! The new leader first restarts all leases, which is always safe, and then asks the other members
//! for their times. The times of a former leader are used only if the log shows that no other
//! member has led in between, and only for leases that were neither granted nor renewed since. The
//! times are measured at the former leader's last quorum, so time without a quorum does not count
//! against any lease. The transfer does not need the former leader's disk.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use kelson_api::peer::lease_times_client::LeaseTimesClient;
use kelson_api::peer::lease_times_server::{LeaseTimes, LeaseTimesServer};
use kelson_api::peer::{InheritReply, InheritRequest};
use kelson_storage::LogId;
use tokio::time::{sleep, timeout};
use tonic::{Code, Request, Response, Status};

use super::tenure::{FORMER_DEADLINES_TIME, FormerDeadlines, Promotion};
use super::{Lessor, RETRY_PAUSE};

/// Pause before a member that has not answered is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(500);
/// How long a stopping member waits at most for its successor to request the lease times.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);
/// Maximum size of a reply with lease times, which is enough for 15 million leases. Unit: bytes.
const REPLY_MAX: usize = 256 << 20;

/// The peer service from which a new leader requests the remaining times of leases.
pub(crate) struct LeaseTimesService(Arc<Lessor>);

#[tonic::async_trait]
impl LeaseTimes for LeaseTimesService {
    async fn inherit(
        &self,
        request: Request<InheritRequest>,
    ) -> Result<Response<InheritReply>, Status> {
        self.0.app.node.check_peer(request.metadata())?;
        Ok(Response::new(self.0.times_for_successor(request.get_ref().term)))
    }
}

impl Lessor {
    /// Creates the service for the peer listeners.
    pub(crate) fn times_server(self: Arc<Self>) -> LeaseTimesServer<LeaseTimesService> {
        LeaseTimesServer::new(LeaseTimesService(self))
    }

    /// Returns the remaining lease times from this member's most recent leadership, if its term is
    /// lower than `term`. The reply is empty if there are no such times.
    fn times_for_successor(&self, term: u64) -> InheritReply {
        {
            let mut tenure = self.tenure.lock();
            tenure.claimed_term = tenure.claimed_term.max(term);
        }
        if self.leading().is_some() {
            return InheritReply::default();
        }
        let mut tenure = self.tenure.lock();
        let former = tenure.former.as_mut().filter(|former| former.position.term < term);
        former.map_or_else(InheritReply::default, |former| {
            former.is_claimed = true;
            former.times()
        })
    }

    /// Waits until the member that has just taken over leadership has requested the lease times.
    /// Call this method before the member stops.
    pub(crate) async fn wait_for_successor(&self) {
        let is_awaited = || {
            let has_successor = self.leading().is_none() && self.app.node.heard_leader().is_some();
            let tenure = self.tenure.lock();
            let former = tenure.former.as_ref().filter(|it| it.since.elapsed() < SUCCESSOR_WAIT);
            has_successor && former.is_some_and(|it| !it.is_claimed && !it.leases.is_empty())
        };
        if !is_awaited() || self.app.node.is_mixed() {
            return;
        }
        while is_awaited() {
            sleep(RETRY_PAUSE).await;
        }
        // The reply still has to be sent to the successor.
        sleep(RETRY_PAUSE).await;
    }

    /// Looks for the lease times of the leader that preceded `promotion`, first on this member and
    /// then on the other members, and applies them.
    pub(super) async fn inherit(self: Arc<Self>, promotion: Promotion) {
        let own = self.tenure.lock().former.as_ref().map(FormerDeadlines::times);
        if let Some(times) = own
            && self.adopt(promotion, times).await
        {
            return;
        }
        if !promotion.may_inherit {
            return;
        }
        let (_, own) = self.app.node.ids();
        let others = self.app.reader.members().into_iter().filter(|member| member.id != own);
        let mut answers = FuturesUnordered::from_iter(others.map(|it| self.ask(it.id, promotion)));
        while let Some(answer) = answers.next().await {
            if self.adopt(promotion, answer).await {
                return;
            }
        }
    }

    async fn ask(&self, member: u64, promotion: Promotion) -> InheritReply {
        let channel = self.app.node.peer_channel(member);
        let mut client = LeaseTimesClient::new(channel).max_decoding_message_size(REPLY_MAX);
        while self.is_current(promotion) && promotion.at.elapsed() < FORMER_DEADLINES_TIME {
            let asked = client.inherit(InheritRequest { term: promotion.term().0 });
            match timeout(self.app.limits.request_timeout, asked).await {
                Ok(Ok(reply)) => return reply.into_inner(),
                // A member that runs etcd does not have this service.
                Ok(Err(status)) if status.code() == Code::Unimplemented => break,
                _ => sleep(ASK_PAUSE).await,
            }
        }
        InheritReply::default()
    }

    /// Applies `times` to the deadlines if they come from the leader that immediately preceded
    /// `promotion`, and returns whether they do. The remaining times are counted from now.
    async fn adopt(&self, promotion: Promotion, times: InheritReply) -> bool {
        let received = self.now();
        let Some(from) = times.position.map(|it| LogId { term: it.term, index: it.index }) else {
            return false;
        };
        let node = self.app.node.clone();
        let reading = move || node.leases_granted_between(from, promotion.position);
        let Ok(Some(granted)) = tokio::task::spawn_blocking(reading).await else { return false };
        let mut deadlines = self.deadlines.lock();
        if self.is_current(promotion) {
            for (id, millis) in times.ids.into_iter().zip(times.millis) {
                let ends = received.checked_add(Duration::from_millis(millis));
                if let Some(ends) = ends.filter(|_| !granted.contains(&id)) {
                    deadlines.inherit(id, ends.max(promotion.earliest));
                }
            }
        }
        true
    }
}
