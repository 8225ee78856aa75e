//! Lets a follower send a batch again whose answer was lost, without the leader appending it twice.
//!
//! Each process numbers its batches, and the leader remembers the numbers of its term. Each call also names
//! the lowest number that its sender still waits for; the leader forgets the lower ones, and refuses them
//! from then on. Nothing is stored: a batch is bound to a term, and a term ends with its leader's process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::core::ids::Term;

/// Metadata of a forwarded batch: `PROCESS.NUMBER.LOWEST`.
const NUMBER: &str = "kelson-batch";

/// The most processes of one term, and batches of one process, that the leader remembers.
const PROCESSES_MAX: usize = 1024;
const BATCHES_MAX: usize = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchNumber {
    /// Random. A late call of a process that has ended must not meet the numbers of its successor.
    process: u64,
    number: u64,
    lowest: u64,
}

impl BatchNumber {
    pub(crate) fn write(self, metadata: &mut MetadataMap) {
        let text = format!("{}.{}.{}", self.process, self.number, self.lowest);
        metadata.insert(NUMBER, text.parse().expect("digits are ASCII"));
    }

    pub(crate) fn read(metadata: &MetadataMap) -> Option<Self> {
        let mut parts = metadata.get(NUMBER)?.to_str().ok()?.split('.');
        let mut next = || parts.next()?.parse().ok();
        Some(Self { process: next()?, number: next()?, lowest: next()? })
    }
}

/// The numbers of the batches that this process forwards.
pub(crate) struct Numbering {
    process: u64,
    /// The next number, and those in use.
    numbers: Mutex<(u64, BTreeSet<u64>)>,
}

/// The number of one batch, which may be sent until this is dropped.
pub(crate) struct Unsettled {
    numbering: Arc<Numbering>,
    number: u64,
}

impl Numbering {
    pub(crate) fn new(process: u64) -> Arc<Self> {
        Arc::new(Self { process, numbers: Mutex::default() })
    }

    pub(crate) fn next(self: &Arc<Self>) -> Unsettled {
        let (next, unsettled) = &mut *self.numbers.lock();
        *next += 1;
        unsettled.insert(*next);
        Unsettled { numbering: Arc::clone(self), number: *next }
    }
}

impl Unsettled {
    pub(crate) fn number(&self) -> BatchNumber {
        let lowest = self.numbering.numbers.lock().1.first().copied();
        let lowest = lowest.expect("this batch is unsettled");
        BatchNumber { process: self.numbering.process, number: self.number, lowest }
    }
}

impl Drop for Unsettled {
    fn drop(&mut self) {
        self.numbering.numbers.lock().1.remove(&self.number);
    }
}

/// The batches that the leader has taken in its term, each with a `T` that tells its outcome.
pub(crate) struct Taken<T> {
    term: Term,
    processes: BTreeMap<u64, Process<T>>,
}

struct Process<T> {
    lowest: u64,
    batches: BTreeMap<u64, T>,
}

impl<T> Default for Taken<T> {
    fn default() -> Self {
        Self { term: Term(0), processes: BTreeMap::new() }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict<T> {
    /// The caller must append the batch, or call [`Taken::release`].
    New,
    Repeated(T),
    /// Its sender has given it up, its term is over, or there is no room to remember it.
    Refused,
}

impl<T: Clone> Taken<T> {
    /// Checks a copy of a batch, and remembers `outcome` if it is the first. `is_repeat` is false for the
    /// copy that was sent first, which may arrive last.
    pub(crate) fn take(
        &mut self,
        term: Term,
        BatchNumber { process, number, lowest }: BatchNumber,
        is_repeat: bool,
        outcome: T,
    ) -> Verdict<T> {
        if term.0 < self.term.0 {
            return Verdict::Refused;
        }
        if term != self.term {
            *self = Self { term, processes: BTreeMap::new() };
        }
        if self.processes.len() >= PROCESSES_MAX && !self.processes.contains_key(&process) {
            // No process is forgotten within a term, so each repeat of this one is refused.
            return if is_repeat { Verdict::Refused } else { Verdict::New };
        }
        let new = || Process { lowest, batches: BTreeMap::new() };
        let known = self.processes.entry(process).or_insert_with(new);
        if lowest > known.lowest {
            known.lowest = lowest;
            known.batches = known.batches.split_off(&lowest);
        }
        if let Some(first) = known.batches.get(&number) {
            return Verdict::Repeated(first.clone());
        }
        if number < known.lowest || known.batches.len() >= BATCHES_MAX {
            return Verdict::Refused;
        }
        known.batches.insert(number, outcome);
        Verdict::New
    }

    /// Forgets a batch of which nothing has entered the log, so that its next copy may.
    pub(crate) fn release(&mut self, term: Term, number: BatchNumber) {
        if let Some(known) = self.processes.get_mut(&number.process).filter(|_| term == self.term) {
            known.batches.remove(&number.number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Copies arrive late, in any order or never, while senders give up, restart and are refused.
    #[test]
    fn no_order_of_copies_appends_a_batch_twice() {
        let mut repeats_taken = 0;
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut taken = Taken::default();
            let mut numbering = Numbering::new(0);
            let mut unsettled = Vec::new();
            let mut in_flight = Vec::new();
            let mut appended = BTreeSet::new();
            for step in 1..60 {
                match random.u8(..10) {
                    0 | 1 => {
                        let batch = numbering.next();
                        in_flight.push((batch.number(), false));
                        unsettled.push(batch);
                    }
                    2 | 3 => {
                        in_flight.extend(random.choice(&unsettled).map(|it| (it.number(), true)));
                    }
                    4 if !unsettled.is_empty() => {
                        unsettled.swap_remove(random.usize(..unsettled.len()));
                    }
                    5 if random.u8(..4) == 0 => {
                        unsettled.clear();
                        numbering = Numbering::new(step);
                    }
                    _ if in_flight.is_empty() => {}
                    _ => {
                        let (copy, is_repeat) =
                            in_flight.swap_remove(random.usize(..in_flight.len()));
                        let id = (copy.process, copy.number);
                        let is_awaited = unsettled
                            .iter()
                            .map(Unsettled::number)
                            .any(|it| (it.process, it.number) == id);
                        match taken.take(Term(1), copy, is_repeat, id) {
                            Verdict::New if random.u8(..4) == 0 => taken.release(Term(1), copy),
                            Verdict::New => {
                                assert!(appended.insert(id), "seed {seed}: {id:?} twice");
                                repeats_taken += usize::from(is_repeat);
                            }
                            Verdict::Repeated(first) => {
                                assert!(first == id && appended.contains(&id), "seed {seed}");
                            }
                            Verdict::Refused => assert!(!is_awaited, "seed {seed}: {id:?}"),
                        }
                    }
                }
            }
        }
        assert!(repeats_taken > 1000, "{repeats_taken}");
    }

    #[test]
    fn the_memory_of_the_leader_is_bounded_and_ends_with_its_term() {
        let mut taken = Taken::default();
        let batch = |process, number, lowest| BatchNumber { process, number, lowest };
        for number in 0..BATCHES_MAX as u64 {
            assert_eq!(taken.take(Term(1), batch(0, number, 0), false, ()), Verdict::New);
        }
        assert_eq!(taken.take(Term(1), batch(0, u64::MAX, 0), false, ()), Verdict::Refused);
        assert_eq!(taken.take(Term(1), batch(0, u64::MAX, 1), false, ()), Verdict::New);
        for process in 1..=PROCESSES_MAX as u64 {
            assert_eq!(taken.take(Term(1), batch(process, 1, 1), false, ()), Verdict::New);
        }
        let unknown = batch(PROCESSES_MAX as u64, 1, 1);
        assert_eq!(taken.take(Term(1), unknown, true, ()), Verdict::Refused);
        assert_eq!(taken.take(Term(2), unknown, true, ()), Verdict::New);
        assert_eq!(taken.take(Term(1), batch(1, 1, 1), true, ()), Verdict::Refused);
    }
}
