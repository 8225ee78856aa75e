//! Tells the member's `Activity` what only a connection knows: what its client does not accept, and
//! how it ends.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::{Duration, Instant};

use kelson_http2::{Connection, ErrorCode};
use tonic::Status;

use crate::activity::Activity;
use crate::activity::budget::LARGE;
use crate::activity::call::Call;
use crate::activity::client::Remote;
use crate::activity::stalls::Stalls;

/// No proxy takes a shorter silence for an idle connection.
const IDLE_MIN: Duration = Duration::from_secs(4);

/// What a response has to do next.
pub(super) enum Turn {
    Send,
    Wait,
    /// Its stream was reset, because others need its memory.
    End,
}

pub(super) struct Meter {
    /// `None` until the connection serves gRPC.
    pub(super) activity: Option<Arc<Activity>>,
    /// What this connection has added to the queued bytes of all.
    queued: usize,
    last_traffic: Instant,
}

impl Meter {
    pub(super) fn new(now: Instant) -> Self {
        Self { activity: None, queued: 0, last_traffic: now }
    }

    pub(super) fn note_turn(&mut self, queued: usize, has_traffic: bool, now: Instant) {
        if has_traffic {
            self.last_traffic = now;
        }
        self.set_queued(queued);
    }

    fn set_queued(&mut self, queued: usize) {
        if let Some(activity) = self.activity.as_ref().filter(|_| queued != self.queued) {
            activity.budget.queued.fetch_add(queued.wrapping_sub(self.queued), Relaxed);
            self.queued = queued;
        }
    }

    /// Notes that the other side has closed the connection although streams were open.
    pub(super) fn note_cut(&self, remote: &Remote, now: Instant) {
        let idle = now - self.last_traffic;
        if let (Some(activity), Some(client)) = (&self.activity, remote.client.get())
            && idle >= IDLE_MIN
        {
            activity.window.record_cut(Arc::clone(client), idle);
        }
    }

    /// Refuses the response to a read if unread responses have used up the budget, and this
    /// connection, which has `queued` bytes, has its part in that.
    pub(super) fn admit_read(&self, queued: usize) -> Result<(), Status> {
        let Some(activity) = self.activity.as_ref().filter(|_| queued > LARGE) else {
            return Ok(());
        };
        let all = activity.budget.queued.load(Relaxed) - self.queued + queued;
        if all > activity.budget.bytes { Err(activity.budget.refuse()) } else { Ok(()) }
    }

    pub(super) fn turn<T: Default>(
        &self,
        connection: &mut Connection<T>,
        stream: u32,
        call: Option<&Arc<Call>>,
        task: &Waker,
    ) -> Turn {
        if !connection.must_wait(stream) {
            if let Some(call) = call {
                Stalls::unblock(call);
            }
            return Turn::Send;
        }
        let (Some(activity), Some(call)) = (&self.activity, call) else { return Turn::Wait };
        if !activity.stalls.block(call, connection.queued_on(stream), task) {
            return Turn::Wait;
        }
        // Clients see Unavailable, after which they resume a watch, and ResourceExhausted.
        let is_watch = call.notes().watch.is_some();
        connection.reset(
            stream,
            if is_watch { ErrorCode::RefusedStream } else { ErrorCode::EnhanceYourCalm },
        );
        Turn::End
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.set_queued(0);
    }
}
