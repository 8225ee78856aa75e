//! The bodies of the fuzz targets. The target `etcd_restore` builds a snapshot file with correct
//! checksums from arbitrary bytes, so that the code after the checksum checks is reached. The
//! target then runs all steps of `snapshot restore`: digest, status, hash, import, and the first
//! opening of the imported state. Nothing may panic, and every state that was imported must open
//! and have the content of the file.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_storage::hooks::revision_bytes;
use kelson_storage::log::DurableIndex;
use kelson_storage::{DataDir, Options, RevisionKey, open};

use super::database::Database;
use super::digest::{DigestCheck, check_digest};
use super::import::{ImportPlan, import};
use super::requests::RequestTranslator;
use super::snapshot::file_of;
use super::streamed::StreamedSnapshot;
use super::{bolt, wal};

/// Buckets that a file may have: those of etcd, and one unknown bucket.
const BUCKETS: [&str; 11] = [
    "key",
    "meta",
    "lease",
    "alarm",
    "members",
    "members_removed",
    "cluster",
    "auth",
    "authUsers",
    "authRoles",
    "other",
];

/// Pairs by bucket and key.
type BucketContents = BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>;

/// Restores arbitrary bytes in `dir`, which must be empty and is emptied again. The first byte
/// selects whether the others are used as a database file or as pairs for a valid one.
pub fn restore(data: &[u8], dir: &Path) {
    let Some((&kind, rest)) = data.split_first() else { return };
    let mut file = match kind % 4 {
        0 => bolt::with_corrected_checksums(rest),
        _ => file_of(&content(rest)),
    };
    let digest = digest(&SHA256, &file);
    file.extend_from_slice(digest.as_ref());
    let path = dir.join("snapshot.db");
    let mut streamed = StreamedSnapshot::new(&path, 0, -1);
    let _ = streamed.add(&file).and_then(|()| streamed.finish());
    if fs::write(&path, file).is_err() {
        return;
    }
    let fits = check_digest(&path).expect("the file is there");
    assert_eq!(fits, DigestCheck::Fits, "its digest was just made");
    let raise = (kind >= 0x80).then_some(u64::from(kind & 0x7f) << 20);
    let target = dir.join("target");
    if let Ok(database) = Database::open(&path) {
        let _ = database.status();
        import_and_compare(&database, raise, &target);
    }
    let _ = fs::remove_dir_all(&target);
    let _ = fs::remove_file(&path);
}

/// Imports a database, opens the result, and compares the two.
fn import_and_compare(database: &Database, raise: Option<u64>, target: &Path) {
    let hash = database.hash_kv(0);
    let Ok(data_dir) = DataDir::open(target) else { return };
    let plan = ImportPlan { raise, ..ImportPlan::default() };
    let Ok(imported) = import(database, &data_dir, plan, &mut |_| {}) else { return };
    let hash = hash.expect("what can be imported can be read");
    let (durable, _log) = DurableIndex::manual(u64::MAX);
    let mut options = Options::new(target);
    options.sled_cache_bytes = 1 << 20;
    let (store, reader) = open(&options, durable).expect("what was imported can be opened");
    assert_eq!(reader.revision(), imported.revision);
    let found = reader.hash_kv(0).expect("it can be read");
    if raise.is_none() {
        assert_eq!(found.hash_revision, hash.hash_revision);
        // The marker of `--bump-revision` adds a compaction.
        assert!(found.compact_revision >= hash.compact_revision);
    }
    store.shutdown();
}

/// Makes pairs from arbitrary bytes. Each pair begins with its bucket and the lengths of key and
/// value. Half of them are rows of the key space with ascending revisions, as etcd writes them.
fn content(mut data: &[u8]) -> BucketContents {
    // A file without this bucket is not a database of etcd.
    let mut content = BTreeMap::from([("meta", BTreeMap::new()), ("key", BTreeMap::new())]);
    let mut at = RevisionKey { main: 2, sub: 0 };
    while let [kind, key_len, value_len, rest @ ..] = data {
        let (key, rest) = rest.split_at(rest.len().min(usize::from(*key_len)));
        let (value, rest) = rest.split_at(rest.len().min(usize::from(*value_len)));
        data = rest;
        if kind & 1 == 0 {
            let (key, value) = row(&mut at, *kind, key, value);
            content.entry("key").or_default().insert(key, value);
            continue;
        }
        let bucket = BUCKETS[usize::from(kind >> 1) % BUCKETS.len()];
        if !key.is_empty() {
            content.entry(bucket).or_default().insert(key.to_vec(), value.to_vec());
        }
    }
    content
}

/// Makes the next row, sometimes a deletion.
fn row(at: &mut RevisionKey, kind: u8, key: &[u8], value: &[u8]) -> (Vec<u8>, Vec<u8>) {
    match kind >> 1 & 3 {
        0 => at.sub += 1,
        step => *at = RevisionKey { main: at.main + i64::from(step), sub: 0 },
    }
    let is_deletion = kind >> 3 & 3 == 0;
    let kv = KeyValue {
        key: Bytes::copy_from_slice(key),
        mod_revision: if is_deletion { 0 } else { at.main },
        create_revision: if is_deletion { 0 } else { i64::from(kind >> 5) },
        version: i64::from(!is_deletion),
        lease: i64::from(value.first().copied().unwrap_or_default() % 4),
        value: Bytes::copy_from_slice(value),
    };
    (revision_bytes(*at, is_deletion), kv.encode_to_vec())
}

/// Fuzz target: reads arbitrary bytes as a database file. The second attempt puts a valid meta page
/// in front, so that the code that reads the other pages is reached too.
pub fn fuzz_bolt(data: &[u8], file: &Path) {
    for bytes in [data.to_vec(), bolt::with_valid_meta(data)] {
        if fs::write(file, bytes).is_err() {
            return;
        }
        let Ok(database) = Database::open(file) else { continue };
        let _ = database.status();
        let _ = database.hash_kv(0);
        let _ = database.metadata();
        let _ = database.conf_state();
        let _ = database.release();
    }
}

/// Fuzz target: reads arbitrary bytes as a file of etcd's log. The second attempt adds record
/// headers with correct checksums, and the third also wraps the bytes in entries, so that the
/// decoders of records and entries are reached too.
pub fn fuzz_wal(data: &[u8], dir: &Path) {
    let file = dir.join("0000000000000000-0000000000000000.wal");
    for bytes in [data.to_vec(), wal::with_valid_checksums(data), wal::with_valid_entries(data)] {
        if fs::write(&file, bytes).is_err() {
            return;
        }
        // Entries that the database already has take another path.
        for position in [0, 4] {
            let _ = wal::read(dir, position, RequestTranslator::with_cheap_hashes());
        }
    }
}
