//! Answers the requests that other members' services send to the peer listeners: lease times from
//! the leader, hashes, and the version. `lease` and `peers` send these requests. Every request must
//! come from a member of this cluster, except a request for replacement, whose sender has lost its
//! identity.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kelson_api::etcdserverpb::{
    HashKvRequest, HashKvResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kelson_api::peer::side_server::{Side, SideServer};
use kelson_api::peer::{
    ChainReply, ChainRequest, LeaseRenewReply, LeaseRenewRequest, ReplaceReply, ReplaceRequest,
    ReportReply, ReportRequest, VersionReply, VersionRequest,
};
use kelson_storage::Reader;
use tonic::{Request, Response, Status};

use super::features::Features;
use crate::clients::blocking::BlockingPool;
use crate::peers::key_hashes::AS_ETCD;
use crate::peers::probe;
use crate::services::cluster::ClusterService;
use crate::space::SpaceState;

/// Serves the other members.
pub(super) struct MemberQueryService {
    features: Arc<Features>,
    blocking: BlockingPool,
}

/// Creates the service for the peer listeners.
pub(super) fn server(features: Arc<Features>) -> SideServer<MemberQueryService> {
    SideServer::new(MemberQueryService { features, blocking: BlockingPool::new() })
}

#[tonic::async_trait]
impl Side for MemberQueryService {
    async fn lease_renew(
        &self,
        request: Request<LeaseRenewRequest>,
    ) -> Result<Response<LeaseRenewReply>, Status> {
        self.features.app.node.check_peer(request.metadata())?;
        let reply = match self.features.lessor.renew_leading(request.get_ref().id).await {
            Ok(ttl) => LeaseRenewReply { error: String::new(), ttl },
            Err(error) => LeaseRenewReply { error: error.text().to_owned(), ttl: 0 },
        };
        Ok(Response::new(reply))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        self.features.app.node.check_peer(request.metadata())?;
        let LeaseTimeToLiveRequest { id, keys } = *request.get_ref();
        Ok(Response::new(self.features.lessor.time_to_live_leading(id, keys).await?))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        self.features.app.node.check_peer(request.metadata())?;
        let reader = self.features.app.reader.clone();
        let revision = request.get_ref().revision;
        let as_etcd = request.metadata().get(AS_ETCD).cloned();
        let hash = if as_etcd.is_some() { Reader::hash_kv_as_etcd } else { Reader::hash_kv };
        let hashed = self.blocking.run(move || hash(&reader, revision)).await??;
        let mut response = Response::new(HashKvResponse {
            header: self.features.app.header(self.features.app.reader.revision()),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        });
        // Members that run Kelson 0.3.0 expect this header in the reply.
        if let Some(value) = as_etcd {
            response.metadata_mut().insert(AS_ETCD, value);
        }
        Ok(response)
    }

    async fn chain(&self, request: Request<ChainRequest>) -> Result<Response<ChainReply>, Status> {
        self.features.app.node.check_peer(request.metadata())?;
        let applied_index = self.features.app.reader.applied().index;
        let index = match request.get_ref().index {
            0 => applied_index,
            index => index,
        };
        let hash = self.features.app.reader.chain_at(index).unwrap_or(0);
        let since = self.features.app.reader.chain_since();
        // Report at most the durable index, because a learner that applies entries while its disk
        // is stalled has not caught up.
        let applied_index = applied_index.min(self.features.app.node.log().durable().index());
        let durable_index = Some(self.features.app.node.durable_commit());
        let fingerprint = self.features.app.reader.fingerprint_at(index);
        let awaits_raise = Some(self.features.restore.awaits_raise.load(Ordering::Relaxed));
        let mut response = Response::new(ChainReply {
            index,
            hash,
            applied_index,
            since,
            durable_index,
            fingerprint,
            awaits_raise,
        });
        self.features.space.write_chain_headers(response.metadata_mut());
        Ok(response)
    }

    async fn replace(
        &self,
        request: Request<ReplaceRequest>,
    ) -> Result<Response<ReplaceReply>, Status> {
        let new_id = ClusterService::new(&self.features.app, Arc::clone(&self.features.probes))
            .replace(request.into_inner())
            .await?;
        Ok(Response::new(ReplaceReply { new_id }))
    }

    async fn state(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportReply>, Status> {
        self.features.app.node.check_peer(request.metadata())?;
        let state = self.features.reporter.state(request.get_ref().for_support).await?;
        Ok(crate::diagnostics::service::reply(&state))
    }

    async fn version(
        &self,
        request: Request<VersionRequest>,
    ) -> Result<Response<VersionReply>, Status> {
        let Features { app, probes, backup_state, migration, .. } = &*self.features;
        let caller = app.node.check_peer(request.metadata())?;
        let mut response = probe::reply(app, probes, caller, request.metadata());
        backup_state.write_headers(response.metadata_mut());
        migration.write_headers(response.metadata_mut());
        SpaceState::write_probe_headers(response.metadata_mut());
        Ok(response)
    }
}
