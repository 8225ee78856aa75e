//! Verifies a backup by reading it back. A backup is valid if its file is exactly the file that was
//! written, and its snapshot has the data that the member had.

use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use kelson_etcd_files::Database;
use kelson_storage::HashKv;

use super::AfterBytes;
use super::error::BackupError;
use super::record::Record;
use super::repository::Repository;
use super::streams::{Hashed, SteadyFile};

/// Bytes that are decompressed in one step.
const STEP: usize = 256 << 10;
/// Length of the digest at the end of a snapshot file.
const DIGEST_LEN: u64 = 32;

/// Decompresses a backup and checks the size and the digest of its file. `to` must not exist; after an
/// error it is gone again. `after` is called with the number of bytes after each step. Blocking.
///
/// # Errors
/// The backup is damaged, a file cannot be read or written, or an error of `after`.
pub(crate) fn decompress(
    repository: &Repository,
    record: &Record,
    to: &Path,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let out = SteadyFile::create(to).map_err(BackupError::io("create", to))?;
    let decompressed = decompress_into(repository, record, to, out, after);
    if decompressed.is_err() {
        // The first error says more.
        let _ = fs::remove_file(to);
    }
    decompressed
}

fn decompress_into(
    repository: &Repository,
    record: &Record,
    to: &Path,
    mut out: SteadyFile,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let backup = &repository.data_file(record);
    let damaged = |reason: &str| BackupError::damaged(backup, reason);
    // The decoder has errors of its own, which come neither from the system nor from a bucket.
    let failed = |error: io::Error| match error.downcast() {
        Ok(error) => error,
        Err(error) if error.raw_os_error().is_some() => BackupError::io("read", backup)(error),
        Err(error) => damaged(&error.to_string()),
    };
    let file = repository.read_data(record)?;
    let mut input = Hashed::new(file);
    let mut decoder = zstd::Decoder::new(&mut input).map_err(failed)?;
    let mut buffer = vec![0; STEP];
    // The last bytes are the digest of all before them.
    let mut digest = Context::new(&SHA256);
    let mut last_bytes = Vec::new();
    let mut left = record.snapshot_size;
    loop {
        let read = decoder.read(&mut buffer).map_err(failed)?;
        if read == 0 {
            break;
        }
        let decompressed = &buffer[..read];
        let content = left.saturating_sub(DIGEST_LEN).min(read as u64) as usize;
        left = left.checked_sub(read as u64).ok_or_else(|| damaged("it is longer than it was"))?;
        digest.update(&decompressed[..content]);
        last_bytes.extend_from_slice(&decompressed[content..]);
        out.write_all(decompressed).map_err(BackupError::io("write", to))?;
        after(read as u64).map_err(BackupError::io("read", backup))?;
    }
    drop(decoder);
    if (input.bytes, input.sha256()) != (record.size, record.sha256.clone()) {
        return Err(damaged("its size or its SHA-256 is not that of its record"));
    }
    if left > 0 || digest.finish().as_ref() != last_bytes {
        return Err(damaged("the snapshot in it does not fit its digest"));
    }
    Ok(())
}

/// Decompresses a backup to `scratch`, reads it as a restore does, and compares the hash of its keys.
/// Removes `scratch` afterwards. Blocking.
///
/// # Errors
/// The backup is damaged, a file cannot be read or written, or an error of `after`.
pub fn verify(
    repository: &Repository,
    record: &Record,
    scratch: &Path,
    after: AfterBytes<'_>,
) -> Result<(), BackupError> {
    let backup = &repository.data_file(record);
    decompress(repository, record, scratch, after)?;
    let hashed = hash(backup, record, scratch, after);
    fs::remove_file(scratch).map_err(BackupError::io("remove", scratch))?;
    let expected = HashKv {
        hash: record.hash_kv,
        hash_revision: record.revision,
        compact_revision: record.compact_revision,
    };
    let found = hashed?;
    if found != expected {
        let reason = format!("its keys have the hash {found:?} instead of {expected:?}");
        return Err(BackupError::damaged(backup, reason));
    }
    Ok(())
}

fn hash(
    backup: &Path,
    record: &Record,
    scratch: &Path,
    after: AfterBytes<'_>,
) -> Result<HashKv, BackupError> {
    let failed = |error| BackupError::content(backup, error);
    let database = Database::open(scratch).map_err(failed)?;
    database.metadata().map_err(failed)?;
    database.hash_kv_in_steps(record.revision, after).map_err(failed)
}
