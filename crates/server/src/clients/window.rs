//! The calls of the last five minutes: their sums by client, method and kind of key, and the slowest
//! ones. Also the connections that were cut while they were idle.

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
/// Most sums per shard and tick. Further ones are left out, unless their call is expensive.
const SUMS_MAX: usize = 1024;
const EXPENSIVE: Duration = Duration::from_millis(10);
/// A period keeps this many of its most expensive sums, and of its slowest calls.
const SUMS_KEPT: usize = 512;
const SLOW_KEPT: usize = 10;
/// Number of cut connections that are remembered.
const CUTS_KEPT: usize = 64;
const RESUMES_WITHIN: Duration = Duration::from_secs(3);

/// Who has asked for what. The texts are ready to be shown.
#[derive(Clone)]
pub(crate) struct Subject {
    /// The client.
    pub client: Arc<Client>,
    /// Its user.
    pub user: String,
    /// The method, or `List` for a read of a range.
    pub method: String,
    /// The key, or in a sum its kind.
    pub key: String,
}

/// Calls with the same subject.
#[derive(Clone, Copy, Default)]
pub(crate) struct Sum {
    /// Their number.
    pub calls: u64,
    /// The number of those that failed.
    pub failed: u64,
    /// Size of their responses.
    pub bytes: u64,
    /// Size of the commands that they have had applied.
    pub written: u64,
    /// Their durations. Streams have none.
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
    /// Who has asked for what.
    pub subject: Subject,
    /// When it ended.
    pub end: Instant,
    /// Its duration.
    pub time: Duration,
    /// The part of it spent waiting for a majority.
    pub replication: Duration,
    /// The part of it spent in the store.
    pub apply: Duration,
}

/// The calls of some time.
#[derive(Default)]
pub(crate) struct Period {
    /// Its length.
    pub ticks: u32,
    /// By the hash of their subject.
    pub sums: HashMap<u64, (Subject, Sum), RandomState>,
    /// The slowest first.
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
        // Sending a byte costs about a nanosecond.
        sums.sort_unstable_by_key(|(_, (_, sum))| {
            Reverse(sum.time + Duration::from_nanos(sum.bytes + sum.written))
        });
        self.sums = sums.into_iter().take(SUMS_KEPT).collect();
    }
}

/// A connection with open streams that the other side has ended after a silence.
#[derive(Clone)]
pub(crate) struct Cut {
    /// Whose it was.
    pub(crate) client: Arc<Client>,
    /// When it ended.
    pub(crate) end: Instant,
    /// Length of the silence.
    pub(crate) idle: Duration,
}

#[derive(Default)]
struct Shard {
    /// The calls since the last tick.
    period: Period,
    /// Of reads and of writes, since they were last taken.
    latencies: [Latencies; 2],
}

/// 0 for a method that reads keys, 1 for one that may write them.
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
    /// The newest first.
    periods: Mutex<VecDeque<Period>>,
    /// Each with whether its client has come back for the rest. Otherwise it may have left by itself.
    cuts: Mutex<VecDeque<(Cut, bool)>>,
    /// All reads and all writes of keys since the start.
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
        // Hashing a password is slow on purpose.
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

    /// Notes that a client watches from a revision, as it does after it has lost its stream.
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

    /// The latencies of the reads and of the writes since the last call.
    pub(crate) fn take_latencies(&self) -> [Latencies; 2] {
        let mut all = <[Latencies; 2]>::default();
        for shard in &self.shards {
            let taken = std::mem::take(&mut shard.lock().latencies);
            all.iter_mut().zip(&taken).for_each(|(sum, more)| sum.add(more));
        }
        all
    }

    /// The calls of the last 10 to 20 seconds, and those of the whole window.
    pub(crate) fn read(&self) -> [Period; 2] {
        let periods = self.periods.lock();
        [2, PERIODS].map(|count| {
            let mut all = Period::default();
            periods.iter().take(count).for_each(|period| all.add(period));
            all
        })
    }

    /// The last connections that were cut and whose clients have resumed, the newest first.
    pub(crate) fn cuts(&self) -> Vec<Cut> {
        self.cuts
            .lock()
            .iter()
            .filter(|(_, is_resumed)| *is_resumed)
            .map(|(cut, _)| cut.clone())
            .collect()
    }
}
