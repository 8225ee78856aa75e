//! The state of one client RPC, which the connection, the service and the diagnostics share.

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

/// The memory of an idle stream, in addition to the amount that its connection reserves for each
/// call. Unit: bytes.
const STREAM_BYTES: usize = 3 << 10;

/// One client RPC. Requests and responses carry it in their HTTP extensions.
#[derive(Default)]
pub(crate) struct Call {
    /// The client that makes the call.
    pub client: Arc<Client>,
    /// The remote address of the call's connection.
    pub address: Option<SocketAddr>,
    pub(crate) connection_budget: Arc<ConnectionBudget>,
    /// Whether the connection encodes the response chunk by chunk, and so can consume
    /// [`Notes::listed`].
    pub(crate) takes_chunks: AtomicBool,
    /// For each range that is read while the response is sent, whether its remaining keys have been
    /// loaded into memory early. Such a range no longer protects a revision from compaction.
    pub(crate) listings_read: Mutex<Vec<Arc<AtomicBool>>>,
    notes: Mutex<Notes>,
}

/// The facts that have been recorded about a call so far.
#[derive(Default)]
pub(crate) struct Notes {
    /// The first key that the call names.
    pub(crate) key: Bytes,
    /// The end of the range that begins at `key`.
    pub(crate) range_end: Bytes,
    /// The user who makes the call, or an empty string if there is none.
    pub(crate) user: String,
    /// The time that the call has waited for a quorum.
    pub(crate) replication: Duration,
    /// The size of the command that was applied for the call. Unit: bytes.
    pub(crate) written: usize,
    /// The time that the call has spent in the store.
    pub(crate) apply: Duration,
    /// Set for a watch stream.
    pub(crate) watch: Option<Arc<WatchGauges>>,
    /// The object of the call if it is not a key, such as a user or a role.
    pub(crate) target: String,
    pub(crate) audited: Audited,
    /// If set, this body replaces the response that the service returns.
    pub(crate) body: Option<tonic::body::Body>,
    pub(crate) headers: Option<Reservation>,
    pub(crate) request: Option<Reservation>,
    pub(crate) response: Option<Reservation>,
    /// The token that lets the response share values with the store, and the size of those values
    /// in bytes. They are not included in the `response` reservation.
    pub(crate) shared: Option<(Sharing, usize)>,
    /// For each range of the response, in order, the keys that are not in the response yet and are
    /// read while it is sent.
    pub(crate) listed: Vec<Option<Listed>>,
    /// The revision that the response protects from compaction.
    pub(crate) pinned: Option<i64>,
    stream: Option<(OpenStream, Reservation)>,
    pub(super) flow: Flow,
    /// Set if the call is traced.
    pub(super) trace: Option<TraceParent>,
}

/// The keys of a range that are read from the store while the response is being sent.
pub(crate) struct Listed {
    /// The number of bytes that these keys add to the encoded response.
    pub(crate) len: usize,
    pub(crate) chunks: BoxStream<'static, Result<Vec<KeyValue>, Status>>,
}

/// Whether a call has already been written to the audit log.
#[derive(Clone, Copy, Default)]
pub(crate) enum Audited {
    #[default]
    No,
    /// The method can write, but this call has changed nothing.
    OnlyReads,
    Yes,
}

/// The trace that a call belongs to, and the client's span in it.
#[derive(Clone, Copy)]
pub(super) struct TraceParent {
    pub(super) trace: u128,
    pub(super) span: Option<u64>,
}

/// The state of a response that is blocked by flow control.
pub(crate) struct Blockage {
    pub(crate) task: Waker,
    /// The number of bytes in the response's send queue.
    pub(crate) queued: usize,
}

/// The flow control state of a response, which is used to detect slow readers.
#[derive(Default)]
pub(super) struct Flow {
    /// Set while the client is not reading the response.
    pub(super) blocked: Option<Blockage>,
    /// The number of one-second ticks since the client last read something.
    pub(super) silent_ticks: u32,
    /// The number of consecutive ticks for which the response has been blocked, or `None` while
    /// `Stalls` does not track the response.
    pub(super) blocked_ticks: Option<u32>,
    /// The number of one-second ticks for which the response has delayed a compaction.
    pub(super) pinned_ticks: u32,
    pub(super) must_end: bool,
}

/// The state of a watch stream, for diagnostics. It is published here because the stream is not
/// polled, and so cannot be queried, while its client is not reading.
#[derive(Default)]
pub(crate) struct WatchGauges {
    /// The number of watchers on the stream.
    pub(crate) watchers: AtomicUsize,
    /// The revision of the last event that the stream has prepared for sending.
    pub(crate) revision: AtomicI64,
    /// The size of the responses that are ready to be sent. Unit: bytes.
    pub(crate) ready_bytes: AtomicUsize,
    /// The size of the events in the stream's queue. Unit: bytes.
    pub(crate) queued_bytes: Mutex<Arc<AtomicUsize>>,
    /// The revision that the stream protects from compaction while it sends that revision in
    /// batches, because the events are too large to hold in memory.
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

    /// Whether the call has ranges that are read while the response is sent, and the remaining keys
    /// of all of them have been loaded into memory early.
    pub(super) fn is_read_ahead(&self) -> bool {
        let listings = self.listings_read.lock();
        !listings.is_empty() && listings.iter().all(|is_read| is_read.load(Ordering::Relaxed))
    }

    /// Locks the notes.
    pub(crate) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }

    /// Records the key range of the call, unless a range is already recorded.
    pub(crate) fn note_range(&self, key: &Bytes, range_end: &Bytes) {
        let mut notes = self.notes();
        if notes.key.is_empty() {
            notes.key = key.clone();
            notes.range_end = range_end.clone();
        }
    }

    /// Records in the table of limited clients that the call was delayed or refused.
    pub(crate) fn report(&self, limit: Limit) {
        let key = self.notes().key.clone();
        self.connection_budget.report(limit, &key);
    }

    /// Counts the call among the open streams, if the memory budget has room for another stream.
    pub(crate) fn open_stream(&self, purpose: Use, has_login: bool) -> Result<(), Status> {
        let mut reservation = self.connection_budget.reserve_for(purpose, has_login);
        if !reservation.try_set(STREAM_BYTES) {
            return Err(self.connection_budget.refuse());
        }
        self.notes().stream = Some((self.client.share.open_stream(), reservation));
        Ok(())
    }

    /// Reserves memory for the `bytes` of the request that have arrived so far. Fails if the budget
    /// has no room.
    pub(crate) fn reserve_request(&self, bytes: usize) -> Result<(), Status> {
        let mut notes = self.notes();
        let reservation =
            notes.request.get_or_insert_with(|| self.connection_budget.reserve(Use::Transfer));
        if reservation.try_set(bytes) { Ok(()) } else { Err(self.connection_budget.refuse()) }
    }

    /// Charges a response that is already in memory to the budget, whether or not there is room.
    pub(crate) fn reserve_response(&self, bytes: usize) {
        self.notes()
            .response
            .get_or_insert_with(|| self.connection_budget.reserve(Use::Response))
            .set(bytes);
    }
}
