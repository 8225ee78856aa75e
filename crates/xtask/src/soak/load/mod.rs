//! The load of a soak: writers that each own some keys, events with leases, compactions, reads of
//! old revisions, lists, watches, snapshot streams and hashes. Each task waits for a response
//! before it sends its next request, so the number of tasks limits the requests in flight. The
//! first wrong or missing response ends the soak.
//!
//! `kelson bench` cannot stand in for it: that does not remember which value each key must have.

mod beside;
mod writers;

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tokio::task::JoinSet;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout};
use tonic::transport::Channel;

use beside::{compact, hash, list, read_old, stream_snapshots, watch, write_events};
pub(crate) use writers::fill;
use writers::{Writer, deal, gather};

/// An event on the time axis: its second and its kind.
pub(crate) type Mark = (f64, &'static str);

/// Number of writers. Each has one request in flight.
pub(crate) const WRITERS: usize = 48;
/// Number of connections, which the tasks share.
const CHANNELS: usize = 4;
/// Longest wait for a response.
const PATIENCE: Duration = Duration::from_secs(30);
const WATCHERS: usize = 4;

/// A load besides the writers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Events,
    Compactions,
    OldReads,
    Lists,
    Snapshots,
    Hashes,
    /// The watcher with this number.
    Watch(usize),
}

/// All loads besides the writers, with their names. Two watchers share a name.
pub(crate) const KINDS: [(&str, Kind); 10] = [
    ("events", Kind::Events),
    ("compactions", Kind::Compactions),
    ("old-reads", Kind::OldReads),
    ("lists", Kind::Lists),
    ("snapshots", Kind::Snapshots),
    ("hashes", Kind::Hashes),
    ("watch-restless", Kind::Watch(0)),
    ("watches", Kind::Watch(1)),
    ("watches", Kind::Watch(2)),
    ("watch-slow", Kind::Watch(WATCHERS - 1)),
];

/// The last acknowledged state of a key.
#[derive(Clone, Copy)]
pub(crate) struct Known {
    pub(crate) number: u32,
    /// Number of writes so far.
    pub(crate) version: u32,
    /// Revision of the last put; 0 if the key does not exist.
    pub(crate) mod_revision: i64,
}

/// State that all tasks share.
pub(crate) struct Load {
    channels: Vec<Channel>,
    /// Latencies of the writes since the last sample. Unit: microseconds.
    latencies: Mutex<Vec<u32>>,
    /// The latest revision in any response, and the revision of the latest compaction.
    revision: AtomicI64,
    compacted: AtomicI64,
    begun: Mutex<Instant>,
    marks: Mutex<Vec<Mark>>,
    done: Done,
    /// Durations of the physical compactions. Unit: seconds.
    physical: Mutex<Vec<f64>>,
}

/// Number of successful requests by kind.
#[derive(Default)]
struct Done {
    writes: AtomicU64,
    old_reads: AtomicU64,
    lists: AtomicU64,
    events: AtomicU64,
    snapshots: AtomicU64,
    snapshot_bytes: AtomicU64,
    hashes: AtomicU64,
    compactions: AtomicU64,
    resumed: AtomicU64,
}

impl Load {
    /// Creates connections to the server on this port, which open on first use. Must be called
    /// within a Tokio runtime.
    pub(crate) fn new(port: u16) -> Result<Self, String> {
        let url = format!("http://127.0.0.1:{port}");
        let endpoint = Channel::from_shared(url.clone()).map_err(|e| format!("{url}: {e}"))?;
        let endpoint = endpoint.tcp_nodelay(true);
        Ok(Self {
            channels: (0..CHANNELS).map(|_| endpoint.connect_lazy()).collect(),
            latencies: Mutex::default(),
            revision: AtomicI64::new(1),
            compacted: AtomicI64::new(0),
            begun: Mutex::new(Instant::now()),
            marks: Mutex::default(),
            done: Done::default(),
            physical: Mutex::default(),
        })
    }

    fn channel(&self, task: usize) -> Channel {
        self.channels[task % CHANNELS].clone()
    }

    pub(crate) fn kv(&self, task: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(task)).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel(0)).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn take_latencies(&self) -> Vec<u32> {
        std::mem::take(&mut *held(&self.latencies))
    }

    /// Times of compactions and snapshots, for the plot.
    pub(crate) fn marks(&self) -> Vec<Mark> {
        held(&self.marks).clone()
    }

    /// The counts as text.
    pub(crate) fn summary(&self) -> Vec<String> {
        let Done { writes, old_reads, lists, events, .. } = &self.done;
        let Done { snapshots, snapshot_bytes, hashes, compactions, resumed, .. } = &self.done;
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let physical = held(&self.physical);
        let longest = physical.iter().copied().fold(0.0, f64::max);
        vec![
            format!("{} writes, {} old reads, {} lists", of(writes), of(old_reads), of(lists)),
            format!("{} watch events, {} watches begun anew", of(events), of(resumed)),
            format!(
                "{} snapshots of {} MiB altogether, {} hashes",
                of(snapshots),
                of(snapshot_bytes) >> 20,
                of(hashes)
            ),
            format!(
                "{} compactions, {} of them waited for, the longest {longest:.1} s",
                of(compactions),
                physical.len()
            ),
        ]
    }

    fn mark(&self, kind: &'static str) {
        let second = held(&self.begun).elapsed().as_secs_f64();
        held(&self.marks).push((second, kind));
    }

    fn note_revision(&self, header: Option<&pb::ResponseHeader>) -> i64 {
        let revision = header.map_or(0, |header| header.revision);
        self.revision.fetch_max(revision, Ordering::Relaxed);
        revision
    }

    fn now(&self) -> i64 {
        self.revision.load(Ordering::Relaxed)
    }
}

/// Locks a mutex and ignores poisoning, because a panic of another task ends the soak anyway.
fn held<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

fn count(counter: &AtomicU64, by: usize) {
    counter.fetch_add(by as u64, Ordering::Relaxed);
}

/// Waits for a response, but not longer than `patience`.
async fn answer<T>(
    what: &str,
    patience: Duration,
    call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
) -> Result<T, String> {
    match timeout(patience, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(format!("{what}: {status}")),
        Err(_) => Err(format!("{what}: no answer within {} s", patience.as_secs())),
    }
}

/// Runs all loads for a time. Returns the acknowledged state of the keys, and what `observer` has
/// seen meanwhile.
pub(crate) async fn drive<T: Send + 'static>(
    load: &Arc<Load>,
    ledger: Vec<Known>,
    kinds: &[Kind],
    (rate, length): (usize, Duration),
    observer: impl Future<Output = Result<T, String>> + Send + 'static,
) -> Result<(Vec<Known>, T), String> {
    let keys = ledger.len();
    *held(&load.begun) = Instant::now();
    let end = Instant::now() + length;
    let every = Duration::from_secs_f64(WRITERS as f64 / rate as f64);
    let mut writers = JoinSet::new();
    for (number, keys) in deal(ledger).into_iter().enumerate() {
        writers.spawn(Writer::new(load, number, keys).run(every, end));
    }
    let mut others = JoinSet::new();
    for kind in kinds {
        let load = load.clone();
        match *kind {
            Kind::Events => others.spawn(write_events(load, end)),
            Kind::Compactions => others.spawn(compact(load, end)),
            Kind::OldReads => others.spawn(read_old(load, keys, end)),
            Kind::Lists => others.spawn(list(load, keys, end)),
            Kind::Snapshots => others.spawn(stream_snapshots(load, end)),
            Kind::Hashes => others.spawn(hash(load, end)),
            Kind::Watch(number) => others.spawn(watch(load, number, keys, end)),
        };
    }
    let samples = tokio::spawn(observer);
    let others = async {
        while let Some(ended) = others.join_next().await {
            ended.map_err(|error| format!("a task: {error}"))??;
        }
        Ok(())
    };
    let (ledger, ()) = tokio::try_join!(gather(writers), others)?;
    let samples = samples.await.map_err(|error| format!("the sampler: {error}"))??;
    Ok((ledger, samples))
}

pub(crate) fn every(period: Duration) -> Interval {
    let mut pace = interval(period);
    pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
    pace
}
