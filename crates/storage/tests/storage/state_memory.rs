//! Tests which reads access the disk when the values do not fit into memory.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use kelson_api::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::{Compare, PutRequest, RangeRequest, TxnRequest};
use kelson_storage::RecentRevisions;

use crate::support::{Fixture, compact_op, delete_op, get, put, put_op};

const KEYS: usize = 400;
const LIMIT: i64 = 100 << 10;

fn key(number: usize) -> String {
    format!("{number:04}")
}

/// Returns a value that is short enough to be stored inline. Longer values would be replaced by
/// addresses, and all of those would fit into memory.
fn value(number: usize) -> String {
    let mut random = fastrand::Rng::with_seed(number as u64);
    (0..440).map(|_| random.char('\0'..='\x7f')).collect()
}

#[test]
fn only_what_needs_an_old_value_reads_the_disk() {
    let mut fixture = Fixture::with(|options| {
        options.keys_bytes = LIMIT;
        options.checkpoint_bytes = 1;
        options.synchronous = true;
    });
    for number in 0..KEYS {
        fixture.ok(put_op(&key(number), &value(number)));
    }
    for _ in 0..2 {
        let memory = fixture.reader.keys_memory();
        assert!((LIMIT / 3..=LIMIT).contains(&memory), "{memory} bytes");
        let mut reads = fixture.disk_reads();
        let mut reads_since = |fixture: &Fixture| {
            let before = std::mem::replace(&mut reads, fixture.disk_reads());
            reads - before
        };
        // Reading the most recently written value, or any field other than a value, needs no disk
        // access.
        let all = get("0", "1");
        let keys_only = RangeRequest { keys_only: true, ..all.clone() };
        assert_eq!(fixture.range(keys_only).count, KEYS as i64);
        assert_eq!(fixture.range(get(&key(KEYS - 1), "")).kvs[0].value, value(KEYS - 1));
        let compare = Compare {
            result: CompareResult::Equal as i32,
            target: CompareTarget::Version as i32,
            key: key(0).into(),
            target_union: Some(TargetUnion::Version(1)),
            ..Compare::default()
        };
        assert!(fixture.txn(TxnRequest { compare: vec![compare], ..Default::default() }).succeeded);
        assert_eq!(reads_since(&fixture), 0);
        // An evicted value is read from disk once, and then comes from the cache.
        assert!(!fixture.reader.is_quick(&get(&key(0), "")));
        for _ in 0..2 {
            assert_eq!(fixture.range(get(&key(0), "")).kvs[0].value, value(0));
        }
        assert_eq!(reads_since(&fixture), 1);
        let found = fixture.range(all).kvs;
        assert!(found.iter().enumerate().all(|(number, kv)| kv.value == value(number)));
        assert!(reads_since(&fixture) as usize > KEYS / 2);
        fixture.reopen();
    }
    let mut reads = fixture.disk_reads();
    // A change reads the previous value only if the request needs it.
    fixture.ok(put_op(&key(1), "new"));
    fixture.ok(delete_op(&key(KEYS), ""));
    assert_eq!(fixture.disk_reads(), reads);
    for (number, request) in [
        (2, PutRequest { prev_kv: true, ..put(&key(2), "new") }),
        (3, PutRequest { ignore_value: true, ..put(&key(3), "") }),
    ] {
        let revision = fixture.ok(kelson_api::command::command::Op::Put(request));
        reads += 1;
        assert_eq!(fixture.disk_reads(), reads);
        let before = fixture.reader.kv_before(key(number).as_bytes(), revision).unwrap();
        assert_eq!(before.value, value(number));
        assert_eq!(fixture.disk_reads(), reads, "the feed or the cache has it");
    }
    assert_eq!(fixture.range(get(&key(3), "")).kvs[0].value, value(3));
    // After this compaction, the next eviction starts at a block of the index that no longer
    // exists.
    let revision = fixture.ok(delete_op("0", "1"));
    fixture.ok(compact_op(revision));
    fixture.wait_for_compaction();
    for number in 0..KEYS / 2 {
        fixture.ok(put_op(&key(number), &value(number)));
    }
    assert!(fixture.reader.keys_memory() <= LIMIT);
}

#[test]
fn tiny_values_stay_in_memory_until_keys_need_the_room() {
    let mut fixture = Fixture::with(|options| {
        options.keys_bytes = 4 * LIMIT;
        options.values_bytes = LIMIT / 10;
        options.checkpoint_bytes = 1;
        options.synchronous = true;
    });
    let value = "v".repeat(30);
    for (numbers, reads_disk) in [(0..1500, false), (1500..2200, true)] {
        let count = numbers.end;
        fixture.entry(numbers.map(|number| put_op(&format!("{number:085}"), &value)).collect());
        for _ in 0..2 {
            let before = fixture.disk_reads();
            let found = fixture.range(get("0", "1")).kvs;
            assert!(found.len() == count && found.iter().all(|kv| kv.value == value));
            assert_eq!(fixture.disk_reads() > before, reads_disk, "{count} keys");
            let memory = fixture.reader.keys_memory();
            assert!(memory <= 4 * LIMIT, "{memory} bytes for {count} keys");
            fixture.reopen();
        }
    }
}

#[test]
fn a_huge_deletion_bypasses_the_feed_and_loses_no_event() {
    let mut fixture = Fixture::with(|options| options.keys_bytes = 32 << 20);
    let key = |number: usize| format!("k{number:05}");
    for first in (0..20_000).step_by(1000) {
        fixture.entry((first..first + 1000).map(|number| put_op(&key(number), "v")).collect());
    }
    let before = fixture.reader.revision();
    // The deletion removes a key that the same log entry has just written, and another command
    // follows the deletion.
    fixture.entry(vec![put_op(&key(7), "new"), delete_op("k", "l"), put_op(&key(8), "again")]);
    assert!(matches!(fixture.reader.feed().recent(before + 1), RecentRevisions::TooOld));
    for _ in 0..2 {
        let mut next = before + 1;
        let mut events = Vec::new();
        while next <= before + 3 {
            let changes = fixture.reader.changes(next, 10, usize::MAX).unwrap();
            events.extend(changes.batches.iter().flat_map(|it| it.events.clone()));
            next = changes.next;
        }
        assert_eq!(events.len(), 20_002);
        for (number, event) in events[1..=20_000].iter().enumerate() {
            assert_eq!(
                (&event.kv.key[..], event.kv.mod_revision),
                (key(number).as_bytes(), before + 2)
            );
            assert_eq!(
                event.prev_kv.as_ref().unwrap().value,
                if number == 7 { "new" } else { "v" }
            );
        }
        let count =
            |revision| fixture.range(RangeRequest { revision, limit: 1, ..get("k", "l") }).count;
        assert_eq!([1, 2, 3].map(|later| count(before + later)), [20_000, 0, 1]);
        fixture.reopen();
    }
}

mod slow {
    use super::*;

    #[test]
    fn keys_keep_their_room_where_values_have_less() {
        let mut fixture = Fixture::with(|options| {
            options.keys_bytes = 2 * LIMIT;
            options.values_bytes = LIMIT / 10;
            options.checkpoint_bytes = 1;
            options.synchronous = true;
        });
        for number in 0..KEYS {
            fixture.ok(put_op(&key(number), &value(number)));
        }
        for _ in 0..2 {
            let memory = fixture.reader.keys_memory();
            assert!((LIMIT / 10..2 * LIMIT).contains(&memory), "{memory} bytes");
            assert!(fixture.reader.keys_fill() < 80, "{}", fixture.reader.keys_fill());
            let found = fixture.range(get("0", "1")).kvs;
            assert!(found.iter().map(|kv| &kv.value).eq(&Vec::from_iter((0..KEYS).map(value))));
            fixture.reopen();
        }
        for number in KEYS..KEYS * 6 {
            fixture.ok(put_op(&key(number), ""));
        }
        assert!(fixture.reader.keys_fill() >= 100, "{}", fixture.reader.keys_fill());
    }
}
