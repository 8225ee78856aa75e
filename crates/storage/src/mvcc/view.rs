//! The consistent view of the whole state that snapshots, hashes and transfers read. While the view
//! exists, its rows stay on disk and writes continue. Every method here blocks.

use std::sync::Arc;
use std::time::Duration;

use super::compact::RevisionPin;
use super::parallel_scan;
use super::state::State;
use crate::backend::engine::Values;
use crate::backend::keys::Tables;
use crate::backend::measured::MeasuredRow;
use crate::backend::persist::{Persister, RemovalGuard, SCAN_BYTES, SCAN_ROWS, Scan, Scanned};
use crate::base::types::{Fatal, RevisionKey, Row};

/// Pause before another attempt to take a view. On a full disk, a log entry can wait a long time
/// for the persister.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// A consistent view of the state right after one log entry.
pub struct StateView {
    /// All tables of the state other than the rows.
    pub tables: Tables,
    /// Newest revision in the view.
    pub revision: i64,
    /// The rows of the view, which hold the history of the keys.
    pub rows: ViewRows,
}

/// The rows of a view. They can be read several times, always with the same result.
#[derive(Clone)]
pub struct ViewRows {
    persister: Arc<Persister>,
    revision: i64,
    /// The revision of etcd's marker row (a row without a key that a restore by etcd leaves
    /// behind), if the view is for a member that runs etcd. An empty row with this revision is
    /// inserted among the stored rows.
    pub(crate) marker: Option<i64>,
    /// Rows on disk that are not part of the view, in order.
    left_out: Arc<Vec<RevisionKey>>,
    guard: Arc<RemovalGuard>,
}

impl StateView {
    /// Takes a view of the state that includes everything applied so far.
    pub(crate) fn of(state: &State) -> Result<Self, Fatal> {
        loop {
            let persister = state.persister();
            let view = Self::take(persister.clone());
            // If the state was replaced in between, this persister is closed: try again with the
            // new one.
            if view.is_ok() || Arc::ptr_eq(&persister, &state.persister()) {
                return view;
            }
        }
    }

    /// Like [`Self::of`], but for a file that etcd will read. The view omits the rows that an
    /// unfinished compaction has yet to remove. While another view keeps the old rows of a key on
    /// disk, the compaction can still remove later rows of that key, which leaves a gap in its
    /// history. etcd takes the version of a key from its first row and increments it for each
    /// further row, so it would compute a wrong version after a gap.
    pub(crate) fn for_etcd(state: &Arc<State>) -> Result<Self, Fatal> {
        Ok(Self::pinned_for_etcd(state)?.0)
    }

    /// Like [`Self::for_etcd`], but also returns a pin of the view's revision, unless that revision
    /// has already been compacted.
    pub(crate) fn pinned_for_etcd(
        state: &Arc<State>,
    ) -> Result<(Self, Option<RevisionPin>), Fatal> {
        loop {
            // The pin stops later compactions from removing index entries that are needed below to
            // find the superseded rows.
            let pinned = state.compaction.compacted();
            let Ok(_pin) = RevisionPin::new(state.clone(), pinned) else { continue };
            let mut view = Self::of(state)?;
            // The view's revision is pinned before the scan, because the scan may take longer than
            // the time between two compactions.
            let pin = RevisionPin::new(state.clone(), view.revision).ok();
            let Tables { scheduled_compaction, finished_compaction, .. } = view.tables;
            let unfinished = scheduled_compaction.filter(|at| Some(*at) > finished_compaction);
            let Some(compacted) = unfinished else { return Ok((view, pin)) };
            // The log entry of the compaction to `pinned` may not have reached the persister yet.
            if compacted < pinned {
                std::thread::sleep(RETRY_PAUSE);
                continue;
            }
            view.rows.left_out = Arc::new(view.rows.superseded(state, compacted)?);
            view.rows.guard = Arc::new(view.rows.guard.except(view.rows.left_out.clone()));
            // If a snapshot has replaced the state, the scan has used an index that does not
            // describe these rows, and must be retried.
            let _index = state.loaded_index();
            if Arc::ptr_eq(&view.rows.persister, &state.persister()) {
                return Ok((view, pin));
            }
        }
    }

    fn take(persister: Arc<Persister>) -> Result<Self, Fatal> {
        let guard = persister.block_removals();
        let (tables, revision) = persister.tables()?;
        let guard = Arc::new(guard.up_to(revision));
        let rows = ViewRows { persister, revision, marker: None, left_out: Arc::default(), guard };
        Ok(Self { tables, revision, rows })
    }
}

impl ViewRows {
    /// The rows of a persister up to a revision. The caller has checked that the persister has all
    /// of them.
    pub(crate) fn new(persister: Arc<Persister>, revision: i64) -> Self {
        let guard = Arc::new(persister.block_removals().up_to(revision));
        Self { persister, revision, marker: None, left_out: Arc::default(), guard }
    }

    /// Returns the rows that were superseded by the pinned `revision`, so that a read at that
    /// revision does not see them.
    fn superseded(&self, state: &State, revision: i64) -> Result<Vec<RevisionKey>, Fatal> {
        let mut found = Vec::new();
        Self { revision: revision - 1, ..self.clone() }.measure(|rows| {
            let index = state.loaded_index();
            let hidden = rows.iter().filter(|row| row.len > 0 && !index.shows(row, revision));
            found.extend(hidden.map(|row| row.key));
            Ok::<_, Fatal>(())
        })?;
        Ok(found)
    }

    /// Returns the next batch of rows, starting at the revision key `from`. An empty batch means
    /// that there are no more rows.
    pub fn next(&self, mut from: RevisionKey) -> Result<Vec<Row>, Fatal> {
        loop {
            let (mut rows, _) = self.next_with(from, false)?;
            let Some(last) = rows.last() else { return Ok(rows) };
            from = next_revision_key(last.key);
            rows.retain(|row| self.has(row.key));
            if !rows.is_empty() {
                return Ok(rows);
            }
        }
    }

    fn has(&self, key: RevisionKey) -> bool {
        self.left_out.binary_search(&key).is_err()
    }

    fn marker_row(&self) -> Option<Row> {
        let main = self.marker.filter(|main| *main <= self.revision)?;
        Some(Row { key: RevisionKey { main, sub: 0 }, tombstone: false, kv: bytes::Bytes::new() })
    }

    /// Like [`Self::next`], but does not omit the rows in `left_out`. With `wants_compressed`, a
    /// compressed row is returned without its value, and its compressed form is returned
    /// separately.
    pub(crate) fn next_with(
        &self,
        from: RevisionKey,
        wants_compressed: bool,
    ) -> Result<Scanned, Fatal> {
        let rows = SCAN_ROWS;
        let bytes = SCAN_BYTES;
        let values = Values::Read;
        let (mut rows, compressed) =
            self.persister.scan_with(Scan { from, rows, bytes, values, wants_compressed })?;
        let within = rows.partition_point(|row| row.key.main <= self.revision);
        rows.truncate(within);
        if let Some(marker) = self.marker_row()
            && from <= marker.key
            && rows.last().is_none_or(|last| marker.key < last.key)
        {
            rows.insert(rows.partition_point(|row| row.key < marker.key), marker);
        }
        Ok((rows, compressed))
    }

    /// Reads and verifies all rows, and calls `each` for them in order.
    pub fn verify(&self, mut each: impl FnMut(&[MeasuredRow])) -> Result<(), Fatal> {
        self.scan(Values::Check, |rows| {
            each(rows);
            Ok(())
        })
    }

    /// Calls `each` for all rows in order, and ends at its first error. Values in value files are
    /// neither read nor verified.
    pub fn measure<E: From<Fatal>>(
        &self,
        each: impl FnMut(&[MeasuredRow]) -> Result<(), E>,
    ) -> Result<(), E> {
        self.scan(Values::Skip, each)
    }

    fn scan<E: From<Fatal>>(
        &self,
        values: Values,
        mut each: impl FnMut(&[MeasuredRow]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut marker = self.marker_row().map(MeasuredRow::from);
        parallel_scan::scan(&self.persister, self.revision, values, |mut rows| {
            let last = rows.last().map(|row| row.key);
            if let Some(marker) = marker.take_if(|marker| Some(marker.key) < last) {
                rows.insert(rows.partition_point(|row| row.key < marker.key), marker);
            }
            rows.retain(|row| self.has(row.key));
            each(&rows)
        })?;
        each(marker.as_slice())
    }
}

/// Returns the smallest revision key that is greater than `key`.
pub fn next_revision_key(key: RevisionKey) -> RevisionKey {
    RevisionKey { main: key.main, sub: key.sub + 1 }
}
