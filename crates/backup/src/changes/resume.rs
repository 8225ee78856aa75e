//! Compares a member with the last that a place has of a history: whether it has come the same way, and whether
//! it can go on with the changes where they end.

use std::collections::BTreeSet;

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_storage::{Position, Reader, RevisionPin, Row, TableOp};

use super::block::{Block, Mark, Seal};
use super::catalog::Catalog;
use super::file::{ChangeFile, distinct};
use crate::error::BackupError;
use crate::folder::Backup;
use crate::place::Place;

/// Rows that are read in one step. Unit: bytes.
const STEP: usize = 4 << 20;
/// Most files that are compared row by row. No change is saved meanwhile.
const COMPARED_FILES: usize = 40;
/// The comparison also ends after so many rows. Unit: bytes.
const COMPARED_BYTES: usize = 16 << 20;

/// How a member fits a history.
pub(super) enum Fit {
    /// It has another state at one of its positions.
    Differs,
    /// Nothing speaks against it, but it cannot continue the changes.
    Later,
    /// It has all changes after the last file.
    Continues(Box<Start>),
}

/// Where a member begins to save changes.
pub(super) struct Start {
    pub(super) at: Position,
    pub(super) seal: Seal,
    pub(super) pin: RevisionPin,
    /// The journal is needed from here on. Until here, the tables are those at `at`.
    pub(super) tables_from: Position,
    /// The last file, and the last mark in it.
    pub(super) file: Option<ChangeFile>,
    pub(super) mark: Option<Mark>,
}

impl Start {
    /// `None`: a compaction has passed this position.
    pub(super) fn new(reader: &Reader, at: Position) -> Result<Option<Self>, BackupError> {
        let tables_from = at.max(reader.journal_start());
        let (Ok(pin), Some(tables)) = (reader.pin(at.revision), reader.tables_digest(tables_from))
        else {
            return Ok(None);
        };
        let rows = reader.rows_after(at.revision - 1, 0).map_err(BackupError::state)?.0;
        // A compaction to exactly this revision may have removed its deletions.
        let rows = (at.revision > reader.compacted()).then(|| Seal::of_rows(&rows, at.revision));
        Ok(Some(Self {
            at,
            seal: Seal::new(reader, at, rows, tables),
            pin,
            tables_from,
            file: None,
            mark: None,
        }))
    }
}

/// The caller has made sure that the member is not behind the end of the history. `has_followed` says that
/// the cluster has served under another leader since this member started.
pub(super) fn fit(
    place: &Place,
    catalog: &Catalog,
    history: &str,
    reader: &Reader,
    has_followed: bool,
) -> Result<Fit, BackupError> {
    let Some(file) = catalog.last_file(history) else { return Ok(Fit::Later) };
    let Some(mut start) = Start::new(reader, file.to)? else { return Ok(Fit::Later) };
    let last =
        file.blocks(place).and_then(|mut blocks| blocks.try_fold(None, |_, it| it.map(Some)));
    let last = match last {
        Ok(Some(block)) if block.to() == file.to => Some(block),
        Err(error) if error.is_other_key() && place.keys().is_some_and(|keys| keys.is_public()) => {
            if !has_followed {
                // Its election has added an entry, which no earlier leader can have saved.
                let is_behind = reader.position().entry <= file.to.entry;
                return Ok(if is_behind { Fit::Differs } else { Fit::Later });
            }
            // A restore compares the seals then, because it has the secret.
            None
        }
        Err(error) if !error.is_lasting() => return Err(error),
        _ => return Ok(Fit::Later),
    };
    let seal = last.as_ref().and_then(|block| block.last_seal);
    let is_in_journal = start.tables_from == start.at;
    if seal.is_some_and(|seal| {
        seal.has_other_past(&start.seal) || is_in_journal && seal.differs(&start.seal)
    }) {
        return Ok(Fit::Differs);
    }
    if seal.is_some_and(|seal| seal.logs(&start.seal).is_none()) {
        match has_other_rows(place, &distinct(catalog.exact_files(history)), reader) {
            Ok(true) => return Ok(Fit::Differs),
            Err(error) if !error.is_lasting() => return Err(error),
            // The comparison ends at a file that is damaged or has a former key.
            Ok(false) | Err(_) => {}
        }
    }
    // The member has started since. The tables must be as they were, and must have been so in between.
    let has_same_tables = seal.is_some_and(|seal| seal.tables == start.seal.tables);
    if !(is_in_journal || has_same_tables && knows_leases(reader, start.at, start.tables_from)?) {
        return Ok(Fit::Later);
    }
    // The next files will also continue each backup that is not before them.
    let is_unproven = |backup: &&Backup| {
        backup.notes.is_some()
            && (backup.position() > file.to
                || seal.is_none() && backup.found.revision == file.to.revision)
    };
    let newest =
        catalog.backups_of(history).filter(is_unproven).max_by_key(|backup| backup.order());
    match newest.map_or(Some(true), |backup| has_state_of(reader, backup, &start, seal.is_some())) {
        Some(true) => {}
        Some(false) => return Ok(Fit::Differs),
        None => return Ok(Fit::Later),
    }
    (start.file, start.mark) =
        (Some(file.clone()), last.and_then(|block| block.marks.last().copied()));
    Ok(Fit::Continues(Box::new(start)))
}

/// Whether the last of these files have other rows than this member, as far as no compaction has passed them.
fn has_other_rows(
    place: &Place,
    files: &[ChangeFile],
    reader: &Reader,
) -> Result<bool, BackupError> {
    let with_rows = files.iter().rev().filter(|file| file.from.revision < file.to.revision);
    let mut compared = 0;
    for file in with_rows.take(COMPARED_FILES) {
        if compared >= COMPARED_BYTES || file.to.revision <= reader.compacted() {
            break;
        }
        for block in file.blocks(place)? {
            let Block { after, mut rows, .. } = block?;
            let after = after.max(reader.compacted());
            let Ok(_pin) = reader.pin(after) else { continue };
            rows.retain(|row| after < row.revision && row.revision <= file.to.revision);
            let bytes = rows.iter().map(|row| row.kv.len() + size_of::<Row>()).sum();
            let own = reader.rows_after(after, bytes).map_err(BackupError::state)?.0;
            let own = own.iter().take(rows.len()).map(|row| (row.key.main, &row.kv));
            if !own.eq(rows.iter().map(|row| (row.revision, &row.kv))) {
                return Ok(true);
            }
            compared += bytes;
        }
    }
    Ok(false)
}

/// Whether this member had the state of a backup; `None` if it cannot tell.
fn has_state_of(reader: &Reader, backup: &Backup, start: &Start, is_sealed: bool) -> Option<bool> {
    let (record, notes) = backup.found.record.as_ref().zip(backup.notes.as_ref())?;
    if reader.tables_digest(backup.position().max(start.tables_from))? != notes.tables? {
        return (backup.position() >= start.tables_from).then_some(false);
    }
    if is_sealed && record.revision == start.at.revision {
        return Some(true);
    }
    let hash = reader.hash_kv(record.revision).ok()?;
    (hash.compact_revision == record.compact_revision).then_some(hash.hash == record.hash_kv)
}

/// Whether each lease that a key got between two positions was still there at the later one.
fn knows_leases(reader: &Reader, after: Position, last: Position) -> Result<bool, BackupError> {
    let mut known = BTreeSet::from_iter(reader.leases().iter().map(|lease| lease.id).chain([0]));
    let since = reader.table_changes(last, reader.position()).unwrap_or_default();
    for op in since.into_iter().rev().filter_map(|change| change.op) {
        match op {
            TableOp::LeaseRemove(id) => _ = known.insert(id),
            // With a remaining time, it is the checkpoint of a lease and no grant.
            TableOp::LeasePut(lease) if lease.remaining_ttl == 0 => _ = known.remove(&lease.id),
            _ => {}
        }
    }
    let mut read = after.revision;
    while read < last.revision {
        let rows;
        (rows, read) = reader.rows_after(read, STEP).map_err(BackupError::state)?;
        let mut rows = rows.into_iter().filter(|row| row.key.main <= last.revision);
        if !rows.all(|row| KeyValue::decode(row.kv).is_ok_and(|kv| known.contains(&kv.lease))) {
            return Ok(false);
        }
    }
    Ok(true)
}
