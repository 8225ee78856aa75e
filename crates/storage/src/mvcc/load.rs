//! Builds the state in memory from the rows on disk.
//!
//! The rows on disk are in revision order, but the index is in key order. Inserting each key
//! separately would cost many CPU cache misses. Several threads therefore sort small runs of
//! neighboring rows, and the sorted runs are then merged into the index.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::path::PathBuf;
use std::sync::Arc;

use super::auth::Auth;
use super::entry::IndexEntry;
use super::index::{Index, Keeps};
use super::lease::Leases;
use super::memory::MemoryLimit;
use super::state::ClusterState;
use crate::backend::keys::{RowRef, Tables, Tally};
use crate::backend::persist::{PersistProgress, PersisterStart};
use crate::base::row::{self, ParsedRow, SharedRow};
use crate::base::types::{Fatal, HashChain, LogId};

/// The pending runs (sorted batches of rows) are merged into the index once their rows reach this
/// size. Until the merge, superseded rows still take memory. Unit: bytes.
const MERGE_BYTES: i64 = 256 << 20;
/// With a small memory limit, the sorted runs of rows are merged into the index earlier: when their
/// size reaches the limit divided by `MERGE_PART`, but not below `MERGE_BYTES_MIN`.
const MERGE_PART: i64 = 8;
const MERGE_BYTES_MIN: i64 = 16 << 20;

/// A run of rows that are adjacent on disk, sorted by key and then by revision.
pub(crate) struct RowRun {
    entries: Vec<IndexEntry>,
    keys: KeyList,
    /// The lowest and the highest revision in the run, or 0 if the run is empty.
    first: i64,
    last: i64,
    bytes: i64,
    /// True if at least one row has a lease.
    has_leases: bool,
    /// True if the value of at least one row was not read from disk.
    has_skipped: bool,
}

/// A contiguous copy of the keys of a run. The merge reads the keys from this copy, because reading
/// them from the rows would cause a CPU cache miss for each key.
#[derive(Default)]
struct KeyList {
    bytes: Vec<u8>,
    /// The end of each key in `bytes`, and the size of its row.
    ends: Vec<(usize, u32)>,
}

impl KeyList {
    fn push(&mut self, key: &[u8], row_size: u32) {
        self.bytes.extend_from_slice(key);
        self.ends.push((self.bytes.len(), row_size));
    }

    fn iter(&self) -> impl Iterator<Item = (&[u8], u32)> {
        let mut start = 0;
        self.ends.iter().map(move |(end, row_size)| {
            let key = &self.bytes[start..*end];
            start = *end;
            (key, *row_size)
        })
    }
}

impl RowRun {
    /// Checks and copies rows that come in revision order.
    ///
    /// # Errors
    /// A row is malformed, so no store can have written it.
    pub(crate) fn new(rows: &[RowRef<'_>]) -> Result<Self, Fatal> {
        let parsed = rows.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        let key = |number: u32| &rows[number as usize].kv[parsed[number as usize].key.clone()];
        let revision = |row: Option<&RowRef<'_>>| row.map_or(0, |row| row.key.main);
        let mut run = Self {
            entries: Vec::with_capacity(rows.len()),
            keys: KeyList::default(),
            first: revision(rows.first()),
            last: revision(rows.last()),
            bytes: 0,
            has_leases: parsed.iter().any(|parsed| parsed.lease != 0),
            has_skipped: false,
        };
        // Equal keys stay in the order of their revisions.
        let mut order: Vec<u32> = (0..rows.len() as u32).collect();
        order.sort_by_key(|number| key(*number));
        for number in order {
            let row = &rows[number as usize];
            let parsed = &parsed[number as usize];
            let entry = match row.whole_len {
                Some(len) => {
                    IndexEntry::unloaded(row::with_size(row.kv, len), row.key, row.tombstone)
                }
                None => IndexEntry::new(share(row, parsed), row.key, row.tombstone),
            };
            run.has_skipped |= !entry.is_loaded();
            run.bytes += entry.memory();
            run.keys.push(key(number), entry.size());
            run.entries.push(entry);
        }
        Ok(run)
    }
}

fn parse(row: &RowRef<'_>) -> Result<ParsedRow, Fatal> {
    let damaged = |what| Fatal(format!("row {}.{}: {what}", row.key.main, row.key.sub));
    if !(0..=IndexEntry::SUB_MAX).contains(&row.key.sub) {
        return Err(damaged("too many changes in one revision"));
    }
    row::parse(row.kv).ok_or_else(|| damaged("not a key-value record"))
}

/// Copies a row out of the database's buffer, so that the index does not keep that buffer alive.
fn share(row: &RowRef<'_>, parsed: &ParsedRow) -> SharedRow {
    let key = &row.kv[parsed.key.clone()];
    // The index expects the key at the start of the row. etcd and this store write it there, but
    // the format does not require it.
    if row::leading_key(row.kv) == key {
        return SharedRow::new(row.kv);
    }
    let fields = row::RowFields {
        key,
        value: &row.kv[parsed.value.clone()],
        create_revision: parsed.create_revision,
        mod_revision: row.key.main,
        version: parsed.version,
        lease: parsed.lease,
    };
    row::encode(&mut Vec::new(), &fields)
}

/// Builds the state from runs of rows.
pub(crate) struct Loader {
    index: Index,
    /// Limit for the memory of the index. Above this limit, the oldest values are evicted.
    memory_max: i64,
    /// The higher limit above which even tiny values are evicted.
    tiny_values_max: i64,
    /// Values are evicted when the memory of the index exceeds this threshold. Unit: bytes.
    unload_above: i64,
    has_skipped: bool,
    is_exceeded: bool,
    /// The runs that have not been merged into the index yet, oldest first. `waiting_bytes` is the
    /// size of their rows.
    runs: Vec<RowRun>,
    waiting_bytes: i64,
    newest_revision: i64,
    has_leases: bool,
}

/// A loaded state that is not yet visible to readers.
pub(crate) struct LoadedState {
    pub(super) index: Index,
    /// True if some values were not read from disk, so their checksums have not been verified.
    has_skipped: bool,
    /// True if some values were evicted because of the memory limit.
    is_exceeded: bool,
    pub(super) leases: Leases,
    pub(super) cluster: ClusterState,
    pub(super) auth: Auth,
    pub(super) applied: LogId,
    pub(super) tally: Tally,
    pub(super) chain: HashChain,
    pub(super) installed: LogId,
    pub(super) revision: i64,
    /// Revisions of the last scheduled and the last finished compaction; -1 = never.
    pub(super) scheduled: i64,
    pub(super) finished: i64,
    long_bytes: u64,
}

impl LoadedState {
    /// Records in `memory` whether some values were skipped or evicted during the load. This must
    /// be called before readers can see the index.
    pub(super) fn report_unloaded_values(&self, memory: &MemoryLimit) {
        if self.has_skipped {
            memory.request_scrub();
        }
        if self.is_exceeded {
            memory.set_exceeded();
        }
    }

    pub(crate) fn applied(&self) -> LogId {
        self.applied
    }

    /// The store revision.
    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// Revision of the last compaction whose rows are all removed; -1 = none.
    pub(crate) fn finished_compaction(&self) -> i64 {
        self.finished
    }

    /// Returns the parameters with which a persister resumes writing to the database in
    /// `generation_dir`.
    pub(crate) fn persister_start(
        &self,
        generation_dir: PathBuf,
        progress: Arc<PersistProgress>,
    ) -> PersisterStart {
        PersisterStart {
            applied: self.applied,
            revision: self.revision,
            tally: self.tally,
            chain: self.chain,
            scheduled: self.scheduled,
            long_bytes: self.long_bytes,
            progress,
            generation_dir: Some(generation_dir),
        }
    }
}

impl Loader {
    /// Creates a loader that keeps at most `memory_max` bytes of keys and values in memory. Only
    /// values can be evicted, so the keys alone may exceed this limit. Tiny values stay up to
    /// `tiny_values_max`.
    pub(crate) fn new(memory_max: i64, tiny_values_max: i64) -> Self {
        Self {
            index: Index::default(),
            memory_max,
            tiny_values_max,
            unload_above: memory_max,
            has_skipped: false,
            is_exceeded: false,
            runs: Vec::new(),
            waiting_bytes: 0,
            newest_revision: 0,
            has_leases: false,
        }
    }

    /// Returns the revision of the newest row that was added so far, or 0 if there is none.
    pub(crate) fn newest_revision(&self) -> i64 {
        self.newest_revision
    }

    /// Adds the next run. Runs must come in revision order.
    ///
    /// # Errors
    /// The rows are out of order.
    pub(crate) fn add(&mut self, run: RowRun) -> Result<(), Fatal> {
        if run.entries.is_empty() {
            return Ok(());
        }
        if run.first < self.newest_revision || run.last < run.first {
            return Err(Fatal(format!("row {}: out of order", run.first)));
        }
        self.newest_revision = run.last;
        self.has_leases |= run.has_leases;
        self.has_skipped |= run.has_skipped;
        self.waiting_bytes += run.bytes;
        self.runs.push(run);
        let part = (self.memory_max / MERGE_PART).max(MERGE_BYTES_MIN);
        if self.waiting_bytes >= MERGE_BYTES.min(part) {
            self.merge();
        }
        Ok(())
    }

    /// Moves all runs into the index, key by key.
    fn merge(&mut self) {
        self.waiting_bytes = 0;
        let runs = std::mem::take(&mut self.runs).into_iter();
        let (mut entries, keys): (Vec<_>, Vec<_>) =
            runs.map(|run| (run.entries.into_iter(), run.keys)).unzip();
        let mut keys: Vec<_> = keys.iter().map(KeyList::iter).collect();
        // The heap holds the next key of each run. The smallest key comes first, and among equal
        // keys the one from the oldest run.
        let heads = keys.iter_mut().enumerate();
        let heads =
            heads.filter_map(|(run, keys)| keys.next().map(|key| Reverse((key.0, run, key.1))));
        let mut heads: BinaryHeap<_> = heads.collect();
        while let Some(mut head) = heads.peek_mut() {
            let Reverse((key, run, row_size)) = *head;
            let entry = entries[run].next().expect("a run has as many entries as keys");
            match keys[run].next() {
                Some((next, row_size)) => *head = Reverse((next, run, row_size)),
                None => drop(PeekMut::pop(head)),
            }
            self.index.record(key, entry, row_size);
        }
        self.unload();
    }

    /// Evicts the oldest values if the index exceeds its memory limit. All rows come from disk, so
    /// any value may be evicted. An eviction costs a walk over all keys, so it frees half of the
    /// limit. Tiny values are evicted last, and only until a sixteenth of their limit is free.
    fn unload(&mut self) {
        if self.index.memory() <= self.unload_above {
            return;
        }
        self.is_exceeded = true;
        for (max, part, tiny_values) in
            [(self.memory_max, 2, true), (self.tiny_values_max, 16, false)]
        {
            let excess = self.index.memory() - max;
            if excess > 0 {
                let keeps = Keeps { addresses: false, tiny_values };
                let until = self.index.revision_to_free(excess + max / part, keeps);
                let scratch = &mut Vec::new();
                for block in 0..self.index.block_count() {
                    self.index.unload_block(block, until, keeps, scratch);
                }
            }
        }
        // If the keys alone exceed the limit, raise the threshold, so that not every merge causes
        // another walk.
        let memory = self.index.memory();
        self.unload_above = self.memory_max.max(memory + memory / MERGE_PART);
    }

    /// Merges the remaining runs, adds the tables other than the rows, and returns the loaded
    /// state.
    pub(crate) fn finish(mut self, tables: Tables) -> LoadedState {
        self.unload_above = self.memory_max;
        self.merge();
        let scheduled = tables.compacted();
        let chain = tables.hash_chain();
        let revision = tables.revision(self.newest_revision);
        let mut leases = Leases::default();
        for lease in tables.leases {
            leases.put(lease);
        }
        // Without leases there is no need to read all rows again.
        let leased = self.index.iter().filter(|entry| self.has_leases && entry.is_live());
        for entry in leased {
            let lease = entry.fields().lease;
            if lease != 0 {
                leases.reattach(entry.key(), 0, lease);
            }
        }
        let cluster = ClusterState {
            alarms: tables.alarms.iter().map(|alarm| (alarm.alarm, alarm.member_id)).collect(),
            members: tables.members.into_iter().map(|member| (member.id, member)).collect(),
            removed: tables.removed.into_iter().collect(),
            uuids: tables.uuids.into_iter().collect(),
            version: tables.cluster_version,
            membership: tables.membership,
        };
        LoadedState {
            index: self.index,
            has_skipped: self.has_skipped,
            is_exceeded: self.is_exceeded,
            leases,
            cluster,
            auth: Auth::new(tables.auth),
            applied: tables.applied,
            tally: tables.tally,
            chain,
            installed: tables.installed,
            long_bytes: tables.long_bytes,
            revision,
            scheduled: scheduled.unwrap_or(-1),
            finished: tables.finished_compaction.unwrap_or(-1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::types::RevisionKey;

    fn row(key: &[u8], main: i64, is_live: bool) -> SharedRow {
        let scratch = &mut Vec::new();
        if !is_live {
            return row::encode_tombstone(scratch, key);
        }
        let fields = row::RowFields {
            key,
            value: b"value",
            create_revision: 1,
            mod_revision: main,
            version: 1,
            lease: 0,
        };
        row::encode(scratch, &fields)
    }

    fn run(rows: &[(Vec<u8>, i64, bool)]) -> RowRun {
        let rows: Vec<_> =
            rows.iter().map(|(key, main, live)| (row(key, *main, *live), *main, *live)).collect();
        let refs = rows.iter().map(|(kv, main, is_live)| RowRef {
            whole_len: None,
            key: RevisionKey { main: *main, sub: 0 },
            tombstone: !is_live,
            kv,
        });
        RowRun::new(&refs.collect::<Vec<_>>()).expect("a store writes such rows")
    }

    /// Merging runs of any length at any time must produce the same index as recording the rows one
    /// by one.
    #[test]
    fn merged_runs_are_the_same_as_single_rows() {
        for seed in 0..20 {
            let mut rng = fastrand::Rng::with_seed(seed);
            // For odd seeds the memory limit is 0, so only the keys stay in memory.
            let memory_max = if seed % 2 == 0 { i64::MAX } else { 0 };
            let mut loader = Loader::new(memory_max, memory_max);
            let mut expected = Index::default();
            let mut main = 1;
            for _ in 0..rng.usize(1..60) {
                let rows = (0..rng.usize(..80)).map(|_| {
                    main += i64::from(rng.bool());
                    (format!("{:03}", rng.u32(..700)).into_bytes(), main, rng.u8(..5) > 0)
                });
                let rows: Vec<_> = rows.collect();
                for (key, main, is_live) in &rows {
                    let at = RevisionKey { main: *main, sub: 0 };
                    let entry = IndexEntry::new(row(key, *main, *is_live), at, !is_live);
                    let position = expected.find(key).1;
                    expected.record_at(position, key, entry);
                }
                loader.add(run(&rows)).expect("in order");
                if rng.u8(..10) == 0 {
                    loader.merge();
                }
            }
            let found = loader.finish(Tables::default()).index;
            assert_eq!(found.live(), expected.live());
            assert_eq!(found.in_use(), expected.in_use());
            assert_eq!(found.iter().count(), expected.iter().count());
            for (found_entry, entry) in found.iter().zip(expected.iter()) {
                assert_eq!(found_entry.key(), entry.key());
                let is_unloaded = memory_max == 0 && entry.unloadable_bytes().is_some();
                assert!(!entry.is_live() || found_entry.is_loaded() != is_unloaded);
                for revision in 1..=main {
                    let visible = found.visible(found_entry, revision);
                    assert_eq!(visible, expected.visible(entry, revision), "{revision}");
                }
            }
        }
    }

    #[test]
    fn rows_out_of_order_are_refused() {
        let at = |main| run(&[(b"key".to_vec(), main, true)]);
        let mut loader = Loader::new(i64::MAX, i64::MAX);
        loader.add(at(7)).expect("the first one");
        loader.add(at(7)).expect("a revision can have several rows");
        assert!(loader.add(at(6)).is_err());
    }
}
