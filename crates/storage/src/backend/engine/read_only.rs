//! A [`Backend`] that reads sled's files and never changes them. Writes stay in memory, so a tool
//! can apply the log to the state of a stopped member, also on a read-only mount.
//!
//! This backend returns the same pairs as sled would. On damage that would make sled panic or loop
//! forever, it returns an error.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::{Bound, Range};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rustix::fs::{FlockOperation, flock};

use super::format::{self, Leaf, Record, Slot};
use super::sled::{LOCK_RETRY, LOCK_WAIT_MAX, file_names, slabs, unread};
use super::{Backend, EngineError, Pair, Pairs, Stored, Values};
use crate::base::timeout::Timeout;

/// The ID of the sled collection that holds Kelson's pairs. sled also has an internal collection,
/// which lists the names of any further collections.
const DEFAULT_COLLECTION: u64 = 1;
/// Number of decoded leaves that a handle keeps for its next reads.
const CACHED_LEAVES: usize = 4;

/// What the reader does with a frame or a slot that fails its checksum.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDamage {
    /// Behaves like sled: a metadata log ends at the first invalid frame, and any other damage is
    /// an error.
    Stop,
    /// Corrects single flipped bits, and skips frames that cannot be corrected. If the metadata
    /// snapshot is lost that way, the slabs are searched for the leaves instead.
    Mend,
}

/// A handle to the files of one database.
pub(crate) struct ReadOnlyTree {
    shared: Arc<Shared>,
    cached: VecDeque<Arc<Leaf>>,
}

struct Shared {
    path: PathBuf,
    on_damage: OnDamage,
    /// The slot of each leaf, by its lowest key.
    index: BTreeMap<Stored, Slot>,
    /// The slabs that have leaves, by slot size.
    slabs: BTreeMap<u64, io::Result<File>>,
    /// The writes made since the database was opened, which exist only in memory. A value of `None`
    /// marks a removed key.
    changes: RwLock<BTreeMap<Stored, Option<Stored>>>,
    /// Shared locks on the two directories that sled locks. They keep sled from opening and
    /// modifying the database while it is being read.
    _locks: [File; 2],
}

fn damaged(doing: &'static str, path: &Path, reason: &str) -> EngineError {
    EngineError { doing, cause: format!("{} {reason}", path.display()) }
}

impl ReadOnlyTree {
    /// Reads the metadata of the database in `path`.
    pub(crate) fn open(path: &Path, on_damage: OnDamage) -> Result<Self, EngineError> {
        let metadata = path.join("metadata");
        let locks = [lock_shared(path)?, lock_shared(&metadata)?];
        let is_strict = on_damage == OnDamage::Stop;
        if is_strict {
            check_files(path)?;
        }
        let mut index = BTreeMap::new();
        let mut files = BTreeMap::new();
        let mut other_slots = Vec::new();
        let (mut records, has_snapshot) = read_metadata(&metadata, on_damage)?;
        if !has_snapshot {
            records.extend(search_slabs(path, &records).map_err(|error| unread(path, &error))?);
        }
        for Record { collection, slot, low_key, .. } in records {
            let Some(slot) = slot else { continue };
            files.entry(slot.bytes).or_insert_with(|| File::open(slab_path(path, slot)));
            if collection != DEFAULT_COLLECTION {
                other_slots.push(slot);
            } else if index.insert(low_key, slot).is_some() && is_strict {
                return Err(damaged("open", &metadata, "has two leaves for one key"));
            }
        }
        let changes = RwLock::default();
        let shared =
            Shared { path: path.into(), on_damage, index, slabs: files, changes, _locks: locks };
        if is_strict {
            // Read the leaves of the other collections too, because sled reads them when it opens
            // the database and would fail on damage in them.
            other_slots.into_iter().try_for_each(|slot| shared.read(slot).map(drop))?;
        }
        Ok(Self { shared: Arc::new(shared), cached: VecDeque::new() })
    }

    /// The lowest key of the first leaf that begins after `key`.
    pub(crate) fn next_leaf(&self, key: &[u8]) -> Option<Stored> {
        let mut later =
            self.shared.index.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded));
        later.next().map(|(low_key, _)| low_key.clone())
    }

    /// The stored leaf whose range contains `key`.
    fn leaf_at(&mut self, key: &[u8]) -> Result<Arc<Leaf>, EngineError> {
        let contains =
            |leaf: &Leaf| *leaf.low_key <= *key && leaf.end.as_deref().is_none_or(|end| key < end);
        if let Some(leaf) = self.cached.iter().find(|leaf| contains(leaf)) {
            return Ok(Arc::clone(leaf));
        }
        let Shared { index, path, .. } = &*self.shared;
        if index.is_empty() {
            return Ok(Arc::new(Leaf {
                low_key: Stored::default(),
                end: None,
                pairs: Vec::new(),
                version: 0,
            }));
        }
        let missing = || damaged("read", path, &format!("has no leaf for the key {key:02x?}"));
        let mut earlier = index.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        let (low_key, slot) = earlier.next_back().ok_or_else(missing)?;
        let mut leaf = self.shared.read(*slot)?;
        if leaf.low_key != *low_key || !contains(&leaf) {
            return Err(missing());
        }
        // The index determines which leaf owns a key, so end this leaf where the next leaf in the
        // index begins.
        leaf.end = leaf.end.take().into_iter().chain(self.next_leaf(key)).min();
        leaf.pairs.retain(|(key, _)| leaf.end.as_ref().is_none_or(|end| key < end));
        let leaf = Arc::new(leaf);
        self.cached.truncate(CACHED_LEAVES - 1);
        self.cached.push_front(Arc::clone(&leaf));
        Ok(leaf)
    }

    /// The pairs from `key` to the end of its leaf, and the key at which the next leaf begins.
    pub(crate) fn rest_of_leaf(&mut self, key: &[u8]) -> Result<RestOfLeaf, EngineError> {
        let leaf = self.leaf_at(key)?;
        let mut pairs = leaf.pairs[leaf.pairs.partition_point(|(it, _)| **it < *key)..].to_vec();
        let end = leaf.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let changes = self.shared.changes.read();
        let mut changes = changes.range::<[u8], _>((Bound::Included(key), end)).peekable();
        if changes.peek().is_some() {
            let mut merged = BTreeMap::from_iter(pairs);
            for (key, value) in changes {
                match value {
                    Some(value) => merged.insert(key.clone(), value.clone()),
                    None => merged.remove(key),
                };
            }
            pairs = merged.into_iter().collect();
        }
        Ok(RestOfLeaf { pairs, next: leaf.end.clone() })
    }

    /// Calls `each` for every pair from the key `from` onward, until `each` returns false.
    fn scan_from(
        &mut self,
        from: &[u8],
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        let mut from = Some(Stored::from(from));
        while let Some(key) = from {
            let RestOfLeaf { pairs, next } = self.rest_of_leaf(&key)?;
            let continues = pairs.into_iter().all(|(key, value)| each(key, value));
            from = next.filter(|_| continues);
        }
        Ok(())
    }
}

/// The result of [`ReadOnlyTree::rest_of_leaf`].
pub(crate) struct RestOfLeaf {
    pub(crate) pairs: Vec<(Stored, Stored)>,
    pub(crate) next: Option<Stored>,
}

impl Shared {
    fn read(&self, slot: Slot) -> Result<Leaf, EngineError> {
        let path = slab_path(&self.path, slot);
        let failed = |error: &io::Error| unread(&path, error);
        let file = self.slabs[&slot.bytes].as_ref().map_err(failed)?;
        let offset = slot.number.saturating_mul(slot.bytes);
        let bad_slot = |how: &str| damaged("read", &path, &format!("{how} at offset {offset}"));
        if offset.saturating_add(slot.bytes) > file.metadata().map_err(|it| failed(&it))?.len() {
            return Err(bad_slot("ends before the leaf"));
        }
        let mut bytes = vec![0; slot.bytes as usize];
        file.read_exact_at(&mut bytes, offset).map_err(|error| failed(&error))?;
        if self.on_damage == OnDamage::Mend {
            format::mend(&mut bytes);
        }
        format::decode_slot(&bytes).ok_or_else(|| bad_slot("has a checksum mismatch"))
    }
}

fn slab_path(database: &Path, slot: Slot) -> PathBuf {
    database.join("slabs").join(slot.bytes.to_string())
}

/// Takes a shared lock on `dir`. Retries for a while, because the threads of a database that was
/// just closed release their locks slightly later.
fn lock_shared(dir: &Path) -> Result<File, EngineError> {
    let file = File::open(dir).map_err(|error| unread(dir, &error))?;
    let mut timeout = Timeout::new(LOCK_WAIT_MAX, LOCK_RETRY);
    loop {
        match flock(&file, FlockOperation::NonBlockingLockShared) {
            Ok(()) => return Ok(file),
            Err(rustix::io::Errno::WOULDBLOCK) if !timeout.is_over() => {
                std::thread::sleep(LOCK_RETRY);
            }
            Err(error) => return Err(unread(dir, &error.into())),
        }
    }
}

/// Checks the files that sled needs besides the metadata and the leaves. Slabs may be missing,
/// because some tools do not copy empty files.
fn check_files(database: &Path) -> Result<(), EngineError> {
    let settings = database.join("durability_cookie");
    if !format::is_intact(&fs::read(&settings).map_err(|error| unread(&settings, &error))?) {
        return Err(damaged("open", &settings, "has a checksum mismatch"));
    }
    let slabs = database.join("slabs");
    let is_slab = |name: &String| name.parse::<u64>().is_ok();
    let mut paths = file_names(&slabs)?.into_iter().filter(is_slab).map(|name| slabs.join(name));
    paths.find(|path| path.is_dir()).map_or(Ok(()), |it| Err(damaged("open", &it, "is no file")))
}

/// Returns the latest record of each leaf, read from the newest metadata snapshot and the logs
/// after it. The flag is true if that snapshot was readable.
fn read_metadata(dir: &Path, on_damage: OnDamage) -> Result<(Vec<Record>, bool), EngineError> {
    let names = file_names(dir)?;
    let numbered = |kind: &str| {
        let names = names.iter().filter(|name| name.starts_with(kind) && !name.ends_with(".tmp"));
        let mut numbers = Vec::new();
        for name in names {
            let digits = name.get(kind.len() + 1..kind.len() + 17);
            match digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()) {
                Some(number) => numbers.push(number),
                None if on_damage == OnDamage::Mend => {}
                None => return Err(damaged("open", &dir.join(name), "has an invalid name")),
            }
        }
        numbers.sort_unstable();
        Ok(numbers)
    };
    let snapshot = numbered("snapshot")?.pop();
    let logs = numbered("log")?.into_iter().filter(|number| Some(*number) > snapshot);
    let mut leaves = BTreeMap::new();
    let mut has_snapshot = false;
    let snapshot = snapshot.map(|number| ("snapshot", number));
    for (kind, number) in snapshot.into_iter().chain(logs.map(|number| ("log", number))) {
        let path = dir.join(format!("{kind}_{number:016x}"));
        let mut file = fs::read(&path).map_err(|error| unread(&path, &error))?;
        if on_damage == OnDamage::Mend {
            file = format::mend_frames(&file);
        }
        for frame in format::frames(&file) {
            has_snapshot |= kind == "snapshot";
            let records = format::decode_frame(frame);
            let records = records.ok_or_else(|| damaged("open", &path, "has a malformed frame"))?;
            leaves.extend(records.into_iter().map(|record| (record.leaf_id, record)));
        }
    }
    if !has_snapshot && on_damage == OnDamage::Stop {
        return Err(damaged("open", dir, "has no snapshot with a valid checksum"));
    }
    Ok((leaves.into_values().collect(), has_snapshot))
}

/// Scans the slabs for leaves that the `known` records do not list. The slabs also contain outdated
/// leaves, so the search takes the newest version for each lowest key, and skips leaves that begin
/// before the previous leaf ends. The caller confirms the result by comparing the rows with the row
/// count and checksum in the checkpoint.
fn search_slabs(database: &Path, known: &[Record]) -> io::Result<Vec<Record>> {
    let known = known.iter().filter(|record| record.collection == DEFAULT_COLLECTION);
    let known = BTreeMap::from_iter(known.filter_map(|it| Some((&it.low_key, it.slot?))));
    let mut best = BTreeMap::new();
    for (bytes, slab) in slabs(database) {
        let file = File::open(slab.path())?;
        for number in 0..file.metadata()?.len().checked_div(bytes).unwrap_or(0) {
            let mut contents = vec![0; bytes as usize];
            file.read_exact_at(&mut contents, number * bytes)?;
            format::mend(&mut contents);
            let Some(Leaf { low_key, end, version, .. }) = format::decode_slot(&contents) else {
                continue;
            };
            let slot = Slot { bytes, number };
            let rank = (known.get(&low_key) == Some(&slot), version, end.is_some());
            if best.get(&low_key).is_none_or(|(best_rank, _, _)| rank > *best_rank) {
                best.insert(low_key, (rank, slot, end));
            }
        }
    }
    let mut found = Vec::new();
    let mut next = Some(Stored::default());
    for (low_key, (_, slot, end)) in best {
        let is_known = known.contains_key(&low_key);
        if is_known || next.as_ref().is_some_and(|next| low_key >= *next) {
            next = end;
            let record =
                Record { leaf_id: 0, collection: DEFAULT_COLLECTION, slot: Some(slot), low_key };
            found.extend((!is_known).then_some(record));
        }
    }
    Ok(found)
}

impl Backend for ReadOnlyTree {
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError> {
        let puts = puts.into_iter().map(|(key, value)| (key.into(), Some(value.into())));
        self.shared.changes.write().extend(puts);
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let value = self.get(key)?;
        self.shared.changes.write().insert(key.into(), None);
        Ok(value)
    }

    fn flush(&mut self) -> Result<u64, EngineError> {
        Ok(0)
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        if let Some(changed) = self.shared.changes.read().get(key) {
            return Ok(changed.clone().map(Bytes::from_owner));
        }
        let pairs = &self.leaf_at(key)?.pairs;
        let position = pairs.binary_search_by(|(stored, _)| stored[..].cmp(key));
        Ok(position.ok().map(|at| Bytes::from_owner(pairs[at].1.clone())))
    }

    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        _: Values,
    ) -> Result<Pairs, EngineError> {
        let mut pairs = Pairs::new();
        let mut bytes = 0;
        self.scan_from(&range.start, &mut |key, value| {
            if *key >= *range.end || pairs.len() >= limit {
                return false;
            }
            bytes += key.len() + value.len();
            pairs.push((Bytes::from_owner(key), Bytes::from_owner(value)));
            bytes < limit_bytes
        })?;
        Ok(pairs)
    }

    fn scan_all(
        &mut self,
        _: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        self.scan_from(&[], each)
    }

    fn reader(&self) -> Box<dyn Backend> {
        Box::new(Self { shared: Arc::clone(&self.shared), cached: VecDeque::new() })
    }

    fn close(self: Box<Self>) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::engine::sled::open_waiting_for_lock;

    const KEYS: u16 = 1500;

    /// Writes, removes and reads at random in each backend, and requires the same answers.
    fn exercise(backends: &mut [&mut dyn Backend], rng: &mut fastrand::Rng) {
        let key = |number: u16| number.to_be_bytes().to_vec();
        for _ in 0..12 {
            let first = rng.u16(..KEYS);
            let numbers = first..first + rng.u16(..400);
            let len = [3, 40, 2500][rng.usize(..3)];
            let value: Vec<u8> = std::iter::repeat_with(|| rng.u8(..)).take(len).collect();
            let is_removal = rng.u8(..3) == 0;
            let scanned = key(rng.u16(..KEYS))..key(KEYS);
            let (limit, limit_bytes) = (rng.usize(1..300), rng.usize(1..100_000));
            let answers = Vec::from_iter(backends.iter_mut().map(|backend| {
                let mut answers = Vec::new();
                for key in numbers.clone().map(key) {
                    if is_removal {
                        answers.push(backend.remove(&key).expect("removes"));
                    } else {
                        answers.push(backend.get(&key).expect("reads"));
                        backend.write(vec![(key, value.clone())]).expect("writes");
                    }
                }
                backend.flush().expect("flushes");
                (answers, backend.scan(scanned.clone(), limit, limit_bytes, Values::Read).ok())
            }));
            assert!(answers.iter().all(|answer| *answer == answers[0] && answer.1.is_some()));
        }
    }

    fn all(backend: &mut dyn Backend) -> Pairs {
        backend.scan(vec![]..vec![0xff; 3], usize::MAX, usize::MAX, Values::Read).expect("reads")
    }

    #[test]
    fn it_answers_as_sled_does_and_keeps_its_writes_in_memory() {
        for seed in 0..4 {
            let rng = &mut fastrand::Rng::with_seed(seed);
            let temp = tempfile::tempdir().expect("a directory");
            let [files, twin] = ["files", "twin"].map(|name| temp.path().join(name));
            let open = |dir| Box::new(open_waiting_for_lock(dir, 1 << 20).expect("opens"));
            let read = || ReadOnlyTree::open(&files, OnDamage::Stop).expect("opens");
            let mut model = open(&twin);
            open(&files).close();
            assert_eq!(all(&mut read()), []);
            for _ in 0..2 {
                let mut written = open(&files);
                exercise(&mut [&mut *written, &mut *model], rng);
                written.close();
                assert_eq!(all(&mut read()), all(&mut *model), "seed {seed}");
            }
            let stored = all(&mut *model);
            exercise(&mut [&mut read(), &mut *model], rng);
            assert_eq!(all(&mut read()), stored, "seed {seed}");
        }
    }
}
