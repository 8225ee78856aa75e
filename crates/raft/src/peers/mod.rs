//! The other members: their URLs, their identities and the connections to them. There are three
//! gRPC connections to each member, so that heartbeats and votes do not wait behind log entries,
//! nor log entries behind a snapshot. The messages themselves are handled in `network` and
//! `peer_service`.
//!
//! Every RPC carries the ids of the cluster, the sender and the receiver, and both sides send the
//! id of their data directory for the admission rule.

pub(crate) mod admit;
pub(crate) mod credentials;
pub(crate) mod describe;
pub(crate) mod link;
pub(crate) mod moved;
pub(crate) mod route;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kelson_api::command::MembersChange;
use kelson_storage::{DataDir, Identity, LogId, Reader};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::admission::{Admission, Record};
use crate::core::binaries::Binaries;
use crate::core::connect::{PeerConnector, PeerIo, endpoint_for, lazy_channel};
use crate::core::epoch::epoch_of;
use crate::core::progress::Progress;
use crate::peers::credentials::{
    CLUSTER, Credentials, EPOCH, RECEIVER, SENDER, STORAGE, ascii, hex,
};
use crate::peers::link::{Link, PeerCounters};
use crate::peers::moved::Moved;
use crate::peers::route::{AdapterRoutes, MISDIALED, Route, Target};

// Further metadata keys, in addition to those in `credentials`.
/// In an error response: the two members belong to different incarnations of the cluster, as after
/// a restore. The value is the revision of the refusing member.
const DISPUTED: &str = "kelson-disputed";
/// In a heartbeat: the highest committed index that the receiver has acknowledged to the sender.
pub(crate) const ACKNOWLEDGED: &str = "kelson-acknowledged";
/// In the reply to a heartbeat: the replying member also accepts heartbeats on a stream.
pub(crate) const HEARTBEAT_STREAM: &str = "kelson-heartbeat-stream";
/// Index of the sender's last log entry, in the reply that opens a stream of entries.
const LAST_INDEX: &str = "kelson-last";
/// In an error response, this key means that the caller was removed from the cluster. In a request,
/// it means that the receiver was removed.
const REMOVED: &str = "kelson-removed";

/// HTTP/2 flow control windows: maximum bytes in flight from one member, per stream and per
/// connection.
const STREAM_WINDOW: u32 = 8 << 20;
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Maximum size of a message between members. Batches of entries are cut at 1 MiB, but one entry
/// may be as large as the largest request.
pub const MESSAGE_MAX: usize = 1 << 30;

/// A channel to another member that adds this member's credentials to each call.
pub type PeerChannel = InterceptedService<Route, Credentials>;

/// This member's data directory.
pub(crate) struct Directory {
    pub(crate) uuid: [u8; 16],
    /// Whether the directory was created empty, and not by a restore or from the files of an etcd.
    pub(crate) began_empty: bool,
    /// Whether the directory held no entries or snapshot from any leader when this process started.
    pub(crate) was_empty_at_start: bool,
    pub(crate) data_dir: Weak<DataDir>,
}

/// All other members. Clones share the connections.
#[derive(Clone)]
pub struct Peers {
    inner: Arc<Inner>,
}

struct Inner {
    identity: Identity,
    directory: Directory,
    admission: Mutex<Admission>,
    /// The newest entry that another member has reported as applied, and the time of the report.
    applied_elsewhere: Mutex<Option<(LogId, Instant)>>,
    reader: Reader,
    connect: PeerConnector,
    election_timeout: Duration,
    /// Peer URLs learned from consensus or from the flags. The URLs in the members table are tried
    /// before these.
    recorded_urls: Mutex<BTreeMap<u64, Vec<String>>>,
    /// One link for each member contacted so far. There are few members, and ids are not reused.
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
    removed: watch::Sender<bool>,
    fenced: watch::Sender<bool>,
    progress: Arc<Progress>,
    binaries: Binaries,
    moved: Moved,
    /// The runtime on which consensus and all connections to peers run.
    runtime: Handle,
}

impl Peers {
    pub(crate) fn new(
        identity: Identity,
        directory: Directory,
        reader: Reader,
        connect: PeerConnector,
        election_timeout: Duration,
        progress: Arc<Progress>,
        moved: Moved,
    ) -> Peers {
        let removed = watch::Sender::new(reader.removed_members().contains(&identity.member_id));
        let inner = Inner {
            binaries: Binaries { reader: reader.clone(), progress: progress.clone() },
            identity,
            directory,
            admission: Mutex::default(),
            applied_elsewhere: Mutex::default(),
            reader,
            connect,
            election_timeout,
            recorded_urls: Mutex::default(),
            links: Mutex::default(),
            removed,
            fenced: watch::Sender::new(false),
            progress,
            moved,
            runtime: Handle::current(),
        };
        Peers { inner: Arc::new(inner) }
    }

    /// Which members may run etcd.
    pub fn binaries(&self) -> &Binaries {
        &self.inner.binaries
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.inner.runtime
    }

    /// A watch that becomes true once this member learns that it was removed from the cluster.
    pub fn removed(&self) -> &watch::Sender<bool> {
        &self.inner.removed
    }

    /// Peer URLs of all known other members.
    pub(crate) fn urls_of_others(&self) -> Vec<String> {
        let ids: Vec<u64> = self.inner.recorded_urls.lock().keys().copied().collect();
        let others = ids.into_iter().filter(|id| *id != self.inner.identity.member_id);
        others.flat_map(|id| self.inner.urls(id)).collect()
    }

    pub(crate) fn connector(&self) -> &PeerConnector {
        &self.inner.connect
    }

    /// The ids of all members, including this one. While the state has no members yet, returns the
    /// members from the flags.
    pub(crate) fn members(&self) -> Vec<u64> {
        let listed = Vec::from_iter(self.inner.reader.members().iter().map(|row| row.id));
        if listed.is_empty() {
            self.inner.recorded_urls.lock().keys().copied().collect()
        } else {
            listed
        }
    }

    pub(crate) fn urls_of(&self, id: u64) -> Vec<String> {
        self.inner.urls(id)
    }

    /// The peer URLs that `kelson readdress` has set, until the log has newer ones.
    pub fn moved(&self) -> &Moved {
        &self.inner.moved
    }

    /// Records the peer URLs of a member.
    pub(crate) fn record_urls(&self, id: u64, urls: &[String]) {
        if !urls.is_empty() {
            self.inner.recorded_urls.lock().insert(id, urls.to_vec());
        }
    }

    /// Overwrites the recorded URLs of the members whose URLs `change` modifies. Call this before
    /// the change is applied.
    pub(crate) fn replace_urls(&self, change: &MembersChange) {
        let rows = self.inner.reader.members();
        for new in &change.put {
            if rows.iter().any(|row| row.id == new.id && row.peer_ur_ls != new.peer_ur_ls) {
                self.record_urls(new.id, &new.peer_ur_ls);
            }
        }
    }

    /// Records the peer URLs that a member reports for itself, unless URLs are already recorded for
    /// that member.
    pub fn record_first_urls(&self, id: u64, urls: Vec<String>) {
        self.inner.recorded_urls.lock().entry(id).or_insert(urls);
    }

    /// Opens a byte stream to a member. Returns the stream and the URL that accepted the
    /// connection.
    pub async fn connect(&self, id: u64) -> io::Result<(Box<dyn PeerIo>, String)> {
        self.inner.connect(id).await
    }

    /// Returns the link to a member if that member is connected as an etcd.
    pub fn link_to_etcd(&self, id: u64) -> Option<Arc<Link>> {
        self.inner.links.lock().get(&id).filter(|link| link.is_etcd()).cloned()
    }

    /// Whether any member is connected as an etcd.
    pub(crate) fn has_etcd(&self) -> bool {
        self.inner.links.lock().values().any(|link| link.is_etcd())
    }

    /// Returns the link to a member. Each of the link's connections is opened by its first RPC.
    pub fn link(&self, id: u64) -> Arc<Link> {
        let mut links = self.inner.links.lock();
        links.entry(id).or_insert_with(|| Arc::new(self.inner.clone().open_link(id))).clone()
    }

    pub(crate) fn is_removed(&self, id: u64) -> bool {
        self.inner.reader.removed_members().contains(&id)
    }

    /// Records that a member has forwarded a write or a read to this member.
    pub(crate) fn note_request(&self, id: u64) {
        self.inner.links.lock().get(&id).inspect(|link| link.note_request());
    }

    /// The time since which a member has responded to every RPC.
    pub fn active_since(&self, id: u64) -> Option<Instant> {
        let link = self.inner.links.lock().get(&id).cloned();
        link.and_then(|link| link.active_since())
    }

    /// Returns the counters for each member and clears their samples.
    pub(crate) fn take_counters(&self) -> Vec<(u64, PeerCounters)> {
        let links = self.inner.links.lock();
        links.iter().map(|(id, link)| (*id, link.take_counters())).collect()
    }

    /// A channel to a member. It connects on the first call.
    pub fn channel(&self, id: u64) -> PeerChannel {
        self.link(id).control_channel()
    }

    /// Checks that a call comes from a valid member and is meant for this one. Returns the sender.
    ///
    /// # Errors
    /// `InvalidArgument`: the metadata is incomplete. `FailedPrecondition`, with a message for the
    /// operator: another cluster or receiver, a removed sender, a sender with a different data
    /// directory than before, or an outdated directory of this member.
    pub(crate) fn check_sender(&self, metadata: &MetadataMap) -> Result<u64, Status> {
        let inner = &self.inner;
        let id = |name| {
            let text = metadata.get(name).and_then(|value| value.to_str().ok());
            text.and_then(|text| u64::from_str_radix(text, 16).ok()).ok_or_else(|| {
                Status::invalid_argument(format!("the call between members has no valid {name}"))
            })
        };
        let cluster = id(CLUSTER)?;
        let from = id(SENDER)?;
        let to = id(RECEIVER)?;
        let Identity { cluster_id, member_id } = inner.identity;
        let misdialed = |text| {
            let mut refusal = Status::failed_precondition(text);
            refusal.metadata_mut().insert(MISDIALED, ascii("1"));
            refusal
        };
        if cluster != cluster_id {
            self.note_other_cluster(from);
            return Err(misdialed(format!(
                "cluster ID mismatch: member {from:x} belongs to cluster {cluster:x}, this one to \
                 {cluster_id:x}"
            )));
        }
        let is_later = || id(EPOCH).is_ok_and(|it| self.check_epoch(from, it).is_ok());
        if to != member_id {
            // Suppose that a founding member was replaced, and the data directory of the
            // replacement is later emptied. The member then computes the founder's id again, while
            // the other members still send requests for the replacement's id. Such a request lets
            // the admission rule fence the member.
            let are_unknown = !inner.knows_member(from) && !inner.knows_member(to);
            if inner.progress.is_sole_voter() && are_unknown && is_later() {
                drop(self.admit_request(from, metadata));
            }
            return Err(misdialed(format!(
                "member {from:x} looks for member {to:x} here, but this is {member_id:x}: check the \
                 peer URLs"
            )));
        }
        if self.is_removed(from) {
            let mut refusal = Status::failed_precondition(format!(
                "member {from:x} has been permanently removed from the cluster"
            ));
            refusal.metadata_mut().insert(REMOVED, ascii("1"));
            refusal.metadata_mut().insert(STORAGE, ascii(&hex(&inner.directory.uuid)));
            let epoch = inner.progress.epoch();
            refusal.metadata_mut().insert(EPOCH, ascii(&format!("{epoch:x}")));
            if id(EPOCH).is_ok_and(|theirs| theirs < epoch) {
                refusal.metadata_mut().insert(DISPUTED, inner.reader.revision().into());
            }
            return Err(refusal);
        }
        // Check the epoch only for unknown senders. A newly added member has no log and thus no
        // epoch yet, but its id is known.
        if let Ok(epoch) = id(EPOCH)
            && !inner.knows_member(from)
        {
            self.check_epoch(from, epoch)?;
        }
        self.admit_request(from, metadata)?;
        self.note_applied(metadata);
        if metadata.contains_key(REMOVED) {
            self.note_removal(Some(from), metadata);
        }
        Ok(from)
    }

    /// Refuses a leader or a candidate from an earlier epoch, that is, from before a restore or
    /// recovery. The refused member must not learn this member's term, or it could be elected in a
    /// higher term.
    pub fn check_term(&self, from: u64, term: u64) -> Result<(), Status> {
        self.check_epoch(from, epoch_of(term))
    }

    fn check_epoch(&self, from: u64, epoch: u64) -> Result<(), Status> {
        if epoch >= self.inner.progress.epoch() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "member {from:x} belongs to the cluster from before `kelson recover --survivor` or \
             --force-new-cluster: stop it, and use `kelson recover --rejoin`"
        )))
    }

    /// Checks a member's reply: its data directory must be the one on record for that member, and
    /// its log must not have lost acknowledged entries.
    pub fn check_reply<T>(
        &self,
        link: &Link,
        reply: Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let checked = reply.and_then(|reply| {
            self.named_data_dir(link.id, reply.metadata()).check()?;
            let last = reply.metadata().get(LAST_INDEX).and_then(|value| value.to_str().ok());
            if let Some(last) = last.and_then(|text| text.parse().ok()) {
                link.check_acknowledged_log(last)?;
            }
            Ok(reply.into_inner())
        });
        match &checked {
            Ok(_) => link.note_alive(),
            Err(status) => {
                link.note_failure(status);
                self.check_refusal(Some(link.id), status);
            }
        }
        checked
    }

    /// Builds a request that notifies its receiver of its removal from the cluster.
    pub(crate) fn removal_notice<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.metadata_mut().insert(REMOVED, ascii("1"));
        request
    }

    /// Checks a refused call for the notice that this member was removed.
    pub(crate) fn check_refusal(&self, from: Option<u64>, status: &Status) {
        if status.metadata().contains_key(REMOVED) {
            self.note_removal(from, status.metadata());
        }
    }

    /// Wraps `message` in a response whose metadata has the id of this member's data directory.
    pub(crate) fn reply<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        let uuid = ascii(&hex(&self.inner.directory.uuid));
        response.metadata_mut().insert(STORAGE, uuid);
        response
    }

    /// Builds the response that opens a replication stream. Its metadata also contains the index of
    /// this member's last entry.
    pub(crate) fn stream_reply<T>(&self, stream: T, last: u64) -> Response<T> {
        let mut response = self.reply(stream);
        response.metadata_mut().insert(LAST_INDEX, ascii(&last.to_string()));
        response
    }

    /// The data directory that member `id` names in this metadata.
    pub(crate) fn named_data_dir(&self, id: u64, metadata: &MetadataMap) -> NamedDataDir {
        let named = metadata.get(STORAGE).and_then(|value| value.to_str().ok());
        let uuid = named.and_then(|text| u128::from_str_radix(text, 16).ok());
        NamedDataDir { reader: self.inner.reader.clone(), id, uuid: uuid.map(u128::to_be_bytes) }
    }
}

/// The data directory that a member named in the metadata at the beginning of an RPC.
#[derive(Clone)]
pub(crate) struct NamedDataDir {
    reader: Reader,
    id: u64,
    /// The id of the directory; `None` if the member is an etcd.
    uuid: Option<[u8; 16]>,
}

impl NamedDataDir {
    /// Checks that the named directory is the one that the member has published. Streams repeat
    /// this check for each message, because the entry with the published id may be applied only
    /// after the stream was opened.
    pub(crate) fn check(&self) -> Result<(), Status> {
        match self.record() {
            Record::OtherDirectory => Err(admit::dispute(&self.reader, self.id)),
            _ => Ok(()),
        }
    }

    fn record(&self) -> Record {
        admit::record_of(&self.reader, self.id, self.uuid)
    }
}

impl Inner {
    fn open_link(self: Arc<Self>, id: u64) -> Link {
        let reader = self.reader.clone();
        let credentials =
            Credentials::new(self.identity, self.directory.uuid, id, reader, self.progress.clone());
        let credentials = credentials.with_began_empty(self.directory.began_empty);
        let adapter = AdapterRoutes::default();
        Link::new(id, credentials.clone(), adapter.clone(), || {
            let route = Route::new(Arc::new(Member { peers: self.clone(), id }), adapter.clone());
            InterceptedService::new(route, credentials.clone())
        })
    }

    /// Tries the member's URLs in turn. Returns the stream and the URL that accepted the
    /// connection.
    async fn connect(&self, id: u64) -> io::Result<(Box<dyn PeerIo>, String)> {
        let mut failure = no_url(id);
        for url in self.urls(id) {
            match self.connect_to(&url).await {
                Ok(stream) => return Ok((stream, url)),
                // Keep a "connection refused" error, because it shows that the process has exited,
                // regardless of the errors at later URLs.
                Err(_) if failure.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn connect_to(&self, url: &str) -> io::Result<Box<dyn PeerIo>> {
        let connected = (self.connect)(url.to_owned()).await;
        connected.map_err(|error| io::Error::new(error.kind(), format!("{url}: {error}")))
    }

    /// Whether member `id` is known from the log, from consensus or from the flags.
    fn knows_member(&self, id: u64) -> bool {
        self.recorded_urls.lock().contains_key(&id)
            || self.reader.members().iter().any(|member| member.id == id)
            || self.reader.removed_members().contains(&id)
    }

    fn urls(&self, id: u64) -> Vec<String> {
        // Use only the URLs from `kelson readdress`, because the former URLs may now belong to
        // another member.
        if let Some(moved) = self.moved.peer_urls().and_then(|mut moved| moved.remove(&id)) {
            return moved;
        }
        let listed = self.reader.members().into_iter().find(|member| member.id == id);
        let mut urls = listed.map(|member| member.peer_ur_ls).unwrap_or_default();
        // The members table may lag behind consensus after a change of URLs.
        for url in self.recorded_urls.lock().get(&id).into_iter().flatten() {
            if !urls.contains(url) {
                urls.push(url.clone());
            }
        }
        urls
    }
}

/// Another member, as the target of a [`Route`].
struct Member {
    peers: Arc<Inner>,
    id: u64,
}

impl Target for Member {
    fn urls(&self) -> Vec<String> {
        self.peers.urls(self.id)
    }

    fn channel(&self, url: &str) -> Channel {
        let election_timeout = self.peers.election_timeout;
        let endpoint = endpoint_for(url)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            // Detect a peer that disappeared without closing the connection, even if no RPCs are
            // sent. With the default settings no pings are needed, because each member sends an RPC
            // once a second.
            .http2_keep_alive_interval(election_timeout * 5 / 4)
            // On a link with a high latency, one lost packet delays the response by more than an
            // election timeout.
            .keep_alive_timeout(election_timeout * 3)
            .keep_alive_while_idle(true);
        let _entered = self.peers.runtime.enter();
        let peers = Arc::clone(&self.peers);
        let id = self.id;
        let connect: PeerConnector = Arc::new(move |url| {
            let peers = Arc::clone(&peers);
            Box::pin(async move {
                // Do not reconnect to a former URL, because another process may be listening there
                // now.
                match peers.urls(id).contains(&url) {
                    true => peers.connect_to(&url).await,
                    false => Err(no_url(id)),
                }
            })
        });
        lazy_channel(&endpoint, connect, url.to_owned())
    }
}

fn no_url(id: u64) -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        format!("no current peer URL of member {id:x} is known"),
    )
}
