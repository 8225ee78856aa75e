//! One call of a client. The connection, the service and the report each know a part of it, and
//! meet here.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;

use super::budget::{Reservation, StreamPlace};
use super::client::Client;

/// A call. Requests and responses have it among their extensions.
#[derive(Default)]
pub struct Call {
    /// Who makes it.
    pub client: Arc<Client>,
    /// Where its connection comes from.
    pub address: Option<SocketAddr>,
    notes: Mutex<Notes>,
}

/// What is known about a call so far.
#[derive(Default)]
pub struct Notes {
    /// Its first key.
    pub key: Bytes,
    /// The end of the range that begins there.
    pub range_end: Bytes,
    /// Empty if it names none.
    pub user: String,
    /// Time that it has waited for a majority.
    pub replication: Duration,
    /// Time in the store.
    pub apply: Duration,
    /// Set for a watch stream.
    pub watch: Option<Arc<WatchGauges>>,
    /// What it is about, if that is not a key.
    pub(crate) target: String,
    pub(crate) audited: Audited,
    pub(crate) reservation: Option<Reservation>,
    stream_place: Option<StreamPlace>,
    pub(super) flow: Flow,
    /// Set if the call is traced.
    pub(super) trace: Option<TraceParent>,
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

/// How the response gets on.
#[derive(Default)]
pub(super) struct Flow {
    /// Set while the client accepts nothing: the task, and the bytes in its send queue.
    pub(super) blocked: Option<(Waker, usize)>,
    /// Ticks since the client last accepted something.
    pub(super) silent_ticks: u32,
    /// Ticks in a row at which the response was blocked; `None` while `Stalls` does not list it.
    pub(super) blocked_ticks: Option<u32>,
    pub(super) must_end: bool,
}

/// The state of a watch stream, which nobody can ask while its client accepts nothing.
#[derive(Default)]
pub struct WatchGauges {
    /// Number of its watchers.
    pub watchers: AtomicUsize,
    /// The revision of the last event that it has prepared.
    pub revision: AtomicI64,
    /// Bytes of its prepared responses.
    pub(crate) ready_bytes: AtomicUsize,
    /// Bytes of the events in its queue.
    pub(crate) queued_bytes: Mutex<Arc<AtomicUsize>>,
}

impl Call {
    pub(super) fn new(client: Arc<Client>, address: Option<SocketAddr>) -> Self {
        Self { client, address, notes: Mutex::default() }
    }

    /// Locks the notes.
    pub fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }

    /// Notes which keys the call is about, unless it has named some before.
    pub(crate) fn note_range(&self, key: &Bytes, range_end: &Bytes) {
        let mut notes = self.notes();
        if notes.key.is_empty() {
            (notes.key, notes.range_end) = (key.clone(), range_end.clone());
        }
    }

    /// Counts the call among the open streams of its client.
    pub(crate) fn open_stream(&self) -> Result<(), Status> {
        self.notes().stream_place = Some(self.client.share.open_stream()?);
        Ok(())
    }
}
