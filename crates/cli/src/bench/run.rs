//! One benchmark run: the RPCs to send, the watchers that run alongside them, and the state that
//! all connections share.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::WatchCreateRequest;

use super::histogram::Histogram;
use super::work::Work;

/// Clients that do the same.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) work: Work,
    pub(super) clients: u64,
    /// Number of calls; without it, they go on until the time is over.
    pub(super) total: Option<u64>,
    /// Most calls per second.
    pub(super) rate: Option<f64>,
    /// How many watchers see what a call writes, by the number of the call modulo the length. Empty
    /// if nobody watches.
    pub(super) watchers: Vec<u64>,
    /// The run does not wait for these clients.
    pub(super) is_background: bool,
    pub(super) next: AtomicU64,
}

impl Group {
    pub(super) fn new(work: Work, clients: u64) -> Group {
        Group {
            work,
            clients,
            total: None,
            rate: None,
            watchers: Vec::new(),
            is_background: false,
            next: AtomicU64::new(0),
        }
    }
}

/// Watchers. Each stream gets its share of the requests.
#[derive(Debug, Default)]
pub(super) struct Watches {
    pub(super) streams: usize,
    pub(super) requests: Vec<WatchCreateRequest>,
    /// The watchers read the past, which has this many events for all of them. They begin together
    /// with the calls.
    pub(super) past_events: Option<u64>,
}

/// What to do in a run.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) groups: Vec<Group>,
    pub(super) watches: Watches,
    pub(super) duration: Option<Duration>,
    /// The values of watched keys begin with the time since then.
    pub(super) epoch: Instant,
}

/// A run and its state.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) plan: Plan,
    started: OnceLock<Instant>,
    /// Connections that can begin.
    pub(super) ready: AtomicUsize,
    /// Clients that make no further calls.
    resting: AtomicU64,
    /// Calls with a response.
    pub(super) calls: AtomicU64,
    /// Events that watchers should have seen, and those that they saw.
    expected: AtomicU64,
    pub(super) events: AtomicU64,
}

impl Run {
    pub(super) fn new(plan: Plan) -> Run {
        let expected = AtomicU64::new(plan.watches.past_events.unwrap_or(0));
        Run {
            plan,
            started: OnceLock::new(),
            ready: AtomicUsize::new(0),
            resting: AtomicU64::new(0),
            calls: AtomicU64::new(0),
            expected,
            events: AtomicU64::new(0),
        }
    }

    /// The groups for which the run waits.
    fn foreground(&self) -> impl Iterator<Item = &Group> {
        self.plan.groups.iter().filter(|group| !group.is_background)
    }

    /// Number of all calls, if it is known.
    pub(super) fn total(&self) -> Option<u64> {
        self.foreground().map(|group| group.total).sum()
    }

    /// Starts the clock. Returns the time of the start.
    pub(super) fn start(&self) -> Instant {
        *self.started.get_or_init(Instant::now)
    }

    /// When no more calls begin.
    pub(super) fn end(&self) -> Option<Instant> {
        Some(*self.started.get()? + self.plan.duration?)
    }

    /// The number of the next call of a group, and when it should begin. After the last call, the
    /// client rests.
    pub(super) fn next_call(&self, group: &Group, now: Instant) -> Option<(u64, Instant)> {
        let number = group.next.fetch_add(1, Ordering::Relaxed);
        let due = match group.rate {
            Some(rate) => self.start() + Duration::from_secs_f64(number as f64 / rate),
            None => now,
        };
        let is_over = group.total.is_some_and(|total| number >= total)
            || self.end().is_some_and(|end| due >= end);
        if is_over {
            self.resting.fetch_add(u64::from(!group.is_background), Ordering::Relaxed);
            return None;
        }
        Some((number, due))
    }

    /// Counts a response. `has_written` says whether watchers see an event.
    pub(super) fn answered(&self, group: &Group, call: u64, has_written: bool) {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if has_written && !group.watchers.is_empty() {
            let watchers = group.watchers[(call % group.watchers.len() as u64) as usize];
            self.expected.fetch_add(watchers, Ordering::Relaxed);
        }
    }

    /// Whether no client makes another call.
    pub(super) fn is_resting(&self) -> bool {
        let clients = self.foreground().map(|group| group.clients).sum();
        self.resting.load(Ordering::Relaxed) >= clients
    }

    /// Events that have not come yet.
    pub(super) fn missing_events(&self) -> u64 {
        let seen = self.events.load(Ordering::Relaxed);
        self.expected.load(Ordering::Relaxed).saturating_sub(seen)
    }

    /// Whether everything is done.
    pub(super) fn is_done(&self) -> bool {
        self.is_resting() && self.missing_events() == 0
    }
}

/// What came of the calls.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Durations by group, and by [`Work::kinds`].
    pub(super) groups: Vec<Vec<Histogram>>,
    /// Times from the call that wrote to the event.
    pub(super) events: Histogram,
    pub(super) errors: BTreeMap<String, u64>,
    /// Reads that found no key.
    pub(super) missing: u64,
    /// Updates that found another revision.
    pub(super) conflicts: u64,
    /// When the last response or event came.
    pub(super) last: Option<Instant>,
}

impl Tally {
    pub(super) fn new(plan: &Plan) -> Tally {
        let kinds = |group: &Group| vec![Histogram::default(); group.work.kinds().len()];
        Tally { groups: plan.groups.iter().map(kinds).collect(), ..Tally::default() }
    }

    pub(super) fn merge(&mut self, other: Tally) {
        let others = other.groups.iter().flatten();
        self.groups.iter_mut().flatten().zip(others).for_each(|(own, other)| own.merge(other));
        self.events.merge(&other.events);
        for (error, count) in other.errors {
            self.add_errors(&error, count);
        }
        self.missing += other.missing;
        self.conflicts += other.conflicts;
        self.last = self.last.max(other.last);
    }

    pub(super) fn add_errors(&mut self, error: &str, count: u64) {
        if count > 0 {
            *self.errors.entry(error.to_owned()).or_default() += count;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::work::unknown;
    use super::*;

    fn run(total: Option<u64>, rate: Option<f64>, watchers: &[u64]) -> Run {
        let work = Work::Grant { ttl: 1, leases: unknown(0) };
        let group = Group { total, rate, watchers: watchers.to_vec(), ..Group::new(work, 1) };
        let duration = Some(Duration::from_secs(2));
        let watches = Watches::default();
        Run::new(Plan { groups: vec![group], watches, duration, epoch: Instant::now() })
    }

    #[test]
    fn calls_have_their_times_and_an_end() {
        let run = run(None, Some(10.0), &[]);
        let start = run.start();
        let mut calls = std::iter::from_fn(|| run.next_call(&run.plan.groups[0], start));
        assert_eq!(calls.nth(10), Some((10, start + Duration::from_secs(1))));
        assert_eq!(calls.count(), 9, "those before the end");
        assert!(run.is_done());
    }

    #[test]
    fn a_run_lasts_until_all_events_have_come() {
        let run = run(Some(2), None, &[3, 4]);
        let group = &run.plan.groups[0];
        let now = run.start();
        while let Some((call, _)) = run.next_call(group, now) {
            run.answered(group, call, true);
        }
        assert_eq!((run.is_resting(), run.missing_events()), (true, 7));
        run.events.fetch_add(7, Ordering::Relaxed);
        assert!(run.is_done());
    }
}
