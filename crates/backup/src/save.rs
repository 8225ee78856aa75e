//! Writes one backup: a snapshot file with its digest, as `etcdctl snapshot save` writes it,
//! compressed with zstd.

use std::io::Write;

use aws_lc_rs::digest::{Context, SHA256};
use kelson_etcd_files::SnapshotFile;
use kelson_storage::{Position, Reader};

use super::encryption::Keys;
use super::error::BackupError;
use super::keep::Keep;
use super::record::{Cluster, Notes, Record};
use super::repository::Repository;
use super::streams::{AfterBytes, Hashed};
use super::timeline::Timeline;
use super::utc::UtcTime;

/// Level of the compression. Higher ones take much more processor time.
const LEVEL: i32 = 3;

/// Writes a backup of everything applied so far, under the name of the time `now`, with this number in its
/// timeline. `after` is called with the number of bytes after each step. Blocking.
pub(super) fn save(
    repository: &Repository,
    reader: &Reader,
    cluster: &Cluster,
    (timeline, number, now): (&Timeline, u64, UtcTime),
    (keep, has_change_log): (Keep, bool),
    after: AfterBytes<'_>,
) -> Result<(Record, Notes), BackupError> {
    let (snapshot, hash, at) =
        SnapshotFile::hashed(reader, &mut *after).map_err(BackupError::State)?;
    let mut record = Record {
        time: now,
        revision: hash.hash_revision,
        compact_revision: hash.compact_revision,
        hash_kv: hash.hash,
        size: 0,
        sha256: String::new(),
        snapshot_size: 0,
        verified: false,
        cluster_id: cluster.id.clone(),
        data_dirs: cluster.data_dirs.clone(),
        chain: None,
    };
    let new = repository.create(&record, &cluster.data_dirs[0])?;
    let failed = BackupError::io("write a backup to", repository.backend().path());
    let mut out = zstd::Encoder::new(Hashed::new(new), LEVEL).map_err(&failed)?;
    out.include_checksum(true).map_err(&failed)?;
    let mut digest = Context::new(&SHA256);
    for chunk in snapshot.chunks {
        let chunk = chunk.map_err(BackupError::State)?;
        digest.update(&chunk);
        out.write_all(&chunk).map_err(&failed)?;
        record.snapshot_size += chunk.len() as u64;
        after(chunk.len() as u64).map_err(&failed)?;
    }
    let digest = digest.finish();
    record.snapshot_size += digest.as_ref().len() as u64;
    let written = out.write_all(digest.as_ref()).and_then(|()| out.finish());
    let written = written.map_err(&failed)?;
    record.size = written.bytes;
    record.sha256 = written.sha256();
    let (new, encrypted_size) = written.into_inner().end().map_err(&failed)?;
    let since_revision = reader.table_changes(Position::at(at.revision), at);
    let notes = Notes {
        history: timeline.clone(),
        number,
        entry: at.entry,
        is_at_revision: since_revision.is_some_and(|changes| changes.is_empty()),
        tables: reader.tables_digest(at),
        members: cluster.members.clone(),
        member_ids: cluster.member_ids.clone(),
        keys: repository.backend().keys().map(Keys::prints).unwrap_or_default(),
        encrypted_size,
        keep: Some(keep),
        has_change_log,
    };
    // The record comes first: whatever a crash leaves then names its cluster.
    repository.claim(&record, Some(&notes))?;
    new.finish()?;
    Ok((record, notes))
}
