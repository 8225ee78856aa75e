//! Tells the member's `Activity` what only a connection knows: the memory of its queues and calls, what
//! its client does not accept, and how it ends.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::{Duration, Instant};

use kelson_http2::{Connection, ErrorCode, Head};
use tonic::Status;

use super::turns::Turns;
use crate::activity::Activity;
use crate::activity::budget::{Hold, Holder, PIECE, Use};
use crate::activity::call::{Blockage, Call};
use crate::activity::client::Remote;
use crate::activity::stalls::Stalls;

/// No proxy takes a shorter silence for an idle connection.
const IDLE_MIN: Duration = Duration::from_secs(4);

/// Memory of any open call, beside its messages.
pub(super) const CALL_BYTES: usize = 1 << 10;

/// What a response has to do next.
pub(super) enum Turn {
    Send,
    Wait,
    /// Its stream was reset, because others need its memory.
    End,
}

pub(super) struct Meter {
    /// `None` until the connection serves gRPC.
    account: Option<Account>,
    pub(super) turns: Turns,
    /// Bytes of messages that the client had accepted at the end of the last round.
    sent: u64,
    last_traffic: Instant,
}

struct Account {
    activity: Arc<Activity>,
    holder: Arc<Holder>,
    has_login: bool,
    queues: Hold,
    calls: Hold,
}

impl Account {
    fn new(activity: Arc<Activity>, holder: Arc<Holder>) -> Self {
        let has_login =
            holder.has_login.load(Relaxed) || !activity.budget.needs_login.load(Relaxed);
        let [queues, calls] = [Use::Transfer, Use::Stream].map(|it| holder.hold_for(it, has_login));
        Self { activity, holder, has_login, queues, calls }
    }

    fn count<T: Default>(&mut self, connection: &Connection<T>) {
        let Self { activity, holder, .. } = &*self;
        if self.has_login
            != (holder.has_login.load(Relaxed) || !activity.budget.needs_login.load(Relaxed))
        {
            *self = Self::new(Arc::clone(activity), Arc::clone(holder));
        }
        // In whole pieces, so that small calls seldom touch what all threads share.
        let rounded = |bytes| bytes / PIECE * PIECE;
        self.queues.set(rounded(connection.queued_memory() + connection.unconsumed()));
        self.calls.set(rounded(connection.open_streams() * CALL_BYTES));
    }
}

impl Meter {
    pub(super) fn new(now: Instant) -> Self {
        Self { account: None, turns: Turns::default(), sent: 0, last_traffic: now }
    }

    pub(super) fn begin(&mut self, activity: &Arc<Activity>, remote: &Remote) {
        self.account =
            Some(Account::new(Arc::clone(activity), Arc::clone(activity.holder(remote))));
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
        if let Some(account) = &mut self.account {
            account.count(connection);
        }
        self.turns.note_written(start, self.account.as_ref().map(|it| &it.activity.pace));
        has_read || has_sent
    }

    /// Notes that the client has sent or taken a part of a message.
    pub(super) fn note_progress(&self) {
        self.account.iter().for_each(|account| account.holder.note_progress());
    }

    /// Notes that the other side has closed the connection although streams were open.
    pub(super) fn note_cut(&self, remote: &Remote, now: Instant) {
        let idle = now - self.last_traffic;
        if let (Some(account), Some(client)) = (&self.account, remote.client.get())
            && idle >= IDLE_MIN
        {
            account.activity.window.record_cut(Arc::clone(client), idle);
        }
    }

    /// Refuses a new call if the account is used up and this connection has more than its share.
    /// Returns a hold on the headers if they are long.
    pub(super) fn admit<T: Default>(
        &mut self,
        connection: &Connection<T>,
        head: &Head,
    ) -> Result<Option<Hold>, Status> {
        let Some(account) = &mut self.account else { return Ok(None) };
        account.count(connection);
        let fields = head
            .fields
            .iter()
            .map(|field| size_of_val(field) + field.name.len() + field.value.len());
        let bytes = head.path.len() + head.authority.len() + fields.sum::<usize>();
        let hold = (bytes > 2 * CALL_BYTES).then(|| {
            let mut hold = account.holder.hold(Use::Stream);
            hold.set(bytes);
            hold
        });
        if !account.holder.exceeds_minimum() {
            return Ok(hold);
        }
        // Renewals have room of their own, which their service checks.
        let is_renewal = head.path == "/etcdserverpb.Lease/LeaseKeepAlive" && bytes <= PIECE;
        if is_renewal || account.queues.is_within_limits() {
            return Ok(hold);
        }
        Err(account.holder.budget.refuse())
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
        let (Some(account), Some(call)) = (&self.account, call) else { return Turn::Wait };
        let (queued, is_shut) = (connection.queued_on(stream), connection.is_shut(stream));
        if !account.activity.stalls.block(call, Blockage { task: task.clone(), queued, is_shut }) {
            return Turn::Wait;
        }
        // Clients see Unavailable, after which they resume a watch or repeat a list that was in the way of
        // a compaction, and ResourceExhausted.
        let may_repeat = Stalls::is_list_in_the_way(call) || call.notes().watch.is_some();
        connection.reset(
            stream,
            if may_repeat { ErrorCode::RefusedStream } else { ErrorCode::EnhanceYourCalm },
        );
        Turn::End
    }
}
