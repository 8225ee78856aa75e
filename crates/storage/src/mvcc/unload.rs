//! Takes the oldest values out of memory while keys and values need more than their limit. Only the
//! values of rows that a checkpoint has can go; they are read from disk when they are needed.

use std::time::{Duration, Instant};

use super::locate::Locator;
use super::scrub::Scrubber;
use super::state::State;

/// Time between two looks at the memory. At full speed, a member writes some megabytes meanwhile.
const CHECK_EVERY: Duration = Duration::from_millis(200);
/// The same while no entry is applied.
const IDLE_CHECK_EVERY: Duration = Duration::from_secs(1);
/// A row leaves the cache after one to two such times without a read.
const CACHE_AGE: Duration = Duration::from_secs(10);
/// Each time, this part of the limit becomes free, so that not every write costs a walk over all
/// keys.
const FREED_PART: i64 = 16;

/// If a walk has not freed enough, the next one comes after this number of checks, unless the memory
/// grows much until then: perhaps a checkpoint has more values by then, but perhaps only keys are left.
const CHECKS_SKIPPED: u32 = 25;

/// Walks over the blocks of the index.
#[derive(Default)]
pub(crate) struct Unloader {
    /// The block where the next walk begins.
    next_block: usize,
    /// Number of checks that do nothing, while the memory is not above `skip_up_to`.
    skips: u32,
    skip_up_to: i64,
    scratch: Vec<u8>,
    locator: Locator,
    scrubber: Scrubber,
}

impl Unloader {
    /// Returns whether more may be due.
    fn step(&mut self, state: &State) -> bool {
        self.locator.step(state) | self.scrubber.step(state)
    }

    /// Runs until told to stop.
    pub(crate) fn run(mut self, state: &State) {
        let mut looked = Instant::now();
        let mut aged = Instant::now();
        let mut applied = None;
        loop {
            let start = Instant::now();
            let has_more = self.step(state);
            let before = applied.replace(*state.applied.read());
            // A member that is near its limit must see the first second of a burst.
            let is_idle =
                before == applied && state.index.read().memory() < state.memory.index_max() / 2;
            let interval = if is_idle { IDLE_CHECK_EVERY } else { CHECK_EVERY };
            // Half of the time is left to the reads of clients.
            let pause = if has_more { start.elapsed() } else { interval };
            if !state.memory.pause(pause) {
                return;
            }
            if looked.elapsed() >= CHECK_EVERY {
                self.unload(state);
                looked = Instant::now();
            }
            if aged.elapsed() >= CACHE_AGE {
                state.memory.cache.age();
                aged = Instant::now();
            }
        }
    }

    /// Does all that is due, for a simulation.
    pub(crate) fn work(&mut self, state: &State) {
        while self.step(state) {}
        self.unload(state);
    }

    /// Frees memory if keys and values need too much.
    fn unload(&mut self, state: &State) {
        // A compaction changes them, too.
        state.count_costs();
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
        let target = target(max);
        let keeps_addresses = state.memory.keeps_addresses();
        let (newest, blocks) = {
            let index = state.index.read();
            (index.revision_to_free(memory - target, keeps_addresses), index.block_count())
        };
        state.memory.set_exceeded();
        // One step more than there are blocks, because one finds the end and goes back to the first.
        for _ in 0..=blocks {
            // Held for one block, so that other threads wait only for microseconds.
            let mut index = state.index.write();
            // Belongs to this index, because the lock is held.
            let until = state.persister().durable_revision().min(newest);
            let is_block =
                index.unload_block(self.next_block, until, keeps_addresses, &mut self.scratch);
            self.next_block = if is_block { self.next_block + 1 } else { 0 };
            if index.memory() <= target {
                return;
            }
        }
        let left = state.index.read().memory();
        if left <= max {
            return;
        }
        self.skips = CHECKS_SKIPPED;
        self.skip_up_to = left + state.memory.keys_max / FREED_PART;
    }
}

/// The memory that the index has after unloading.
fn target(max: i64) -> i64 {
    max - max / FREED_PART
}
