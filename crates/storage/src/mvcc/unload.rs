//! Evicts the oldest values from memory while keys and values exceed their memory limit. A value
//! can be evicted only after a checkpoint has written its row. Evicted values are read from disk
//! when they are needed. Tiny values are evicted last, and only when keys need their memory.

use std::time::{Duration, Instant};

use super::index::Keeps;
use super::locate::Locator;
use super::scrub::Scrubber;
use super::state::State;

/// Interval between two checks of the memory usage. At full speed, a member writes a few megabytes
/// in this time.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// Interval between two checks of the memory usage while no log entries are being applied.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// A cached row is evicted after it has not been read for one to two of these intervals.
const CACHE_AGE: Duration = Duration::from_secs(10);
/// An eviction frees more than necessary, so that not every write causes a walk over all keys. The
/// extra amount is the memory limit divided by this number.
const FREED_PART: i64 = 16;

/// Number of checks that are skipped after a walk has failed to free enough memory, unless the
/// memory grows substantially in the meantime. A later checkpoint may make more values evictable,
/// but it is also possible that only keys are left, so that another walk would free nothing.
const CHECKS_SKIPPED: u32 = 25;

/// Evicts values by walking over the blocks of the index, and runs two background scans: the
/// locator, which replaces long values by their file addresses, and the scrubber, which verifies
/// values.
#[derive(Default)]
pub(crate) struct Unloader {
    /// The block where the next walk begins.
    next_block: usize,
    /// Number of upcoming checks that are skipped, as long as the memory does not exceed
    /// `skip_up_to`.
    skips: u32,
    skip_up_to: i64,
    scratch: Vec<u8>,
    locator: Locator,
    scrubber: Scrubber,
}

impl Unloader {
    /// Runs one step of each background scan: the locator, which finds the file addresses of
    /// values, and the scrubber, which verifies values. Returns true if either may have more work.
    fn step(&mut self, state: &State) -> bool {
        self.locator.step(state) | self.scrubber.step(state)
    }

    /// Runs the background loop until the store shuts down.
    pub(crate) fn run(mut self, state: &State) {
        let mut last_check = Instant::now();
        let mut last_aging = Instant::now();
        let mut applied = None;
        loop {
            let start = Instant::now();
            let has_more = self.step(state);
            let before = applied.replace(*state.applied.read());
            // The longer idle interval is used only below half of the limit. A member that is
            // closer to its limit must react within the first second of a burst of writes.
            let is_idle =
                before == applied && state.index.read().memory() < state.memory.index_max() / 2;
            let interval = if is_idle { IDLE_CHECK_EVERY } else { CHECK_EVERY };
            // While work remains, the thread pauses as long as the step took, which leaves half of
            // the time to client reads.
            let pause = if has_more { start.elapsed() } else { interval };
            if !state.memory.pause(pause) {
                return;
            }
            if last_check.elapsed() >= CHECK_EVERY {
                self.unload(state);
                last_check = Instant::now();
            }
            if last_aging.elapsed() >= CACHE_AGE {
                state.memory.cache.age();
                last_aging = Instant::now();
            }
        }
    }

    /// Runs all pending work synchronously. A simulation calls this instead of starting the thread.
    pub(crate) fn work(&mut self, state: &State) {
        while self.step(state) {}
        self.unload(state);
    }

    /// Frees memory if keys and values need too much.
    fn unload(&mut self, state: &State) {
        // The costs are recomputed here because compactions change them too, not only writes.
        state.update_costs();
        let max = state.memory.index_max();
        let memory = state.index.read().memory();
        if memory <= max {
            self.skips = 0;
            return;
        }
        if self.skips > 0 && memory <= self.skip_up_to {
            self.skips -= 1;
            return;
        }
        self.skips = 0;
        self.evict(state, max, true);
        self.evict(state, state.memory.tiny_values_max(), false);
        let left = state.index.read().memory();
        if left > max {
            self.skips = CHECKS_SKIPPED;
            self.skip_up_to = left + state.memory.keys_max / FREED_PART;
        }
    }

    /// If the index exceeds `max`, evicts the oldest values until the index is a little below `max`.
    fn evict(&mut self, state: &State, max: i64, keeps_tiny_values: bool) {
        let target = target(max);
        let keeps =
            Keeps { addresses: state.memory.keeps_addresses(), tiny_values: keeps_tiny_values };
        let (newest, blocks) = {
            let index = state.index.read();
            if index.memory() <= max {
                return;
            }
            (index.revision_to_free(index.memory() - target, keeps), index.block_count())
        };
        state.memory.set_exceeded();
        // The loop has one more iteration than there are blocks, because one iteration only wraps
        // around from the last block to the first.
        for _ in 0..=blocks {
            // The lock is held for only one block, so that other threads wait only for
            // microseconds.
            let mut index = state.index.write();
            // The index lock is held, so the persister belongs to the same state as the index.
            let until = state.persister().durable_revision().min(newest);
            let is_block = index.unload_block(self.next_block, until, keeps, &mut self.scratch);
            self.next_block = if is_block { self.next_block + 1 } else { 0 };
            if index.memory() <= target {
                return;
            }
        }
    }
}

/// Returns the memory usage to which an eviction reduces an index with the limit `max`.
fn target(max: i64) -> i64 {
    max - max / FREED_PART
}
