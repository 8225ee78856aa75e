//! Responses whose clients accept nothing. They may wait as long as they like, until others need
//! their memory. A watcher whose stream is ended continues at its revision, as after a lost connection.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;

use super::budget::Budget;
use super::call::Call;

/// A response that is blocked at this many ticks in a row has stalled.
const STALLED_TICKS: u32 = 2;
/// A large response keeps its reservation for this many ticks of silence while other calls wait.
const RESERVED_TICKS: u32 = 10;

/// The responses that are blocked.
#[derive(Default)]
pub struct Stalls {
    calls: Mutex<Vec<Weak<Call>>>,
}

/// A response that has waited for its client for some time.
pub struct Stall {
    /// Its call.
    pub call: Arc<Call>,
    /// For how long.
    pub ticks: u32,
    /// What it holds. Events that several streams share count for each.
    pub bytes: usize,
}

impl Stalls {
    /// Notes that a response with `queued` bytes has to wait. Returns whether it must end instead.
    pub(crate) fn block(&self, call: &Arc<Call>, queued: usize, task: &Waker) -> bool {
        let mut notes = call.notes();
        let flow = &mut notes.flow;
        flow.blocked = Some((task.clone(), queued));
        let (is_new, must_end) = (flow.blocked_ticks.is_none(), flow.must_end);
        flow.blocked_ticks.get_or_insert(0);
        drop(notes);
        if is_new {
            self.calls.lock().push(Arc::downgrade(call));
        }
        must_end
    }

    /// Notes that the client accepts more.
    pub(crate) fn unblock(call: &Call) {
        let flow = &mut call.notes().flow;
        (flow.blocked, flow.silent_ticks, flow.must_end) = (None, 0, false);
    }

    /// The stalled responses, the most expensive first.
    pub fn list(&self) -> Vec<Stall> {
        let calls: Vec<_> = self.calls.lock().iter().filter_map(Weak::upgrade).collect();
        let stall = |call: &Arc<Call>| {
            let notes = call.notes();
            let ticks = notes.flow.blocked_ticks.filter(|ticks| *ticks >= STALLED_TICKS)?;
            let events = notes.watch.as_ref().map_or(0, |watch| {
                watch.ready_bytes.load(Relaxed) + watch.queued_bytes.lock().load(Relaxed)
            });
            Some(Stall {
                call: Arc::clone(call),
                ticks,
                bytes: events + notes.flow.blocked.as_ref()?.1,
            })
        };
        let mut stalls: Vec<_> = calls.iter().filter_map(stall).collect();
        stalls.sort_by_key(|stall| Reverse(stall.bytes));
        stalls
    }

    pub(super) fn tick(&self, budget: &Budget) {
        self.calls.lock().retain(|call| {
            let Some(call) = call.upgrade() else { return false };
            let flow = &mut call.notes().flow;
            flow.blocked_ticks =
                flow.blocked.as_ref().and(flow.blocked_ticks).map(|ticks| ticks + 1);
            flow.silent_ticks += 1;
            flow.blocked_ticks.is_some()
        });
        let stalls = self.list();
        let mut held: usize = stalls.iter().map(|stall| stall.bytes).sum();
        for stall in stalls {
            let mut notes = stall.call.notes();
            let silence = notes.flow.silent_ticks;
            let is_in_the_way = match notes.reservation {
                Some(_) => budget.waiting() > 0 && silence >= RESERVED_TICKS,
                None => held > budget.bytes && silence >= STALLED_TICKS,
            };
            if is_in_the_way && let Some((task, _)) = notes.flow.blocked.take() {
                held -= stall.bytes;
                notes.flow.must_end = true;
                budget.refusals.fetch_add(1, Relaxed);
                task.wake();
            }
        }
    }
}
