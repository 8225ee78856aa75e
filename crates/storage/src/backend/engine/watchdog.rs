//! Ends the process when a database call does not return.
//!
//! After some failures, the next flush of the database blocks forever, and so may a read of a
//! damaged tree. The member would seem alive and stay in the cluster, but never purge its log
//! again. Time in which the whole process was paused does not count.

use std::ops::Range;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    Backend, CompressedRows, EngineError, Located, Moved, Pair, Pairs, SharedFiles, Stored, Values,
};
use crate::base::timeout::StepTimer;

/// The time limit for one database call. The largest call writes and syncs 32 MiB, so a disk that
/// needs longer than this is effectively broken.
pub(crate) const CALL_MAX: Duration = Duration::from_secs(60);

/// The number of checks that the watchdog makes within the time limit of a call. A call's measured
/// duration is off by at most one check interval.
const CHECKS: u32 = 64;

/// The name of the call that a handle is executing, and the duration measured so far. `None` while
/// the handle is idle.
type CurrentCall = Mutex<Option<(&'static str, Duration)>>;

/// Monitors the calls of all handles that it has wrapped, until the watchdog is dropped.
#[derive(Clone)]
pub(crate) struct Watchdog {
    calls: Arc<Mutex<Vec<Weak<CurrentCall>>>>,
    /// A channel on which nothing is ever sent. Dropping the last sender stops the watchdog thread.
    _stop: SyncSender<()>,
}

impl Watchdog {
    /// Starts the watchdog thread. If a database call takes longer than `limit`, the thread calls
    /// `on_timeout` with the name of the call. If `on_timeout` returns, the timers of all running
    /// calls restart from zero.
    pub(crate) fn start(
        limit: Duration,
        on_timeout: impl Fn(&'static str) + Send + 'static,
    ) -> Result<Self, std::io::Error> {
        let calls = Arc::new(Mutex::new(Vec::<Weak<CurrentCall>>::new()));
        let (stop, stopped) = sync_channel(0);
        let checked_calls = calls.clone();
        let run = move || {
            let interval = limit / CHECKS;
            let mut timer = StepTimer::new(interval, Instant::now());
            while stopped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let elapsed = timer.step(Instant::now());
                if let Some(doing) = find_overdue(&checked_calls, elapsed, limit) {
                    on_timeout(doing);
                    let calls =
                        Vec::from_iter(checked_calls.lock().iter().filter_map(Weak::upgrade));
                    calls.iter().for_each(|call| {
                        call.lock().iter_mut().for_each(|call| call.1 = Duration::ZERO)
                    });
                }
            }
        };
        std::thread::Builder::new().name("state-watchdog".into()).spawn(run)?;
        Ok(Self { calls, _stop: stop })
    }

    /// Starts a watchdog that aborts the process when a call exceeds [`CALL_MAX`], unless the delay
    /// is explained by a stall of the disk that holds `dir`.
    pub(crate) fn of_disk(dir: &std::path::Path) -> Result<Self, std::io::Error> {
        let dir = dir.to_owned();
        Self::start(CALL_MAX, move |doing| {
            if !wait_out_disk_stall(&dir) {
                let path = dir.display();
                tracing::error!(%path, doing, "a call of the database does not return; the process ends");
                std::process::abort();
            }
        })
    }

    /// Wraps a handle, so that the watchdog monitors the handle's calls.
    pub(crate) fn wrap(&self, inner: Box<dyn Backend>) -> Box<dyn Backend> {
        wrap(&self.calls, inner)
    }

    /// Runs and monitors a call that does not go through a handle, such as opening a database.
    pub(crate) fn watch<T>(&self, doing: &'static str, call: impl FnOnce() -> T) -> T {
        let current = Arc::new(CurrentCall::new(Some((doing, Duration::ZERO))));
        self.calls.lock().push(Arc::downgrade(&current));
        call()
    }
}

/// Probes the disk with a small synced write, and blocks until that write completes. Returns true
/// if the probe was slow, which means that the disk had stalled and that restarting the process
/// would not help.
pub(crate) fn wait_out_disk_stall(dir: &std::path::Path) -> bool {
    let start = Instant::now();
    let synced = std::fs::File::open(dir).and_then(|dir| {
        dir.set_modified(std::time::SystemTime::now())?;
        dir.sync_all()
    });
    synced.is_ok() && start.elapsed() > Duration::from_millis(200)
}

/// Adds `elapsed` to the duration of all running calls. Returns the name of a call that has
/// exceeded `limit`, if there is any.
fn find_overdue(
    calls: &Mutex<Vec<Weak<CurrentCall>>>,
    elapsed: Duration,
    limit: Duration,
) -> Option<&'static str> {
    calls.lock().retain(|current| current.strong_count() > 0);
    let calls: Vec<_> = calls.lock().iter().filter_map(Weak::upgrade).collect();
    calls.iter().find_map(|current| {
        let mut call = current.lock();
        let (doing, duration) = call.as_mut()?;
        *duration += elapsed;
        (*duration > limit).then_some(*doing)
    })
}

fn wrap(calls: &Arc<Mutex<Vec<Weak<CurrentCall>>>>, inner: Box<dyn Backend>) -> Box<dyn Backend> {
    let current = Arc::new(CurrentCall::default());
    calls.lock().push(Arc::downgrade(&current));
    Box::new(Watched { inner, current, calls: calls.clone() })
}

/// A wrapper around a database handle that records the running call for the watchdog.
struct Watched {
    inner: Box<dyn Backend>,
    current: Arc<CurrentCall>,
    /// The watchdog's list of running calls, in which the handles created by `reader` register
    /// themselves.
    calls: Arc<Mutex<Vec<Weak<CurrentCall>>>>,
}

impl Watched {
    fn record_call<T>(
        &mut self,
        doing: &'static str,
        call: impl FnOnce(&mut dyn Backend) -> T,
    ) -> T {
        *self.current.lock() = Some((doing, Duration::ZERO));
        let result = call(self.inner.as_mut());
        *self.current.lock() = None;
        result
    }
}

impl Backend for Watched {
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError> {
        self.record_call("write", |inner| inner.write(puts))
    }

    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.record_call("remove", |inner| inner.remove(key))
    }

    fn flush(&mut self) -> Result<u64, EngineError> {
        self.record_call("flush", |inner| inner.flush())
    }

    fn commit_time(&self) -> Option<Duration> {
        self.inner.commit_time()
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.record_call("get", |inner| inner.get(key))
    }

    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<Pairs, EngineError> {
        self.record_call("scan", |inner| inner.scan(range, limit, limit_bytes, values))
    }

    fn scan_compressed(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        values: Values,
    ) -> Result<(Pairs, CompressedRows), EngineError> {
        self.record_call("scan", |inner| inner.scan_compressed(range, limit, limit_bytes, values))
    }

    fn locate(&mut self, range: Range<Vec<u8>>, limit: usize) -> Result<Located, EngineError> {
        self.record_call("scan", |inner| inner.locate(range, limit))
    }

    fn shared_files(&self) -> SharedFiles {
        self.inner.shared_files()
    }

    fn inherit_files(&mut self, files: SharedFiles) {
        self.inner.inherit_files(files);
    }

    fn write_compressed(&mut self, rows: CompressedRows) -> Result<(), EngineError> {
        self.record_call("write", |inner| inner.write_compressed(rows))
    }

    fn scan_all(
        &mut self,
        values: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        let current = self.current.clone();
        self.record_call("scan", |inner| {
            inner.scan_all(values, &mut |key, value| {
                let should_continue = each(key, value);
                // Restart the timer after each pair, because a full scan may visit any number of
                // pairs.
                *current.lock() = Some(("scan", Duration::ZERO));
                should_continue
            })
        })
    }

    fn get_with(&mut self, key: &[u8], values: Values) -> Result<Option<Bytes>, EngineError> {
        self.record_call("get", |inner| inner.get_with(key, values))
    }

    fn unused_bytes(&self) -> u64 {
        self.inner.unused_bytes()
    }

    fn collect(&mut self, is_full: bool) -> Result<Option<Moved>, EngineError> {
        self.record_call("step that frees space", |inner| inner.collect(is_full))
    }

    fn reader(&self) -> Box<dyn Backend> {
        wrap(&self.calls, self.inner.reader())
    }

    fn close(self: Box<Self>) {
        let Self { inner, current, .. } = *self;
        *current.lock() = Some(("close", Duration::ZERO));
        inner.close();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, channel};

    use super::*;
    use crate::backend::engine::faulty::FaultyBackend;

    const LIMIT: Duration = Duration::from_millis(500);
    const TIMEOUT: Duration = Duration::from_secs(30);

    fn start() -> (Watchdog, Receiver<&'static str>) {
        let (sender, overdue) = channel();
        let on_timeout = move |doing| {
            let _ = sender.send(doing);
        };
        (Watchdog::start(LIMIT, on_timeout).expect("a thread starts"), overdue)
    }

    #[test]
    fn a_call_that_does_not_end_is_reported() {
        let (watchdog, overdue) = start();
        let handle = watchdog.wrap(Box::new(FaultyBackend::default()));
        drop(handle.reader());
        let call = watchdog.calls.lock().iter().find_map(Weak::upgrade).expect("the handle lives");
        *call.lock() = Some(("flush", Duration::ZERO));
        assert_eq!(overdue.recv_timeout(TIMEOUT), Ok("flush"));
    }

    #[test]
    fn a_call_without_a_handle_is_reported_too() {
        let (watchdog, overdue) = start();
        assert_eq!(watchdog.watch("open", || overdue.recv_timeout(TIMEOUT)), Ok("open"));
    }

    #[test]
    fn a_scan_without_progress_is_reported() {
        let (watchdog, overdue) = start();
        let mut handle = watchdog.wrap(Box::new(FaultyBackend::default()));
        handle.write(vec![(b"a".to_vec(), b"1".to_vec())]).expect("writes");
        let mut doing = None;
        let scanned = handle.scan_all(Values::Read, &mut |_, _| {
            doing = overdue.recv_timeout(TIMEOUT).ok();
            true
        });
        scanned.expect("reads");
        assert_eq!(doing, Some("scan"));
    }

    #[test]
    fn finished_calls_are_not_reported() {
        let (watchdog, overdue) = start();
        let backend = FaultyBackend::default();
        let mut handle = watchdog.wrap(Box::new(backend.clone()));
        let mut reader = handle.reader();
        handle.write(vec![(b"a".to_vec(), b"1".to_vec())]).expect("writes");
        handle.flush().expect("flushes");
        assert_eq!(reader.get(b"a").expect("reads"), Some(Bytes::from_static(b"1")));
        assert_eq!(reader.scan(vec![]..vec![255], 9, 99, Values::Read).expect("reads").len(), 1);
        assert_eq!(handle.remove(b"a").expect("removes"), Some(Bytes::from_static(b"1")));
        assert_eq!(backend.calls().len(), 3);
        let idle =
            watchdog.calls.lock().iter().filter_map(Weak::upgrade).all(|c| c.lock().is_none());
        assert!(idle, "nothing is under way");
        std::thread::sleep(3 * LIMIT);
        assert!(overdue.try_recv().is_err(), "idle handles may wait as long as they like");
        backend.fail_at(3);
        assert!(handle.flush().is_err(), "errors pass through too");
        reader.close();
        handle.close();
        drop(watchdog);
        assert!(overdue.recv_timeout(TIMEOUT).is_err(), "the thread ends");
    }
}
