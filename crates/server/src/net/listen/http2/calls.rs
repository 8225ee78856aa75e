//! The running calls of one connection. The connection's task polls the calls itself, and polls
//! only the calls that were woken. A call therefore needs neither a task nor, in the usual case, an
//! allocation of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// Maximum number of call slots that a connection keeps while no call is running.
const KEPT: usize = 64;

/// Identifies a running call. A key is never reused for another call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CallKey {
    index: u32,
    number: u32,
}

/// The running calls of one connection. `W` is the remaining work of a call.
pub(super) struct Calls<W> {
    slots: Vec<CallSlot<W>>,
    free: Vec<u32>,
    next_number: u32,
    list: Arc<WokenList>,
}

struct CallSlot<W> {
    number: u32,
    work: Option<W>,
    call_waker: Arc<CallWaker>,
}

/// The calls that were woken since the connection was polled.
#[derive(Default)]
struct WokenList {
    indexes: Mutex<Vec<u32>>,
    connection: AtomicWaker,
}

/// Wakes the call in one slot, and its connection.
struct CallWaker {
    index: u32,
    is_woken: AtomicBool,
    list: Arc<WokenList>,
}

impl Wake for CallWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_woken.swap(true, Ordering::AcqRel) {
            self.list.indexes.lock().push(self.index);
            self.list.connection.wake();
        }
    }
}

impl<W> Calls<W> {
    pub(super) fn new() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), next_number: 0, list: Arc::default() }
    }

    /// Reserves a slot for a new call.
    pub(super) fn reserve(&mut self) -> CallKey {
        let index = self.free.pop().unwrap_or_else(|| {
            let index = u32::try_from(self.slots.len()).expect("streams have 31 bits");
            let is_woken = AtomicBool::new(false);
            let list = Arc::clone(&self.list);
            let call_waker = Arc::new(CallWaker { index, is_woken, list });
            self.slots.push(CallSlot { number: 0, work: None, call_waker });
            index
        });
        self.next_number = self.next_number.wrapping_add(1);
        self.slots[index as usize].number = self.next_number;
        CallKey { index, number: self.next_number }
    }

    /// The waker of a reserved slot.
    pub(super) fn waker(&self, key: CallKey) -> Waker {
        Waker::from(Arc::clone(&self.slots[key.index as usize].call_waker))
    }

    /// Stores the work of a call that has to wait.
    pub(super) fn keep(&mut self, key: CallKey, work: W) {
        self.slots[key.index as usize].work = Some(work);
    }

    /// Ends a call and drops its remaining work. Does nothing if the call has already ended.
    pub(super) fn end(&mut self, key: CallKey) {
        let Some(slot) = self.slots.get_mut(key.index as usize) else { return };
        if slot.number != key.number {
            return;
        }
        slot.number = 0;
        slot.work = None;
        self.free.push(key.index);
        if self.free.len() == self.slots.len() && self.free.len() > KEPT {
            self.slots.clear();
            self.free.clear();
        }
    }

    /// Schedules a call to be polled in the connection's next round of polling.
    pub(super) fn wake(&self, key: CallKey) {
        let slot = self.slots.get(key.index as usize);
        if let Some(slot) = slot.filter(|slot| slot.number == key.number) {
            slot.call_waker.wake_by_ref();
        }
    }

    /// Moves the indexes of all woken calls to `woken`, which must be empty.
    pub(super) fn take_woken(&self, woken: &mut Vec<u32>) {
        std::mem::swap(&mut *self.list.indexes.lock(), woken);
    }

    /// Takes the remaining work of a woken call. Returns `None` if the call has ended.
    pub(super) fn take_work(&mut self, index: u32) -> Option<(CallKey, W)> {
        let slot = self.slots.get_mut(index as usize)?;
        // Clearing the flag allows the call to be woken again.
        slot.call_waker.is_woken.swap(false, Ordering::AcqRel);
        let key = CallKey { index, number: slot.number };
        Some((key, slot.work.take()?))
    }

    /// Prevents calls from waking the connection's task until [`Self::sleep`] is called. If a task
    /// is woken while it runs, tokio wakes another thread.
    pub(super) fn stay_awake(&self) {
        self.list.connection.take();
    }

    /// Arranges for the task of the connection to be woken by a call. Returns false if a call was
    /// woken in the meantime.
    pub(super) fn sleep(&self, connection: &Waker) -> bool {
        self.list.connection.register(connection);
        self.list.indexes.lock().is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn woken(calls: &Calls<&str>) -> Vec<u32> {
        let mut woken = Vec::new();
        calls.take_woken(&mut woken);
        woken
    }

    #[test]
    fn only_woken_calls_run() {
        let mut calls = Calls::new();
        let first = calls.reserve();
        let second = calls.reserve();
        calls.keep(first, "first");
        calls.keep(second, "second");
        assert!(calls.sleep(Waker::noop()));
        let waker = calls.waker(second);
        waker.wake_by_ref();
        waker.wake_by_ref();
        assert!(!calls.sleep(Waker::noop()));
        assert_eq!(woken(&calls), [1]);
        assert_eq!(calls.take_work(1), Some((second, "second")));
        assert_eq!(calls.take_work(0), Some((first, "first")));
    }

    #[test]
    fn a_late_waker_and_an_old_key_reach_no_other_call() {
        let mut calls = Calls::new();
        let old = calls.reserve();
        let waker = calls.waker(old);
        calls.end(old);
        calls.end(old);
        let new = calls.reserve();
        assert_eq!((old.index, calls.free.len()), (new.index, 0));
        calls.keep(new, "new");
        calls.end(old);
        waker.wake();
        // The stale waker causes one spurious poll of the new call, but does not end that call.
        assert_eq!(woken(&calls), [0]);
        assert_eq!(calls.take_work(0), Some((new, "new")));
    }

    #[test]
    fn an_idle_connection_keeps_few_slots() {
        let mut calls = Calls::<&str>::new();
        let keys: Vec<CallKey> = (0..1000).map(|_| calls.reserve()).collect();
        let late = calls.waker(keys[999]);
        keys.into_iter().for_each(|key| calls.end(key));
        assert!(calls.slots.is_empty());
        late.wake();
        assert_eq!(woken(&calls), [999]);
        assert!(calls.take_work(999).is_none());
    }
}
