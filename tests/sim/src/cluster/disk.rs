//! The disk of one simulated member. Its log is on an in-memory disk that knows which data is
//! synced. The log's threads write at once, but each completion is delivered at a simulated time
//! drawn from the seed; a crash before that may undo the operation. The state is in real files, and
//! a crash leaves them as of the last finished checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_raft::{CompletionHook, Simulated};
use kelson_random::Rng;
use kelson_storage::log::{Crash, Disk, DiskCall, DoneCallback, Log, LogError, LogFile, SimDisk};
use parking_lot::{Condvar, Mutex};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Flaws of the disk, to test that the simulation finds them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Lies {
    /// Syncs do nothing but report success.
    pub(super) no_sync: bool,
    /// An operation is acknowledged before it is on disk.
    pub(super) early: bool,
}

/// The disk that holds the log. All clones share the same disk.
#[derive(Clone)]
pub(super) struct LogDisk {
    inner: Arc<Inner>,
}

struct Inner {
    disk: SimDisk,
    lies: Lies,
    operations: Mutex<Operations>,
    /// Notified when an operation is on disk.
    finished: Condvar,
}

#[derive(Default)]
struct Operations {
    asked: u64,
    /// The newest operation whose completion was delivered.
    landed: u64,
    /// Results whose completion has not been delivered yet.
    results: BTreeMap<u64, Result<(), LogError>>,
    on_disk: u64,
    /// For each operation: the number of operations that were on disk when it was requested, and
    /// the index up to which the log was durable then.
    durable: Vec<(u64, u64)>,
    /// Longest duration of an operation. Unit: milliseconds.
    slowness: u64,
    /// Whether each operation takes that long.
    is_steady: bool,
    /// Number of disk calls before the first operation. The member waited for them when it started,
    /// so they are never undone.
    opening: usize,
}

struct Flight {
    number: u64,
    lands: Instant,
    done: DoneCallback,
}

impl LogDisk {
    pub(super) fn new(disk: SimDisk, lies: Lies) -> Self {
        let operations = Mutex::new(Operations { slowness: NORMAL, ..Operations::default() });
        let inner = Inner { disk, lies, operations, finished: Condvar::new() };
        Self { inner: Arc::new(inner) }
    }

    /// Sets the longest duration of an operation, or the normal one for `None`. Unit: milliseconds.
    pub(super) fn set_slowness(&self, slowness: Option<u64>) {
        self.inner.operations.lock().slowness = slowness.unwrap_or(NORMAL);
    }

    /// Lets each operation take this time. Unit: milliseconds.
    pub(super) fn set_duration(&self, duration: u64) {
        let mut operations = self.inner.operations.lock();
        operations.slowness = duration;
        operations.is_steady = true;
    }

    /// Whether the completion of every operation was delivered.
    pub(super) fn is_idle(&self) -> bool {
        let operations = self.inner.operations.lock();
        operations.landed == operations.asked
    }

    /// The simulated machine for one life of a member, from a start to the next stop. Must be
    /// called on the member's runtime.
    pub(super) fn for_a_life(&self, mut rng: Rng) -> Simulated {
        let (flights, landing_flights) = mpsc::unbounded_channel();
        tokio::spawn(land(self.clone(), landing_flights));
        let this = self.clone();
        let groups = Mutex::new(Groups::new());
        let rng = Mutex::new(move |bound: u64| rng.below(bound));
        let completion_hook: CompletionHook = Arc::new(move |log: &Log, done: DoneCallback| {
            let (number, slowness, is_steady) = this.ask(log);
            let drawn = (rng.lock())(slowness * 1_000 + 1);
            let takes = if is_steady { slowness * 1_000 } else { drawn };
            let lands = groups.lock().lands(Instant::now(), Duration::from_micros(takes));
            // Fails only if the receiver is gone. Then the member has stopped, and no task waits
            // for the result.
            let _ = flights.send(Flight { number, lands, done });
            let this = this.clone();
            Box::new(move |result| this.reach(number, result))
        });
        Simulated { disk: Arc::new(self.clone()), completion_hook }
    }

    /// Registers a new operation. First waits until the previous one is on disk, so that each
    /// operation is written separately, however the threads are scheduled.
    fn ask(&self, log: &Log) -> (u64, u64, bool) {
        let mut operations = self.inner.operations.lock();
        while operations.on_disk < operations.asked {
            self.inner.finished.wait(&mut operations);
        }
        if operations.asked == 0 {
            operations.opening = self.inner.disk.calls().len();
        }
        let known = (operations.on_disk, log.durable().index());
        operations.durable.push(known);
        operations.asked += 1;
        let asked = (operations.asked, operations.slowness, operations.is_steady);
        drop(operations);
        log.wait_until_idle();
        asked
    }

    /// Records that an operation is on disk.
    fn reach(&self, number: u64, result: Result<(), LogError>) {
        self.inner.disk.note(number);
        let mut operations = self.inner.operations.lock();
        operations.results.insert(number, result);
        operations.on_disk = number;
        self.inner.finished.notify_all();
    }

    fn result(&self, number: u64) -> Result<(), LogError> {
        let mut operations = self.inner.operations.lock();
        loop {
            if let Some(result) = operations.results.remove(&number) {
                operations.landed = number;
                return result;
            }
            self.inner.finished.wait(&mut operations);
        }
    }

    /// The disk that a crash leaves at this moment. It contains all operations whose completion was
    /// delivered, and a random number of the later ones. It also contains everything that the
    /// state's checkpoint at the index `durable` had waited for, because the state on disk is never
    /// ahead of the log on disk.
    pub(super) fn cut(&self, durable: u64, is_power: bool, rng: &mut Rng) -> SimDisk {
        let mut operations = self.inner.operations.lock();
        while operations.on_disk < operations.asked {
            self.inner.finished.wait(&mut operations);
        }
        let waited_for = operations.durable.iter().rev().find(|(_, index)| *index < durable);
        let waited_for = waited_for.map_or(0, |(number, _)| number + 1).min(operations.asked);
        let promised = if self.inner.lies.early { 0 } else { operations.landed };
        let least = promised.max(waited_for);
        let kept = least + rng.below(operations.asked - least + 1);
        let calls = self.inner.disk.calls();
        let place = |number: u64| {
            let note = calls.iter().position(|call| *call == DiskCall::Note(number));
            note.map_or(operations.opening, |at| at + 1)
        };
        // The crash happens at a random call of the next operation.
        let from = place(kept);
        let to = if kept < operations.asked { place(kept + 1) } else { 0 };
        let (from, to) =
            if kept == operations.asked { (calls.len(), calls.len()) } else { (from, to) };
        let at = from + rng.below((to.saturating_sub(from)) as u64 + 1) as usize;
        let crash = match (is_power, rng.below(2)) {
            (false, _) => Crash::Kept,
            (true, 0) => Crash::Lost,
            (true, _) => Crash::Torn(rng.draw()),
        };
        self.inner.disk.cut(at, crash)
    }
}

/// Models group commit: all operations that arrive during a sync share the next one.
struct Groups {
    /// The end of the current sync.
    busy_until: Instant,
    /// The end of the sync after it, if an operation waits for that.
    next: Option<Instant>,
}

impl Groups {
    fn new() -> Self {
        Self { busy_until: Instant::now(), next: None }
    }

    fn lands(&mut self, now: Instant, takes: Duration) -> Instant {
        if now >= self.busy_until {
            self.busy_until = self.next.take().unwrap_or(self.busy_until);
        }
        if now >= self.busy_until {
            self.busy_until = now + takes;
            return self.busy_until;
        }
        *self.next.get_or_insert(self.busy_until + takes)
    }
}

/// Longest duration of an operation on a normal disk. Unit: milliseconds.
const NORMAL: u64 = 3;

/// Delivers completions at their time, in order.
async fn land(disk: LogDisk, mut flights: mpsc::UnboundedReceiver<Flight>) {
    while let Some(Flight { number, lands, done }) = flights.recv().await {
        if !disk.inner.lies.early {
            tokio::time::sleep_until(lands).await;
        }
        done(disk.result(number));
    }
}

impl Disk for LogDisk {
    fn create_dir(&self, dir: &std::path::Path) -> std::io::Result<()> {
        self.inner.disk.create_dir(dir)
    }
    fn list(&self, dir: &std::path::Path) -> std::io::Result<Vec<String>> {
        self.inner.disk.list(dir)
    }
    fn create(&self, path: &std::path::Path) -> std::io::Result<Arc<dyn LogFile>> {
        Ok(self.file(self.inner.disk.create(path)?))
    }
    fn open(&self, path: &std::path::Path) -> std::io::Result<Arc<dyn LogFile>> {
        Ok(self.file(self.inner.disk.open(path)?))
    }
    fn rename(&self, from: &std::path::Path, to: &std::path::Path) -> std::io::Result<()> {
        self.inner.disk.rename(from, to)
    }
    fn remove(&self, path: &std::path::Path) -> std::io::Result<()> {
        self.inner.disk.remove(path)
    }
    fn sync_dir(&self, dir: &std::path::Path) -> std::io::Result<()> {
        self.inner.disk.sync_dir(dir)
    }
}

impl LogDisk {
    fn file(&self, file: Arc<dyn LogFile>) -> Arc<dyn LogFile> {
        if self.inner.lies.no_sync { Arc::new(Unsynced(file)) } else { file }
    }
}

/// A file whose syncs do nothing.
struct Unsynced(Arc<dyn LogFile>);

impl LogFile for Unsynced {
    fn size(&self) -> std::io::Result<u64> {
        self.0.size()
    }
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> std::io::Result<usize> {
        self.0.read_at(buffer, offset)
    }
    fn write_at(&self, bytes: &[u8], offset: u64) -> std::io::Result<usize> {
        self.0.write_at(bytes, offset)
    }
    fn sync_data(&self) -> std::io::Result<()> {
        Ok(())
    }
}
