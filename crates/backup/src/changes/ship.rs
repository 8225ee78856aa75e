//! Saves the changes of a member's store, block after block. Each block is a file of its own, and small ones
//! are joined later. A bucket with versions keeps every upload, so no file is written again as it grows.

use std::sync::{Arc, Mutex, PoisonError};

use kelson_storage::{Position, Reader, RevisionPin, Row};

use super::block::{Block, ChangedRow, Mark, Seal};
use super::catalog::Catalog;
use super::current_timeline::Lineage;
use super::file::ChangeFile;
use super::member::Member;
use super::resume::{Fit, Start, fit};
use super::time_index::Marks;
use crate::backend::Place;
use crate::error::BackupError;
use crate::repository::Folder;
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
pub struct Hold(Arc<Mutex<Option<RevisionPin>>>);

impl Hold {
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
    place: Place,
    /// What all its blocks have in common.
    blank: Block,
    history: String,
    /// Everything up to this position is saved.
    saved: Position,
    seal: Seal,
    /// See [`Start::tables_from`].
    tables_from: Position,
    hold: Hold,
    /// The last file, and the last mark that is saved.
    file: Option<ChangeFile>,
    mark: Option<Mark>,
    /// The last files while they are small, and their content.
    small: Vec<(ChangeFile, Vec<u8>)>,
}

impl Shipper {
    /// Goes on where the changes of the member's history end. If it cannot, it begins with the present
    /// state, and a backup has to follow.
    ///
    /// # Errors
    /// The place or the store cannot be read.
    pub fn begin(folder: &Folder, member: &Member<'_>) -> Result<Self, BackupError> {
        let (place, reader) = (folder.place().clone(), member.reader.clone());
        let catalog = Catalog::read(folder)?;
        let history = member.history(folder, &catalog)?.id;
        let start = match fit(&place, &catalog, &history, &reader, member.lineage)? {
            Fit::Continues(start) => *start,
            Fit::Later | Fit::Unproven | Fit::Differs => {
                let at = reader.position();
                Start::new(&reader, member.lineage, at)?
                    .ok_or(BackupError::Gap { after: at.revision })?
            }
        };
        let Start { at: saved, seal, pin, tables_from, file, mark } = start;
        let (cluster_id, data_dir) =
            (member.cluster.id.clone(), member.cluster.data_dirs[0].clone());
        let blank = Block { cluster_id, data_dir, ..Block::default() };
        let (hold, small) = (Hold(Arc::new(Mutex::new(Some(pin)))), Vec::new());
        Ok(Self {
            reader,
            place,
            blank,
            history,
            saved,
            seal,
            tables_from,
            hold,
            file,
            mark,
            small,
        })
    }

    /// Takes the place from this folder, which may have newer credentials.
    pub fn reopen(&mut self, folder: &Folder) {
        self.place = folder.place().clone();
    }

    /// Where it writes.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// Everything up to this position is saved.
    pub fn saved(&self) -> Position {
        self.saved
    }

    /// Its hold on compactions, for a timer that does not wait for the place.
    pub fn hold(&self) -> Hold {
        self.hold.clone()
    }

    /// Whether there is something to save.
    pub fn is_behind(&self) -> bool {
        let at = self.reader.position();
        at.revision > self.saved.revision || self.reader.tables_digest(at) != Some(self.seal.tables)
    }

    /// Saves the marks, and the changes until the last of them or until `until`, whichever is later. Removes
    /// the marks that are saved. `after` is called with the number of bytes after each block.
    ///
    /// # Errors
    /// After [`BackupError::Gap`], another shipper has to begin. After others, this one can try again.
    pub fn ship(
        &mut self,
        lineage: &Lineage,
        (marks, until): (&mut Marks, Position),
        after: AfterBytes<'_>,
    ) -> Result<(), BackupError> {
        // A folder that was not mounted for a while lacks the last file.
        let is_there = self.file.as_ref().map_or(Ok(true), |file| self.place.has(&file.name()))?;
        if !is_there || lineage.has_left(&self.history) {
            return Err(BackupError::Gap { after: self.saved.revision });
        }
        marks.0.retain(|mark| mark.position() >= self.saved);
        while !marks.0.is_empty() || self.saved < until {
            let all = marks.0.make_contiguous();
            // A file covers its seconds without a pause.
            let count = 1 + all.windows(2).take_while(|pair| pair[0].leads_to(&pair[1])).count();
            let next = &all[..count.min(all.len())];
            let mut block = self.read(lineage, next.last().map_or(until, Mark::position))?;
            let taken = &next[..next.partition_point(|mark| mark.position() <= block.to())];
            let before =
                self.mark.filter(|mark| taken.first().is_some_and(|first| mark.leads_to(first)));
            block.marks = before.into_iter().chain(taken.iter().copied()).collect();
            let time =
                block.marks.first().or(next.first()).or(self.mark.as_ref()).and_then(Mark::utc);
            let (count, time) = (taken.len(), time.unwrap_or_else(UtcTime::now));
            let bytes = self.write(&block, time, before.is_some())?;
            marks.0.drain(..count);
            after(bytes).map_err(BackupError::io("write a backup to", self.place.path()))?;
        }
        Ok(())
    }

    /// The next changes until a position, or as many as fit in a block.
    fn read(&self, lineage: &Lineage, until: Position) -> Result<Block, BackupError> {
        let gap = || BackupError::Gap { after: self.saved.revision };
        let mut pin = self.hold.0.lock().unwrap_or_else(PoisonError::into_inner);
        if pin.is_none() {
            *pin = Some(self.reader.pin(self.saved.revision).map_err(|_| gap())?);
        }
        let rows = self.reader.rows_after(self.saved.revision, BLOCK_BYTES);
        let (mut rows, last) = rows.map_err(BackupError::state)?;
        let to = if last < until.revision { Position::at(last).max(self.saved) } else { until };
        rows.retain(|row| row.key.main <= to.revision);
        let (from, end) = (self.saved.max(self.tables_from), to.max(self.tables_from));
        let digest =
            if rows.is_empty() { self.seal.rows } else { Some(Seal::of_rows(&rows, to.revision)) };
        let seal = Seal::new(
            (&self.reader, lineage),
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
            after_seal: Some(self.seal),
            last: to.revision,
            last_entry: to.entry,
            last_seal: Some(seal),
            compacted: if compacted <= to.revision { compacted } else { -1 },
            tables: self.reader.table_changes(from, end).ok_or_else(gap)?,
            rows: rows.into_iter().map(changed).collect(),
            ..self.blank.clone()
        })
    }

    /// `follows` says that its seconds follow those of the last file. Returns its size.
    fn write(&mut self, block: &Block, time: UtcTime, follows: bool) -> Result<u64, BackupError> {
        let packed =
            block.pack().map_err(BackupError::io("write a backup to", self.place.path()))?;
        let seconds = block.marks.last().map_or(0, |last| last.time - time.seconds() + 1);
        let (from, to, line) = (block.from(), block.to(), self.history.clone());
        let file = ChangeFile { time, from, to, seconds: Some(seconds), line };
        self.place.write(&file.name(), &packed)?;
        (self.saved, self.seal) = (to, block.last_seal.unwrap_or_default());
        (self.file, self.mark) = (Some(file.clone()), block.marks.last().copied().or(self.mark));
        // If a compaction has already passed this revision, the older pin still holds it up.
        if let Ok(pin) = self.reader.pin(to.revision) {
            *self.hold.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(pin);
        }
        let size = packed.len();
        if !follows || size >= FILE_BYTES {
            self.small.clear();
        }
        if seconds > 0 && size < FILE_BYTES {
            self.small.push((file, packed));
            if let Err(error) = self.join() {
                tracing::warn!(%error, "cannot join small files of changes; they stay as they are");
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
        self.place.write(&joined.name(), &contents.concat())?;
        self.file = Some(joined.clone());
        files
            .iter()
            .filter(|file| **file != joined)
            .try_for_each(|file| self.place.remove(&file.name()))
    }
}
