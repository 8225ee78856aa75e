//! An in-memory disk for tests and simulations. It records every call, fails on demand, and can
//! lose power.
//!
//! After a power cut, synced data survives. Unsynced data survives in chunks: each page of a write
//! is kept, lost, or cut off within the page. Of the unsynced creations, renames and removals of
//! files, the first few survive in order, each of them completely. Pages have 4096 bytes.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::disk::{Disk, LogFile};

const PAGE: u64 = 4096;

/// A call that modified the simulated disk. Calls are recorded in the order of execution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskCall {
    /// A file was created or truncated. Holds the file's path, and the number by which later calls
    /// refer to the file.
    Create(PathBuf, usize),
    /// Bytes were written: file number, offset, bytes.
    Write(usize, u64, Vec<u8>),
    /// A file was synced.
    SyncData(usize),
    /// A sync failed. The unsynced bytes can still be read, but they are not on the disk, and later
    /// syncs will not write them.
    SyncFailed(usize),
    /// A file was renamed.
    Rename(PathBuf, PathBuf),
    /// A file was removed.
    Remove(PathBuf),
    /// A directory was synced.
    SyncDir(PathBuf),
    /// A mark that the test added, for example for an acknowledgement.
    Note(u64),
}

/// Which unsynced data survives a power cut.
#[derive(Clone, Copy, Debug)]
pub enum Crash {
    /// No unsynced data survives.
    Lost,
    /// All data survives, as when only the process ends.
    Kept,
    /// Random parts survive, chosen by this seed.
    Torn(u64),
}

/// Faults that apply to all later calls.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Every fdatasync fails.
    pub sync_fails: bool,
    /// No file can be created or grow.
    pub full: bool,
    /// A single write accepts at most this many bytes.
    pub write_bytes_max: Option<usize>,
}

#[derive(Default)]
struct SimState {
    files: Vec<Vec<u8>>,
    names: BTreeMap<PathBuf, usize>,
    calls: Vec<DiskCall>,
    faults: Faults,
    /// The files and names that existed before the first recorded call. All of them are durable.
    base: Option<Box<DurableFiles>>,
}

/// The contents of all files, indexed by file number, and the file number of each path.
type DurableFiles = (Vec<Vec<u8>>, BTreeMap<PathBuf, usize>);

/// An in-memory disk. Clones share its contents.
#[derive(Clone, Default)]
pub struct SimDisk(Arc<Mutex<SimState>>);

struct SimFile {
    disk: SimDisk,
    number: usize,
}

impl SimDisk {
    /// Creates an empty disk without faults.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// Sets the faults of all later calls.
    pub fn set_faults(&self, faults: Faults) {
        self.0.lock().faults = faults;
    }

    /// Adds a [`DiskCall::Note`] to the recorded calls.
    pub fn note(&self, number: u64) {
        self.0.lock().calls.push(DiskCall::Note(number));
    }

    /// All recorded calls.
    pub fn calls(&self) -> Vec<DiskCall> {
        self.0.lock().calls.clone()
    }

    /// Bytes of a file, if it exists.
    pub fn bytes(&self, path: &Path) -> Option<Vec<u8>> {
        let state = self.0.lock();
        state.names.get(path).map(|&number| state.files[number].clone())
    }

    /// Adds a file without recording a call, as if it had always existed.
    pub fn put(&self, path: impl Into<PathBuf>, bytes: Vec<u8>) {
        let mut state = self.0.lock();
        state.files.push(bytes);
        let number = state.files.len() - 1;
        state.names.insert(path.into(), number);
    }

    /// Paths of all files.
    pub fn paths(&self) -> Vec<PathBuf> {
        self.0.lock().names.keys().cloned().collect()
    }

    /// Copies the current files to a new disk without faults or recorded calls.
    pub fn copy(&self) -> SimDisk {
        let state = self.0.lock();
        let files = state.files.clone();
        let names = state.names.clone();
        SimDisk(Arc::new(Mutex::new(SimState { files, names, ..SimState::default() })))
    }

    /// Returns the disk that results from running `calls` on an empty disk and then cutting the
    /// power.
    pub fn after(calls: &[DiskCall], crash: Crash) -> SimDisk {
        CrashImage::default().after(calls, crash)
    }

    /// Returns the disk that results from running `calls` and then killing the process. All written
    /// data is readable, but a later power cut can still lose data that was not synced.
    pub fn killed(calls: &[DiskCall]) -> SimDisk {
        let mut state = SimState { calls: calls.to_vec(), ..SimState::default() };
        for call in calls {
            match call {
                DiskCall::Create(_, number) => state.files.resize(number + 1, Vec::new()),
                DiskCall::Write(number, offset, bytes) => {
                    overwrite(&mut state.files[*number], *offset, bytes);
                }
                _ => {}
            }
            apply_name(&mut state.names, call);
        }
        SimDisk(Arc::new(Mutex::new(state)))
    }

    /// Returns the disk that results from cutting the power after the first `calls` recorded calls.
    pub fn cut(&self, calls: usize, crash: Crash) -> SimDisk {
        let state = self.0.lock();
        let (durable, names) = state.base.as_deref().cloned().unwrap_or_default();
        let pending = vec![Vec::new(); durable.len()];
        let image = CrashImage { durable, pending, names, ..CrashImage::default() };
        image.after(&state.calls[..calls.min(state.calls.len())], crash)
    }
}

/// The durable files and names, and the changes that exist only in the simulated page cache.
#[derive(Default)]
struct CrashImage {
    durable: Vec<Vec<u8>>,
    pending: Vec<Vec<(u64, Vec<u8>)>>,
    names: BTreeMap<PathBuf, usize>,
    name_calls: Vec<DiskCall>,
    survival: Survival,
}

impl CrashImage {
    fn after(mut self, calls: &[DiskCall], crash: Crash) -> SimDisk {
        self.survival = Survival::new(crash);
        for call in calls {
            self.apply(call);
        }
        self.power_cut(crash)
    }

    fn apply(&mut self, call: &DiskCall) {
        match call {
            DiskCall::Create(_, number) => {
                self.durable.resize(number + 1, Vec::new());
                self.pending.resize(number + 1, Vec::new());
                self.name_calls.push(call.clone());
            }
            DiskCall::Write(number, offset, bytes) => {
                self.pending[*number].push((*offset, bytes.clone()));
            }
            DiskCall::SyncData(number) => {
                for (offset, bytes) in std::mem::take(&mut self.pending[*number]) {
                    overwrite(&mut self.durable[*number], offset, &bytes);
                }
            }
            DiskCall::SyncFailed(number) => self.pending[*number].clear(),
            DiskCall::Rename(..) | DiskCall::Remove(_) => self.name_calls.push(call.clone()),
            DiskCall::SyncDir(_) => {
                for call in std::mem::take(&mut self.name_calls) {
                    apply_name(&mut self.names, &call);
                }
            }
            DiskCall::Note(_) => {}
        }
    }

    fn power_cut(mut self, crash: Crash) -> SimDisk {
        for (file, pending) in self.durable.iter_mut().zip(&self.pending) {
            for (offset, bytes) in pending {
                for (at, chunk) in chunks(*offset, bytes) {
                    let kept = self.survival.chunk(chunk.len());
                    overwrite(file, at, &chunk[..kept]);
                }
            }
        }
        let kept = match crash {
            Crash::Lost => 0,
            Crash::Kept => self.name_calls.len(),
            Crash::Torn(_) => self.survival.below(self.name_calls.len() as u64 + 1) as usize,
        };
        for call in &self.name_calls[..kept] {
            apply_name(&mut self.names, call);
        }
        let base = Some(Box::new((self.durable.clone(), self.names.clone())));
        let state =
            SimState { files: self.durable, names: self.names, base, ..SimState::default() };
        SimDisk(Arc::new(Mutex::new(state)))
    }
}

fn apply_name(names: &mut BTreeMap<PathBuf, usize>, call: &DiskCall) {
    match call {
        DiskCall::Create(path, number) => {
            names.insert(path.clone(), *number);
        }
        DiskCall::Rename(from, to) => {
            if let Some(number) = names.remove(from) {
                names.insert(to.clone(), number);
            }
        }
        DiskCall::Remove(path) => {
            names.remove(path);
        }
        DiskCall::Write(..)
        | DiskCall::SyncData(_)
        | DiskCall::SyncFailed(_)
        | DiskCall::SyncDir(_)
        | DiskCall::Note(_) => {}
    }
}

/// Splits a write at page boundaries.
fn chunks(offset: u64, mut bytes: &[u8]) -> Vec<(u64, &[u8])> {
    let mut at = offset;
    let mut chunks = Vec::new();
    while !bytes.is_empty() {
        let step = ((PAGE - at % PAGE) as usize).min(bytes.len());
        chunks.push((at, &bytes[..step]));
        bytes = &bytes[step..];
        at += step as u64;
    }
    chunks
}

fn overwrite(file: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    let start = offset as usize;
    let end = offset as usize + bytes.len();
    if file.len() < end {
        file.resize(end, 0);
    }
    file[start..end].copy_from_slice(bytes);
}

/// Decides which unsynced chunks survive. `Random` holds the state of a random number generator
/// (xorshift). The generator does not come from a library, because the seeds of recorded
/// simulations must give the same crashes in every version.
#[derive(Default)]
enum Survival {
    #[default]
    Never,
    Always,
    Random(u64),
}

impl Survival {
    fn new(crash: Crash) -> Survival {
        match crash {
            Crash::Lost => Survival::Never,
            Crash::Kept => Survival::Always,
            Crash::Torn(seed) => Survival::Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1),
        }
    }

    /// How many bytes of a chunk survive: none, all, or (one time in eight) a part.
    fn chunk(&mut self, bytes: usize) -> usize {
        match self {
            Survival::Never => 0,
            Survival::Always => bytes,
            Survival::Random(_) => match self.below(8) {
                0..=3 => bytes,
                4 => self.below(bytes as u64) as usize,
                _ => 0,
            },
        }
    }

    fn below(&mut self, bound: u64) -> u64 {
        let Survival::Random(state) = self else { return 0 };
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        (*state >> 11) % bound.max(1)
    }
}

impl Disk for SimDisk {
    fn create_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        let names = inside.filter_map(|path| path.file_name());
        Ok(names.map(|name| name.to_string_lossy().into_owned()).collect())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let mut state = self.0.lock();
        if state.faults.full {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let number = state.files.len();
        state.files.push(Vec::new());
        state.names.insert(path.to_owned(), number);
        state.calls.push(DiskCall::Create(path.to_owned(), number));
        Ok(Arc::new(SimFile { disk: self.clone(), number }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn LogFile>> {
        let number = self.0.lock().names.get(path).copied();
        let number = number.ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile { disk: self.clone(), number }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        let number = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        state.names.insert(to.to_owned(), number);
        state.calls.push(DiskCall::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        state.calls.push(DiskCall::Remove(path.to_owned()));
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.lock().calls.push(DiskCall::SyncDir(dir.to_owned()));
        Ok(())
    }
}

impl LogFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.0.lock().files[self.number].len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.0.lock();
        let bytes = state.files[self.number].get(offset as usize..).unwrap_or(&[]);
        let read = bytes.len().min(buffer.len());
        buffer[..read].copy_from_slice(&bytes[..read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.0.lock();
        let taken = state.faults.write_bytes_max.unwrap_or(usize::MAX).min(bytes.len());
        let grows = offset as usize + taken > state.files[self.number].len();
        if state.faults.full && grows {
            return Err(io::ErrorKind::StorageFull.into());
        }
        overwrite(&mut state.files[self.number], offset, &bytes[..taken]);
        state.calls.push(DiskCall::Write(self.number, offset, bytes[..taken].to_vec()));
        Ok(taken)
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.disk.0.lock();
        if state.faults.sync_fails {
            state.calls.push(DiskCall::SyncFailed(self.number));
            return Err(io::Error::other("injected: fdatasync fails"));
        }
        state.calls.push(DiskCall::SyncData(self.number));
        Ok(())
    }
}
