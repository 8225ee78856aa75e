//! Statistics of the calls in the last five minutes: totals by client, method and kind of key, and
//! the slowest calls. Also records the connections that were dropped while they were idle.

use std::cmp::Reverse;
use std::collections::{HashMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use foldhash::fast::RandomState;
use kelson_report::text::shortened;
use kelson_storage::kind_and_group;
use parking_lot::Mutex;

use super::call::{Call, Notes};
use super::client::Client;
use super::latency::Latencies;

const TICKS_PER_PERIOD: u32 = 10;
const PERIODS: usize = 30;
/// Threads record in different shards, so that they do not wait for each other.
const SHARDS: usize = 8;
/// The maximum number of groups of calls (see [`Subject`]) per shard and tick. Calls that would
/// start a further group are not counted. For calls that take at least `EXPENSIVE`, the maximum is
/// twice as high.
const SUMS_MAX: usize = 1024;
const EXPENSIVE: Duration = Duration::from_millis(10);
/// A [`Period`] keeps the totals of its `SUMS_KEPT` most expensive groups of calls, and its
/// `SLOW_KEPT` slowest calls.
const SUMS_KEPT: usize = 512;
const SLOW_KEPT: usize = 10;
/// The number of dropped idle connections that are remembered.
const CUTS_KEPT: usize = 64;
const RESUMES_WITHIN: Duration = Duration::from_secs(3);

/// The client, user, method and key by which calls are grouped. The strings are already escaped for
/// display.
#[derive(Clone)]
pub(crate) struct Subject {
    /// The client that made the call.
    pub client: Arc<Client>,
    /// The user who made the call.
    pub user: String,
    /// The method, or `List` for a read of a range.
    pub method: String,
    /// The key of a single call or, for a group of calls, the prefix that identifies the kind of
    /// key.
    pub key: String,
}

/// The totals of the calls that have the same [`Subject`]: client, user, method and key prefix.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sum {
    /// The number of calls.
    pub calls: u64,
    /// The number of calls that failed.
    pub failed: u64,
    /// The total size of the responses.
    pub bytes: u64,
    /// The total size of the commands that were applied for the calls.
    pub written: u64,
    /// The total duration of the calls. Streams add nothing to it.
    pub time: Duration,
}

impl Sum {
    fn add(&mut self, more: Self) {
        self.calls += more.calls;
        self.failed += more.failed;
        self.bytes += more.bytes;
        self.written += more.written;
        self.time += more.time;
    }
}

/// One of the slowest calls.
#[derive(Clone)]
pub(crate) struct SlowCall {
    /// The client, user, method and key of the call.
    pub subject: Subject,
    /// When the call ended.
    pub end: Instant,
    /// The duration of the call.
    pub time: Duration,
    /// The part of the duration that was spent waiting for a quorum.
    pub replication: Duration,
    /// The part of the duration that was spent in the store.
    pub apply: Duration,
}

/// The statistics of the calls in a period of time.
#[derive(Default)]
pub(crate) struct Period {
    /// The length of the period. Unit: one-second ticks.
    pub ticks: u32,
    /// The totals, keyed by the hash of their subject.
    pub sums: HashMap<u64, (Subject, Sum), RandomState>,
    /// The slowest calls, in descending order of duration.
    pub slowest: Vec<SlowCall>,
}

impl Period {
    fn add(&mut self, other: &Self) {
        self.ticks += other.ticks;
        for (hash, (subject, sum)) in &other.sums {
            self.sums.entry(*hash).or_insert_with(|| (subject.clone(), Sum::default())).1.add(*sum);
        }
        other.slowest.iter().for_each(|call| self.rank(call.time, || call.clone()));
    }

    fn rank(&mut self, time: Duration, call: impl FnOnce() -> SlowCall) {
        let position = self.slowest.partition_point(|known| known.time >= time);
        if position < SLOW_KEPT && !time.is_zero() {
            self.slowest.insert(position, call());
            self.slowest.truncate(SLOW_KEPT);
        }
    }

    fn trim(&mut self) {
        let mut sums: Vec<_> = self.sums.drain().collect();
        // Bytes are converted to time for the ranking: sending a byte costs about a nanosecond.
        sums.sort_unstable_by_key(|(_, (_, sum))| {
            Reverse(sum.time + Duration::from_nanos(sum.bytes + sum.written))
        });
        self.sums = sums.into_iter().take(SUMS_KEPT).collect();
    }
}

/// A connection that the remote side closed after an idle period, although streams were still open.
#[derive(Clone)]
pub(crate) struct Cut {
    /// The client that owned the connection.
    pub(crate) client: Arc<Client>,
    /// When the connection was closed.
    pub(crate) end: Instant,
    /// How long the connection had been idle.
    pub(crate) idle: Duration,
}

#[derive(Default)]
struct Shard {
    /// The calls since the previous tick.
    period: Period,
    /// The latencies of reads and of writes since the previous call of `take_latencies`.
    latencies: [Latencies; 2],
}

/// Returns 0 for a method that reads keys, 1 for a method that may write keys, and `None` for any
/// other method.
fn read_or_write(method: &str) -> Option<usize> {
    match method {
        "Range" | "List" => Some(0),
        "Put" | "DeleteRange" | "Txn" => Some(1),
        _ => None,
    }
}

/// The calls of the last five minutes.
#[derive(Default)]
pub(crate) struct Window {
    hasher: foldhash::quality::RandomState,
    shards: [Mutex<Shard>; SHARDS],
    /// The periods of the window, the newest first.
    periods: Mutex<VecDeque<Period>>,
    /// The dropped connections, each with whether its client has resumed a watch afterwards. A
    /// client that has not resumed may have disconnected on purpose.
    cuts: Mutex<VecDeque<(Cut, bool)>>,
    /// The totals of all key reads and of all key writes since the member started.
    pub(crate) totals: Mutex<[Sum; 2]>,
}

impl Window {
    /// Counts a call that has ended.
    pub(crate) fn record(&self, call: &Call, method: &str, sum: Sum) {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static SHARD: usize = THREADS.fetch_add(1, Ordering::Relaxed) % SHARDS);

        let Notes { key, range_end, user, replication, apply, written, .. } = &*call.notes();
        let sum = Sum { written: *written as u64, ..sum };
        let method =
            if method.starts_with("Range") && !range_end.is_empty() { "List" } else { method };
        let kind = kind_and_group(key).0;
        let subject = |key| Subject {
            client: Arc::clone(&call.client),
            user: shortened(user.as_bytes()),
            method: method.to_owned(),
            key: shortened(key),
        };
        let hash = self.hasher.hash_one((Arc::as_ptr(&call.client), user, method, kind));
        let Shard { period, latencies } = &mut *self.shards[SHARD.with(|shard| *shard)].lock();
        if let Some(at) = read_or_write(method).filter(|_| !sum.time.is_zero()) {
            latencies[at].record(sum.time);
        }
        let room = if sum.time < EXPENSIVE { SUMS_MAX } else { 2 * SUMS_MAX };
        if period.sums.len() < room || period.sums.contains_key(&hash) {
            period.sums.entry(hash).or_insert_with(|| (subject(kind), Sum::default())).1.add(sum);
        }
        // Password hashing is deliberately slow, so these methods are not ranked among the slowest
        // calls.
        if matches!(method, "Authenticate" | "UserAdd" | "UserChangePassword") {
            return;
        }
        let time = sum.time;
        let replication = *replication;
        let apply = *apply;
        period.rank(time, || SlowCall {
            subject: subject(key),
            end: Instant::now(),
            time,
            replication,
            apply,
        });
    }

    pub(crate) fn record_cut(&self, client: Arc<Client>, idle: Duration) {
        let mut cuts = self.cuts.lock();
        cuts.push_front((Cut { client, end: Instant::now(), idle }, false));
        if cuts.len() > CUTS_KEPT {
            let left = cuts.iter().rposition(|(_, is_resumed)| !is_resumed).filter(|at| *at > 0);
            cuts.remove(left.unwrap_or(CUTS_KEPT));
        }
    }

    /// Records that a client has created a watch at a start revision, as a client does after losing
    /// its stream.
    pub(crate) fn record_resumption(&self, client: &Arc<Client>) {
        let mut cuts = self.cuts.lock();
        let recent = cuts.iter_mut().take_while(|(cut, _)| cut.end.elapsed() < RESUMES_WITHIN);
        recent.filter(|(cut, _)| Arc::ptr_eq(&cut.client, client)).for_each(|cut| cut.1 = true);
    }

    pub(super) fn tick(&self) {
        let mut periods = self.periods.lock();
        if periods.front().is_none_or(|period| period.ticks == TICKS_PER_PERIOD) {
            periods.push_front(Period::default());
            periods.truncate(PERIODS);
        }
        for shard in &self.shards {
            let calls = std::mem::take(&mut shard.lock().period);
            periods[0].add(&calls);
            let mut totals = self.totals.lock();
            for (subject, sum) in calls.sums.values().filter(|(_, sum)| !sum.time.is_zero()) {
                if let Some(at) = read_or_write(&subject.method) {
                    totals[at].add(*sum);
                }
            }
        }
        periods[0].ticks += 1;
        periods[0].trim();
    }

    /// Takes the latencies of the reads and of the writes since the previous call of this method.
    pub(crate) fn take_latencies(&self) -> [Latencies; 2] {
        let mut all = <[Latencies; 2]>::default();
        for shard in &self.shards {
            let taken = std::mem::take(&mut shard.lock().latencies);
            all.iter_mut().zip(&taken).for_each(|(sum, more)| sum.add(more));
        }
        all
    }

    /// Returns the statistics of the last 10 to 20 seconds, and the statistics of the whole window.
    pub(crate) fn read(&self) -> [Period; 2] {
        let periods = self.periods.lock();
        [2, PERIODS].map(|count| {
            let mut all = Period::default();
            periods.iter().take(count).for_each(|period| all.add(period));
            all
        })
    }

    /// Returns the most recent dropped connections whose clients have resumed a watch, the newest
    /// first.
    pub(crate) fn cuts(&self) -> Vec<Cut> {
        self.cuts
            .lock()
            .iter()
            .filter(|(_, is_resumed)| *is_resumed)
            .map(|(cut, _)| cut.clone())
            .collect()
    }
}
