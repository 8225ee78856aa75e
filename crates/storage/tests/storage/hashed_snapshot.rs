//! Tests that the hash computed while writing a snapshot file matches that file, even if the store
//! changes in the meantime. Backups are verified with this hash.

use std::io;
use std::path::Path;

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::CompactionRequest;
use kelson_etcd_files::{Database, SnapshotFile};
use kelson_storage::HashKv;

use crate::support::{Fixture, delete_op, put_op};

/// Writes the snapshot file to disk, opens it as an etcd database, and returns its hash.
fn hash_of(file: SnapshotFile, path: &Path) -> HashKv {
    let mut bytes = Vec::new();
    file.chunks.for_each(|chunk| bytes.extend_from_slice(&chunk.expect("readable")));
    std::fs::write(path, bytes).expect("writes");
    Database::open(path).expect("a database").hash_kv(file.revision).expect("a hash")
}

#[test]
fn the_hash_of_a_snapshot_is_that_of_its_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    let mut state = Fixture::new();
    let check = |state: &Fixture| {
        let (file, hash, _) = SnapshotFile::hashed(&state.reader, |_| Ok(())).expect("readable");
        assert_eq!(file.revision, hash.hash_revision);
        assert_eq!(hash_of(file, &path), hash);
        assert_eq!(state.reader.hash_kv(0).expect("a hash"), hash);
    };
    check(&state);
    for round in 0..3000 {
        state.ok(put_op(&format!("key{}", round % 1000), &format!("{round}")));
    }
    state.ok(delete_op("key1", "key2"));
    check(&state);
    let compact = |revision| Op::Compaction(CompactionRequest { revision, physical: false });
    let newest = state.reader.revision();
    // The first check runs while the compaction may or may not have removed its rows.
    state.ok(compact(newest - 500));
    check(&state);
    state.wait_for_compaction();
    check(&state);
    state.ok(compact(newest));
    state.wait_for_compaction();
    check(&state);
}

/// The store changes after hashing has begun. Neither the hash nor the file may include those
/// changes.
#[test]
fn a_compaction_and_writes_meanwhile_change_neither_file_nor_hash() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    let mut state = Fixture::new();
    for round in 0..3000 {
        state.ok(put_op(&format!("key{}", round % 1000), &format!("{round}")));
    }
    let before = state.reader.hash_kv(0).expect("a hash");
    let reader = state.reader.clone();
    let mut is_first = true;
    let (file, hash, _) = SnapshotFile::hashed(&reader, |_| {
        if std::mem::take(&mut is_first) {
            state.ok(put_op("key5", "later"));
            let revision = before.hash_revision + 1;
            state.ok(Op::Compaction(CompactionRequest { revision, physical: false }));
        }
        Ok(())
    })
    .expect("readable");
    assert_eq!(hash, before);
    assert_eq!(hash_of(file, &path), hash);
    state.wait_for_compaction();
}

#[test]
fn a_snapshot_can_be_stopped() {
    let mut state = Fixture::new();
    state.ok(put_op("a", "b"));
    let stop = |_| Err(io::Error::other("enough"));
    let stopped = SnapshotFile::hashed(&state.reader, stop).map(|(_, hash, _)| hash);
    assert_eq!(stopped.expect_err("stopped").to_string(), "enough");
}
