//! The entries of the index in key order, as a list of blocks. Each block is a dense list of up to
//! 256 neighboring entries with a count of the live ones. So a key needs little more memory than
//! its entry, in whatever order the keys arrive, and the keys of a range can be counted without
//! visiting all of them. Revisions and history are handled in `index`.
//!
//! Each row that a search reads is likely a CPU cache miss. A search for an existing key therefore
//! reads two small arrays instead: one with a separator key for each block, and one with a 16-bit
//! hash (the tag) for each entry of the block.

use std::ops::Bound;

use super::entry::IndexEntry;
use super::pages::{Pages, search};
use crate::backend::chain::ContentHasher;

/// Maximum number of entries in a block. With larger blocks an insertion moves more entries. With
/// smaller blocks, counting a range has to add up more blocks.
const BLOCK_MAX: usize = 256;
/// The capacity of a block grows by this many entries at a time, which bounds its unused capacity.
const GROWTH: usize = 32;
/// A block that shrinks to this size is merged with a neighbor, if the result still has space to
/// grow.
const BLOCK_LOW: usize = BLOCK_MAX / 4;
/// Two blocks are merged only if together they have at most this many entries.
const JOINED_MAX: usize = BLOCK_MAX / 4 * 3;
/// Number of tags (16-bit key hashes) that a search compares at once.
const TAGS_AT_ONCE: usize = 32;

/// All index entries in key order. No block is empty.
#[derive(Default)]
pub(super) struct Blocks {
    blocks: Pages<Block>,
    /// The separator key of each block. It is greater than all keys in earlier blocks, and not
    /// greater than any key in its own block. The separator of the first block does not affect a
    /// search.
    starts: Pages<Box<[u8]>>,
    /// An upper bound of all keys in the blocks.
    last: Vec<u8>,
    live: u64,
}

#[derive(Default)]
struct Block {
    entries: Vec<IndexEntry>,
    /// The 16-bit hash of each entry's key, in the order of `entries`.
    tags: Vec<u16>,
    live: u32,
    /// The total size of the live entries, with their values. Unit: bytes.
    live_bytes: u64,
    /// An upper bound of the revisions of the entries in this block.
    newest: i64,
}

/// Position of an existing entry, or the position where a new one belongs. Valid until the next
/// insertion or removal.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    block: usize,
    at: usize,
}

impl Blocks {
    /// Number of live entries.
    pub(super) fn live(&self) -> u64 {
        self.live
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&IndexEntry> {
        let block = self.blocks.get(self.block_of(key))?;
        block.position_of(key).map(|at| &block.entries[at])
    }

    /// Returns `Ok` with the position of the key if it exists, or `Err` with the position at which
    /// it would be inserted.
    pub(super) fn find(&self, key: &[u8]) -> Result<Position, Position> {
        let Some(last_block) = self.blocks.last() else { return Err(Position { block: 0, at: 0 }) };
        // Keys often arrive in order, for example when the state is loaded from disk.
        if key > self.last.as_slice() {
            let at = last_block.entries.len();
            return Err(Position { block: self.blocks.len() - 1, at });
        }
        let number = self.block_of(key);
        let block = &self.blocks[number];
        if block.entries.last().is_some_and(|entry| entry.key() < key) {
            return Err(Position { block: number, at: block.entries.len() });
        }
        let found = match block.position_of(key) {
            Some(at) => Ok(at),
            None => search(&block.entries, |entry| entry.key().cmp(key)),
        };
        found.map(|at| Position { block: number, at }).map_err(|at| Position { block: number, at })
    }

    /// Returns the number of the only block that can contain the key.
    fn block_of(&self, key: &[u8]) -> usize {
        match self.starts.search(|start| (**start).cmp(key)) {
            Ok(block) => block,
            Err(next_block) => next_block.saturating_sub(1),
        }
    }

    /// Returns the entry at `position`, which must be the position of an existing entry.
    pub(super) fn entry_at(&self, position: Position) -> &IndexEntry {
        &self.blocks[position.block].entries[position.at]
    }

    /// Replaces the entry at `position` by another entry with the same key.
    pub(super) fn replace(&mut self, position: Position, entry: IndexEntry) {
        let block = &mut self.blocks[position.block];
        block.newest = block.newest.max(entry.main());
        let old = &mut block.entries[position.at];
        let is_live = entry.is_live();
        let was_live = old.is_live();
        block.live_bytes = block.live_bytes + live_bytes([&entry]) - live_bytes([&*old]);
        *old = entry;
        block.live = block.live + u32::from(is_live) - u32::from(was_live);
        self.live = self.live + u64::from(is_live) - u64::from(was_live);
    }

    /// Inserts the entry of a new key at the position that `find` returned. The key is passed
    /// separately, because reading it from the entry would likely be a CPU cache miss.
    pub(super) fn insert(&mut self, position: Position, key: &[u8], entry: IndexEntry) {
        if self.blocks.is_empty() {
            self.insert_block(0, Block::default(), key);
        }
        if key > self.last.as_slice() {
            self.last.clear();
            self.last.extend_from_slice(key);
        }
        self.live += u64::from(entry.is_live());
        let Position { block, at } = self.split_if_full(position, key);
        self.blocks[block].insert(at, key, entry);
    }

    /// Ensures that there is space for a new key at a position, and returns the possibly changed
    /// position. A full block is split in half. If the key belongs at either end of the block, it
    /// goes into another block instead, so that keys that arrive in order fill whole blocks.
    fn split_if_full(&mut self, Position { block, at }: Position, key: &[u8]) -> Position {
        let len = self.blocks[block].entries.len();
        if len < BLOCK_MAX {
            return Position { block, at };
        }
        if at == 0 {
            self.starts[block] = self.blocks[block].entries[0].key().into();
            self.insert_block(block, Block::default(), key);
            return Position { block, at: 0 };
        }
        let next = block + 1;
        if at == len {
            match self.blocks.get(next) {
                Some(block) if block.entries.len() < BLOCK_MAX => self.starts[next] = key.into(),
                _ => self.insert_block(next, Block::default(), key),
            }
            return Position { block: next, at: 0 };
        }
        let upper = self.blocks[block].split_off(len / 2);
        let start: Box<[u8]> = upper.entries[0].key().into();
        self.insert_block(next, upper, &start);
        if at <= len / 2 {
            Position { block, at }
        } else {
            Position { block: next, at: at - len / 2 }
        }
    }

    fn insert_block(&mut self, number: usize, block: Block, start: &[u8]) {
        self.blocks.insert(number, block);
        self.starts.insert(number, start.into());
    }

    fn remove_block(&mut self, number: usize) -> Block {
        self.starts.remove(number);
        self.blocks.remove(number)
    }

    /// Removes an entry.
    pub(super) fn remove(&mut self, key: &[u8]) -> Option<IndexEntry> {
        let position = self.find(key).ok()?;
        let block = &mut self.blocks[position.block];
        let entry = block.entries.remove(position.at);
        block.tags.remove(position.at);
        block.live -= u32::from(entry.is_live());
        block.live_bytes -= live_bytes([&entry]);
        self.live -= u64::from(entry.is_live());
        match block.entries.len() {
            0 => drop(self.remove_block(position.block)),
            1..=BLOCK_LOW => self.join(position.block),
            _ => block.shrink(),
        }
        Some(entry)
    }

    /// Merges a block with a neighbor if the two are small enough.
    fn join(&mut self, block: usize) {
        let len = |block: usize| self.blocks.get(block).map_or(BLOCK_MAX, |b| b.entries.len());
        let fits = |&left: &usize| len(left) + len(left + 1) <= JOINED_MAX;
        let Some(left) = block.checked_sub(1).filter(fits).or(Some(block).filter(fits)) else {
            return self.blocks[block].shrink();
        };
        let right = self.remove_block(left + 1);
        let left = &mut self.blocks[left];
        left.reserve(right.entries.len());
        left.entries.extend(right.entries);
        left.tags.extend(right.tags);
        left.live += right.live;
        left.live_bytes += right.live_bytes;
        left.newest = left.newest.max(right.newest);
        left.shrink();
    }

    /// Entries in key order within bounds. The lower bound must not be above the upper one.
    pub(super) fn range(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = &IndexEntry> {
        self.runs(bounds).flat_map(|(_, run)| run)
    }

    /// Like [`Self::range`], but skips the blocks in which no entry has changed at revision `from`
    /// or later.
    pub(super) fn range_since(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        from: i64,
    ) -> impl Iterator<Item = &IndexEntry> {
        self.runs(bounds).filter(move |(block, _)| block.newest >= from).flat_map(|(_, run)| run)
    }

    /// Returns the entries of one block. The caller may change how their rows are stored, but must
    /// not change a key or whether an entry is live.
    pub(super) fn block_mut(&mut self, number: usize) -> Option<&mut [IndexEntry]> {
        self.blocks.get_mut(number).map(|block| block.entries.as_mut_slice())
    }

    pub(super) fn block_count(&self) -> usize {
        self.blocks.len()
    }

    /// Number of entries.
    pub(super) fn len(&self) -> usize {
        self.blocks.iter_from(0).map(|block| block.entries.len()).sum()
    }

    /// Every entry in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &IndexEntry> {
        self.blocks.iter_from(0).flat_map(|block| &block.entries)
    }

    /// Number of live entries within bounds.
    pub(super) fn count(&self, bounds: (Bound<&[u8]>, Bound<&[u8]>)) -> u64 {
        self.runs(bounds).map(|(block, run)| u64::from(block.live_in(run))).sum()
    }

    /// Returns the number of live entries and their total size in bytes, for each block that
    /// overlaps the bounds.
    pub(super) fn sizes(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = (u64, u64)> {
        self.runs(bounds).map(|(block, run)| {
            let is_whole = run.len() == block.entries.len();
            (block.live_in(run).into(), if is_whole { block.live_bytes } else { live_bytes(run) })
        })
    }

    /// Counts the entries within the bounds, including tombstones, that precede live entry number
    /// `live`, counted from 0. Stops counting at `most`.
    pub(super) fn count_before(
        &self,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
        live: usize,
        most: usize,
    ) -> usize {
        let mut found = 0;
        let before = self.range(bounds).take_while(|entry| {
            found += usize::from(entry.is_live());
            found <= live
        });
        before.take(most).count()
    }

    /// Returns each block that overlaps the bounds, together with its entries that lie within the
    /// bounds.
    fn runs(
        &self,
        (start, end): (Bound<&[u8]>, Bound<&[u8]>),
    ) -> impl Iterator<Item = (&Block, &[IndexEntry])> {
        let before = |key: &[u8]| self.find(key).unwrap_or_else(|position| position);
        let after = |key: &[u8]| match self.find(key) {
            Ok(Position { block, at }) => Position { block, at: at + 1 },
            Err(position) => position,
        };
        let first = match start {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => Position { block: 0, at: 0 },
        };
        let last = match end {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => Position { block: self.blocks.len(), at: 0 },
        };
        let blocks = (first.block..=last.block).zip(self.blocks.iter_from(first.block));
        blocks.map(move |(number, block)| {
            let from = if number == first.block { first.at } else { 0 };
            let to = if number == last.block { last.at } else { block.entries.len() };
            (block, block.entries.get(from..to).unwrap_or_default())
        })
    }
}

impl Block {
    /// Returns the position of a key in this block, if it exists. Different keys seldom have the
    /// same tag, so the search usually reads only one row.
    fn position_of(&self, key: &[u8]) -> Option<usize> {
        let tag = tag(key);
        for (chunk, tags) in self.tags.chunks(TAGS_AT_ONCE).enumerate() {
            // This loop has no early exit, so that the compiler can vectorize it.
            if !tags.iter().fold(false, |found, other| found | (*other == tag)) {
                continue;
            }
            let first = chunk * TAGS_AT_ONCE;
            let found = (first..)
                .zip(tags)
                .find(|(at, other)| **other == tag && self.entries[*at].key() == key);
            if let Some((at, _)) = found {
                return Some(at);
            }
        }
        None
    }

    fn insert(&mut self, at: usize, key: &[u8], entry: IndexEntry) {
        if self.entries.len() == self.entries.capacity() {
            self.reserve(GROWTH);
        }
        self.live += u32::from(entry.is_live());
        self.live_bytes += live_bytes([&entry]);
        self.newest = self.newest.max(entry.main());
        self.tags.insert(at, tag(key));
        self.entries.insert(at, entry);
    }

    fn reserve(&mut self, more: usize) {
        self.entries.reserve_exact(more);
        self.tags.reserve_exact(more);
    }

    /// Splits the block: keeps the first `at` entries and returns the others.
    fn split_off(&mut self, at: usize) -> Self {
        let mut upper = Self { newest: self.newest, ..Self::default() };
        upper.reserve(self.entries.len() - at + GROWTH);
        upper.entries.extend(self.entries.drain(at..));
        upper.tags.extend(self.tags.drain(at..));
        upper.live = live(&upper.entries);
        upper.live_bytes = live_bytes(&upper.entries);
        self.live -= upper.live;
        self.live_bytes -= upper.live_bytes;
        self.shrink();
        upper
    }

    /// Frees the unused capacity of the block, except for the space that the next few insertions
    /// may need.
    fn shrink(&mut self) {
        if self.entries.capacity() > self.entries.len() + 2 * GROWTH {
            self.entries.shrink_to(self.entries.len() + GROWTH);
            self.tags.shrink_to(self.tags.len() + GROWTH);
        }
    }

    /// Counts the live entries of a part of this block. Uses the stored count if the part is the
    /// whole block.
    fn live_in(&self, run: &[IndexEntry]) -> u32 {
        if run.len() == self.entries.len() { self.live } else { live(run) }
    }
}

/// Returns the tag of a key, which is a 16-bit hash of all its bytes.
fn tag(key: &[u8]) -> u16 {
    let mut digest = ContentHasher::new(0);
    digest.add_bytes(key);
    digest.finish() as u16
}

fn live(entries: &[IndexEntry]) -> u32 {
    entries.iter().map(|entry| u32::from(entry.is_live())).sum()
}

fn live_bytes<'a>(entries: impl IntoIterator<Item = &'a IndexEntry>) -> u64 {
    entries.into_iter().filter(|entry| entry.is_live()).map(|entry| u64::from(entry.size())).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::base::row;
    use crate::base::types::RevisionKey;

    type Model = BTreeMap<Vec<u8>, (i64, bool)>;

    fn entry(key: &[u8], main: i64, live: bool) -> IndexEntry {
        let at = RevisionKey { main, sub: 0 };
        IndexEntry::new(row::encode_tombstone(&mut Vec::new(), key), at, !live)
    }

    fn put(blocks: &mut Blocks, entry: IndexEntry) {
        match blocks.find(entry.key()) {
            Ok(position) => blocks.replace(position, entry),
            Err(position) => {
                let key = entry.key().to_vec();
                blocks.insert(position, &key, entry);
            }
        }
    }

    fn key(number: u32) -> Vec<u8> {
        format!("{number:08}").into_bytes()
    }

    fn check_shape(blocks: &Blocks) {
        let mut total = 0;
        let mut last: &[u8] = &[];
        assert!(blocks.iter().all(|entry| entry.key() <= blocks.last.as_slice()));
        assert_eq!(blocks.blocks.len(), blocks.starts.len());
        for (number, block) in blocks.blocks.iter_from(0).enumerate() {
            assert!((1..=BLOCK_MAX).contains(&block.entries.len()));
            let start: &[u8] = &blocks.starts[number];
            assert!(number == 0 || last < start && start <= block.entries[0].key());
            assert!(block.tags.iter().copied().eq(block.entries.iter().map(|e| tag(e.key()))));
            assert!(block.entries.capacity() <= block.entries.len() + 3 * GROWTH);
            assert_eq!(block.live, live(&block.entries));
            assert_eq!(block.live_bytes, live_bytes(&block.entries));
            total += u64::from(block.live);
            for entry in &block.entries {
                assert!(entry.key() > last, "keys ascend");
                last = entry.key();
            }
        }
        assert_eq!(total, blocks.live());
    }

    fn compare(blocks: &Blocks, model: &Model, low: &[u8], high: &[u8]) {
        let starts = [Bound::Unbounded, Bound::Included(low), Bound::Excluded(low)];
        let ends = [Bound::Unbounded, Bound::Included(high), Bound::Excluded(high)];
        for bounds in starts.iter().flat_map(|start| ends.iter().map(move |end| (*start, *end))) {
            if low == high && matches!(bounds, (Bound::Excluded(_), Bound::Excluded(_))) {
                continue;
            }
            let expected: Vec<_> = model.range::<[u8], _>(bounds).collect();
            let found = blocks.range(bounds).map(|e| (e.key(), e.main(), e.is_live()));
            let wanted = expected.iter().map(|(key, (main, live))| (key.as_slice(), *main, *live));
            assert!(found.eq(wanted), "{bounds:?}");
            let count = expected.iter().filter(|(_, (_, live))| *live).count() as u64;
            assert_eq!(blocks.count(bounds), count);
            let live = expected.iter().enumerate().filter(|(_, (_, (_, live)))| *live);
            let positions: Vec<usize> = live.map(|(position, _)| position).collect();
            for number in [0, positions.len() / 2, positions.len()] {
                let before = positions.get(number).copied().unwrap_or(expected.len());
                assert_eq!(blocks.count_before(bounds, number, usize::MAX), before);
                assert_eq!(blocks.count_before(bounds, number, 3), before.min(3));
            }
        }
        assert!(blocks.iter().map(IndexEntry::key).eq(model.keys().map(Vec::as_slice)));
    }

    #[test]
    fn random_changes_match_a_plain_map() {
        for (seed, keys) in [(1, 50), (2, 3_000), (3, 12_000)] {
            let mut blocks = Blocks::default();
            let mut model = Model::new();
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut random = |below: u32| rng.u32(..below);
            for step in 0..40_000_i64 {
                // The test alternates between phases of growth and of decline, so that blocks are
                // split and merged.
                let grows = step / 8_000 % 2 == 0;
                let key = key(random(keys));
                if random(10) < if grows { 8 } else { 2 } {
                    let live = random(4) > 0;
                    put(&mut blocks, entry(&key, step, live));
                    model.insert(key, (step, live));
                } else {
                    let removed = blocks.remove(&key).map(|entry| (entry.main(), entry.is_live()));
                    assert_eq!(removed, model.remove(&key));
                }
                if step % 1_000 == 0 {
                    check_shape(&blocks);
                    let a = random(keys + 9);
                    let b = random(keys + 9);
                    compare(&blocks, &model, &self::key(a.min(b)), &self::key(a.max(b)));
                }
                let probe = self::key(random(keys));
                let found = blocks.get(&probe).map(|entry| (entry.main(), entry.is_live()));
                assert_eq!(found, model.get(&probe).copied());
            }
            for key in model.keys() {
                assert!(blocks.remove(key).is_some());
            }
            assert!(blocks.blocks.is_empty() && blocks.live() == 0);
        }
    }

    #[test]
    fn keys_that_arrive_in_order_fill_their_blocks() {
        let all: Vec<u32> = (0..10_000).collect();
        let runs = (0..10_000).map(|number| number % 10 * 1_000 + number / 10).collect();
        for (order, blocks_max) in [
            (all.clone(), 10_000 / BLOCK_MAX + 1),
            (all.iter().rev().copied().collect(), 10_000 / BLOCK_MAX + 1),
            (runs, 10_000 / BLOCK_MAX * 2),
        ] {
            let mut blocks = Blocks::default();
            for number in order {
                put(&mut blocks, entry(&key(number), 1, true));
            }
            check_shape(&blocks);
            assert_eq!(blocks.iter().count(), 10_000);
            assert!(blocks.blocks.len() <= blocks_max, "{} blocks", blocks.blocks.len());
        }
    }
}
