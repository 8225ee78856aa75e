//! Reads a backup back. A backup is valid if its file is exactly the file that was written, and its
//! snapshot has the data that the member had.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender};

use kelson_etcd_files::{DigestCheck, DigestChecker, StreamedSnapshot};
use kelson_storage::{HashKv, pipeline};

use super::AfterBytes;
use super::error::BackupError;
use super::record::Record;
use super::repository::Repository;
use super::streams::{Hashed, create_private};

/// Bytes that are decompressed in one step.
const STEP: usize = 256 << 10;
/// The number of steps that are decompressed ahead.
const STEPS_AHEAD: usize = 8;

/// Decompresses a backup and checks the size and the digest of its file. `to` must not exist; after an
/// error it is gone again. It is temporary, and is not synced. `after` is called with the number of bytes after each step. Blocking.
///
/// # Errors
/// The backup is damaged, a file cannot be read or written, or an error of `after`.
pub(crate) fn decompress(
    repository: &Repository,
    record: &Record,
    to: &Path,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let mut out = create_private(to).map_err(BackupError::io("create", to))?;
    let write = |bytes: &[u8]| out.write_all(bytes).map_err(BackupError::io("write", to));
    let decompressed = read_snapshot(repository, record, write, after);
    if decompressed.is_err() {
        // The first error says more.
        let _ = fs::remove_file(to);
    }
    decompressed
}

/// Reads a backup once, checks the pages of its snapshot as a restore does, and compares the hash of its keys with
/// the record. No file is written. Blocking.
///
/// # Errors
/// The backup is damaged or cannot be read, or an error of `after`.
pub fn verify(
    repository: &Repository,
    record: &Record,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let backup = &repository.data_file(record);
    let mut snapshot = StreamedSnapshot::new(backup, record.revision, record.compact_revision);
    // A wrong digest explains a damaged page, so the rest of the file is still read.
    let mut checked = Ok(());
    let check = |bytes: &[u8]| {
        if checked.is_ok() {
            checked = snapshot.add(bytes);
        }
        Ok(())
    };
    read_snapshot(repository, record, check, after)?;
    let found = checked.and_then(|()| snapshot.finish());
    let found = found.map_err(|error| BackupError::damaged(backup, error))?;
    let expected = HashKv {
        hash: record.hash_kv,
        hash_revision: record.revision,
        compact_revision: record.compact_revision,
    };
    if found != expected {
        let reason = format!("its keys have the hash {found:?} instead of {expected:?}");
        return Err(BackupError::damaged(backup, reason));
    }
    Ok(())
}

/// Passes the snapshot in a backup to `take`, and checks the sizes and digests of both. Another thread reads and
/// decompresses the backup.
fn read_snapshot(
    repository: &Repository,
    record: &Record,
    mut take: impl FnMut(&[u8]) -> Result<(), BackupError>,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let backup = &repository.data_file(record);
    let damaged = |reason: &str| BackupError::damaged(backup, reason);
    let mut input = Hashed::new(repository.read_data(record)?);
    let mut digest = DigestChecker::default();
    let mut left = record.snapshot_size;
    let consume = |steps: Receiver<Vec<u8>>| {
        steps.into_iter().try_for_each(|bytes| {
            let len = bytes.len() as u64;
            left = left.checked_sub(len).ok_or_else(|| damaged("it is longer than it was"))?;
            digest.add(&bytes);
            take(&bytes)?;
            after(len).map_err(BackupError::io("read", backup))
        })
    };
    let ended = pipeline("backup-reader", STEPS_AHEAD, |steps| decode(&mut input, &steps), consume);
    let (decoded, consumed) = ended.map_err(BackupError::io("read", backup))?;
    consumed?;
    // The decoder has errors of its own, which come neither from the system nor from a bucket.
    decoded.map_err(|error| match error.downcast() {
        Ok(error) => error,
        Err(error) if error.raw_os_error().is_some() => BackupError::io("read", backup)(error),
        Err(error) => damaged(&error.to_string()),
    })?;
    if input.bytes != record.size || input.sha256() != record.sha256 {
        return Err(damaged("its size or its SHA-256 is not that of its record"));
    }
    if left > 0 || digest.finish() != DigestCheck::Fits {
        return Err(damaged("the snapshot in it does not fit its digest"));
    }
    Ok(())
}

/// Decompresses `input` in steps. Ends early if nobody receives them.
fn decode(input: impl Read, steps: &SyncSender<Vec<u8>>) -> io::Result<()> {
    let mut decoder = zstd::Decoder::new(input)?;
    loop {
        let mut bytes = Vec::with_capacity(STEP);
        let len = decoder.by_ref().take(STEP as u64).read_to_end(&mut bytes)?;
        if len == 0 || steps.send(bytes).is_err() {
            return Ok(());
        }
    }
}
