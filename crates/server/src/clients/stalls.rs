//! Slow readers: clients that have stopped reading responses. A response may stay blocked
//! indefinitely, until other clients need its memory or it delays a compaction. A watcher whose
//! stream is aborted resumes at its revision, as after a lost connection.

use std::cmp::Reverse;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::budget::{Budget, ConnectionBudget, LARGE, SMALL};
use super::call::{Blockage, Call, Flow};

/// A response that is blocked for this many consecutive ticks is reported as stalled.
const STALLED_TICKS: u32 = 2;
/// The number of one-second ticks in which a client transfers no data, after which its response may
/// be aborted, or its whole connection closed, to free memory.
const SILENT_TICKS: u32 = 10;
const SILENT_CONNECTION_TICKS: u64 = 15;
/// A response that delays a compaction is aborted after this many ticks in which its client reads
/// nothing, or after `PINNED_TICKS` in total.
const PINNED_SILENT_TICKS: u32 = 60;
const PINNED_TICKS: u32 = 3600;

/// The responses that are blocked.
#[derive(Default)]
pub(crate) struct Stalls {
    calls: Mutex<Vec<Weak<Call>>>,
    /// The revision up to which the store is compacted.
    pub(crate) compacted: AtomicI64,
    /// Whether the NOSPACE alarm is active. It stops all writes, possibly until the pending
    /// compaction has run.
    pub(crate) is_out_of_space: AtomicBool,
    /// The number of consecutive ticks in which memory was short.
    short_ticks: AtomicU32,
}

/// A response that has waited for its client for some time.
pub(crate) struct Stall {
    /// The call that the response belongs to.
    pub call: Arc<Call>,
    /// The number of one-second ticks for which the response has been blocked.
    pub ticks: u32,
    /// The memory that the response holds. Events that several streams share are counted for each
    /// stream.
    pub bytes: usize,
}

impl Stalls {
    /// Records that a response is blocked by flow control. Returns whether the response must be
    /// aborted instead.
    pub(crate) fn block(&self, call: &Arc<Call>, blockage: Blockage) -> bool {
        let mut notes = call.notes();
        let flow = &mut notes.flow;
        if flow.blocked.as_ref().is_some_and(|before| blockage.queued < before.queued) {
            flow.note_progress();
        }
        flow.blocked = Some(blockage);
        let is_new = flow.blocked_ticks.is_none();
        let must_end = flow.must_end;
        flow.blocked_ticks.get_or_insert(0);
        drop(notes);
        if is_new {
            self.calls.lock().push(Arc::downgrade(call));
        }
        must_end
    }

    /// Records that the client has resumed reading the response.
    pub(crate) fn unblock(call: &Call) {
        let flow = &mut call.notes().flow;
        flow.blocked = None;
        flow.note_progress();
    }

    /// Whether the call is a streamed range read that has delayed a compaction.
    pub(crate) fn is_list_in_the_way(call: &Call) -> bool {
        call.takes_chunks.load(Relaxed) && call.notes().flow.pinned_ticks > 0
    }

    /// Returns the stalled responses, starting with the one that holds the most memory.
    pub(crate) fn list(&self) -> Vec<Stall> {
        let calls: Vec<_> = self.calls.lock().iter().filter_map(Weak::upgrade).collect();
        let stall = |call: &Arc<Call>| {
            let notes = call.notes();
            let ticks = notes.flow.blocked_ticks.filter(|ticks| *ticks >= STALLED_TICKS)?;
            let events = notes.watch.as_ref().map_or(0, |watch| {
                watch.ready_bytes.load(Relaxed) + watch.queued_bytes.lock().load(Relaxed)
            });
            let response = notes.response.as_ref().map_or(0, |reservation| reservation.bytes());
            let shared = notes.shared.as_ref().map_or(0, |(_, bytes)| *bytes);
            let bytes = events + response + shared + notes.flow.blocked.as_ref()?.queued;
            Some(Stall { call: Arc::clone(call), ticks, bytes })
        };
        let mut stalls: Vec<_> = calls.iter().filter_map(stall).collect();
        stalls.sort_by_key(|stall| Reverse(stall.bytes));
        stalls
    }

    pub(super) fn tick(&self, budget: &Budget) {
        let mut blocked = Vec::new();
        self.calls.lock().retain(|call| {
            let Some(call) = call.upgrade() else { return false };
            blocked.push(Arc::clone(&call.connection_budget));
            self.age(&call, budget)
        });
        let mut silent = budget.large_connections();
        silent.retain(|connection_budget| {
            let has_progressed = connection_budget.has_progressed.swap(false, Relaxed);
            let is_silent = !has_progressed && connection_budget.in_transit.load(Relaxed) >= LARGE;
            let ticks =
                if is_silent { connection_budget.silent_ticks.load(Relaxed) + 1 } else { 0 };
            connection_budget.silent_ticks.store(ticks, Relaxed);
            ticks >= SILENT_CONNECTION_TICKS
        });
        // A streamed range holds little memory, so its connection is not among the large
        // connections whose flag was reset above.
        blocked
            .iter()
            .for_each(|connection_budget| connection_budget.has_progressed.store(false, Relaxed));
        if !budget.take_shortage() {
            return self.short_ticks.store(0, Relaxed);
        }
        // Streams share events, so aborting a stream may free less memory than is counted for it.
        // The goal doubles with each tick until the shortage is over.
        let goal = (budget.bytes / 4) << self.short_ticks.load(Relaxed).min(20);
        let has_ended = self.end_streams(budget, goal) || close_connections(budget, silent, goal);
        let ticks = if has_ended { self.short_ticks.load(Relaxed) + 1 } else { 0 };
        self.short_ticks.store(ticks, Relaxed);
    }

    /// Advances the counters of a blocked call by one tick, and aborts the call if it has delayed a
    /// compaction for too long. Returns whether the call is still blocked.
    fn age(&self, call: &Call, budget: &Budget) -> bool {
        let mut notes = call.notes();
        let is_watch = notes.watch.is_some();
        let of_watch = || Some(*notes.watch.as_ref()?.pinned.lock().upgrade()?);
        let pinned = notes.pinned.or_else(of_watch);
        let delays = pinned.is_some_and(|revision| revision < self.compacted.load(Relaxed))
            && !call.is_read_ahead();
        let flow = &mut notes.flow;
        flow.blocked_ticks = flow.blocked.as_ref().and(flow.blocked_ticks).map(|ticks| ticks + 1);
        // Progress on any stream of the connection counts, because a client that reads another
        // stream may read this stream later.
        let is_silent = !call.connection_budget.has_progressed.load(Relaxed);
        flow.silent_ticks = if is_silent { flow.silent_ticks + 1 } else { 0 };
        flow.pinned_ticks =
            if is_watch && !delays { 0 } else { flow.pinned_ticks + u32::from(delays) };
        // A streamed range or a watch delays the whole compaction, whereas a snapshot delays only
        // the removal of its own rows.
        if delays
            && (is_watch || call.takes_chunks.load(Relaxed))
            && self.is_out_of_space.load(Relaxed)
        {
            flow.pinned_ticks = PINNED_TICKS;
        }
        if flow.silent_ticks.min(flow.pinned_ticks) >= PINNED_SILENT_TICKS || flow.is_overdue() {
            flow.end(budget);
        }
        flow.blocked_ticks.is_some()
    }

    /// Aborts responses whose clients have stopped reading, the largest first, until `goal` bytes
    /// are freed. Returns whether any response was aborted.
    fn end_streams(&self, budget: &Budget, goal: usize) -> bool {
        let mut freed = 0;
        for stall in self.list().iter().filter(|stall| stall.bytes > SMALL) {
            let flow = &mut stall.call.notes().flow;
            if freed < goal && flow.silent_ticks >= SILENT_TICKS {
                flow.end(budget);
                freed += stall.bytes;
            }
        }
        freed > 0
    }
}

/// Closes connections whose clients have stopped sending and reading, the largest first, until
/// `goal` bytes are freed. These connections hold memory that aborting a single response cannot
/// free: a partial request, many small responses, or an HTTP/1 response.
fn close_connections(budget: &Budget, mut silent: Vec<Arc<ConnectionBudget>>, goal: usize) -> bool {
    silent.sort_by_cached_key(|connection_budget| {
        Reverse(connection_budget.in_transit.load(Relaxed))
    });
    let mut freed = 0;
    for connection_budget in silent {
        if let Some(closing) = connection_budget.closing.as_ref().filter(|_| freed < goal) {
            closing.notify_one();
            budget.refusals.fetch_add(1, Relaxed);
            freed += connection_budget.in_transit.load(Relaxed);
        }
    }
    freed > 0
}

impl Flow {
    fn is_overdue(&self) -> bool {
        self.pinned_ticks >= PINNED_TICKS
    }

    fn note_progress(&mut self) {
        self.silent_ticks = 0;
        self.must_end = self.is_overdue();
    }

    fn end(&mut self, budget: &Budget) {
        if let Some(blocked) = self.blocked.take() {
            self.must_end = true;
            budget.refusals.fetch_add(1, Relaxed);
            blocked.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::clients::Activity;
    use crate::clients::budget::Use;

    /// Returns the tick at which a response is aborted if its client reads one chunk every
    /// `interval` ticks.
    fn ends_at(interval: u32, prepare: impl Fn(&Activity, &Call)) -> Option<u32> {
        let activity = Activity { budget: Arc::new(Budget::new(512 << 20)), ..Activity::default() };
        let call = activity.begin(&Arc::default(), |_| None);
        call.notes().response = call.connection_budget.try_reserve(Use::Response, 50 << 20);
        let blockage = || Blockage { task: Waker::noop().clone(), queued: 1 };
        (1..5000).find(|tick| {
            prepare(&activity, &call);
            if tick % interval == 0 {
                Stalls::unblock(&call);
            }
            activity.stalls.block(&call, blockage());
            activity.tick(0, false);
            activity.stalls.block(&call, blockage())
        })
    }

    fn shortage(_: &Activity, call: &Call) {
        let second = call.connection_budget.try_reserve(Use::Response, usize::MAX);
        assert!(second.is_some(), "one response makes no other one wait");
        assert!(call.connection_budget.try_reserve(Use::Response, 64 << 20).is_none());
    }

    fn compaction(activity: &Activity, call: &Call) {
        call.notes().pinned = Some(5);
        activity.stalls.compacted.store(6, Relaxed);
    }

    #[test]
    fn only_a_silent_response_ends_and_only_if_memory_is_lacking() {
        assert_eq!(ends_at(u32::MAX, |_, _| ()), None);
        assert_eq!(ends_at(u32::MAX, shortage), Some(SILENT_TICKS));
        assert_eq!(ends_at(SILENT_TICKS - 1, shortage), None);
        let reads_another = |activity: &Activity, call: &Call| {
            call.connection_budget.note_progress();
            shortage(activity, call);
        };
        assert_eq!(ends_at(u32::MAX, reads_another), None, "it waits for its turn");
    }

    #[test]
    fn a_connection_that_holds_little_falls_silent_too() {
        let activity = Activity::default();
        let call = activity.begin(&Arc::default(), |_| None);
        compaction(&activity, &call);
        call.connection_budget.note_progress();
        let blockage = || Blockage { task: Waker::noop().clone(), queued: 1 };
        let blocked = (0..5000).take_while(|_| !activity.stalls.block(&call, blockage()));
        let ticks = blocked.map(|_| activity.tick(0, false)).count();
        assert_eq!(ticks, PINNED_SILENT_TICKS as usize + 1);
    }

    #[test]
    fn a_silent_watch_ends_only_while_a_huge_revision_delays_a_compaction() {
        let revision = Arc::new(5);
        for (pinned, end) in
            [(Arc::downgrade(&revision), Some(PINNED_SILENT_TICKS)), (Weak::new(), None)]
        {
            let watch = |activity: &Activity, call: &Call| {
                *call.notes().watch.get_or_insert_default().pinned.lock() = pinned.clone();
                activity.stalls.compacted.store(6, Relaxed);
            };
            assert_eq!(ends_at(u32::MAX, watch), end);
        }
    }

    #[test]
    fn a_response_delays_a_compaction_for_a_limited_time() {
        assert_eq!(ends_at(u32::MAX, compaction), Some(PINNED_SILENT_TICKS));
        assert_eq!(ends_at(2, compaction), Some(PINNED_TICKS));
        assert_eq!(ends_at(u32::MAX, |_, call| call.notes().pinned = Some(5)), None);
        let read_ahead = |activity: &Activity, call: &Call| {
            compaction(activity, call);
            *call.listings_read.lock() = vec![Arc::new(AtomicBool::new(true))];
        };
        assert_eq!(ends_at(u32::MAX, read_ahead), None);
        let without_space = |activity: &Activity, call: &Call| {
            compaction(activity, call);
            call.takes_chunks.store(true, Relaxed);
            activity.stalls.is_out_of_space.store(true, Relaxed);
        };
        assert_eq!(ends_at(2, without_space), Some(1));
    }
}
