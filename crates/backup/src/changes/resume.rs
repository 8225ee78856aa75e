//! Compares a member with the end of a timeline in the repository, to decide whether the member has
//! the same history and can continue saving changes from that position.

use std::collections::BTreeSet;

use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_storage::{Position, Reader, RevisionPin, TableOp};

use super::block::{ChangedRow, StateDigest, TimeIndexEntry};
use super::catalog::{Catalog, ListedTimeline};
use super::current_timeline::CurrentTimeline;
use super::file::ChangeFile;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::record::Record;
use crate::repository::Backup;

/// Rows that are read in one step. Unit: bytes.
const STEP: usize = 4 << 20;

/// How a member fits a timeline.
pub(super) enum Fit {
    /// It has another state at one of its positions.
    Differs,
    /// It cannot continue the changes, and begins again with a full backup.
    Later,
    /// It has all changes after the last file.
    Continues(Box<Start>),
}

/// Where a member begins to save changes.
pub(super) struct Start {
    pub(super) at: Position,
    pub(super) state_digest: StateDigest,
    pub(super) pin: RevisionPin,
    /// The journal is needed from here on. Until here, the tables are those at `at`.
    pub(super) tables_from: Position,
    /// The last file, and the last time index entry in it.
    pub(super) file: Option<ChangeFile>,
    pub(super) index_entry: Option<TimeIndexEntry>,
}

impl Start {
    /// `None`: a compaction has passed this position.
    pub(super) fn new(
        reader: &Reader,
        current_timeline: &CurrentTimeline,
        at: Position,
    ) -> Result<Option<Self>, BackupError> {
        let tables_from = at.max(reader.journal_start());
        let (Ok(pin), Some(tables)) = (reader.pin(at.revision), reader.tables_digest(tables_from))
        else {
            return Ok(None);
        };
        let rows = reader.rows_after(at.revision - 1, 0).map_err(BackupError::state)?.0;
        // A compaction to exactly this revision may have removed its deletions.
        let rows =
            (at.revision > reader.compacted()).then(|| StateDigest::of_rows(&rows, at.revision));
        Ok(Some(Self {
            at,
            state_digest: StateDigest::new(reader, current_timeline, at, rows, tables),
            pin,
            tables_from,
            file: None,
            index_entry: None,
        }))
    }
}

/// The caller has made sure that the member is not behind the end of the timeline.
pub(super) fn fit(
    backend: &Backend,
    catalog: &Catalog,
    timeline: &str,
    reader: &Reader,
    current_timeline: &CurrentTimeline,
) -> Result<Fit, BackupError> {
    let Some(file) = catalog.last_file(timeline) else { return Ok(Fit::Later) };
    let own = StateDigest::new(reader, current_timeline, file.to, None, 0);
    let last =
        file.blocks(backend).and_then(|mut blocks| blocks.try_fold(None, |_, it| it.map(Some)));
    let last = match last {
        Ok(Some(block)) if block.to() == file.to => Some(block),
        Err(error)
            if error.is_other_key() && backend.keys().is_some_and(|keys| keys.is_public()) =>
        {
            if !current_timeline.has_followed() || own.log.or(own.request).is_none() {
                // Its election has added an entry, which no earlier leader can have saved.
                let is_behind =
                    !current_timeline.has_followed() && reader.position().entry <= file.to.entry;
                return Ok(if is_behind { Fit::Differs } else { Fit::Later });
            }
            // A restore compares the digests then, because it has the secret.
            None
        }
        Err(error) if !error.is_lasting() => return Err(error),
        _ => return Ok(Fit::Later),
    };
    let state_digest = last.as_ref().and_then(|block| block.last_seal);
    let is_proven = match state_digest.map(|state_digest| state_digest.logs(&own)) {
        Some(Some((saved, own))) if saved != own => return Ok(Fit::Differs),
        // The member got its state from an etcd or from another member, or has purged that part of its log.
        Some(None) => match has_saved_keys(backend, catalog, timeline, reader)? {
            Some(false) => return Ok(Fit::Differs),
            // A compaction may hide an earlier difference, but only after a restart of all members.
            Some(true) => current_timeline.has_followed(),
            None => false,
        },
        _ => true,
    };
    let Some(mut start) = Start::new(reader, current_timeline, file.to)? else {
        return Ok(Fit::Later);
    };
    let is_in_journal = start.tables_from == start.at;
    if state_digest.is_some_and(|state_digest| {
        state_digest.has_other_past(&start.state_digest)
            || is_in_journal && state_digest.differs(&start.state_digest)
    }) {
        return Ok(Fit::Differs);
    }
    // The member has started since. The tables must be as they were, and must have been so in between.
    let has_same_tables =
        state_digest.is_some_and(|state_digest| state_digest.tables == start.state_digest.tables);
    if !(is_in_journal || has_same_tables && knows_leases(reader, start.at, start.tables_from)?) {
        return Ok(Fit::Later);
    }
    // The next files will also continue each backup that is not before them.
    let is_unproven = |backup: &&Backup| {
        backup.notes.is_some()
            && (backup.position() > file.to
                || state_digest.is_none() && backup.found.revision == file.to.revision)
    };
    let newest =
        catalog.backups_of(timeline).filter(is_unproven).max_by_key(|backup| backup.order());
    match newest
        .map_or(Some(true), |backup| has_state_of(reader, backup, &start, state_digest.is_some()))
    {
        Some(true) if is_proven => {}
        Some(false) => return Ok(Fit::Differs),
        _ => return Ok(Fit::Later),
    }
    start.file = Some(file.clone());
    start.index_entry = last.and_then(|block| block.marks.last().copied());
    Ok(Fit::Continues(Box::new(start)))
}

/// Whether a stopped member that has applied its whole log has every write that a timeline has saved. Blocking.
///
/// # Errors
/// A file that would tell cannot be read.
pub fn has_all_saved(
    backend: &Backend,
    catalog: &Catalog,
    listed: &ListedTimeline,
    reader: &Reader,
) -> Result<bool, BackupError> {
    let at = reader.position();
    // The log of a deposed leader may end with other writes than those that were acknowledged.
    if listed.end.revision > at.revision
        || has_saved_keys(backend, catalog, &listed.id, reader)? == Some(false)
    {
        return Ok(false);
    }
    for file in catalog.exact_files(&listed.id).filter(|file| file.to > at) {
        for block in file.blocks(backend)? {
            if block?.tables.iter().any(|change| change.position() > at) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

/// Whether this member had the state of a backup; `None` if it cannot tell.
fn has_state_of(reader: &Reader, backup: &Backup, start: &Start, has_digest: bool) -> Option<bool> {
    let (record, notes) = backup.found.record.as_ref().zip(backup.notes.as_ref())?;
    if reader.tables_digest(backup.position().max(start.tables_from))? != notes.tables? {
        return (backup.position() >= start.tables_from).then_some(false);
    }
    if has_digest && record.revision == start.at.revision {
        return Some(true);
    }
    has_hash_of(reader, record)
}

/// Whether this member has the keys that a timeline has saved last; `None` if it cannot tell. It compares the changes
/// since the last backup, as far as they are not compacted, or else that backup.
pub(super) fn has_saved_keys(
    backend: &Backend,
    catalog: &Catalog,
    timeline: &str,
    reader: &Reader,
) -> Result<Option<bool>, BackupError> {
    let end = catalog.last_file(timeline).map_or(0, |file| file.to.revision);
    let records = || catalog.backups_of(timeline).filter_map(|backup| backup.found.good());
    let base = records().map(|record| record.revision).filter(|revision| *revision < end).max();
    let mut compared = base.unwrap_or(0).max(reader.compacted());
    let Ok(_pin) = reader.pin(compared.max(1)) else { return Ok(None) };
    let mut has_compared = false;
    for file in catalog.exact_files(timeline) {
        if file.to.revision <= compared {
            continue;
        }
        match has_rows_of(backend, file, reader, compared) {
            Ok(Some(true)) => has_compared = true,
            Err(error) if !error.is_lasting() => return Err(error),
            Ok(Some(false)) => return Ok(Some(false)),
            // The backup needs no key.
            _ => {
                has_compared = false;
                break;
            }
        }
        compared = file.to.revision;
    }
    let newest = records().max_by_key(|record| record.position());
    Ok(if has_compared {
        Some(true)
    } else {
        newest.and_then(|record| has_hash_of(reader, record))
    })
}

fn has_rows_of(
    backend: &Backend,
    file: &ChangeFile,
    reader: &Reader,
    after: i64,
) -> Result<Option<bool>, BackupError> {
    for block in file.blocks(backend)? {
        let block = block?;
        let mut saved = block.rows.iter().filter(|row| row.revision > after);
        let mut read = block.after.max(after);
        while read < block.last {
            let (rows, last) = reader.rows_after(read, STEP).map_err(BackupError::state)?;
            if last == read {
                return Ok(None);
            }
            for own in rows.iter().take_while(|row| row.key.main <= block.last) {
                let is_same = |row: &ChangedRow| {
                    (row.revision, row.tombstone, &row.kv) == (own.key.main, own.tombstone, &own.kv)
                };
                if !saved.next().is_some_and(is_same) {
                    return Ok(Some(false));
                }
            }
            read = last;
        }
        if saved.next().is_some() {
            return Ok(Some(false));
        }
    }
    Ok(Some(true))
}

fn has_hash_of(reader: &Reader, record: &Record) -> Option<bool> {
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
