//! The floods. Each connection of a flood has a thread of its own.

use std::collections::{HashSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kelson_api::Message;
use kelson_api::etcdserverpb::range_request::{SortOrder, SortTarget};
use kelson_api::etcdserverpb::{LeaseRevokeRequest, RangeRequest, WatchResponse};

use super::link::{Event, Link, PREFIX_LEN, encode};
use super::requests::{list, put, watch};

/// The prefix and the number of the keys that lists and sorted reads go through.
pub(super) const QUEUE: (&str, usize) = ("/registry/queue/", 20_000);
/// A leak ends with so many streams, unless the member refuses them earlier.
const LEAKED_MAX: u64 = 20_000;
/// A refused call is replaced after this pause, and so is a broken connection.
const PAUSE: Duration = Duration::from_millis(100);
/// The throughput of a steady flood counts from this time on.
const LEAD_IN: Duration = Duration::from_secs(1);
/// A flood that uses something up must have done so within this time.
const EXHAUSTION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Flood {
    /// 120 open puts of 200 kB
    LargePuts,
    /// 5000 open puts of 256 bytes
    SmallPuts,
    /// 4000 open revocations of unknown leases
    Revocations,
    /// 100 open lists of 20,000 keys
    Lists,
    /// 300 open reads of the newest of 20,000 keys
    SortedReads,
    /// Two connections leak up to 20,000 watch streams
    LeakedWatches,
    /// 32 open puts of 100 kB overwrite one key, also when the quota is full
    Quota,
}

impl Flood {
    pub(super) fn reads_queue(self) -> bool {
        matches!(self, Flood::Lists | Flood::SortedReads)
    }

    /// Lists are counted in bytes, because many of them end at the same time.
    pub(super) fn unit(self) -> &'static str {
        if self == Flood::Lists { "MiB/s" } else { "calls/s" }
    }

    /// Returns the path of the calls, the number that a connection keeps open, and the requests.
    fn calls(self) -> (&'static str, usize, Vec<Vec<u8>>) {
        const PUT: &str = "/etcdserverpb.KV/Put";
        const RANGE: &str = "/etcdserverpb.KV/Range";
        let puts = |resource: &str, keys: usize, bytes: usize| {
            let key = |number| format!("/registry/{resource}/default/flood-{number}");
            Vec::from_iter((0..keys).map(|number| encode(&put(key(number), bytes))))
        };
        match self {
            Flood::LargePuts => (PUT, 120, puts("configmaps", 50, 200_000)),
            Flood::SmallPuts => (PUT, 5000, puts("events", 10_000, 256)),
            Flood::Quota => (PUT, 32, puts("configmaps", 1, 100_000)),
            Flood::Revocations => {
                let requests = (1..=4000).map(|id| encode(&LeaseRevokeRequest { id }));
                ("/etcdserverpb.Lease/LeaseRevoke", 4000, requests.collect())
            }
            Flood::Lists => (RANGE, 100, vec![encode(&list(QUEUE.0))]),
            Flood::SortedReads => {
                let newest = RangeRequest {
                    limit: 1,
                    sort_order: SortOrder::Descend.into(),
                    sort_target: SortTarget::Mod.into(),
                    ..list(QUEUE.0)
                };
                (RANGE, 300, vec![encode(&newest)])
            }
            Flood::LeakedWatches => {
                ("/etcdserverpb.Watch/Watch", 500, vec![encode(&watch("/registry/secrets/leaked"))])
            }
        }
    }
}

/// What the connections of a flood have counted.
#[derive(Clone, Default)]
pub(super) struct Tally {
    pub(super) done: u64,
    pub(super) failed: u64,
    pub(super) last_error: String,
    bytes: u64,
    /// When the flood had used up the quota or its streams, and how many calls were done by then.
    exhausted: Option<(Instant, u64)>,
}

impl Tally {
    fn fail(&mut self, error: String) {
        self.failed += 1;
        self.last_error = error;
    }

    fn exhaust(&mut self) {
        self.exhausted.get_or_insert_with(|| (Instant::now(), self.done));
    }
}

struct Shared {
    flood: Flood,
    address: SocketAddr,
    path: &'static str,
    open_calls: usize,
    requests: Vec<Vec<u8>>,
    tally: Mutex<Tally>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().expect("no thread of the flood panics")
    }

    /// Makes calls on one connection until the flood is stopped.
    fn pour(&self) -> io::Result<()> {
        let is_leak = self.flood == Flood::LeakedWatches;
        let mut link = Link::open(self.address, self.path, !is_leak)?;
        let mut requests = self.requests.iter().cycle();
        let mut due = self.open_calls;
        let mut retries = VecDeque::new();
        // A leaked stream stays open after its answer, and its later events do not count.
        let mut answered = HashSet::new();
        while !self.is_stopped.load(Ordering::Relaxed) {
            while retries.pop_front_if(|at| *at <= Instant::now()).is_some() {
                due += 1;
            }
            requests.by_ref().take(std::mem::take(&mut due)).for_each(|request| link.call(request));
            link.round(|stream, event| {
                if is_leak && !answered.insert(stream) {
                    return;
                }
                let mut tally = self.tally();
                let error = match event {
                    Event::Data(bytes) if is_leak => refusal_of_watch(bytes),
                    Event::Data(bytes) => return tally.bytes += bytes.len() as u64,
                    // A revocation of an unknown lease goes through the log like any other.
                    Event::End(error) => error.filter(|text| !text.ends_with("lease not found")),
                };
                if let Some(error) = error {
                    if is_leak || error.ends_with("space exceeded") {
                        tally.exhaust();
                    }
                    tally.fail(error);
                    retries.push_back(Instant::now() + PAUSE);
                } else {
                    tally.done += 1;
                    if is_leak && tally.done >= LEAKED_MAX {
                        tally.exhaust();
                    } else {
                        due += 1;
                    }
                }
            })?;
        }
        Ok(())
    }
}

fn refusal_of_watch(bytes: &[u8]) -> Option<String> {
    match WatchResponse::decode(bytes.get(PREFIX_LEN..).unwrap_or_default()) {
        Ok(response) if response.created && !response.canceled => None,
        Ok(response) => Some(response.cancel_reason),
        Err(error) => Some(error.to_string()),
    }
}

/// A flood that goes on until this is dropped.
pub(super) struct Running {
    shared: Arc<Shared>,
    begun: Instant,
    threads: Vec<JoinHandle<()>>,
}

impl Running {
    pub(super) fn start(flood: Flood, address: SocketAddr) -> Running {
        let (path, open_calls, requests) = flood.calls();
        let (tally, is_stopped) = Default::default();
        let shared =
            Arc::new(Shared { flood, address, path, open_calls, requests, tally, is_stopped });
        let begun = Instant::now();
        let connections = if flood == Flood::LeakedWatches { 2 } else { 1 };
        let threads = std::iter::repeat_n(shared.clone(), connections).map(|shared| {
            thread::spawn(move || {
                while let Err(error) = shared.pour() {
                    shared.tally().fail(error.to_string());
                    thread::sleep(PAUSE);
                    if shared.is_stopped.load(Ordering::Relaxed) {
                        break;
                    }
                }
            })
        });
        Running { threads: threads.collect(), shared, begun }
    }

    pub(super) fn tally(&self) -> Tally {
        self.shared.tally().clone()
    }

    /// Measures the throughput in [`Flood::unit`]. A flood that uses something up is measured until it has
    /// done so, and any other one for `length`.
    pub(super) fn throughput(&self, length: Duration) -> Result<f64, String> {
        let flood = self.shared.flood;
        if matches!(flood, Flood::LeakedWatches | Flood::Quota) {
            while self.begun.elapsed() < EXHAUSTION_TIMEOUT {
                if let Some((at, done)) = self.tally().exhausted {
                    return Ok(done as f64 / (at - self.begun).as_secs_f64());
                }
                thread::sleep(PAUSE);
            }
            return Err(format!("the flood has not reached its limit in {EXHAUSTION_TIMEOUT:?}"));
        }
        let count = || {
            let tally = self.tally();
            if flood == Flood::Lists {
                tally.bytes as f64 / f64::from(1 << 20)
            } else {
                tally.done as f64
            }
        };
        thread::sleep(LEAD_IN);
        let before = count();
        let begun = Instant::now();
        thread::sleep(length);
        Ok((count() - before) / begun.elapsed().as_secs_f64())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
