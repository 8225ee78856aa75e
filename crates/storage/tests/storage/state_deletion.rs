//! Tests the deletion of all keys. The deletion must need no additional memory, its compaction must
//! free the memory of the keys, and it must be atomic if the process is killed.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::path::Path;

use kelson_api::Message;
use kelson_api::etcdserverpb::{RangeRequest, WatchResponse};
use kelson_api::mvccpb::Event;
use kelson_api::mvccpb::event::EventType;
use kelson_storage::EventSelection;

use crate::state_samples::extract;
use crate::support::{self, Fixture, bytes, compact_op, delete_op, get, put_op};

/// Enough keys that a log entry which changes all of them is passed to the persister in more than
/// one part.
const KEYS: usize = 4200;

fn key(number: usize) -> String {
    format!("k{number:04}")
}

fn fill(fixture: &mut Fixture) {
    fixture.entry((0..KEYS).map(|number| put_op(&key(number), "v")).collect());
}

fn count(fixture: &Fixture, revision: i64) -> usize {
    fixture.range(RangeRequest { revision, count_only: true, ..get("k", "l") }).count as usize
}

/// Returns the keys of the delete events that a watcher of `range` receives for one revision.
fn deleted_at(fixture: &Fixture, revision: i64, range: (&str, &str)) -> Vec<String> {
    let range = (bytes(range.0), bytes(range.1));
    let wanted = EventSelection { range, kinds: vec![EventType::Delete], prev_kv: true };
    let batches = fixture.reader.pin_events(revision).unwrap().batches(&wanted).unwrap();
    let read = batches.into_iter().flat_map(|batch| {
        let response = WatchResponse { events: (batch.read)().unwrap(), ..Default::default() };
        assert_eq!(response.encoded_len(), batch.encoded_len);
        response.events
    });
    let key = |event: Event| String::from_utf8(event.kv.unwrap().key.into()).unwrap();
    read.map(key).collect()
}

#[test]
fn a_deletion_takes_no_memory_and_its_compaction_frees_that_of_the_keys() {
    let mut fixture = Fixture::with(|options| options.keys_bytes = 1 << 20);
    fill(&mut fixture);
    let full = fixture.reader.keys_memory();
    let revision = fixture.ok(delete_op("k", "l"));
    for _ in 0..2 {
        // The memory may grow a little, because sled's index of its leaves grows.
        assert!(fixture.reader.keys_memory() <= full + full / 5);
        assert_eq!([revision - 1, revision].map(|at| count(&fixture, at)), [KEYS, 0]);
        assert_eq!(fixture.reader.kv_before(key(7).as_bytes(), revision).unwrap().value, "v");
        fixture.reopen();
    }
    fixture.ok(compact_op(revision));
    fixture.wait_for_compaction();
    fixture.ok(put_op(&key(7), "again"));
    for _ in 0..2 {
        let reader = &fixture.reader;
        assert!(reader.keys_memory() < full / 2, "{} of {full}", reader.keys_memory());
        // As in etcd, a watcher of the compacted revision still gets its deletions.
        assert_eq!(deleted_at(&fixture, revision, ("k", "l")), Vec::from_iter((0..KEYS).map(key)));
        assert_eq!(deleted_at(&fixture, revision, ("k0007", "k0009")), [key(7), key(8)]);
        assert_eq!(reader.changes(revision, 1, 1).unwrap().batches[0].events.len(), KEYS);
        let one = bytes(key(8));
        let end = bytes("");
        assert!(!reader.is_unchanged(&one, &end, revision));
        assert!(reader.is_unchanged(&one, &end, revision + 1));
        assert!(reader.is_changed_at(&one, &end, revision));
        let indexed = reader.changes_in(&[(one, end)], true, revision, (usize::MAX, 1 << 20));
        assert!(indexed.unwrap().is_none());
        fixture.reopen();
    }
    fixture.ok(compact_op(revision + 1));
    fixture.wait_for_compaction();
    for _ in 0..2 {
        assert_eq!(fixture.reader.rows_after(0, usize::MAX).unwrap().0.len(), 1);
        assert!(fixture.reader.keys_memory() < 1000 && fixture.reader.sizes().in_use < 1000);
        fixture.reopen();
    }
}

/// Opens a state in which the second log entry may have deleted all keys, and checks that the state
/// is consistent and accepts further writes. Returns whether the deletion was applied.
fn has_deleted(dir: &Path) -> bool {
    let applied = support::applied_in(dir).index;
    let mut fixture = Fixture::at(dir, applied);
    let (left, rows) = if applied == 2 { (0, 2 * KEYS) } else { (KEYS, KEYS) };
    assert_eq!(count(&fixture, 0), left);
    // The next entry may differ from the entry that was interrupted.
    fixture.ok(put_op("other", "1"));
    for _ in 0..2 {
        assert_eq!(fixture.reader.rows_after(0, usize::MAX).unwrap().0.len(), rows + 1);
        fixture.reopen();
    }
    assert_eq!(count(&fixture, 0), left);
    applied == 2
}

#[test]
fn a_checkpoint_within_a_deletion_opens_without_it() {
    assert!(!has_deleted(extract("within-entry").path()));
    let damaged = extract("within-entry");
    let salvaged = tempfile::tempdir().unwrap();
    let member = salvaged.path().join("member");
    std::fs::create_dir(&member).unwrap();
    let lost = kelson_storage::salvage_state(&damaged.path().join("member"), &member);
    assert_eq!(lost.unwrap(), Some(Default::default()));
    assert!(!has_deleted(salvaged.path()));
}

mod slow {
    use std::process::Command;

    use kelson_api::command;
    use kelson_storage::log::DurableIndex;
    use kelson_storage::{LogId, Options};

    use super::*;

    #[test]
    fn a_deletion_that_is_killed_at_any_sync_is_whole_or_absent() {
        const DIR: &str = "KELSON_TEST_DIR";
        if let Some(dir) = std::env::var_os(DIR) {
            let options =
                Options { checkpoint_bytes: 1, sled_cache_bytes: 1 << 16, ..Options::new(dir) };
            let (durable, _log) = DurableIndex::manual(u64::MAX);
            let (mut store, _) = kelson_storage::open(&options, durable).unwrap();
            if store.applied().index == 1 {
                let deletion =
                    command::Command { op: Some(delete_op("k", "l")), ..Default::default() };
                store.apply(LogId { term: 1, index: 2 }, &[deletion]).unwrap();
            }
            return store.shutdown();
        }
        let temp = tempfile::tempdir().unwrap();
        let name = std::thread::current().name().unwrap().to_owned();
        let shim = support::shim(temp.path());
        let is_killed = |dir: &Path, nth: usize| {
            let mut member = Command::new(std::env::current_exe().unwrap());
            // Without `PATH`, sled cannot run the program `sync`.
            member.args(["--exact", &name, "--nocapture"]).env(DIR, dir).env("PATH", "");
            member.env("LD_PRELOAD", &shim).env("FAIL_BELOW", "/member/state");
            member.env("FAIL_ERRNO", "kill").env("FAIL_CALL", "sync");
            let ended = member.env("FAIL_NTH", nth.to_string()).output().unwrap();
            let is_killed = String::from_utf8_lossy(&ended.stderr).contains("shim: failed");
            assert!(is_killed || ended.status.success(), "{ended:?}");
            is_killed
        };
        // The child process first removes the sample's unfinished deletion, and then applies the
        // deletion again.
        let outcomes = (1..).map_while(|nth| {
            let dir = extract("within-entry");
            is_killed(dir.path(), nth).then(|| has_deleted(dir.path()))
        });
        let outcomes = Vec::from_iter(outcomes);
        assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
    }
}
