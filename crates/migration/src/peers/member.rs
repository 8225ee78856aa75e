//! The view of the local member that the translation of etcd's peer protocol needs.

use std::ops::Deref;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use http::{HeaderMap, HeaderValue};
use kelson_etcd_files::{Release, RequestTranslator};
use kelson_raft::internals::{Parts, first_request_id};
use tokio::sync::watch;

use crate::etcd_http::CLUSTER_ID;

/// Headers of etcd's requests to other members.
pub(super) const SENDER: &str = "x-server-from";
pub(super) const RECEIVER: &str = "x-raft-to";
pub(super) const VERSION: &str = "x-server-version";
pub(super) const PEER_URLS: &str = "x-peerurls";

/// The release whose protocol is spoken here. Older ones accept newer members.
const SPOKEN_VERSION: &str = "3.7.0";

/// The parts of a running member, and what the translation remembers about it.
pub(crate) struct Local {
    parts: Parts,
    /// The etcd whose entries or heartbeat this member has accepted last.
    pub(crate) followed: AtomicU64,
    /// Begins at a random number, so that no answer to an earlier process fits.
    pub(crate) next_context: AtomicU64,
    /// True once the member stops.
    pub(crate) is_closed: watch::Sender<bool>,
}

impl Deref for Local {
    type Target = Parts;

    fn deref(&self) -> &Parts {
        &self.parts
    }
}

impl Local {
    pub(super) fn new(parts: Parts) -> Self {
        Self {
            parts,
            followed: AtomicU64::new(0),
            next_context: AtomicU64::new(first_request_id()),
            is_closed: watch::Sender::new(false),
        }
    }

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
