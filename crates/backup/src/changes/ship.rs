//! Saves the changes of a member's store, block by block. Each block is written as a separate file,
//! and small files are merged later. A file is never rewritten as it grows, because a versioned
//! bucket would keep every upload.

use std::sync::{Arc, Mutex, PoisonError};

use kelson_storage::{Position, Reader, RevisionPin, Row};

use super::block::{Block, ChangedRow, StateDigest, TimeIndexEntry};
use super::catalog::Catalog;
use super::current_timeline::CurrentTimeline;
use super::file::ChangeFile;
use super::member::Member;
use super::protection::Protection;
use super::resume::{Fit, Start, fit};
use super::time_index::TimeIndex;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::repository::Repository;
use crate::streams::AfterBytes;
use crate::utc::UtcTime;

/// Rows of one block. A larger revision is not split. Unit: bytes.
const BLOCK_BYTES: usize = 4 << 20;
/// Small files are joined once they have this size together. Unit: bytes.
const FILE_BYTES: usize = 512 << 10;
/// They are also joined once there are so many.
const FILES_MAX: usize = 32;

/// Keeps compactions from removing what is not saved.
#[derive(Clone)]
pub struct PinHandle(Arc<Mutex<Option<RevisionPin>>>);

impl PinHandle {
    /// Lets compactions go on, unless rows are being read right now.
    pub fn release(&self) {
        if let Ok(mut pin) = self.0.try_lock() {
            *pin = None;
        }
    }
}

/// Saves changes. All its work blocks.
pub struct Shipper {
    reader: Reader,
    backend: Backend,
    /// What all its blocks have in common.
    blank: Block,
    timeline: String,
    /// Everything up to this position is saved.
    saved: Position,
    state_digest: StateDigest,
    /// See [`Start::tables_from`].
    tables_from: Position,
    pin_handle: PinHandle,
    /// The last file, and the last time index entry that is saved.
    file: Option<ChangeFile>,
    index_entry: Option<TimeIndexEntry>,
    /// The last files while they are small, and their content.
    small: Vec<(ChangeFile, Vec<u8>)>,
}

impl Shipper {
    /// Goes on where the changes of the member's timeline end. If it cannot, it begins with the present
    /// state, and a backup has to follow.
    ///
    /// # Errors
    /// The repository or the store cannot be read.
    pub fn begin(repository: &Repository, member: &Member<'_>) -> Result<Self, BackupError> {
        let backend = repository.backend().clone();
        let reader = member.reader.clone();
        let catalog = Catalog::read(repository)?;
        let timeline = member.timeline(repository, &catalog)?;
        Protection::of(&catalog, &timeline, &member.cluster.id).check(&backend, true)?;
        let timeline = timeline.id;
        let start = match fit(&backend, &catalog, &timeline, &reader, member.lineage)? {
            Fit::Continues(start) => *start,
            Fit::Later | Fit::Differs => {
                let at = reader.position();
                Start::new(&reader, member.lineage, at)?
                    .ok_or(BackupError::Gap { after: at.revision })?
            }
        };
        let Start { at: saved, state_digest, pin, tables_from, file, index_entry } = start;
        let cluster_id = member.cluster.id.clone();
        let data_dir = member.cluster.data_dirs[0].clone();
        let blank = Block { cluster_id, data_dir, ..Block::default() };
        let pin_handle = PinHandle(Arc::new(Mutex::new(Some(pin))));
        let small = Vec::new();
        Ok(Self {
            reader,
            backend,
            blank,
            timeline,
            saved,
            state_digest,
            tables_from,
            pin_handle,
            file,
            index_entry,
            small,
        })
    }

    /// Takes the backend of this repository, which may have newer credentials.
    pub fn reopen(&mut self, repository: &Repository) {
        self.backend = repository.backend().clone();
    }

    /// Where it writes.
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// Everything up to this position is saved.
    pub fn saved(&self) -> Position {
        self.saved
    }

    /// The handle of its pin, for a timer that does not wait for the repository.
    pub fn pin_handle(&self) -> PinHandle {
        self.pin_handle.clone()
    }

    /// Whether there is something to save.
    pub fn is_behind(&self) -> bool {
        let at = self.reader.position();
        at.revision > self.saved.revision
            || self.reader.tables_digest(at) != Some(self.state_digest.tables)
    }

    /// Saves the time index entries, and the changes until the last of them or until `until`, whichever is later. Removes
    /// the time index entries that are saved. `after` is called with the number of bytes after each block.
    ///
    /// # Errors
    /// After [`BackupError::Gap`], another shipper has to begin. After others, this one can try again.
    pub fn ship(
        &mut self,
        current_timeline: &CurrentTimeline,
        (time_index, until): (&mut TimeIndex, Position),
        after: AfterBytes<'_>,
    ) -> Result<(), BackupError> {
        // A directory that was not mounted for a while lacks the last file.
        let is_there =
            self.file.as_ref().map_or(Ok(true), |file| self.backend.has(&file.name()))?;
        if !is_there || current_timeline.has_left(&self.timeline) {
            return Err(BackupError::Gap { after: self.saved.revision });
        }
        time_index.0.retain(|entry| entry.position() >= self.saved);
        while !time_index.0.is_empty() || self.saved < until {
            let all = time_index.0.make_contiguous();
            // A file covers its seconds without a pause.
            let count = 1 + all.windows(2).take_while(|pair| pair[0].leads_to(&pair[1])).count();
            let next = &all[..count.min(all.len())];
            let mut block =
                self.read(current_timeline, next.last().map_or(until, TimeIndexEntry::position))?;
            let taken = &next[..next.partition_point(|entry| entry.position() <= block.to())];
            let before = self
                .index_entry
                .filter(|entry| taken.first().is_some_and(|first| entry.leads_to(first)));
            block.marks = before.into_iter().chain(taken.iter().copied()).collect();
            let time = block
                .marks
                .first()
                .or(next.first())
                .or(self.index_entry.as_ref())
                .and_then(TimeIndexEntry::utc);
            let count = taken.len();
            let time = time.unwrap_or_else(UtcTime::now);
            let bytes = self.write(&block, time, before.is_some())?;
            time_index.0.drain(..count);
            after(bytes).map_err(BackupError::io("write a backup to", self.backend.path()))?;
        }
        Ok(())
    }

    /// The next changes until a position, or as many as fit in a block.
    fn read(
        &self,
        current_timeline: &CurrentTimeline,
        until: Position,
    ) -> Result<Block, BackupError> {
        let gap = || BackupError::Gap { after: self.saved.revision };
        let mut pin = self.pin_handle.0.lock().unwrap_or_else(PoisonError::into_inner);
        if pin.is_none() {
            *pin = Some(self.reader.pin(self.saved.revision).map_err(|_| gap())?);
        }
        let rows = self.reader.rows_after(self.saved.revision, BLOCK_BYTES);
        let (mut rows, last) = rows.map_err(BackupError::state)?;
        let to = if last < until.revision { Position::at(last).max(self.saved) } else { until };
        rows.retain(|row| row.key.main <= to.revision);
        let from = self.saved.max(self.tables_from);
        let end = to.max(self.tables_from);
        let digest = if rows.is_empty() {
            self.state_digest.rows
        } else {
            Some(StateDigest::of_rows(&rows, to.revision))
        };
        let state_digest = StateDigest::new(
            &self.reader,
            current_timeline,
            to,
            digest,
            self.reader.tables_digest(end).ok_or_else(gap)?,
        );
        let compacted = self.reader.compacted();
        let changed = |Row { key, tombstone, kv }| ChangedRow {
            revision: key.main,
            sub: key.sub,
            tombstone,
            kv,
        };
        Ok(Block {
            after: self.saved.revision,
            after_entry: self.saved.entry,
            after_seal: Some(self.state_digest),
            last: to.revision,
            last_entry: to.entry,
            last_seal: Some(state_digest),
            compacted: if compacted <= to.revision { compacted } else { -1 },
            tables: self.reader.table_changes(from, end).ok_or_else(gap)?,
            rows: rows.into_iter().map(changed).collect(),
            ..self.blank.clone()
        })
    }

    /// `follows` says that its seconds follow those of the last file. Returns its size.
    fn write(&mut self, block: &Block, time: UtcTime, follows: bool) -> Result<u64, BackupError> {
        let compressed =
            block.compress().map_err(BackupError::io("write a backup to", self.backend.path()))?;
        let seconds = block.marks.last().map_or(0, |last| last.time - time.seconds() + 1);
        let from = block.from();
        let to = block.to();
        let line = self.timeline.clone();
        let file = ChangeFile { time, from, to, seconds: Some(seconds), line };
        self.backend.write(&file.name(), &compressed)?;
        self.saved = to;
        self.state_digest = block.last_seal.unwrap_or_default();
        self.file = Some(file.clone());
        self.index_entry = block.marks.last().copied().or(self.index_entry);
        // If a compaction has already passed this revision, the older pin still holds it up.
        if let Ok(pin) = self.reader.pin(to.revision) {
            *self.pin_handle.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(pin);
        }
        let size = compressed.len();
        if !follows || size >= FILE_BYTES {
            self.small.clear();
        }
        if seconds > 0 && size < FILE_BYTES {
            self.small.push((file, compressed));
            if let Err(error) = self.join() {
                tracing::warn!(%error, "cannot merge small change log files; they are left unchanged");
            }
        }
        Ok(size as u64)
    }

    fn join(&mut self) -> Result<(), BackupError> {
        let bytes: usize = self.small.iter().map(|(_, content)| content.len()).sum();
        if self.small.len() < FILES_MAX && bytes < FILE_BYTES {
            return Ok(());
        }
        let (files, contents): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.small).into_iter().unzip();
        let [first, .., last] = &files[..] else { return Ok(()) };
        let seconds = Some(last.last_time().since(first.time).as_secs() + 1);
        let joined = ChangeFile { to: last.to, seconds, ..first.clone() };
        self.backend.write(&joined.name(), &contents.concat())?;
        self.file = Some(joined.clone());
        files
            .iter()
            .filter(|file| **file != joined)
            .try_for_each(|file| self.backend.remove(&file.name()))
    }
}
