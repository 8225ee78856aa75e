//! Copies the contents of one database into a new one. sled keeps every written leaf in memory
//! until the database is closed. So the copy is closed and reopened from time to time, which limits
//! its memory use. The copy has no effect until the caller makes it the current generation.

use super::engine::{Backend, CompressedRows, EngineError, Pair, Pairs, Values};
use super::keys::{self, Tally};
use super::values::len_in_tree;

/// The size limits of one batch that is copied, in pairs and in bytes.
const STEP_PAIRS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;
/// The minimum number of pairs in a flush, which is one whole leaf. Each flush rewrites the changed
/// leaves in full, and every intermediate size of a leaf leaves an unused slot in sled's files.
const FLUSH_PAIRS: usize = 128;
/// A flush happens with fewer than `FLUSH_PAIRS` pairs once this many bytes are unflushed, which
/// bounds the memory for large pairs.
const FLUSH_BYTES: u64 = 8 << 20;
/// Memory that a pair uses in a leaf in addition to its bytes. Unit: bytes.
const PAIR_COST: u64 = 64;
/// The copy is reopened, which frees its memory, once that memory exceeds the total written size
/// divided by this number. The allowance grows with the copy, because opening takes time in
/// proportion to the size of the files. The files are a few times smaller than the written data.
const UNEVICTED_PART: u64 = 64;

/// Checksums over the contents of a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ContentChecksums {
    pub(crate) rows: Tally,
    tables: Tally,
}

impl ContentChecksums {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let part = if keys::is_row(key) { &mut self.rows } else { &mut self.tables };
        part.add(key, value);
    }
}

/// The position up to which the source database has been copied.
#[derive(Default)]
pub(crate) struct Cursor {
    next: Vec<u8>,
    /// The key after the last row that was copied. Rows written to the source later sort at or
    /// after this key.
    next_row: Vec<u8>,
}

impl Cursor {
    /// Advances the cursor past `pairs`, and returns the pairs to write to the copy. The pair with
    /// the format version is replaced by the current version.
    fn pass(&mut self, pairs: &Pairs) -> impl Iterator<Item = Pair> {
        let last_row = pairs.iter().rfind(|(key, _)| keys::is_row(key));
        for (next, last) in [(&mut self.next, pairs.last()), (&mut self.next_row, last_row)] {
            if let Some((key, _)) = last {
                *next = [key.as_ref(), &[0]].concat();
            }
        }
        let copied = |key: &[u8], value: &[u8]| match key {
            keys::SCHEMA => keys::encode_schema(keys::SCHEMA_VERSION),
            _ => (key.to_vec(), value.to_vec()),
        };
        pairs.iter().map(move |(key, value)| copied(key, value))
    }

    /// The revision of the last row that was read; 0 before the first.
    pub(crate) fn revision(&self) -> i64 {
        let key = self.next_row.split_last().map_or(&[][..], |(_, key)| key);
        keys::parse_row_key(key).map_or(0, |(at, _)| at.main)
    }

    /// Returns the next batch of rows from `old` that have not been copied yet, and advances the
    /// cursor past them.
    pub(crate) fn new_rows(&mut self, old: &mut dyn Backend) -> Result<Vec<Pair>, EngineError> {
        let range = self.next_row.clone()..keys::tables_range().start;
        let pairs = old.scan(range, STEP_PAIRS, STEP_BYTES, Values::Read)?;
        Ok(self.pass(&pairs).collect())
    }
}

/// The handle of a complete, verified copy, and the checksums of its contents.
type Checked = (Box<dyn Backend>, ContentChecksums);

/// A database that is being filled.
pub(crate) struct DatabaseCopy<F> {
    open: F,
    /// The open database. `None` while the database is being reopened, and after it was closed.
    backend: Option<Box<dyn Backend>>,
    /// The memory that written data may always use before the database is reopened to free it.
    /// Unit: bytes.
    unevicted_bytes_max: u64,
    unevicted_bytes: u64,
    /// The number of pairs and of bytes written since the last flush.
    unflushed_pairs: usize,
    unflushed_bytes: u64,
    written: u64,
    /// The checksums of all written pairs. They are correct only if no key was written twice. Only
    /// `finish` relies on them.
    content: ContentChecksums,
    has_failed: bool,
}

impl<F: FnMut() -> Result<Box<dyn Backend>, EngineError>> DatabaseCopy<F> {
    /// Opens the new database. The memory for written data is limited to `unevicted_bytes_max`
    /// bytes, or to one 64th of all written data if that is more.
    pub(crate) fn begin(mut open: F, unevicted_bytes_max: u64) -> Result<Self, EngineError> {
        let backend = Some(open()?);
        Ok(Self {
            open,
            backend,
            unevicted_bytes_max,
            unevicted_bytes: 0,
            unflushed_pairs: 0,
            unflushed_bytes: 0,
            written: 0,
            content: ContentChecksums::default(),
            has_failed: false,
        })
    }

    /// Accounts for `bytes` of data that the database held before this copy began, because that
    /// data also adds to the time that reopening takes.
    pub(crate) fn count_existing(&mut self, bytes: u64) {
        self.written += bytes;
    }

    /// Writes pairs to the copy. The pairs become durable during this call or a later one, at the
    /// latest when the copy is closed.
    pub(crate) fn put(&mut self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        self.put_unflushed(pairs)?;
        if self.unflushed_pairs < FLUSH_PAIRS && self.unflushed_bytes < FLUSH_BYTES {
            return Ok(());
        }
        self.flush()?;
        if self.unevicted_bytes > self.unevicted_bytes_max.max(self.written / UNEVICTED_PART) {
            self.reopen()?;
        }
        Ok(())
    }

    /// Writes pairs that become durable with the next flush.
    pub(crate) fn put_unflushed(&mut self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        pairs.iter().for_each(|(key, value)| self.count(key, value, value.len()));
        self.backend.as_mut().expect("only reopening takes the handle").write(pairs)
    }

    /// Writes rows whose values are already compressed. The rows become durable
    /// with the next flush.
    pub(crate) fn put_compressed(&mut self, rows: CompressedRows) -> Result<(), EngineError> {
        if rows.is_empty() {
            return Ok(());
        }
        rows.iter().for_each(|(key, row)| self.count(key, &row.pointer, row.value.bytes.len()));
        self.backend.as_mut().expect("only reopening takes the handle").write_compressed(rows)
    }

    /// Adds one pair to the checksums and the memory accounting. `value` may be a pointer into a
    /// value file. `unflushed` is the number of bytes that the pair keeps in memory until the next
    /// flush.
    fn count(&mut self, key: &[u8], value: &[u8], unflushed: usize) {
        let in_tree = (key.len() + len_in_tree(value.len())) as u64 + PAIR_COST;
        self.content.add(key, value);
        self.unflushed_pairs += 1;
        self.unflushed_bytes += unflushed as u64;
        self.unevicted_bytes += in_tree;
        self.written += in_tree;
    }

    /// Copies the next batch of pairs from `old`, and returns false if there were none left.
    /// Compressed values are copied without being decompressed. The copy is written in the current
    /// format and records the current format version, because an earlier version of Kelson would
    /// otherwise mistake its pointers for damage.
    pub(crate) fn put_next(
        &mut self,
        old: &mut dyn Backend,
        cursor: &mut Cursor,
    ) -> Result<bool, EngineError> {
        let rest = cursor.next.clone()..vec![u8::MAX; 64];
        let (pairs, compressed) =
            old.scan_compressed(rest, STEP_PAIRS, STEP_BYTES, Values::Read)?;
        if pairs.is_empty() {
            return Ok(false);
        }
        let is_whole =
            |(key, _): &Pair| compressed.binary_search_by(|it| it.0[..].cmp(key)).is_err();
        let whole = cursor.pass(&pairs).filter(is_whole).collect();
        self.put_compressed(compressed)?;
        self.put(whole)?;
        Ok(true)
    }

    fn flush(&mut self) -> Result<(), EngineError> {
        if let Some(backend) = &mut self.backend
            && self.unflushed_pairs > 0
        {
            backend.flush().inspect_err(|_| self.has_failed = true)?;
        }
        self.unflushed_pairs = 0;
        self.unflushed_bytes = 0;
        Ok(())
    }

    /// Flushes all pairs and closes the files.
    pub(crate) fn close(&mut self) -> Result<(), EngineError> {
        self.flush()?;
        if let Some(backend) = self.backend.take() {
            backend.close();
        }
        Ok(())
    }

    /// Closes a copy that is being abandoned. After a failed flush the database is dropped without
    /// being closed, because sled would flush again on closing.
    pub(crate) fn discard(&mut self) {
        if let Some(backend) = self.backend.take().filter(|_| !self.has_failed) {
            backend.close();
        }
    }

    fn reopen(&mut self) -> Result<(), EngineError> {
        self.close()?;
        self.backend = Some((self.open)()?);
        self.unevicted_bytes = 0;
        Ok(())
    }

    /// Reads the whole copy back and verifies its checksums, then returns the handle and the
    /// checksums. All data has been flushed by then, but the directory entries have not been
    /// synced. If `is_wanted` returns false at any point, the copy is closed and the result is
    /// `None`.
    pub(crate) fn finish(
        mut self,
        mut is_wanted: impl FnMut() -> bool,
    ) -> Result<Option<Checked>, EngineError> {
        if !is_wanted() {
            return self.close().map(|()| None);
        }
        self.reopen()?;
        let mut backend = self.backend.expect("it was just opened");
        let mut found = ContentChecksums::default();
        backend.scan_all(Values::Check, &mut |key, value| {
            found.add(&key, &value);
            is_wanted()
        })?;
        if !is_wanted() {
            backend.close();
            return Ok(None);
        }
        if found != self.content {
            let cause = format!("it holds {found:?} instead of {:?}", self.content);
            return Err(EngineError { doing: "read back a copy", cause });
        }
        Ok(Some((backend, found)))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::backend::engine::faulty::{BackendCall, FaultyBackend};

    fn filled(pairs: u32) -> FaultyBackend {
        let mut backend = FaultyBackend::default();
        let pair = |n: u32| (n.to_be_bytes().to_vec(), vec![n as u8; (n % 300) as usize]);
        backend.write((0..pairs).map(pair).collect()).expect("writes");
        backend
    }

    impl<F: FnMut() -> Result<Box<dyn Backend>, EngineError>> DatabaseCopy<F> {
        fn put_all(
            &mut self,
            old: &mut dyn Backend,
            is_wanted: impl Fn() -> bool,
        ) -> Result<(), EngineError> {
            let mut cursor = Cursor::default();
            while is_wanted() && self.put_next(old, &mut cursor)? {}
            Ok(())
        }
    }

    #[test]
    fn a_copy_uses_little_memory_and_is_complete() {
        let old = filled(20_000);
        let fresh = FaultyBackend::default();
        let opened = Cell::new(0);
        let open = || {
            opened.set(opened.get() + 1);
            Ok(Box::new(fresh.clone()) as Box<dyn Backend>)
        };
        let mut copy = DatabaseCopy::begin(open, 256 << 10).expect("opens");
        copy.put_all(&mut old.clone(), || true).expect("copies");
        let (mut handle, _) = copy.finish(|| true).expect("opens").expect("wanted");
        assert_eq!(fresh.live(), old.live());
        let (_, durable) = fresh.calls().pop().expect("there were calls");
        assert_eq!(*durable, old.live(), "all of it is on disk");
        assert!(opened.get() > 4, "opened {} times", opened.get());
        assert_eq!(handle.get(&7_u32.to_be_bytes()).expect("reads").map(|v| v.len()), Some(7));
    }

    #[test]
    fn a_copy_that_is_not_wanted_ends_at_its_next_step() {
        // The second call of `is_wanted` happens while the pairs are written, and the hundredth
        // call while they are read back.
        for (answers, pairs, openings) in [(1, STEP_PAIRS, 1), (100, 3 * STEP_PAIRS, 2)] {
            let fresh = FaultyBackend::default();
            let asked = Cell::new(0);
            let is_wanted = || asked.replace(asked.get() + 1) < answers;
            let opened = Cell::new(0);
            let open = || {
                opened.set(opened.get() + 1);
                Ok(Box::new(fresh.clone()) as Box<dyn Backend>)
            };
            let mut copy = DatabaseCopy::begin(open, u64::MAX).expect("opens");
            copy.put_all(&mut filled(3 * STEP_PAIRS as u32), is_wanted).expect("copies");
            assert!(copy.finish(is_wanted).expect("opens").is_none());
            assert_eq!((fresh.live().len(), opened.get()), (pairs, openings));
            assert!(asked.get() <= answers + 3, "{} questions", asked.get());
        }
    }

    /// The copy itself must record the current format version, because a member may stop after
    /// converting its state and before its first checkpoint.
    #[test]
    fn the_copy_of_an_earlier_format_names_the_present_one() {
        let mut old = filled(10);
        let fresh = FaultyBackend::default();
        old.write(vec![keys::encode_schema(3)]).expect("writes");
        let open = || Ok(Box::new(fresh.clone()) as Box<dyn Backend>);
        let mut copy = DatabaseCopy::begin(open, u64::MAX).expect("opens");
        copy.put_all(&mut old, || true).expect("copies");
        let (mut handle, _) = copy.finish(|| true).expect("opens").expect("wanted");
        let (key, value) = keys::encode_schema(keys::SCHEMA_VERSION);
        assert_eq!(handle.get(&key).expect("reads").map(|found| found.to_vec()), Some(value));
    }

    /// If each large pair were flushed separately, the files of a restored cluster would be more
    /// than twice as large as its data.
    #[test]
    fn large_pairs_are_flushed_by_the_leaf() {
        let fresh = FaultyBackend::default();
        let open = || Ok(Box::new(fresh.clone()) as Box<dyn Backend>);
        let mut copy = DatabaseCopy::begin(open, u64::MAX).expect("opens");
        for number in 0..2 * FLUSH_PAIRS as u32 + 1 {
            let pair = (number.to_be_bytes().to_vec(), vec![0; 50_000]);
            copy.put(vec![pair]).expect("writes");
        }
        copy.close().expect("flushes");
        let calls = fresh.calls();
        let flushes = calls.iter().filter(|(call, _)| *call == BackendCall::Flush).count();
        assert_eq!(flushes, 3);
        assert_eq!(*calls.last().expect("there were calls").1, fresh.live());
    }

    #[test]
    fn any_error_ends_the_copy() {
        let old = filled(10_000);
        let calls = {
            let fresh = FaultyBackend::default();
            let open = || Ok(Box::new(fresh.clone()) as Box<dyn Backend>);
            let mut copy = DatabaseCopy::begin(open, 1).expect("opens");
            copy.put_all(&mut old.clone(), || true).expect("copies");
            fresh.calls().len()
        };
        assert!(calls > 4);
        for call in 0..calls {
            let fresh = FaultyBackend::default();
            fresh.fail_at(call);
            let open = || Ok(Box::new(fresh.clone()) as Box<dyn Backend>);
            let mut copy = DatabaseCopy::begin(open, 1).expect("opens");
            assert!(copy.put_all(&mut old.clone(), || true).is_err(), "call {call}");
        }
        let mut left = 3;
        let open = || {
            left -= 1;
            let failed = EngineError { doing: "open", cause: "test".to_owned() };
            let fresh = FaultyBackend::default();
            if left == 0 { Err(failed) } else { Ok(Box::new(fresh) as Box<dyn Backend>) }
        };
        let mut copy = DatabaseCopy::begin(open, 1).expect("opens");
        assert!(
            copy.put_all(&mut old.clone(), || true).is_err(),
            "the second opening on the way fails"
        );
    }

    #[test]
    fn an_incomplete_copy_is_refused() {
        let old = filled(5_000);
        for lost in [0, 2_500, 4_999_u32] {
            let fresh = FaultyBackend::default();
            let open = || Ok(Box::new(fresh.clone()) as Box<dyn Backend>);
            let mut copy = DatabaseCopy::begin(open, 1 << 30).expect("opens");
            copy.put_all(&mut old.clone(), || true).expect("copies");
            fresh.clone().remove(&lost.to_be_bytes()).expect("removes");
            assert!(copy.finish(|| true).is_err(), "without {lost}");
        }
    }
}
