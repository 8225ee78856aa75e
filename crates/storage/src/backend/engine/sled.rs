//! The sled implementation of [`Backend`]. It turns sled's panics into errors, and makes sure that
//! sled writes to disk only on an explicit flush.
//!
//! This release of sled has four properties that need care:
//! - With `flush_every_ms(None)`, every dropped handle *and every dropped iterator* flushes. A scan
//!   on another thread would then race with the flush of a checkpoint, which makes sled panic, and
//!   would write rows without the applied position. So the interval is about a century: sled's
//!   helper thread sleeps until the last handle is closed, and only [`Backend::flush`] flushes.
//! - If no metadata log follows the newest metadata snapshot, opening the database loses all data:
//!   sled writes the snapshot again under the same name, then removes it as the old one. A process
//!   that ends while it opens a database leaves this state behind, and so does a power cut before
//!   the first flush. So an empty log is created before sled opens the files.
//! - The helper thread ends the process if its last flush fails, and any earlier read error makes
//!   it fail. So a handle that returned an error is leaked on purpose instead of closed.
//! - Before it opens a database, sled runs the program `sync` twice, and continues if there is
//!   none. The binaries hide `sync` from sled, because it would also wait for unrelated disks that
//!   may hang. This is safe: sled syncs slabs before the metadata that refers to them, and opening
//!   writes and syncs all metadata again.

use std::error::Error as _;
use std::fs;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use sled::{Config, Db};

use super::{Backend, EngineError, Pair, Pairs, Stored, Values};
use crate::base::preallocation;
use crate::base::timeout::Timeout;

/// Pairs per leaf, fixed when the database is created. sled rewrites whole leaves, so small leaves
/// suit appends in revision order.
const FANOUT: usize = 128;
/// After a scan, one in this many pairs is read again, so that sled's cache registers every leaf
/// that the scan loaded. A dropped iterator discards its last 31 recorded accesses, and sled never
/// evicts a leaf that its cache has not registered. The interval is small, because a compaction may
/// have left few pairs in a leaf.
const REREAD_EVERY: usize = 16;
/// A flush interval of about a century, which in effect turns off sled's periodic flush.
/// Unit: milliseconds.
const NEVER_MS: usize = 100 * 365 * 24 * 3600 * 1000;
/// The fixed memory overhead of a loaded leaf, in addition to its pairs. Unit: bytes.
pub(crate) const LOADED_LEAF_BYTES: u64 = 2560;
/// The memory that each leaf uses in sled's indexes, whether or not the leaf is loaded.
/// Unit: bytes.
pub(crate) const INDEXED_LEAF_BYTES: u64 = 400;
/// The factor by which sled's cache can underestimate its memory use. sled counts a loaded leaf by
/// its encoded length, and merges only empty leaves. After compactions, a leaf with one short row
/// uses this many times as much memory as sled counts for it.
const CACHE_UNDERCOUNT: u64 = 16;
/// zstd level: the fastest, because most values are small and written once.
const ZSTD_LEVEL: i32 = 1;

const START_THREADS: &str = "start threads";

/// Longest wait for the lock of a database.
pub(super) const LOCK_WAIT_MAX: Duration = Duration::from_secs(10);
/// Pause between two attempts to get the lock.
pub(super) const LOCK_RETRY: Duration = Duration::from_millis(10);

/// A handle to one sled database.
pub(crate) struct SledBackend {
    /// `None` only during `close`.
    db: Option<Db<FANOUT>>,
    path: PathBuf,
    /// The first error that sled returned. Every later call returns this error again, because sled
    /// may hang in any call after an error.
    broken: Option<EngineError>,
    commit_time: Option<Duration>,
}

impl SledBackend {
    /// Opens or creates the database in `path`.
    ///
    /// `cache_bytes` limits the clean pages in memory. The caller limits the dirty pages by making
    /// checkpoints.
    pub(crate) fn open(path: &Path, cache_bytes: u64) -> Result<Self, EngineError> {
        start_thread_pool()?;
        let config = Config::new()
            .path(path)
            .cache_capacity_bytes(
                usize::try_from(cache_bytes / CACHE_UNDERCOUNT).unwrap_or(usize::MAX),
            )
            .zstd_compression_level(ZSTD_LEVEL)
            .flush_every_ms(Some(NEVER_MS));
        let metadata = path.join("metadata");
        read_metadata(&metadata)?;
        let db = catch_panic("open", || {
            create_log_after_snapshot(&metadata)?;
            config.open::<FANOUT>()
        })?;
        Ok(Self { db: Some(db), path: path.to_owned(), broken: None, commit_time: None })
    }

    fn run<T>(
        &mut self,
        doing: &'static str,
        step: impl FnOnce(&Db<FANOUT>) -> io::Result<T>,
    ) -> Result<T, EngineError> {
        let db = self.db.as_ref().expect("only close takes the handle");
        if let Some(error) = &self.broken {
            return Err(error.clone());
        }
        catch_panic(doing, || step(db)).inspect_err(|error| self.broken = Some(error.clone()))
    }
}

/// Starts the thread pool that sled uses for reading and writing. If sled started the pool itself
/// and the system refused the threads, sled would panic, and that panic could not be distinguished
/// from damage.
fn start_thread_pool() -> Result<(), EngineError> {
    static REFUSAL: OnceLock<Option<String>> = OnceLock::new();
    // An error without a source only means that the pool exists already.
    let start =
        || Some(rayon::ThreadPoolBuilder::new().build_global().err()?.source()?.to_string());
    let refusal = REFUSAL.get_or_init(start).clone();
    refusal.map_or(Ok(()), |cause| Err(EngineError { doing: START_THREADS, cause }))
}

/// The files that hold the leaves of the database in `path`, each with the size of its slots.
pub(super) fn slabs(path: &Path) -> impl Iterator<Item = (u64, fs::DirEntry)> {
    let entries = fs::read_dir(path.join("slabs")).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry)))
}

/// Returns the disk space of the slab files in `path`, in bytes, and the number of slots in those
/// files. Each leaf occupies one slot.
pub(crate) fn tree_size(path: &Path) -> (u64, u64) {
    let mut bytes = 0;
    let mut slots = 0;
    for (slot_bytes, slab) in slabs(path) {
        let Ok(about) = slab.metadata() else { continue };
        bytes += about.len().min(about.blocks() * 512);
        slots += about.len().checked_div(slot_bytes).unwrap_or(0);
    }
    (bytes, slots)
}

pub(super) fn file_names(dir: &Path) -> Result<Vec<String>, EngineError> {
    let entries = fs::read_dir(dir).map_err(|error| unread(dir, &error))?;
    let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into());
    entries.map(name).collect::<io::Result<_>>().map_err(|error| unread(dir, &error))
}

pub(super) fn unread(path: &Path, error: &io::Error) -> EngineError {
    EngineError { doing: "open", cause: format!("{}: {error}", path.display()) }
}

/// Reads all metadata files before sled does, and fails on read errors. sled treats any read error
/// in a metadata log as the end of that log, writes a new snapshot of what it has read, and removes
/// the logs. After this call the files are in the page cache, so sled does not depend on the disk.
fn read_metadata(metadata: &Path) -> Result<(), EngineError> {
    if !metadata.try_exists().map_err(|error| unread(metadata, &error))? {
        return Ok(());
    }
    let is_sleds =
        |name: &&String| parse_number(name, "snapshot_").or(parse_number(name, "log_")).is_some();
    file_names(metadata)?.iter().filter(is_sleds).try_for_each(|name| {
        let path = metadata.join(name);
        fs::read(&path).map(drop).map_err(|error| unread(&path, &error))
    })
}

/// Creates an empty metadata log after the newest snapshot if there is none.
fn create_log_after_snapshot(metadata: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(metadata) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    let mut snapshot = None;
    let mut log = None;
    for entry in entries {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        snapshot = snapshot.max(parse_number(&name, "snapshot_"));
        log = log.max(parse_number(&name, "log_"));
    }
    let Some(newest) = snapshot.filter(|_| log <= snapshot) else { return Ok(()) };
    fs::File::create_new(metadata.join(format!("log_{:016x}", newest + 1)))?;
    fs::File::open(metadata)?.sync_all()
}

/// Parses the number in the name of a metadata file.
fn parse_number(name: &str, kind: &str) -> Option<u64> {
    let digits = name.strip_prefix(kind).filter(|digits| digits.len() == 16)?;
    u64::from_str_radix(digits, 16).ok()
}

/// Runs a call into sled and turns errors and panics into `EngineError`.
fn catch_panic<T>(
    doing: &'static str,
    step: impl FnOnce() -> io::Result<T>,
) -> Result<T, EngineError> {
    match catch_unwind(AssertUnwindSafe(step)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(error)) => Err(EngineError { doing, cause: first_line(&error.to_string()) }),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
            let cause = format!("panic: {}", first_line(text.unwrap_or("without a message")));
            Err(EngineError { doing, cause })
        }
    }
}

/// Cuts off the backtrace that the text of a sled error may contain.
fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().to_owned()
}

/// Shares a value without copying it, except for small values that sled stores inline.
fn share(array: Stored) -> Bytes {
    Bytes::from_owner(array)
}

impl Backend for SledBackend {
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError> {
        self.run("write", |db| {
            let mut batch = sled::Batch::default();
            for (key, value) in puts {
                batch.insert(key, value);
            }
            db.apply_batch(batch)
        })
    }

    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        // Not a batch, because removals in a batch leave empty leaves behind forever.
        Ok(self.run("remove", |db| db.remove(key))?.map(share))
    }

    fn flush(&mut self) -> Result<u64, EngineError> {
        let stats = self.run("flush", |db| Ok(db.flush()?.write_batch))?;
        self.commit_time = Some(stats.metadata_write_latency);
        // Only a flush writes to the slabs.
        slabs(&self.path).for_each(|(_, slab)| preallocation::release(&slab.path()));
        Ok(stats.heap_bytes_written)
    }

    fn commit_time(&self) -> Option<Duration> {
        self.commit_time
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.run("get", |db| db.get(key))?.map(share))
    }

    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        _: Values,
    ) -> Result<Pairs, EngineError> {
        self.run("scan", |db| {
            let mut pairs = Pairs::new();
            let mut bytes = 0;
            // The end of the range is not passed to sled, which would still walk to the end of the
            // tree.
            for pair in db.range(range.start.clone()..) {
                let (key, value) = pair?;
                if key.as_ref() >= range.end.as_slice() || pairs.len() >= limit {
                    break;
                }
                bytes += key.len() + value.len();
                pairs.push((share(key), share(value)));
                if bytes >= limit_bytes {
                    break;
                }
            }
            for (key, _) in pairs.iter().step_by(REREAD_EVERY).chain(pairs.last()) {
                db.get(key)?;
            }
            Ok(pairs)
        })
    }

    fn scan_all(
        &mut self,
        _: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        self.run("scan", |db| {
            for pair in db.iter() {
                let (key, value) = pair?;
                if !each(key, value) {
                    break;
                }
            }
            Ok(())
        })
    }

    fn reader(&self) -> Box<dyn Backend> {
        let path = self.path.clone();
        Box::new(Self { db: self.db.clone(), path, broken: self.broken.clone(), commit_time: None })
    }

    fn close(mut self: Box<Self>) {
        if self.broken.is_none() {
            drop(self.db.take());
        }
    }
}

impl Drop for SledBackend {
    fn drop(&mut self) {
        // If the handle was closed without an error, `close` has already taken the database.
        // Otherwise the database is leaked on purpose, because dropping it would flush it.
        std::mem::forget(self.db.take());
    }
}

/// Opens a database, and retries while its lock is held. The threads of a database that was just
/// closed release the lock slightly later.
pub(crate) fn open_waiting_for_lock(
    path: &Path,
    cache_bytes: u64,
) -> Result<SledBackend, EngineError> {
    let mut timeout = Timeout::new(LOCK_WAIT_MAX, LOCK_RETRY);
    loop {
        match SledBackend::open(path, cache_bytes) {
            Err(error) if is_busy(&error) && !timeout.is_over() => std::thread::sleep(LOCK_RETRY),
            other => return other,
        }
    }
}

/// Returns true if the error means that another process, or an earlier handle in this process,
/// still holds the database's lock.
fn is_busy(error: &EngineError) -> bool {
    // Reaching the limit on threads gives the same error number (`EAGAIN`) as a held lock.
    let is_task_limit = error.doing == START_THREADS || error.cause.contains("spawn");
    let would_block = ["temporarily unavailable", "WouldBlock"].map(|it| error.cause.contains(it));
    would_block.contains(&true) && !is_task_limit
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHE: u64 = 1 << 20;
    const PAIRS: u32 = 2_000;

    fn filled(dir: &Path) -> Box<SledBackend> {
        let mut backend = Box::new(SledBackend::open(dir, CACHE).expect("opens"));
        let pair = |n: u32| (n.to_be_bytes().to_vec(), n.to_le_bytes().to_vec());
        backend.write((0..PAIRS).map(pair).collect()).expect("writes");
        backend.flush().expect("flushes");
        backend
    }

    fn count(backend: &mut SledBackend) -> u32 {
        let mut found = 0;
        let counted = backend.scan_all(Values::Read, &mut |_, _| {
            found += 1;
            true
        });
        counted.map(|()| found).expect("reads")
    }

    /// Puts the files into the state left by a process that exits while it opens the database: the
    /// old metadata logs are gone, and the next log does not exist yet.
    fn without_a_new_log(dir: &Path) {
        let logs = fs::read_dir(dir.join("metadata")).expect("lists").flatten();
        for log in logs.filter(|entry| entry.file_name().to_string_lossy().starts_with("log_")) {
            fs::remove_file(log.path()).expect("removes");
        }
    }

    /// Without the workaround for a missing metadata log, the next start would delete the
    /// database's metadata, and the start after that would find the state damaged.
    #[test]
    fn an_opening_that_was_cut_short_costs_nothing() {
        let temp = tempfile::tempdir().expect("a directory");
        let dir = temp.path().join("database");
        Backend::close(filled(&dir));
        Backend::close(Box::new(open_waiting_for_lock(&dir, CACHE).expect("opens")));
        without_a_new_log(&dir);
        for opening in 1..=3 {
            let mut backend = Box::new(open_waiting_for_lock(&dir, CACHE).expect("opens"));
            assert_eq!(count(&mut backend), PAIRS, "opening {opening}");
            Backend::close(backend);
        }
    }
}
