//! Scans all rows on several threads, and delivers them in order. Most of the time of a scan goes
//! into decompressing sled's leaves and verifying values, which needs no order.
//!
//! Each thread claims the next span of revisions, and sends the rows of that span in steps through
//! a short queue. The calling thread empties the queues in the order of the spans. The number of
//! rows per revision is not known in advance, so the width of a span follows from the last
//! completed span. A span that turns out too wide costs only parallelism, and no memory.

use std::ops::Range;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use parking_lot::Mutex;

use crate::backend::engine::Values;
use crate::backend::measured::MeasuredRow;
use crate::backend::persist::{Persister, READ_HANDLES};
use crate::base::types::{Fatal, RevisionKey};

/// The intended number of steps in a span, which is also the capacity of the span's queue.
const SPAN_STEPS: usize = 4;

type Step = Result<Vec<MeasuredRow>, Fatal>;

struct ParallelScan<'a> {
    persister: &'a Persister,
    values: Values,
    /// The rows that no thread has claimed yet.
    unclaimed: Mutex<Range<RevisionKey>>,
    /// The number of revisions in the next span.
    width: AtomicI64,
}

/// Calls `each` for all rows up to `revision`, in order, and ends at its first error. Blocking.
pub(super) fn scan<E: From<Fatal>>(
    persister: &Persister,
    revision: i64,
    values: Values,
    mut each: impl FnMut(Vec<MeasuredRow>) -> Result<(), E>,
) -> Result<(), E> {
    let end = RevisionKey { main: revision + 1, sub: 0 };
    // The calling thread reads the first step itself, so a small store needs no threads.
    let first = persister.measure(RevisionKey::default()..end, values)?;
    let Some(next) = after(&first) else { return Ok(()) };
    let width = AtomicI64::new((next.main - first[0].key.main).max(1));
    each(first)?;
    let Some(next) = persister.first_row(next..end)? else { return Ok(()) };
    let scan = &ParallelScan { persister, values, unclaimed: Mutex::new(next..end), width };
    // One handle stays free for the reads of clients.
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(READ_HANDLES - 1);
    std::thread::scope(|scope| {
        let (queues, spans) = sync_channel(threads);
        for queues in std::iter::repeat_n(queues, threads) {
            let thread = std::thread::Builder::new().name("state-scan".into());
            let _may_exceed_task_limit =
                thread.spawn_scoped(scope, move || while scan.next_span(&queues).is_some() {});
        }
        spans.into_iter().flatten().try_for_each(|step| each(step?))
    })?;
    // Rows are left only if the system has refused every thread.
    let mut rest = scan.unclaimed.lock().clone();
    loop {
        let rows = persister.measure(rest.clone(), values)?;
        let Some(next) = after(&rows) else { return Ok(()) };
        rest.start = next;
        each(rows)?;
    }
}

impl ParallelScan<'_> {
    /// Claims and reads one span. Returns `None` if no rows are left, after an error, or if the
    /// caller no longer receives.
    fn next_span(&self, queues: &SyncSender<Receiver<Step>>) -> Option<()> {
        let (steps, queue) = sync_channel(SPAN_STEPS);
        let report = |error| drop(steps.send(Err(error)));
        let mut span = {
            let mut unclaimed = self.unclaimed.lock();
            queues.send(queue).ok()?;
            // Starting at a row skips the gaps that compactions and raised revisions leave.
            let start = self.persister.first_row(unclaimed.clone()).map_err(report).ok()??;
            let main = start.main.saturating_add(self.width.load(Ordering::Relaxed));
            unclaimed.start = RevisionKey { main, sub: 0 }.min(unclaimed.end);
            start..unclaimed.start
        };
        let width = span.end.main - span.start.main;
        let mut count = 0;
        loop {
            let rows = self.persister.measure(span.clone(), self.values).map_err(report).ok()?;
            let Some(next) = after(&rows) else { break };
            span.start = next;
            count += 1;
            steps.send(Ok(rows)).ok()?;
        }
        let width = width.saturating_mul(SPAN_STEPS as i64) / count.max(1);
        self.width.store(width.max(1), Ordering::Relaxed);
        Some(())
    }
}

/// The revision key that follows the last of these rows.
fn after(rows: &[MeasuredRow]) -> Option<RevisionKey> {
    rows.last().map(|last| RevisionKey { sub: last.key.sub + 1, ..last.key })
}
