//! One call of a client. The connection, the service and the report each know a part of it, and
//! meet here.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use kelson_api::mvccpb::KeyValue;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::budget::{ConnectionBudget, Reservation, Sharing, Use};
use super::client::Client;
use super::limited::Limit;
use super::share::OpenStream;

/// Memory of an idle stream, beside what its connection counts for each call.
const STREAM_BYTES: usize = 3 << 10;

/// A call. Requests and responses have it among their extensions.
#[derive(Default)]
pub(crate) struct Call {
    /// Who makes it.
    pub client: Arc<Client>,
    /// Where its connection comes from.
    pub address: Option<SocketAddr>,
    pub(crate) connection_budget: Arc<ConnectionBudget>,
    /// The connection encodes the response chunk by chunk, and takes [`Notes::listed`].
    pub(crate) takes_chunks: AtomicBool,
    /// For each of its listings, whether the rest was read ahead, so that it keeps no revision.
    pub(crate) listings_read: Mutex<Vec<Arc<AtomicBool>>>,
    notes: Mutex<Notes>,
}

/// What is known about a call so far.
#[derive(Default)]
pub(crate) struct Notes {
    /// Its first key.
    pub(crate) key: Bytes,
    /// The end of the range that begins there.
    pub(crate) range_end: Bytes,
    /// Empty if it names none.
    pub(crate) user: String,
    /// Time that it has waited for a majority.
    pub(crate) replication: Duration,
    /// The size of the command that it has had applied. Unit: bytes.
    pub(crate) written: usize,
    /// Time in the store.
    pub(crate) apply: Duration,
    /// Set for a watch stream.
    pub(crate) watch: Option<Arc<WatchGauges>>,
    /// What it is about, if that is not a key.
    pub(crate) target: String,
    pub(crate) audited: Audited,
    /// Takes the place of the response that its service returns.
    pub(crate) body: Option<tonic::body::Body>,
    pub(crate) headers: Option<Reservation>,
    pub(crate) request: Option<Reservation>,
    pub(crate) response: Option<Reservation>,
    /// The bytes that its response shares with the store, and that `response` leaves out.
    pub(crate) shared: Option<(Sharing, usize)>,
    /// The keys that the ranges of its response lack, in the order of the ranges.
    pub(crate) listed: Vec<Option<Listed>>,
    /// The revision that its response keeps from being removed.
    pub(crate) pinned: Option<i64>,
    stream: Option<(OpenStream, Reservation)>,
    pub(super) flow: Flow,
    /// Set if the call is traced.
    pub(super) trace: Option<TraceParent>,
}

/// Keys that are read while they are sent.
pub(crate) struct Listed {
    /// What they add to the length of their response.
    pub(crate) len: usize,
    pub(crate) chunks: BoxStream<'static, Result<Vec<KeyValue>, Status>>,
}

/// Whether a call has its lines in the audit log.
#[derive(Clone, Copy, Default)]
pub(crate) enum Audited {
    #[default]
    No,
    /// Its method may write, but this call does not.
    OnlyReads,
    Yes,
}

/// The trace that a call belongs to, and the client's span in it.
#[derive(Clone, Copy)]
pub(super) struct TraceParent {
    pub(super) trace: u128,
    pub(super) span: Option<u64>,
}

/// Why a response has to wait.
pub(crate) struct Blockage {
    pub(crate) task: Waker,
    /// Bytes in its send queue.
    pub(crate) queued: usize,
}

/// How the response gets on.
#[derive(Default)]
pub(super) struct Flow {
    /// Set while the client accepts nothing.
    pub(super) blocked: Option<Blockage>,
    /// Ticks since the client last accepted something.
    pub(super) silent_ticks: u32,
    /// Ticks in a row at which the response was blocked; `None` while `Stalls` does not list it.
    pub(super) blocked_ticks: Option<u32>,
    /// Ticks for which it has delayed a compaction.
    pub(super) pinned_ticks: u32,
    pub(super) must_end: bool,
}

/// The state of a watch stream, which nobody can ask while its client accepts nothing.
#[derive(Default)]
pub(crate) struct WatchGauges {
    /// Number of its watchers.
    pub(crate) watchers: AtomicUsize,
    /// The revision of the last event that it has prepared.
    pub(crate) revision: AtomicI64,
    /// Bytes of its prepared responses.
    pub(crate) ready_bytes: AtomicUsize,
    /// Bytes of the events in its queue.
    pub(crate) queued_bytes: Mutex<Arc<AtomicUsize>>,
    /// The revision that it keeps from compaction while it sends a huge one.
    pub(crate) pinned: Mutex<std::sync::Weak<i64>>,
}

impl Call {
    pub(super) fn new(
        client: Arc<Client>,
        address: Option<SocketAddr>,
        connection_budget: Arc<ConnectionBudget>,
    ) -> Self {
        Self {
            client,
            address,
            connection_budget,
            takes_chunks: AtomicBool::new(false),
            listings_read: Mutex::default(),
            notes: Mutex::default(),
        }
    }

    /// Whether it has listings, and all of them were read ahead.
    pub(super) fn is_read_ahead(&self) -> bool {
        let listings = self.listings_read.lock();
        !listings.is_empty() && listings.iter().all(|is_read| is_read.load(Ordering::Relaxed))
    }

    /// Locks the notes.
    pub(crate) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }

    /// Notes which keys the call is about, unless it has named some before.
    pub(crate) fn note_range(&self, key: &Bytes, range_end: &Bytes) {
        let mut notes = self.notes();
        if notes.key.is_empty() {
            notes.key = key.clone();
            notes.range_end = range_end.clone();
        }
    }

    /// Reports that the call was delayed or refused.
    pub(crate) fn report(&self, limit: Limit) {
        let key = self.notes().key.clone();
        self.connection_budget.report(limit, &key);
    }

    /// Counts the call among the open streams, if there is room.
    pub(crate) fn open_stream(&self, purpose: Use, has_login: bool) -> Result<(), Status> {
        let mut reservation = self.connection_budget.reserve_for(purpose, has_login);
        if !reservation.try_set(STREAM_BYTES) {
            return Err(self.connection_budget.refuse());
        }
        self.notes().stream = Some((self.client.share.open_stream(), reservation));
        Ok(())
    }

    /// Counts what has arrived of a request, if there is room.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Result<(), Status> {
        let mut notes = self.notes();
        let reservation =
            notes.request.get_or_insert_with(|| self.connection_budget.reserve(Use::Transfer));
        if reservation.try_set(bytes) { Ok(()) } else { Err(self.connection_budget.refuse()) }
    }

    /// Counts a response that exists already.
    pub(crate) fn reserve_response(&self, bytes: usize) {
        self.notes()
            .response
            .get_or_insert_with(|| self.connection_budget.reserve(Use::Response))
            .set(bytes);
    }
}
