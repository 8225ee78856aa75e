//! Tells the member's `Activity` what only a connection knows: the memory of its queues and calls, what
//! its client does not accept, and how it ends.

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

/// No proxy takes a shorter silence for an idle connection.
const IDLE_MIN: Duration = Duration::from_secs(4);

/// Memory of any open call, beside its messages.
pub(super) const CALL_BYTES: usize = 1 << 10;

/// What a response has to do next.
pub(super) enum SendState {
    Send,
    Wait,
    /// Its stream was reset, because others need its memory.
    End,
}

pub(super) struct Meter {
    /// `None` until the connection serves gRPC.
    accounting: Option<Accounting>,
    pub(super) time_slices: TimeSlices,
    /// Bytes of messages that the client had accepted at the end of the last round.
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
        // In whole chunks, so that small calls seldom touch what all threads share.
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

    /// Notes a round of reading, running and writing that began at `start`. Returns whether the client
    /// has sent or accepted anything.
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

    /// Notes that the client has sent or taken a part of a message.
    pub(super) fn note_progress(&self) {
        self.accounting.iter().for_each(|accounting| accounting.connection_budget.note_progress());
    }

    /// Notes that the other side has closed the connection although streams were open.
    pub(super) fn note_cut(&self, remote: &Remote, now: Instant) {
        let idle = now - self.last_traffic;
        if let (Some(accounting), Some(client)) = (&self.accounting, remote.client.get())
            && idle >= IDLE_MIN
        {
            accounting.activity.window.record_cut(Arc::clone(client), idle);
        }
    }

    /// Refuses a new call if the budget is used up and this connection has more than its share.
    /// Returns a reservation for the headers if they are long.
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
        // Renewals have room of their own, which their service checks.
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
        // Clients see Unavailable, after which they resume a watch or repeat a list that was in the way of
        // a compaction, and ResourceExhausted.
        let may_repeat = Stalls::is_list_in_the_way(call) || call.notes().watch.is_some();
        connection.reset(
            stream,
            if may_repeat { ErrorCode::RefusedStream } else { ErrorCode::EnhanceYourCalm },
        );
        SendState::End
    }
}
