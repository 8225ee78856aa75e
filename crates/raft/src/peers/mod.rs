//! The other members: their URLs, their identities and the connections to them. Each member has
//! three gRPC connections, so that heartbeats and votes do not wait for log entries, nor log entries for
//! a snapshot. The messages themselves are handled in `network` and `peer_service`.
//!
//! Every call names the cluster, the sender and the receiver, and both sides name their data
//! directory, for the admission rule.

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

// Metadata keys, beside those of `credentials`.
/// In a refusal: the two members are of different incarnations. The value is a revision.
const DISPUTED: &str = "kelson-disputed";
/// In a heartbeat: the highest committed index that the receiver has acknowledged to the sender.
pub(crate) const ACKNOWLEDGED: &str = "kelson-acknowledged";
/// In the reply to a heartbeat: this member takes heartbeats as a stream, too.
pub(crate) const HEARTBEAT_STREAM: &str = "kelson-heartbeat-stream";
/// Index of the sender's last log entry, in the reply that opens a stream of entries.
const LAST_INDEX: &str = "kelson-last";
/// In a refusal: the caller was removed from the cluster. In a request: the receiver was.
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
    /// It was made by a start without data.
    pub(crate) began_empty: bool,
    /// At the start of this process, it had nothing from any leader.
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
    /// The newest entry that another member has named as applied, and when.
    applied_elsewhere: Mutex<Option<(LogId, Instant)>>,
    reader: Reader,
    connect: PeerConnector,
    election_timeout: Duration,
    /// Peer URLs learned from consensus or from the flags. Those in the members table are tried
    /// first.
    recorded_urls: Mutex<BTreeMap<u64, Vec<String>>>,
    /// One link for each member contacted so far. There are few members, and ids are not reused.
    links: Mutex<BTreeMap<u64, Arc<Link>>>,
    removed: watch::Sender<bool>,
    fenced: watch::Sender<bool>,
    progress: Arc<Progress>,
    binaries: Binaries,
    moved: Moved,
    /// The runtime of consensus. All connections to peers run on it.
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

    /// True once this member knows that it was removed from the cluster.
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

    /// The members, this one included. Before the state has any, those of the flags.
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

    /// Forgets the URLs that a change of members replaces. Call this before it is applied.
    pub(crate) fn replace_urls(&self, change: &MembersChange) {
        let rows = self.inner.reader.members();
        for new in &change.put {
            if rows.iter().any(|row| row.id == new.id && row.peer_ur_ls != new.peer_ur_ls) {
                self.record_urls(new.id, &new.peer_ur_ls);
            }
        }
    }

    /// Records the peer URLs that a member states, unless it is known.
    pub fn record_first_urls(&self, id: u64, urls: Vec<String>) {
        self.inner.recorded_urls.lock().entry(id).or_insert(urls);
    }

    /// Opens a byte stream to a member. Returns its URL, too.
    pub async fn connect(&self, id: u64) -> io::Result<(Box<dyn PeerIo>, String)> {
        self.inner.connect(id).await
    }

    /// The link to a member, if an etcd runs there.
    pub fn link_to_etcd(&self, id: u64) -> Option<Arc<Link>> {
        self.inner.links.lock().get(&id).filter(|link| link.is_etcd()).cloned()
    }

    /// Whether an etcd is connected in the place of any member.
    pub(crate) fn has_etcd(&self) -> bool {
        self.inner.links.lock().values().any(|link| link.is_etcd())
    }

    /// The connections to a member. They are opened by the first call.
    pub fn link(&self, id: u64) -> Arc<Link> {
        let mut links = self.inner.links.lock();
        links.entry(id).or_insert_with(|| Arc::new(self.inner.clone().open_link(id))).clone()
    }

    /// Notes that a member has passed on a write or a read.
    pub(crate) fn note_request(&self, id: u64) {
        self.inner.links.lock().get(&id).inspect(|link| link.note_request());
    }

    /// Since when a member has answered every call.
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
            return Err(misdialed(format!(
                "cluster ID mismatch: member {from:x} belongs to cluster {cluster:x}, this one to \
                 {cluster_id:x}"
            )));
        }
        let is_later = || id(EPOCH).is_ok_and(|it| self.check_epoch(from, it).is_ok());
        if to != member_id {
            // A founder that was replaced and then emptied gets its first id again, while the others
            // call its successor here.
            let are_strangers = !inner.knows_member(from) && !inner.knows_member(to);
            if inner.progress.is_sole_voter() && are_strangers && is_later() {
                drop(self.admit_request(from, metadata));
            }
            return Err(misdialed(format!(
                "member {from:x} looks for member {to:x} here, but this is {member_id:x}: check the \
                 peer URLs"
            )));
        }
        if inner.reader.removed_members().contains(&from) {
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
        // A new member has no log yet, but it is known.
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

    /// Refuses a leader or a candidate of an earlier epoch. It must not learn the term of this one, or
    /// it could be elected in a higher one.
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

    /// Checks a member's reply: its data directory must be the same as before, and its log must
    /// not have lost acknowledged entries.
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

    /// A request that tells its receiver that it was removed from the cluster.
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

    /// A reply that names this member's data directory.
    pub(crate) fn reply<T>(&self, message: T) -> Response<T> {
        let mut response = Response::new(message);
        let uuid = ascii(&hex(&self.inner.directory.uuid));
        response.metadata_mut().insert(STORAGE, uuid);
        response
    }

    /// The reply that opens a stream of entries. It also contains the index of this member's last
    /// entry.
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

/// The data directory that a member named at the beginning of a call.
#[derive(Clone)]
pub(crate) struct NamedDataDir {
    reader: Reader,
    id: u64,
    /// `None` for an etcd.
    uuid: Option<[u8; 16]>,
}

impl NamedDataDir {
    /// Checks that this is the directory that the member has published. Streams check this with each
    /// message: the log may bring the published id only after the stream was opened.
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

    /// Tries the member's URLs in turn. Returns the one that has accepted, too.
    async fn connect(&self, id: u64) -> io::Result<(Box<dyn PeerIo>, String)> {
        let mut failure = no_url(id);
        for url in self.urls(id) {
            match self.connect_to(&url).await {
                Ok(stream) => return Ok((stream, url)),
                // A refusal shows that the process has ended, whatever a later URL does.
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

    /// Whether this member has heard of another one, from the log, consensus or the flags.
    fn knows_member(&self, id: u64) -> bool {
        self.recorded_urls.lock().contains_key(&id)
            || self.reader.members().iter().any(|member| member.id == id)
            || self.reader.removed_members().contains(&id)
    }

    fn urls(&self, id: u64) -> Vec<String> {
        // At any other address, another member may be now.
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
            // Detect a peer that disappeared without closing the connection, even if no calls are
            // made. By default, the calls that each member makes once a second save the pings.
            .http2_keep_alive_interval(election_timeout * 5 / 4)
            // On a long line, one lost packet delays the answer by more than an election timeout.
            .keep_alive_timeout(election_timeout * 3)
            .keep_alive_while_idle(true);
        let _entered = self.peers.runtime.enter();
        let peers = Arc::clone(&self.peers);
        let id = self.id;
        let connect: PeerConnector = Arc::new(move |url| {
            let peers = Arc::clone(&peers);
            Box::pin(async move {
                // At a former URL, another process may be now.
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
