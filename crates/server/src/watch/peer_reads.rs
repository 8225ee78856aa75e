//! Reports the keys that were read on this member to the other members, and receives their reports.
//! The reports trigger progress notifications after reads (see `read_notices`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use kelson_api::peer::watches_client::WatchesClient;
use kelson_api::peer::watches_server::{Watches, WatchesServer};
use kelson_api::peer::{KeyRead, NoteReadsReply, NoteReadsRequest};
use kelson_raft::Node;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::{Request, Response, Status};

use super::read_notices::{READS_MAX, ReadNotices};
use crate::app::App;

/// The pause after forwarding clients' reads to other members, during which further reads are
/// batched.
const PAUSE: Duration = Duration::from_millis(1);

/// The pause after a call to a member that has no watcher with `progress_notify`.
const PAUSE_WITHOUT_LISTENERS: Duration = Duration::from_millis(20);

/// The pause after a failed RPC. Every such RPC to an etcd member fails.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// Copies the reads into one queue for each other member, so that an unresponsive member delays no
/// other member. Runs until the future is dropped.
pub(crate) async fn run(app: App, notices: Arc<ReadNotices>) {
    let Some(mut noted) = notices.for_peers() else { return };
    let own = app.node.status().member_id;
    let mut queues = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut reads: Vec<KeyRead> = Vec::new();
    let mut passed_on = BTreeSet::new();
    while noted.recv_many(&mut reads, READS_MAX).await > 0 {
        // Each key is forwarded only once per revision, so repeated reads without writes cause no
        // traffic.
        reads.retain(|read| passed_on.insert((read.revision, read.key_hash)));
        while passed_on.len() > READS_MAX {
            passed_on.pop_first();
        }
        let members = app.reader.members();
        queues.retain(|id, _| members.iter().any(|member| member.id == *id));
        while tasks.try_join_next().is_some() {}
        for member in members.iter().filter(|member| member.id != own) {
            let queue = queues.entry(member.id).or_insert_with(|| {
                let (queue, reads) = mpsc::channel(READS_MAX);
                tasks.spawn(send_reads(app.node.clone(), member.id, reads).boxed());
                queue
            });
            for read in &reads {
                queue.try_send(*read).ok();
            }
        }
        reads.clear();
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends the queued reads to one member until the queue is closed. The RPC needs no timeout,
/// because the connection detects an unresponsive member.
async fn send_reads(node: Node, member: u64, mut queue: mpsc::Receiver<KeyRead>) {
    let mut client = WatchesClient::new(node.peer_channel(member));
    loop {
        let mut reads = Vec::new();
        if queue.recv_many(&mut reads, READS_MAX).await == 0 {
            return;
        }
        match client.note_reads(NoteReadsRequest { reads }).await {
            Ok(reply) if reply.get_ref().has_listeners => {}
            Ok(_) => tokio::time::sleep(PAUSE_WITHOUT_LISTENERS).await,
            Err(error) => {
                tracing::debug!(%error, "member {member:x} was not told of reads");
                tokio::time::sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }
}

/// Receives the reads that other members report.
pub(crate) struct WatchesService {
    node: Node,
    notices: Arc<ReadNotices>,
}

/// Creates the service for the peer listeners.
pub(crate) fn server(node: Node, notices: Arc<ReadNotices>) -> WatchesServer<WatchesService> {
    WatchesServer::new(WatchesService { node, notices })
}

#[tonic::async_trait]
impl Watches for WatchesService {
    async fn note_reads(
        &self,
        request: Request<NoteReadsRequest>,
    ) -> Result<Response<NoteReadsReply>, Status> {
        self.node.check_peer(request.metadata())?;
        let has_listeners = self.notices.note_of_peer(&request.get_ref().reads);
        Ok(Response::new(NoteReadsReply { has_listeners }))
    }
}
