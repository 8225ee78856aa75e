//! Tests the reads that serve watchers: recent changes from the feed, and compacted changes that a
//! pin keeps readable.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use kelson_api::Error;
use kelson_api::mvccpb::event::EventType;
use kelson_storage::{Changes, EventSelection, FeedEvent};

use crate::support::{Fixture, bytes, compact_op, delete_op, put_op};

fn revisions(changes: &Changes) -> Vec<i64> {
    changes.batches.iter().map(|batch| batch.revision).collect()
}

#[test]
fn the_feed_counts_only_wanted_events_towards_the_limits() {
    let mut fixture = Fixture::new();
    let other = "v".repeat(1000);
    let key = |number: i64| if number % 300 == 0 { "wanted" } else { "other" };
    fixture.entry((2..1000).map(|revision| put_op(key(revision), &other)).collect());
    let wanted = |event: &FeedEvent| event.kv.key == "wanted";
    let read = |from, most, bytes| fixture.reader.recent_changes(from, most, bytes, &wanted);
    let all = read(2, 10, 10_000).unwrap().unwrap();
    assert_eq!((revisions(&all), all.next), (vec![300, 600, 900], 1000));
    for some in [read(2, 2, 10_000), read(2, 10, 1500)] {
        let some = some.unwrap().unwrap();
        assert_eq!((revisions(&some), some.next), (vec![300, 600], 601));
    }
    fixture.ok(compact_op(500));
    assert_eq!(fixture.reader.recent_changes(2, 10, 1, &wanted).err(), Some(Error::Compacted));
    fixture.reopen();
    assert!(fixture.reader.recent_changes(600, 10, 1, &wanted).unwrap().is_none());
}

#[test]
fn a_pin_keeps_what_a_huge_revision_has_pushed_out_of_the_feed() {
    const KEYS: usize = 17_000;
    let mut fixture = Fixture::with(|options| options.keys_bytes = 32 << 20);
    fixture.entry((0..KEYS).map(|number| put_op(&format!("k{number:05}"), "old")).collect());
    let reader = fixture.reader.clone();
    let pin = reader.pin_present(reader.revision());
    let before = fixture.ok(put_op("a", "1"));
    let huge = fixture.ok(delete_op("k", "l"));
    fixture.ok(put_op("a", "2"));
    let last = fixture.ok(put_op("a", "3"));
    fixture.ok(compact_op(last));
    assert_eq!(reader.feed().next_overflowed(before), Some(huge));
    let changes = reader.pinned_changes(before, 100, 1 << 20, &|_| true).unwrap();
    assert_eq!((revisions(&changes), changes.next), (vec![before], huge));
    let is_changed = |key, end| reader.is_changed_at(&bytes(key), &bytes(end), huge);
    assert!(is_changed("k00007", "") && is_changed("a", "z") && !is_changed("a", "k"));
    let events = reader.pin_present_events(huge).unwrap();
    drop(pin);
    let range = (bytes("a"), bytes("z"));
    let wanted = EventSelection { range, kinds: vec![EventType::Delete], prev_kv: true };
    let read = events.batches(&wanted).unwrap().into_iter().flat_map(|it| (it.read)().unwrap());
    assert_eq!(read.filter(|event| event.prev_kv.is_some()).count(), KEYS);
    drop(events);
    fixture.wait_for_compaction();
    assert!(reader.pin_present_events(huge).is_err() && is_changed("a", "k"));
    assert_eq!(reader.pinned_changes(before, 100, 1, &|_| true).err(), Some(Error::Compacted));
}
