//! Answers the requests that other members' services send to the peer listeners: lease times from
//! the leader, hashes, and the version. `lease` and `peers` send these requests. All must come
//! from a member of this cluster, except that for a replacement, whose sender has lost its identity.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use kelson_api::etcdserverpb::{
    HashKvRequest, HashKvResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kelson_api::peer::side_server::{Side, SideServer};
use kelson_api::peer::{
    ChainReply, ChainRequest, LeaseRenewReply, LeaseRenewRequest, ReplaceReply, ReplaceRequest,
    ReportReply, ReportRequest, VersionReply, VersionRequest,
};
use kelson_config::version::{ETCD_VERSION, KELSON_VERSION};
use kelson_storage::Reader;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::app::App;
use crate::clients::blocking::BlockingPool;
use crate::diagnostics::Reporter;
use crate::lease::Lessor;
use crate::migration::binaries::Binaries;
use crate::peers::key_hashes::AS_ETCD;
use crate::peers::leader_quality::{SLOW_LEADER, write_avoidance};
use crate::services::cluster::ClusterService;

/// Metadata of the reply with the version: the member has yet to publish itself.
pub(crate) const STARTING: &str = "kelson-starting";

/// Serves the other members.
pub(crate) struct MemberQueryService {
    app: App,
    lessor: Arc<Lessor>,
    blocking: BlockingPool,
    reporter: Arc<Reporter>,
}

/// Creates the service for the peer listeners.
pub(crate) fn server(
    app: &App,
    lessor: Arc<Lessor>,
    reporter: Arc<Reporter>,
) -> SideServer<MemberQueryService> {
    SideServer::new(MemberQueryService {
        app: app.clone(),
        lessor,
        reporter,
        blocking: BlockingPool::new(),
    })
}

#[tonic::async_trait]
impl Side for MemberQueryService {
    async fn lease_renew(
        &self,
        request: Request<LeaseRenewRequest>,
    ) -> Result<Response<LeaseRenewReply>, Status> {
        self.app.node.check_peer(request.metadata())?;
        let reply = match self.lessor.renew_leading(request.get_ref().id).await {
            Ok(ttl) => LeaseRenewReply { error: String::new(), ttl },
            Err(error) => LeaseRenewReply { error: error.text().to_owned(), ttl: 0 },
        };
        Ok(Response::new(reply))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        self.app.node.check_peer(request.metadata())?;
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        Ok(Response::new(self.lessor.time_to_live_leading(id, keys).await?))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.app.node.check_peer(request.metadata())?;
        let reader = self.app.reader.clone();
        let revision = request.get_ref().revision;
        let as_etcd = request.metadata().get(AS_ETCD).cloned();
        let hash = if as_etcd.is_some() { Reader::hash_kv_as_etcd } else { Reader::hash_kv };
        let hashed = self.blocking.run(move || hash(&reader, revision)).await??;
        let mut response = Response::new(HashKvResponse {
            header: self.app.header(self.app.reader.revision()),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        });
        // A member of 0.3.0 looks for this header in the answer.
        if let Some(value) = as_etcd {
            response.metadata_mut().insert(AS_ETCD, value);
        }
        Ok(response)
    }

    async fn chain(&self, request: Request<ChainRequest>) -> Result<Response<ChainReply>, Status> {
        self.app.node.check_peer(request.metadata())?;
        let applied_index = self.app.reader.applied().index;
        let index = match request.get_ref().index {
            0 => applied_index,
            index => index,
        };
        let hash = self.app.reader.chain_at(index).unwrap_or(0);
        let since = self.app.reader.chain_since();
        // A learner that applies beside a stalled disk has not caught up.
        let applied_index = applied_index.min(self.app.node.log().durable().index());
        let durable_index = Some(self.app.node.durable_commit());
        let fingerprint = self.app.reader.fingerprint_at(index);
        let awaits_raise = Some(self.app.probes.awaits_raise.load(Ordering::Relaxed));
        let mut response = Response::new(ChainReply {
            index,
            hash,
            applied_index,
            since,
            durable_index,
            fingerprint,
            awaits_raise,
        });
        if self.app.probes.is_defragmenting.load(Ordering::SeqCst) {
            response.metadata_mut().insert(crate::app::Probes::DEFRAGMENTING, 1_u32.into());
        }
        Ok(response)
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<ReplaceReply>, Status> {
        let new_id = ClusterService::new(&self.app).replace(request.into_inner()).await?;
        Ok(Response::new(ReplaceReply { new_id }))
    }

    async fn state(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        self.app.node.check_peer(request.metadata())?;
        let state = self.reporter.state(request.get_ref().for_support).await?;
        Ok(crate::diagnostics::service::reply(&state))
    }

    async fn version(
        &self,
        request: Request<VersionRequest>,
    ) -> Result<Response<VersionReply>, Status> {
        let caller = self.app.node.check_peer(request.metadata())?;
        self.app.probes.record_call(caller, Instant::now());
        let mut response = Response::new(VersionReply {
            etcd_version: ETCD_VERSION.to_owned(),
            kelson_version: KELSON_VERSION.to_owned(),
            speaks_etcd: true,
            takes_caller_for_etcd: self.app.node.may_run_etcd(caller),
        });
        if request.metadata().contains_key(SLOW_LEADER) {
            self.app.probes.leader_quality.lock().record_complaint(caller, Instant::now());
        }
        write_avoidance(&self.app.node, response.metadata_mut());
        self.app.probes.own_backups.tell(response.metadata_mut());
        Binaries::tell(&self.app.rollback, response.metadata_mut());
        if !self.app.probes.has_published.load(Ordering::Relaxed) {
            response.metadata_mut().insert(STARTING, MetadataValue::from(1));
        }
        Ok(response)
    }
}
