//! Copies the contents of one database into a new one. sled keeps every written leaf in memory
//! until the database is closed. So the copy is closed and reopened from time to time, which limits
//! its memory use. The copy has no effect until the caller makes it the current generation.

use super::engine::{Backend, CompressedRows, EngineError, Pair, Pairs, Values};
use super::keys::{self, Tally};
use super::values::len_in_tree;

/// Limits for one write, in pairs and bytes.
const STEP_PAIRS: usize = 4096;
const STEP_BYTES: usize = 4 << 20;
/// A flush writes at least this many pairs, which is a whole leaf. Each flush writes the changed
/// leaves as a whole, and every size of a leaf leaves an unused slot in the files.
const FLUSH_PAIRS: usize = 128;
/// A flush with fewer pairs writes at least this many bytes, which limits the memory for them.
const FLUSH_BYTES: u64 = 8 << 20;
/// Memory that a pair uses in a leaf in addition to its bytes. Unit: bytes.
const PAIR_COST: u64 = 64;
/// Before the copy is reopened, the size of all written data divided by this may stay in memory.
/// Opening takes time in proportion to the size of the files, which are a few times smaller than
/// the written data.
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

/// How far a database has been copied.
#[derive(Default)]
pub(crate) struct Cursor {
    next: Vec<u8>,
    /// New rows come after all earlier ones.
    next_row: Vec<u8>,
}

impl Cursor {
    /// Moves behind these pairs, and returns them as the copy gets them.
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

    /// The next of the rows that have not been read yet.
    pub(crate) fn new_rows(&mut self, old: &mut dyn Backend) -> Result<Vec<Pair>, EngineError> {
        let range = self.next_row.clone()..keys::tables_range().start;
        let pairs = old.scan(range, STEP_PAIRS, STEP_BYTES, Values::Read)?;
        Ok(self.pass(&pairs).collect())
    }
}

/// The handle of a whole copy, and its checksums.
type Checked = (Box<dyn Backend>, ContentChecksums);

/// A database that is being filled.
pub(crate) struct DatabaseCopy<F> {
    open: F,
    /// `None` only while it is reopened.
    backend: Option<Box<dyn Backend>>,
    /// Memory for written data that is always allowed. Unit: bytes.
    unevicted_bytes_max: u64,
    unevicted_bytes: u64,
    /// What was written since the last flush.
    unflushed_pairs: usize,
    unflushed_bytes: u64,
    written: u64,
    /// Checksums of all written pairs. They are right only if no key is written twice, which only
    /// `finish` needs.
    content: ContentChecksums,
    has_failed: bool,
}

impl<F: FnMut() -> Result<Box<dyn Backend>, EngineError>> DatabaseCopy<F> {
    /// Opens the new database. `unevicted_bytes_max` limits the memory for written data. If one
    /// 64th of all written data is more than that, it is the limit instead. Unit: bytes.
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

    /// Counts data that the database already had, because opening it takes time for that too.
    /// Unit: bytes.
    pub(crate) fn count_existing(&mut self, bytes: u64) {
        self.written += bytes;
    }

    /// Writes pairs. They are on disk after one of the next calls, or when the copy is closed.
    pub(crate) fn put(&mut self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        pairs.iter().for_each(|(key, value)| self.count(key, value, value.len()));
        self.backend.as_mut().expect("only reopening takes the handle").write(pairs)?;
        if self.unflushed_pairs < FLUSH_PAIRS && self.unflushed_bytes < FLUSH_BYTES {
            return Ok(());
        }
        self.flush()?;
        if self.unevicted_bytes > self.unevicted_bytes_max.max(self.written / UNEVICTED_PART) {
            self.reopen()?;
        }
        Ok(())
    }

    /// Writes rows that another database has compressed. They are on disk with the next pairs.
    pub(crate) fn put_compressed(&mut self, rows: CompressedRows) -> Result<(), EngineError> {
        if rows.is_empty() {
            return Ok(());
        }
        rows.iter().for_each(|(key, row)| self.count(key, &row.pointer, row.value.bytes.len()));
        self.backend.as_mut().expect("only reopening takes the handle").write_compressed(rows)
    }

    /// `value` may be a pointer. `unflushed` is what waits in memory for the next flush.
    fn count(&mut self, key: &[u8], value: &[u8], unflushed: usize) {
        let in_tree = (key.len() + len_in_tree(value.len())) as u64 + PAIR_COST;
        self.content.add(key, value);
        self.unflushed_pairs += 1;
        self.unflushed_bytes += unflushed as u64;
        self.unevicted_bytes += in_tree;
        self.written += in_tree;
    }

    /// Copies the next pairs of another database, and returns whether there were any. The copy has
    /// today's format and says so: an earlier Kelson would take its pointers for damage. Compressed values stay as
    /// they are.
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

    /// Closes the files of a copy that is not wanted. After a failure sled cannot close them, because it
    /// would flush again.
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

    /// Reads the whole copy back and compares checksums. Returns its handle and the checksums. All
    /// data was flushed, but the names of the files have not been synced. A copy that is not wanted any
    /// more is closed instead.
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
        // The second question comes while the pairs are written, the hundredth while they are read back.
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

    /// A member may stop between its conversion and its first checkpoint.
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

    /// Otherwise the files of a restored cluster would be more than twice as large as its data.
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
