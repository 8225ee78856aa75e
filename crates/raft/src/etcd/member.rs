//! This member, as the translation needs it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once};
use std::time::Duration;

use futures::FutureExt;
use http::{HeaderMap, HeaderValue};
use kelson_etcd_files::{Release, RequestTranslator};
use kelson_storage::log::Log;
use kelson_storage::{Identity, Reader};
use tokio::sync::watch;

use crate::core::etcd_http::CLUSTER_ID;
use crate::core::progress::Progress;
use crate::membership::changes::MembershipChanger;
use crate::peers::Peers;
use crate::requests::forward::Forwarder;
use crate::requests::proposer::Proposer;
use crate::requests::read_index::LeadershipCheck;
use crate::snapshot::Transfers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;
use crate::storage::waiters::Waiters;

/// Headers of etcd's requests to other members.
pub(super) const SENDER: &str = "x-server-from";
pub(super) const RECEIVER: &str = "x-raft-to";
pub(super) const VERSION: &str = "x-server-version";
pub(super) const PEER_URLS: &str = "x-peerurls";

/// The release whose protocol is spoken here. Older ones accept newer members.
const SPOKEN_VERSION: &str = "3.7.0";

/// The parts of a running member.
pub(crate) struct Local {
    pub(crate) identity: Identity,
    pub(crate) peer_urls: Vec<String>,
    pub(crate) raft: Raft,
    pub(crate) log: Log,
    pub(crate) reader: Reader,
    pub(crate) peers: Peers,
    pub(crate) progress: Arc<Progress>,
    pub(crate) status: watch::Receiver<Status>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) forwarder: Forwarder,
    pub(crate) leadership_check: Arc<LeadershipCheck>,
    pub(crate) membership_changer: Arc<MembershipChanger>,
    pub(crate) transfers: Transfers,
    pub(crate) election_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) max_learners: usize,
    pub(crate) is_simulated: bool,
    /// The etcd whose entries or heartbeat this member has accepted last.
    pub(crate) followed: AtomicU64,
    /// Begins at a random number, so that no answer to an earlier process fits.
    pub(crate) next_context: AtomicU64,
    /// True once the member stops.
    pub(crate) is_closed: watch::Sender<bool>,
}

impl Local {
    /// Runs a task until it ends or the member stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut is_closed = self.is_closed.subscribe();
        tokio::spawn(
            async move {
                tokio::select! {
                    biased;
                    _ = is_closed.wait_for(|is_closed| *is_closed) => {}
                    () = task => {}
                }
            }
            .boxed(),
        );
    }

    /// Whether this member takes part in elections and replication with this etcd.
    pub(super) fn trusts(&self, id: u64) -> bool {
        self.peers.binaries().is_mixed() || self.followed.load(Ordering::Relaxed) == id
    }

    pub(super) fn translator(&self) -> RequestTranslator {
        RequestTranslator::new(self.election_timeout)
    }

    /// Bytes by which an answer is recognized. A leader needs them to be unique among all members.
    pub(super) fn context(&self) -> Vec<u8> {
        let number = self.next_context.fetch_add(1, Ordering::Relaxed);
        [self.identity.member_id.to_be_bytes(), number.to_be_bytes()].concat()
    }

    /// Adds what etcd expects in each request and response of a member.
    pub(super) fn introduce(&self, headers: &mut HeaderMap) {
        let fields = [
            (SENDER, format!("{:x}", self.identity.member_id)),
            (CLUSTER_ID, format!("{:x}", self.identity.cluster_id)),
            (VERSION, SPOKEN_VERSION.to_owned()),
            ("x-min-cluster-version", "3.0.0".to_owned()),
            // A lagging etcd that does not know this member yet answers there.
            (PEER_URLS, self.peer_urls.join(",")),
        ];
        for (name, text) in fields {
            if let Ok(value) = HeaderValue::try_from(text) {
                headers.insert(name, value);
            }
        }
    }
}

/// Whether the headers are those of an etcd whose protocol and requests are known here.
pub(super) fn is_supported(headers: &HeaderMap) -> bool {
    static WARNING: Once = Once::new();
    let release = headers.get(VERSION).and_then(|value| Release::of(value.to_str().ok()?));
    if let Some(reason) = release.and_then(Release::refusal) {
        WARNING.call_once(|| tracing::warn!("a member is ignored for its release; {reason}"));
    }
    release.is_some_and(Release::is_peer)
}
