//! The helper thread that prepares spare segments for the writer and removes purged ones.
//!
//! A spare is a new file filled with zeros, or a renamed purged segment. Either way its blocks are
//! allocated already, so the writer's fdatasync need not wait for the journal of the file system.
//! Purged segments are removed oldest first, so that a crash never leaves a gap.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::disk::{Disk, LogFile, write_all};
use super::segment::{SPARES_MAX, Segment, UNFINISHED_NAME, spare_name};

/// The number of zero bytes written between two syncs while a spare is filled. The step is small,
/// so that the log writer's own fdatasync does not wait long for the disk. Once the log writer is
/// waiting for this spare, the remaining zeros are written with a single sync at the end.
const FILL_STEP_BYTES: usize = 1 << 20;

/// Pause after a failed attempt to create or remove a file. The usual cause is a full disk.
const RETRY: Duration = Duration::from_millis(500);

/// A file that is ready to become the next segment.
pub(super) struct Spare {
    /// The path of the file until it is renamed to become a segment.
    pub(super) path: PathBuf,
    pub(super) file: Arc<dyn LogFile>,
    pub(super) bytes: u64,
}

#[derive(Default)]
struct SparesState {
    /// The spares that are ready for use, usually at most [`SPARES_MAX`]. A new file is filled only
    /// if there is no spare, and further spares come only from purged segments. A log that is
    /// purged as fast as it grows therefore never fills a new file.
    ready: VecDeque<Spare>,
    /// The purged segments that wait to be recycled or removed, oldest first. The queue is bounded
    /// by the number of segments that existed.
    retired: VecDeque<Segment>,
    /// Path of a spare that the writer has taken but not yet renamed.
    taken: Option<PathBuf>,
    /// If an entry needs a longer segment than usual, the length of the spare segment that the
    /// writer is waiting for. Otherwise 0. Unit: bytes.
    long_bytes: u64,
    /// True while the writer waits for a spare because none was ready.
    is_awaited: bool,
    failed: bool,
    stop: bool,
    /// The helper thread is waiting for work.
    is_idle: bool,
}

impl SparesState {
    fn has_work(&self) -> bool {
        !self.retired.is_empty() || self.ready.is_empty() || self.lacks_long_spare()
    }

    fn find(&self, bytes: u64) -> Option<usize> {
        self.ready.iter().position(|spare| spare.bytes >= bytes)
    }

    fn lacks_long_spare(&self) -> bool {
        self.long_bytes > 0 && self.find(self.long_bytes).is_none()
    }

    /// Returns an unused name for another spare, or `None` if there are enough spares.
    fn free_name(&self, dir: &Path) -> Option<PathBuf> {
        if self.ready.len() >= SPARES_MAX && !self.lacks_long_spare() {
            return None;
        }
        // There is one more name than the limit of spares, because a spare that the writer has
        // taken keeps its name until the writer renames it.
        let mut names = (0..=SPARES_MAX).map(|number| dir.join(spare_name(number)));
        names.find(|name| {
            self.taken.as_ref() != Some(name) && !self.ready.iter().any(|spare| spare.path == *name)
        })
    }
}

/// The spare segments, shared by the writer, the helper thread and callers of [`Spares::can_grow`].
pub(super) struct Spares {
    state: Mutex<SparesState>,
    changed: Condvar,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Length of a spare that is prepared in advance.
    usual_bytes: u64,
}

impl Spares {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf, usual_bytes: u64) -> Spares {
        Spares { state: Mutex::default(), changed: Condvar::new(), disk, dir, usual_bytes }
    }

    /// Takes a spare of at least `bytes` bytes. Waits at most `wait` for one.
    pub(super) fn take(&self, bytes: u64, wait: Duration) -> Option<Spare> {
        let mut state = self.state.lock();
        if state.find(bytes).is_none() {
            state.is_awaited = true;
            if bytes > self.usual_bytes {
                state.long_bytes = bytes;
                self.changed.notify_all();
            }
            if !wait.is_zero() {
                self.changed.wait_for(&mut state, wait);
            }
        }
        let at = state.find(bytes)?;
        let spare = state.ready.remove(at)?;
        state.long_bytes = 0;
        state.is_awaited = false;
        state.taken = Some(spare.path.clone());
        drop(state);
        self.changed.notify_all();
        Some(spare)
    }

    /// Records that the writer has renamed the spare it took, so that the spare's old name can be
    /// reused.
    pub(super) fn renamed(&self) {
        self.state.lock().taken = None;
    }

    /// Queues purged segments, oldest first, to be recycled or removed by the helper thread.
    pub(super) fn retire(&self, segments: Vec<Segment>) {
        if !segments.is_empty() {
            self.state.lock().retired.extend(segments);
            self.changed.notify_all();
        }
    }

    /// Returns false if there is no spare and the last attempt to create a spare failed.
    pub(super) fn can_grow(&self) -> bool {
        let state = self.state.lock();
        !state.ready.is_empty() || !state.failed
    }

    /// Blocks until the helper thread has no work left, or its last attempt failed.
    pub(super) fn wait_until_idle(&self) {
        let mut state = self.state.lock();
        while !state.stop && !(state.is_idle && (state.failed || !state.has_work())) {
            self.changed.wait(&mut state);
        }
    }

    pub(super) fn stop(&self) {
        self.state.lock().stop = true;
        self.changed.notify_all();
    }

    /// Body of the helper thread.
    pub(super) fn run(&self) {
        loop {
            let mut state = self.state.lock();
            while !state.stop && (state.failed || !state.has_work()) {
                state.is_idle = true;
                self.changed.notify_all();
                if !state.failed {
                    self.changed.wait(&mut state);
                } else if self.changed.wait_for(&mut state, RETRY).timed_out() {
                    break;
                }
            }
            state.is_idle = false;
            if state.stop {
                return;
            }
            let retired = state.retired.pop_front();
            let name = state.free_name(&self.dir);
            let missing_bytes = if state.lacks_long_spare() {
                Some(state.long_bytes)
            } else if state.ready.is_empty() {
                Some(self.usual_bytes)
            } else {
                None
            };
            drop(state);
            self.step(retired, name, missing_bytes);
        }
    }

    /// Recycles or removes one purged segment, or else creates one spare. `missing_bytes` is the
    /// length of the spare that is needed, if any.
    fn step(&self, retired: Option<Segment>, name: Option<PathBuf>, missing_bytes: Option<u64>) {
        let is_usual = missing_bytes.is_none_or(|bytes| bytes == self.usual_bytes);
        let result = match (&retired, name, missing_bytes) {
            (Some(segment), Some(name), _) if is_usual && segment.bytes == self.usual_bytes => {
                self.recycle(segment, name).map(Some)
            }
            (Some(segment), ..) => self.remove(segment).map(|()| None),
            (None, Some(name), Some(bytes)) => self.make(name, bytes).map(Some),
            (None, ..) => Ok(None),
        };
        if let Ok(Some(spare)) = &result {
            spare.file.drop_cache(0);
        }
        let mut state = self.state.lock();
        match result {
            Ok(made) => {
                if state.failed {
                    tracing::info!("the log can make segments again");
                }
                state.failed = false;
                state.ready.extend(made);
            }
            Err(error) => {
                if !state.failed {
                    tracing::warn!(%error, dir = %self.dir.display(), "prepare a log segment");
                }
                state.failed = true;
                // Put the segment back at the front, because removing a newer segment first could
                // leave a gap in the segment numbers.
                if let Some(segment) = retired {
                    state.retired.push_front(segment);
                }
            }
        }
        self.changed.notify_all();
    }

    fn recycle(&self, segment: &Segment, name: PathBuf) -> io::Result<Spare> {
        match self.disk.rename(&segment.path, &name) {
            // An earlier attempt renamed the file, but its sync of the directory failed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        self.disk.sync_dir(&self.dir)?;
        Ok(Spare { path: name, file: Arc::clone(&segment.file), bytes: segment.bytes })
    }

    fn remove(&self, segment: &Segment) -> io::Result<()> {
        match self.disk.remove(&segment.path) {
            // An earlier attempt removed the file, but its sync of the directory failed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            other => other?,
        }
        self.disk.sync_dir(&self.dir)
    }

    fn make(&self, name: PathBuf, bytes: u64) -> io::Result<Spare> {
        let unfinished = self.dir.join(UNFINISHED_NAME);
        let is_awaited = || self.state.lock().is_awaited;
        let made = fill(self.disk.as_ref(), &unfinished, bytes, is_awaited).and_then(|file| {
            self.disk.rename(&unfinished, &name)?;
            self.disk.sync_dir(&self.dir)?;
            Ok(Spare { path: name, file, bytes })
        });
        if made.is_err() {
            // Remove the partly filled file, so that its blocks do not keep a full disk full.
            let _ = self.disk.remove(&unfinished);
        }
        made
    }

    /// Reuses a spare left by an earlier run, or removes the spare if it has the wrong length or if
    /// there are enough spares already. A crash while the writer begins a segment can leave one
    /// spare too many. If that spare were kept, all names would be in use, and a longer spare for a
    /// large entry could not be created.
    pub(super) fn adopt(&self, path: PathBuf) -> io::Result<()> {
        let file = self.disk.open(&path)?;
        let bytes = file.size()?;
        let is_needed = self.state.lock().ready.len() < SPARES_MAX;
        if is_needed && bytes == self.usual_bytes {
            file.drop_cache(0);
            self.state.lock().ready.push_back(Spare { path, file, bytes });
            return Ok(());
        }
        drop(file);
        self.disk.remove(&path)
    }
}

/// Creates a file of this length and fills it with zeros, so that all its blocks are allocated and
/// durable.
pub(super) fn fill(
    disk: &dyn Disk,
    path: &Path,
    bytes: u64,
    is_awaited: impl Fn() -> bool,
) -> io::Result<Arc<dyn LogFile>> {
    let file = disk.create(path)?;
    let zeros = vec![0; FILL_STEP_BYTES.min(bytes as usize)];
    let mut offset = 0;
    while offset < bytes {
        let step = (bytes - offset).min(zeros.len() as u64);
        write_all(file.as_ref(), &zeros[..step as usize], offset)?;
        offset += step;
        if offset == bytes || !is_awaited() {
            file.sync_data()?;
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::super::sim::{DiskCall, SimDisk};
    use super::*;

    #[test]
    fn a_spare_for_which_the_writer_waits_takes_one_sync() {
        const STEPS: usize = 8;
        let bytes = (STEPS * FILL_STEP_BYTES) as u64;
        let disk = SimDisk::new();
        let spares = Spares::new(Arc::new(disk.clone()), "wal".into(), bytes);
        let syncs = || disk.calls().iter().filter(|it| matches!(it, DiskCall::SyncData(_))).count();
        assert!(spares.take(bytes, Duration::ZERO).is_none());
        spares.step(None, Some("wal/first".into()), Some(bytes));
        assert_eq!(syncs(), 1);
        assert!(spares.take(bytes, Duration::ZERO).is_some());
        spares.step(None, Some("wal/second".into()), Some(bytes));
        assert_eq!(syncs(), 1 + STEPS, "nobody waits for this one");
    }
}
