//! Writes one backup: a snapshot file with its digest, as `etcdctl snapshot save` writes it,
//! compressed with zstd.

use std::io::{self, Write};
use std::sync::mpsc::{Receiver, SyncSender};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use kelson_etcd_files::SnapshotFile;
use kelson_storage::{Position, Reader, pipeline};

use super::encryption::Keys;
use super::error::BackupError;
use super::keep::Keep;
use super::record::{Cluster, Notes, Record};
use super::repository::Repository;
use super::streams::{AfterBytes, Hashed};
use super::timeline::Timeline;
use super::utc::UtcTime;

/// Level of the compression. Higher ones take much more processor time.
const LEVEL: i32 = 1;
/// The number of chunks of about 1 MiB that are read and hashed ahead of the compression.
const CHUNKS_AHEAD: usize = 3;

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
    let compress = |chunks: Receiver<Bytes>| {
        chunks.into_iter().try_for_each(|chunk| {
            out.write_all(&chunk)?;
            record.snapshot_size += chunk.len() as u64;
            after(chunk.len() as u64)
        })
    };
    let ended = pipeline("backup-reader", CHUNKS_AHEAD, |to| read(snapshot, &to), compress);
    let (read, compressed) = ended.map_err(&failed)?;
    compressed.map_err(&failed)?;
    read.map_err(BackupError::State)?;
    let written = out.finish().map_err(&failed)?;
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

/// Sends the chunks of a snapshot, followed by their digest. Fails if nobody receives them.
fn read(snapshot: SnapshotFile, to: &SyncSender<Bytes>) -> io::Result<()> {
    let send = |chunk| to.send(chunk).map_err(io::Error::other);
    let mut digest = Context::new(&SHA256);
    for chunk in snapshot.chunks {
        send(chunk.inspect(|chunk| digest.update(chunk))?)?;
    }
    send(Bytes::copy_from_slice(digest.finish().as_ref()))
}
