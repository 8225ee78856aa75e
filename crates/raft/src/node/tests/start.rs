//! Starts members for the tests inside this crate. `kelson_member` opens the files, but it links
//! another build of this crate, so its results must be rebuilt here from the types of other crates.

use kelson_api::peer::DescribeReply;
use kelson_api::peer::change_members_request::Change;
use openraft::raft::VoteRequest;
use tonic::Status;
use tonic::body::Body;

use super::*;
use crate::core::connect::PeerConnector;
use crate::core::types::{Membership, Payload, Peer, TypeConfig};
use crate::hooks::{ChangeRule, FormerVoters, QuorumRule};
use crate::node::opened::{FirstStart, OpenedFiles};
use crate::storage::log_store::memberships;

/// Starts a member with the default log retention.
pub(super) async fn start(config: NodeConfig) -> Result<(Node, Reader), String> {
    let retention = Retention::keeping(config.snapshot_catchup_entries);
    start_keeping(config, retention).await
}

pub(super) async fn start_keeping(
    config: NodeConfig,
    retention: Retention,
) -> Result<(Node, Reader), String> {
    let opened = open(&config).await?;
    let hooks = Hooks {
        second_log: None,
        pending_files: None,
        entry_of: |_, _| Err(Error::NotCapable),
        quorum_rule: |_, _, _| Arc::new(NoEtcd),
        change_rule: |_, _, _| Box::new(NoEtcd),
        peer_adapter: |_| Arc::new(NoEtcd),
    };
    Node::start_with(config, opened, hooks, retention).await.map_err(|error| error.to_string())
}

async fn open(config: &NodeConfig) -> Result<Opened, String> {
    let flags = kelson_member::NodeConfig {
        name: config.name.clone(),
        initial_cluster: config.initial_cluster.clone(),
        advertise_peer_urls: config.advertise_peer_urls.clone(),
        initial_state_existing: config.initial_state_existing,
        election_timeout: config.election_timeout,
        ..kelson_member::NodeConfig::with_defaults(&config.data_dir)
    };
    let opened = kelson_member::prepare(&flags).await.map_err(|error| error.to_string())?.opened;
    let first_start = opened.first_start.map(|first| {
        let members = first.members.into_iter();
        let members = members.map(|(id, it)| (id, Peer { name: it.name, peer_urls: it.peer_urls }));
        FirstStart {
            identity: first.identity,
            members: members.collect(),
            is_founder: first.is_founder,
        }
    });
    let files = opened.files;
    let files = OpenedFiles {
        memberships: memberships(&files.log, &files.reader).expect("the log is readable"),
        data_dir: files.data_dir,
        log: files.log,
        vote: files.vote,
        store: files.store,
        reader: files.reader,
        identity: files.identity,
        began_empty: files.began_empty,
        last_etcd_change: files.last_etcd_change,
        addresses: files.addresses,
    };
    Ok(Opened { files, first_start, is_forced: opened.is_forced })
}

/// The hooks of a cluster that never contains an etcd member.
struct NoEtcd;

#[tonic::async_trait]
impl QuorumRule for NoEtcd {
    fn former_voters(&self, _: u64) -> Result<Option<FormerVoters>, Status> {
        Ok(None)
    }

    async fn wait_for_votes(
        &self,
        _: &VoteRequest<TypeConfig>,
        _: bool,
        _: u64,
        _: Duration,
    ) -> Result<(), Status> {
        Ok(())
    }

    async fn wait_for_entries(
        &self,
        _: &FormerVoters,
        _: Vote,
        _: u64,
        _: u64,
        _: Duration,
    ) -> Result<(), Status> {
        Ok(())
    }
}

#[tonic::async_trait]
impl ChangeRule for NoEtcd {
    fn translate(&self, _: Change) -> Result<Payload, Error> {
        Err(Error::NotCapable)
    }

    async fn prepare(&self, _: &Membership) -> Result<(), Error> {
        Err(Error::NotCapable)
    }

    fn take_leave(&self, _: u64, _: u64) {}
}

#[tonic::async_trait]
impl PeerAdapter for NoEtcd {
    async fn answer(self: Arc<Self>, _: http::Request<Body>) -> http::Response<Body> {
        http::Response::default()
    }

    async fn describe(&self, _: &PeerConnector, _: &str) -> Option<DescribeReply> {
        None
    }

    fn close(&self) {}
}
