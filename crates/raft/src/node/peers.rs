//! The methods of `Node` for the peer listeners and for the server's own RPCs to other members.

use futures::future::BoxFuture;
use kelson_api::peer::donor_server::DonorServer;
use kelson_api::peer::repair_server::RepairServer;
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;

use super::Node;
use crate::core::connect::PeerConnector;
use crate::peers::link::PeerCounters;
use crate::peers::{PeerChannel, Peers};
use crate::snapshot::donor::DonorService;
use crate::snapshot::repair::RepairService;
use crate::transport::peer_service::PeerService;

impl Node {
    /// The gRPC service for other members. Serve it on the peer listeners only.
    pub fn peer_routes(&self) -> Routes {
        let inner = &self.inner;
        let service = PeerService {
            raft: inner.raft.clone(),
            log: inner.log.clone(),
            peers: inner.peers.clone(),
            identity: inner.identity,
            reader: inner.reader.clone(),
            progress: inner.progress.clone(),
            proposer: inner.proposer.clone(),
            leadership_check: inner.leadership_check.clone(),
            membership_changer: inner.membership_changer.clone(),
            transfers: inner.transfers.clone(),
            campaign: inner.campaign.clone(),
            heartbeats: inner.heartbeats.clone(),
            pipeline: inner.pipeline.clone(),
            forwarded: inner.forwarded.clone(),
            status: inner.status.clone(),
        };
        let donor = DonorService {
            transfers: inner.transfers.clone(),
            peers: inner.peers.clone(),
            progress: inner.progress.clone(),
        };
        let repair = RepairService {
            raft: inner.raft.clone(),
            transfers: inner.transfers.clone(),
            identity: inner.identity,
        };
        let routes = service.routes().add_service(DonorServer::new(donor));
        routes.add_service(RepairServer::new(repair))
    }

    /// A channel to another member, for the server's own services. It connects on the first call.
    pub fn peer_channel(&self, member: u64) -> PeerChannel {
        self.inner.peers.channel(member)
    }

    /// The peer URLs of all members, each with the id of its member.
    pub fn peer_urls(&self) -> Vec<(u64, String)> {
        let peers = &self.inner.peers;
        let urls_of = |id| peers.urls_of(id).into_iter().map(move |url| (id, url));
        peers.members().into_iter().flat_map(urls_of).collect()
    }

    /// The connector that opens the connections to other members.
    pub fn connector(&self) -> &PeerConnector {
        self.inner.peers.connector()
    }

    /// Keeps the replication and snapshot connections to a member open, so that a failover does not
    /// have to open new ones. Returns when one of the connections breaks.
    pub fn hold_connections(&self, member: u64) -> BoxFuture<'static, ()> {
        let link = self.inner.peers.link(member);
        Box::pin(async move { link.hold_connections().await })
    }

    /// Checks whether the error of an RPC over [`Node::peer_channel`] reports that this member was
    /// removed from the cluster. A removed learner depends on this check, because it never requests
    /// votes and no leader contacts it. A restored member ignores such a notice if the sender
    /// belongs to the old cluster, from before the restore.
    pub fn check_refusal(&self, member: u64, status: &tonic::Status) {
        self.inner.peers.check_refusal(Some(member), status);
    }

    /// Builds a removal notice to send over [`Node::peer_channel`]. It informs the receiver that it
    /// was removed from the cluster, so that it stops. A member that misses this request learns of
    /// its removal from the next RPC that it sends.
    pub fn removal_notice<T>(message: T) -> tonic::Request<T> {
        Peers::removal_notice(message)
    }

    /// Checks an RPC that arrived on a peer listener, and returns the id of its sender. The RPC may
    /// also carry the notice that this member was removed.
    ///
    /// # Errors
    /// `FailedPrecondition` or `InvalidArgument`: the sender is not a member that may call this
    /// one.
    pub fn check_peer(&self, metadata: &MetadataMap) -> Result<u64, tonic::Status> {
        self.inner.peers.check_sender(metadata)
    }

    /// The time since which `member` has responded to every RPC. Returns `None` if the last RPC to
    /// it failed or none was ever sent.
    pub fn active_since(&self, member: u64) -> Option<std::time::Instant> {
        self.inner.peers.active_since(member)
    }

    /// Counters for each other member. Each call returns the samples taken since the previous call,
    /// at most 4096 of each kind.
    pub fn take_peer_counters(&self) -> Vec<(u64, PeerCounters)> {
        self.inner.peers.take_counters()
    }

    /// Whether any member may run etcd, see [`Node::may_run_etcd`].
    pub fn is_mixed(&self) -> bool {
        self.inner.peers.binaries().is_mixed()
    }

    /// Whether `member` runs etcd, is about to, or may do so according to the log. The result does
    /// not depend on whether the member is reachable.
    pub fn may_run_etcd(&self, member: u64) -> bool {
        self.inner.peers.binaries().may_run_etcd(member)
    }

    /// Whether `member` is currently connected as an etcd, so that RPCs to it go through the etcd
    /// adapter. To include an etcd that is down, use [`Node::may_run_etcd`].
    pub fn runs_etcd(&self, member: u64) -> bool {
        self.inner.peers.link_to_etcd(member).is_some()
    }

    /// Handles an HTTP request from an etcd member for a path that begins with `/raft`. Serve these
    /// paths on the peer listeners only.
    pub async fn answer_etcd(&self, request: http::Request<Body>) -> http::Response<Body> {
        self.inner.adapter.clone().answer(request).await
    }
}
