//! Tests that an interrupted import from etcd resumes where it stopped. The importing process is
//! killed before one of its system calls, a later call in each round. The next process must produce
//! the same state as an uninterrupted import.

#![allow(clippy::unwrap_used, reason = "a test may fail loudly")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::SystemTime;

use bytes::Bytes;
use kelson_api::etcdserverpb::{AuthRoleAddRequest, AuthUserAddRequest, Member};
use kelson_api::{Message, command::command::Op};
use kelson_etcd_files::{
    Database, ImportPlan, NewClusterSpec, SnapshotFile, Takeover, export, import,
};
use kelson_storage::log::{Log, LogOptions};
use kelson_storage::offline::open_stopped;
use kelson_storage::{Identity, LogId};
use tempfile::TempDir;

use crate::support;
use crate::support::{Fixture, compact_op, delete_op, grant_op, put_op};

/// Environment variable with the data directory for the process that a test starts.
const DIR: &str = "KELSON_TEST_DIR";
const IDENTITY: Identity = Identity { cluster_id: 5, member_id: 7 };

/// Creates an etcd data directory. It has some large rows, which make the import close and reopen
/// its new database, and many small rows, which the import writes in several steps.
fn make_etcd(data_dir: &Path, last: &str) {
    let mut state = Fixture::new();
    for n in 0..14 {
        state.ok(put_op("large", &n.to_string().repeat(1_400_000)));
    }
    for part in 0..36 {
        let put = |n| put_op(&format!("key{}", n % 700), &format!("{part} {n}"));
        state.entry((0..500).map(put).collect());
    }
    state.ok(compact_op(300));
    state.wait_for_compaction();
    state.ok(delete_op("key1", ""));
    state.ok(grant_op(77));
    state.ok(Op::RoleAdd(AuthRoleAddRequest { name: "plain".into() }));
    let hashed_password = "aGFzaA==".to_owned();
    let add = AuthUserAddRequest { name: "ann".into(), hashed_password, ..Default::default() };
    state.ok(Op::UserAdd(add));
    state.ok(put_op("last", last));
    let peer_ur_ls = vec!["http://127.0.0.1:2380".to_owned()];
    let member = Member { id: IDENTITY.member_id, peer_ur_ls, ..Member::default() };
    let new_cluster =
        NewClusterSpec { identity: IDENTITY, members: vec![member], version: Default::default() };
    export(&state.reader, &new_cluster, data_dir, |_| Ok::<_, kelson_storage::OpenError>(()))
        .unwrap();
}

/// Takes over the files of etcd, as a starting member does. Returns the number of rows that an
/// earlier attempt had already imported, or `None` if that attempt had finished the import.
fn take_over(data_dir: &Path) -> Option<u64> {
    let takeover = Takeover::find(data_dir).unwrap().unwrap();
    let wal_dir = data_dir.join("member/wal");
    let database = Database::open_locked(&data_dir.join("member/snap/db")).unwrap();
    if takeover.is_complete(&wal_dir).unwrap() {
        return None;
    }
    let metadata = database.metadata().unwrap();
    let target = takeover.begin(&wal_dir).unwrap();
    let dir = target.dir().unwrap();
    let mut kept = None;
    if dir.identity().is_none() {
        let plan = ImportPlan {
            applied: metadata.applied,
            membership: Bytes::from_static(b"a membership"),
            members: metadata.members,
            ..ImportPlan::default()
        };
        kept = Some(import(&database, dir, plan, &mut |_| {}).unwrap().kept_rows);
        let log = LogOptions::new(dir.wal_dir(), dir.storage_uuid());
        let log = Log::open(LogOptions { segment_bytes: 64 << 10, ..log }).unwrap().log;
        let (sender, receiver) = std::sync::mpsc::channel();
        log.purge(metadata.applied, Box::new(move |result| sender.send(result).unwrap()));
        receiver.recv().unwrap().unwrap();
        log.shutdown();
        dir.set_identity(IDENTITY).unwrap();
    }
    takeover.complete(target).unwrap();
    assert!(takeover.is_complete(&wal_dir).unwrap());
    kept
}

/// Returns a summary of all data of the imported member. Opening the member also compares its rows
/// with the row count and checksum in the checkpoint.
fn contents(data_dir: &Path) -> String {
    let part = data_dir.join("import.part");
    let applied = support::applied_in(&part);
    assert_ne!(applied, LogId::default());
    let member = open_stopped(kelson_storage::DataDir::lock_existing(&part).unwrap()).unwrap();
    // A snapshot has the rows and all tables.
    let chunks = SnapshotFile::of(&member.reader).unwrap().chunks.map(|chunk| chunk.unwrap());
    let (bytes, sum) = chunks.fold((0, 0), |(bytes, sum), chunk| {
        (bytes + chunk.len(), crc32c::crc32c_append(sum, &chunk))
    });
    let hash = member.reader.hash_kv(0).unwrap();
    let members = member.reader.members();
    let members: Vec<_> = members.iter().map(Message::encode_to_vec).collect();
    format!("{applied:?} {hash:?} {bytes} bytes {sum:08x} {members:?}")
}

/// Runs the test `name` of this file in a child process, and kills that process just before its
/// `nth` system call of the kind `call` on a file of the new member. Returns whether the process
/// was killed.
fn is_killed(name: &str, data_dir: &Path, shim: &Path, call: &str, nth: usize) -> bool {
    let output: Output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &format!("nightly::import_cut::{name}"), "--nocapture"])
        .env(DIR, data_dir)
        // Without `PATH`, sled cannot run the program `sync`.
        .env("PATH", "")
        .env("LD_PRELOAD", shim)
        .env("FAIL_BELOW", "/import.part")
        .env("FAIL_CALL", call)
        .env("FAIL_NTH", nth.to_string())
        .env("FAIL_ERRNO", "kill")
        .output()
        .unwrap();
    let noise = String::from_utf8_lossy(&output.stderr);
    let is_killed = noise.contains("shim: failed");
    assert!(is_killed || output.status.success(), "{noise}");
    is_killed
}

/// Creates a temporary directory with an etcd data directory in `data`, and builds the preloaded
/// library that kills a process. In a child process of `is_killed`, this function runs the takeover
/// instead and returns `None`.
fn prepare() -> Option<(TempDir, PathBuf)> {
    if let Some(data_dir) = std::env::var_os(DIR) {
        take_over(Path::new(&data_dir));
        return None;
    }
    let temp = tempfile::tempdir().unwrap();
    let shim = support::shim(temp.path());
    make_etcd(&temp.path().join("data"), "first");
    Some((temp, shim))
}

#[test]
fn an_import_that_is_killed_anywhere_goes_on() {
    const NAME: &str = "an_import_that_is_killed_anywhere_goes_on";
    let Some((temp, shim)) = prepare() else { return };
    let data_dir = temp.path().join("data");
    assert_eq!(take_over(&data_dir), Some(0));
    let right = contents(&data_dir);
    let part = data_dir.join("import.part");
    let mut kept_at = std::collections::BTreeSet::new();
    let mut cuts = 0;
    for call in ["sync", "open"] {
        let mut nth = 1;
        loop {
            fs::remove_dir_all(&part).unwrap();
            let is_killed = is_killed(NAME, &data_dir, &shim, call, nth);
            // The second attempt may be killed as well.
            if is_killed && cuts % 4 == 3 {
                self::is_killed(NAME, &data_dir, &shim, call, nth / 2 + 1);
            }
            kept_at.extend(take_over(&data_dir));
            assert_eq!(contents(&data_dir), right, "{call} {nth}");
            if !is_killed {
                break;
            }
            cuts += 1;
            nth += 1 + nth / if call == "sync" { 10 } else { 5 };
        }
    }
    println!("{cuts} cuts, after {kept_at:?} rows");
    assert!(cuts > 20 && kept_at.len() > 4, "{cuts} cuts, after {kept_at:?} rows");
}

/// Sets the modification time of etcd's database, and returns the previous modification time.
fn set_written(data_dir: &Path, time: SystemTime) -> SystemTime {
    let file = fs::OpenOptions::new().write(true).open(data_dir.join("member/snap/db")).unwrap();
    let before = file.metadata().unwrap().modified().unwrap();
    file.set_modified(time).unwrap();
    before
}

#[test]
fn an_import_starts_over_only_if_it_must() {
    const NAME: &str = "an_import_starts_over_only_if_it_must";
    let Some((temp, shim)) = prepare() else { return };
    let data_dir = temp.path().join("data");
    let part = data_dir.join("import.part");
    let cut = || {
        fs::remove_dir_all(&part).ok();
        assert!(is_killed(NAME, &data_dir, &shim, "sync", 40));
    };

    cut();
    // The kubelet changes the permissions like this before it starts a pod whose volume has a
    // group. That must not restart the import.
    let database = data_dir.join("member/snap/db");
    fs::set_permissions(&database, fs::Permissions::from_mode(0o660)).unwrap();
    assert!(take_over(&data_dir).unwrap() > 4096, "etcd's data are the same");
    let right = contents(&data_dir);

    // The import starts over if sled's slab files have lost their contents.
    cut();
    let slabs = part.join("member/state/0000000000000001/slabs");
    for slab in fs::read_dir(slabs).unwrap() {
        fs::write(slab.unwrap().path(), "").unwrap();
    }
    assert_eq!(take_over(&data_dir), Some(0));
    assert_eq!(contents(&data_dir), right);

    // The import starts over if another version of Kelson began it.
    cut();
    let begun = fs::read_to_string(part.join("begun")).unwrap();
    fs::write(part.join("begun"), begun.replacen("kelson ", "kelson 9", 1)).unwrap();
    assert_eq!(take_over(&data_dir), Some(0));
    assert_eq!(contents(&data_dir), right);

    // The import starts over if etcd has changed its database since the first attempt.
    cut();
    let other = temp.path().join("other");
    make_etcd(&other, "second");
    fs::write(&database, fs::read(other.join("member/snap/db")).unwrap()).unwrap();
    assert_eq!(take_over(&data_dir), Some(0));
    assert_eq!(take_over(&other), Some(0));
    assert_ne!(contents(&data_dir), right);
    assert_eq!(contents(&data_dir), contents(&other).replace("/other/", "/data/"));
}

/// A partly removed import must not count as complete. Otherwise a starting member could use it
/// after the original etcd files are restored.
#[test]
fn a_half_removed_member_is_not_complete() {
    const NAME: &str = "a_half_removed_member_is_not_complete";
    let Some((temp, shim)) = prepare() else { return };
    let data_dir = temp.path().join("data");
    take_over(&data_dir);
    let right = contents(&data_dir);
    for nth in [1, 2, 3, 5, 20, 60] {
        let written = set_written(&data_dir, SystemTime::UNIX_EPOCH);
        assert!(is_killed(NAME, &data_dir, &shim, "remove", nth));
        set_written(&data_dir, written);
        take_over(&data_dir);
        assert_eq!(contents(&data_dir), right, "{nth}");
    }
}
