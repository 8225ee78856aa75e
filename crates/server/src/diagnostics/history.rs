//! Measures the member once a second, and keeps the last five minutes.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kelson_report::model::Sample;
use kelson_storage::Usage;
use parking_lot::Mutex;

use super::load::ms;
use crate::app::App;
use crate::clients::TICK;
use crate::clients::latency::p99_ms_between;
use kelson_config::groups::Groups;

const SAMPLES: usize = 300;
/// The number of one-second ticks between two snapshots of the space usage by key prefix.
const USAGE_EVERY: u64 = 5;

/// The recent measurements of this member, the newest first.
#[derive(Default)]
pub(super) struct History {
    pub(super) samples: Mutex<VecDeque<Sample>>,
    /// The two most recent snapshots of the space usage by key prefix.
    pub(super) usages: Mutex<VecDeque<(Arc<Usage>, Instant)>>,
    /// The number of range reads by the status page since the previous sample. They are subtracted
    /// from the reads of clients.
    pub(super) own_reads: AtomicU64,
}

impl History {
    /// Takes a sample at each tick, until the future is dropped.
    pub(super) async fn run(&self, app: &App) {
        let log = app.node.log();
        let read =
            || (app.reader.stats(), log.stats(), app.metrics.network_client_grpc_sent_bytes.get());
        let groups = Groups::own();
        let mut ticker = app.node.ticker(TICK);
        let mut stuck_ms = 0.0;
        let mut stops = groups.processor_stops();
        for tick in 0..=u64::MAX {
            if tick % USAGE_EVERY == 0 {
                let usage = (Arc::new(app.reader.usage()), Instant::now());
                let mut usages = self.usages.lock();
                usages.push_front(usage);
                usages.truncate(2);
            }
            let (old_store, old_log, old_sent) = read();
            let appended = log.last_id().index;
            let old_calls = *app.activity.window.totals.lock();
            let old_syncs = log.fsync_times();
            ticker.tick().await;
            let [reads, writes] = app.activity.window.take_latencies();
            let new_calls = *app.activity.window.totals.lock();
            let [read_ms, write_ms] = [0, 1].map(|kind| {
                let old = old_calls[kind];
                let new = new_calls[kind];
                (new.calls > old.calls)
                    .then(|| ms(new.time - old.time) / (new.calls - old.calls) as f64)
            });
            let (store, new_log, sent) = read();
            let syncs = new_log.fsyncs - old_log.fsyncs;
            let is_stuck = syncs == 0 && log.durable().index() < appended;
            stuck_ms = if is_stuck { stuck_ms + TICK.as_secs_f64() * 1e3 } else { 0.0 };
            let mean_ms = (new_log.fsync_seconds - old_log.fsync_seconds) * 1e3 / syncs as f64;
            let old_stops = std::mem::replace(&mut stops, groups.processor_stops());
            let sample = Sample {
                committed: app.node.status().committed_index,
                writes: store.events - old_store.events,
                reads: (store.ranges - old_store.ranges)
                    .saturating_sub(self.own_reads.swap(0, Ordering::Relaxed)),
                sent_bytes: sent - old_sent,
                sync_ms: if syncs > 0 { Some(mean_ms) } else { is_stuck.then_some(stuck_ms) },
                processor_stops: stops.saturating_sub(old_stops),
                read_ms,
                write_ms,
                sync_p99_ms: p99_ms_between(&old_syncs, &log.fsync_times())
                    .or(is_stuck.then_some(stuck_ms)),
                read_p99_ms: reads.p99_ms(),
                write_p99_ms: writes.p99_ms(),
                in_use_bytes: app.reader.sizes().in_use,
                memory_bytes: memory_bytes(),
            };
            let mut samples = self.samples.lock();
            samples.push_front(sample);
            samples.truncate(SAMPLES);
        }
    }
}

pub(super) fn memory_bytes() -> u64 {
    let pages = procfs::process::Process::myself().and_then(|process| process.statm());
    pages.map_or(0, |pages| pages.resident * procfs::page_size())
}
