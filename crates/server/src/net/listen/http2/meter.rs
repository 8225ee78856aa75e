//! Reports the state of one connection to the member's `Activity`: the memory of its queues and
//! calls, the responses that its client does not read, and how the connection ends.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::{Duration, Instant};

use kelson_http2::{Connection, ErrorCode, Head};
use tonic::Status;

use super::time_slices::TimeSlices;
use crate::clients::Activity;
use crate::clients::budget::{CHUNK, ConnectionBudget, Reservation, Use};
use crate::clients::call::{Blockage, Call};
use crate::clients::remote::Remote;
use crate::clients::stalls::Stalls;

/// Minimum idle time after which a closed connection is attributed to the idle timeout of a proxy.
/// No proxy has a shorter timeout.
const IDLE_MIN: Duration = Duration::from_secs(4);

/// The memory that is charged for each open call, in addition to its messages.
pub(super) const CALL_BYTES: usize = 1 << 10;

/// Whether a response may send more data, must wait, or must end.
pub(super) enum SendState {
    Send,
    Wait,
    /// The response's stream was reset, because other calls need its memory.
    End,
}

pub(super) struct Meter {
    /// `None` until the connection serves gRPC.
    accounting: Option<Accounting>,
    pub(super) time_slices: TimeSlices,
    /// The cumulative count of message bytes sent to the client, as of the end of the previous
    /// round of reading and writing.
    sent: u64,
    last_traffic: Instant,
}

struct Accounting {
    activity: Arc<Activity>,
    connection_budget: Arc<ConnectionBudget>,
    has_login: bool,
    queues: Reservation,
    calls: Reservation,
}

impl Accounting {
    fn new(activity: Arc<Activity>, connection_budget: Arc<ConnectionBudget>) -> Self {
        let has_login =
            connection_budget.has_login.load(Relaxed) || !activity.budget.needs_login.load(Relaxed);
        let [queues, calls] =
            [Use::Transfer, Use::Stream].map(|it| connection_budget.reserve_for(it, has_login));
        Self { activity, connection_budget, has_login, queues, calls }
    }

    fn count<T: Default>(&mut self, connection: &Connection<T>) {
        let Self { activity, connection_budget, .. } = &*self;
        if self.has_login
            != (connection_budget.has_login.load(Relaxed)
                || !activity.budget.needs_login.load(Relaxed))
        {
            *self = Self::new(Arc::clone(activity), Arc::clone(connection_budget));
        }
        // The amounts are rounded down to whole chunks, so that small calls rarely update the
        // budget that all threads share.
        let rounded = |bytes| bytes / CHUNK * CHUNK;
        self.queues.set(rounded(connection.queued_memory() + connection.unconsumed()));
        self.calls.set(rounded(connection.open_streams() * CALL_BYTES));
    }
}

impl Meter {
    pub(super) fn new(now: Instant) -> Self {
        Self { accounting: None, time_slices: TimeSlices::default(), sent: 0, last_traffic: now }
    }

    pub(super) fn begin(&mut self, activity: &Arc<Activity>, remote: &Remote) {
        self.accounting = Some(Accounting::new(
            Arc::clone(activity),
            Arc::clone(activity.connection_budget(remote)),
        ));
    }

    /// Records a round of reading, running calls and writing that began at `start`. Returns whether
    /// the client has sent or received any data.
    pub(super) fn note_round<T: Default>(
        &mut self,
        connection: &Connection<T>,
        has_read: bool,
        start: Instant,
    ) -> bool {
        let has_sent = std::mem::replace(&mut self.sent, connection.sent()) != self.sent;
        if has_read || has_sent {
            self.last_traffic = start;
        }
        if has_sent {
            self.note_progress();
        }
        if let Some(accounting) = &mut self.accounting {
            accounting.count(connection);
        }
        self.time_slices
            .note_written(start, self.accounting.as_ref().map(|it| &it.activity.throttle));
        has_read || has_sent
    }

    /// Records that the client has sent or received a part of a message.
    pub(super) fn note_progress(&self) {
        self.accounting.iter().for_each(|accounting| accounting.connection_budget.note_progress());
    }

    /// Records that the remote side has closed the connection while streams were still open.
    pub(super) fn note_cut(&self, remote: &Remote, now: Instant) {
        let idle = now - self.last_traffic;
        if let (Some(accounting), Some(client)) = (&self.accounting, remote.client.get())
            && idle >= IDLE_MIN
        {
            accounting.activity.window.record_cut(Arc::clone(client), idle);
        }
    }

    /// Refuses a new call if the memory budget is exhausted and this connection holds more than its
    /// share. Returns a memory reservation for the headers if they are long.
    pub(super) fn admit<T: Default>(
        &mut self,
        connection: &Connection<T>,
        head: &Head,
    ) -> Result<Option<Reservation>, Status> {
        let Some(accounting) = &mut self.accounting else { return Ok(None) };
        accounting.count(connection);
        let fields = head
            .fields
            .iter()
            .map(|field| size_of_val(field) + field.name.len() + field.value.len());
        let bytes = head.path.len() + head.authority.len() + fields.sum::<usize>();
        let reservation = (bytes > 2 * CALL_BYTES).then(|| {
            let mut reservation = accounting.connection_budget.reserve(Use::Stream);
            reservation.set(bytes);
            reservation
        });
        if !accounting.connection_budget.exceeds_minimum() {
            return Ok(reservation);
        }
        // Lease renewals have a separate part of the budget, which the Lease service checks.
        let is_renewal = head.path == "/etcdserverpb.Lease/LeaseKeepAlive" && bytes <= CHUNK;
        if is_renewal || accounting.queues.is_within_limits() {
            return Ok(reservation);
        }
        Err(accounting.connection_budget.refuse())
    }

    pub(super) fn send_state<T: Default>(
        &self,
        connection: &mut Connection<T>,
        stream: u32,
        call: Option<&Arc<Call>>,
        task: &Waker,
    ) -> SendState {
        if !connection.must_wait(stream) {
            if let Some(call) = call {
                Stalls::unblock(call);
            }
            return SendState::Send;
        }
        let (Some(accounting), Some(call)) = (&self.accounting, call) else {
            return SendState::Wait;
        };
        let queued = connection.queued_on(stream);
        if !accounting.activity.stalls.block(call, Blockage { task: task.clone(), queued }) {
            return SendState::Wait;
        }
        // Clients see `RefusedStream` as `Unavailable`, after which they resume a watch or retry a
        // list that was blocking a compaction. Clients see `EnhanceYourCalm` as
        // `ResourceExhausted`.
        let may_repeat = Stalls::is_list_in_the_way(call) || call.notes().watch.is_some();
        connection.reset(
            stream,
            if may_repeat { ErrorCode::RefusedStream } else { ErrorCode::EnhanceYourCalm },
        );
        SendState::End
    }
}
