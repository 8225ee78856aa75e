//! Deduplicates forwarded batches, so that a follower can retry a batch whose response was lost
//! without the leader appending it twice.
//!
//! Each process numbers its batches, and the leader records the numbers that it receives in its
//! term. Each RPC also carries the lowest number whose response the sender still awaits; the leader
//! forgets the lower numbers, and accepts none of them from then on. The response for a number
//! never changes, so a refusal also applies to a duplicate that is still in flight. Nothing is
//! stored on disk: a batch is bound to a term, and a term ends when its leader's process exits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tonic::metadata::MetadataMap;

use crate::core::ids::Term;

/// The metadata key for the number of a forwarded batch. The value is `PROCESS.NUMBER.LOWEST`.
const NUMBER: &str = "kelson-batch";

/// The maximum number of processes per term, and of batches per process, that the leader tracks.
const PROCESSES_MAX: usize = 1 << 16;
const BATCHES_MAX: usize = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchNumber {
    /// A random id of the sending process, so that a delayed RPC from a process that has exited
    /// cannot collide with the numbers of its successor.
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

/// Assigns numbers to the batches that this process forwards.
pub(crate) struct Numbering {
    process: u64,
    /// The last number that was assigned, and the numbers that are still in use.
    numbers: Mutex<(u64, BTreeSet<u64>)>,
}

/// Reserves the number of one batch. The batch may be sent or retried until this value is dropped.
pub struct Unsettled {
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
    /// The number that the batch is sent with.
    pub fn number(&self) -> BatchNumber {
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

/// The batches that the leader has received in its term, each with a `T` that provides its outcome.
pub(crate) struct ReceivedBatches<T> {
    term: Term,
    processes: BTreeMap<u64, Process<T>>,
}

struct Process<T> {
    lowest: u64,
    batches: BTreeMap<u64, T>,
}

impl<T> Default for ReceivedBatches<T> {
    fn default() -> Self {
        Self { term: Term(0), processes: BTreeMap::new() }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict<T> {
    /// The batch has not been received before.
    New,
    Repeated(T),
    /// The batch must not be appended, but a duplicate of it may have been. Either this process has
    /// no records for the batch's term, or the sender has abandoned the batch, or there is no room
    /// to track it.
    Unknown,
}

impl<T: Clone> ReceivedBatches<T> {
    /// Checks whether a batch for `term` is a duplicate, and records `outcome` for it if it is not.
    /// `leading` is the term in which this member is currently leader.
    pub(crate) fn take(
        &mut self,
        term: Term,
        leading: Term,
        BatchNumber { process, number, lowest }: BatchNumber,
        outcome: T,
    ) -> Verdict<T> {
        if leading.0 > self.term.0 {
            *self = Self { term: leading, processes: BTreeMap::new() };
        }
        let is_full = self.processes.len() >= PROCESSES_MAX;
        if term != self.term || is_full && !self.processes.contains_key(&process) {
            return Verdict::Unknown;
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
            return Verdict::Unknown;
        }
        known.batches.insert(number, outcome);
        Verdict::New
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Duplicates arrive late, twice, in any order or never, while senders abandon batches and
    /// restart, and the leader refuses batches, loses its term and restarts.
    #[test]
    fn no_order_of_copies_appends_a_batch_twice_or_a_refused_one() {
        let mut repeats = 0;
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut taken = ReceivedBatches::default();
            let mut leading = Term(1);
            let mut numbering = Numbering::new(0);
            let mut unsettled = Vec::new();
            let mut in_flight = Vec::new();
            let mut answers = BTreeMap::new();
            for step in 1..60 {
                match random.u8(..10) {
                    0 | 1 => {
                        let batch = numbering.next();
                        in_flight.push(batch.number());
                        unsettled.push(batch);
                    }
                    2 => in_flight.extend(random.choice(&unsettled).map(Unsettled::number)),
                    3 if random.u8(..8) == 0 => {
                        leading = Term(*random.choice(&[0, 2]).expect("one of two"));
                        if random.bool() {
                            taken = ReceivedBatches::default();
                        }
                    }
                    4 if !unsettled.is_empty() => {
                        unsettled.swap_remove(random.usize(..unsettled.len()));
                    }
                    5 if random.u8(..4) == 0 => {
                        unsettled.clear();
                        numbering = Numbering::new(step);
                    }
                    _ => {
                        let Some(&copy) = random.choice(&in_flight) else { continue };
                        let id = (copy.process, copy.number);
                        let mut awaited = unsettled.iter().map(Unsettled::number);
                        let is_awaited = awaited.any(|it| (it.process, it.number) == id);
                        let is_appended = leading == Term(1) && random.bool();
                        match taken.take(Term(1), leading, copy, is_appended) {
                            Verdict::New => {
                                let before = answers.insert(id, is_appended);
                                assert_eq!(before, None, "seed {seed}: {id:?} has two answers");
                            }
                            Verdict::Repeated(first) => {
                                assert_eq!(answers.get(&id), Some(&first), "seed {seed}");
                                repeats += 1;
                            }
                            Verdict::Unknown => {
                                assert!(!is_awaited || leading != Term(1), "seed {seed}: {id:?}");
                            }
                        }
                    }
                }
            }
        }
        assert!(repeats > 1000, "{repeats}");
    }

    #[test]
    fn the_memory_of_the_leader_is_bounded_and_ends_with_its_term() {
        let mut taken = ReceivedBatches::default();
        let mut take = |term, leading, process, number, lowest| {
            taken.take(Term(term), Term(leading), BatchNumber { process, number, lowest }, ())
        };
        for number in 0..BATCHES_MAX as u64 {
            assert_eq!(take(1, 1, 0, number, 0), Verdict::New);
        }
        assert_eq!(take(1, 1, 0, u64::MAX, 0), Verdict::Unknown);
        assert_eq!(take(1, 1, 0, u64::MAX, 1), Verdict::New);
        let last = PROCESSES_MAX as u64;
        for process in 1..last {
            assert_eq!(take(1, 1, process, 1, 1), Verdict::New);
        }
        assert_eq!(take(1, 1, last, 1, 1), Verdict::Unknown);
        assert_eq!(take(1, 0, 1, 1, 1), Verdict::Repeated(()), "it still knows its last term");
        assert_eq!(take(2, 2, last, 1, 1), Verdict::New);
        assert_eq!(take(1, 2, 1, 1, 1), Verdict::Unknown);
    }
}
