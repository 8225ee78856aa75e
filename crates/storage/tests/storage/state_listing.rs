//! Tests that a listing returns exactly the keys of its range, even if the store is written and
//! compacted while the listing is read.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use fastrand::Rng;
use kelson_api::Message;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse};

use crate::support::{Fixture, compact_op, delete_op, get, put_op};

fn change(fixture: &mut Fixture, random: &mut Rng) {
    let key = format!("{:03}", random.u32(..600));
    let bits = random.u32(..17);
    match random.u8(..5) {
        0 => fixture.ok(delete_op(&key, "")),
        _ => fixture.ok(put_op(&key, &"v".repeat(random.usize(..1 << bits)))),
    };
}

fn request(fixture: &Fixture, random: &mut Rng) -> RangeRequest {
    let oldest = fixture.reader.compacted().max(1);
    let newest = fixture.reader.revision();
    let keys_only = random.u8(..4) == 0;
    let sort_order = random.i32(..).rem_euclid(2);
    let mut maybe = |from, to| if random.u8(..3) == 0 { random.i64(from..=to) } else { 0 };
    RangeRequest {
        revision: maybe(oldest, newest),
        limit: maybe(1, 500),
        min_mod_revision: maybe(1, newest),
        max_create_revision: maybe(1, newest),
        keys_only,
        sort_order,
        ..get("0", "6")
    }
}

#[test]
fn pins_that_overlap_do_not_stop_compactions() {
    let mut fixture = Fixture::new();
    let mut pin = None;
    for _ in 0..3 {
        let pinned = fixture.ok(put_op("key", "old"));
        drop(pin.replace(fixture.reader.pin(pinned).unwrap()));
        let newest = fixture.ok(put_op("key", "new"));
        fixture.ok(compact_op(newest));
    }
    kelson_testkit::eventually("rows are removed", || fixture.reader.stats().compacted_rows == 3);
}

#[test]
fn a_long_listing_is_measured_in_steps_while_keys_change() {
    let mut fixture = Fixture::new();
    fixture.entry((0..9000).map(|number| put_op(&format!("k{number:04}"), "value")).collect());
    for (limit, is_cut) in [(8000, true), (0, false)] {
        let request = RangeRequest { limit, ..get("k", "l") };
        let whole = RangeResponse { kvs: fixture.range(request.clone()).kvs, ..Default::default() };
        let mut listing = fixture.reader.list(&request, 0).unwrap().0.1.unwrap();
        assert!(!listing.is_measured());
        while !listing.is_measured() {
            fixture.ok(put_op(&format!("k7000-{}", fixture.index), "new"));
            listing.measure().unwrap();
        }
        assert_eq!((listing.encoded_len(), listing.is_cut()), (whole.encoded_len(), is_cut));
    }
}

#[test]
fn a_listing_that_advances_twice_over_deleted_keys_loses_none() {
    let mut fixture = Fixture::new();
    fixture.entry((0..400).map(|key| put_op(&format!("{key:03}"), "v")).collect());
    fixture.ok(delete_op("000", "300"));
    let ((_, listing), _) = fixture.reader.list(&get("0", "6"), 0).unwrap();
    let mut listing = listing.unwrap();
    let mut keys = 0;
    assert!(listing.is_measured());
    while !listing.is_done() {
        assert!(listing.advance().unwrap() && listing.advance().unwrap());
        keys += listing.take_chunk().unwrap().len();
    }
    assert_eq!(keys, 100);
}

mod slow {
    use super::*;

    #[test]
    fn a_listing_equals_its_range_beside_writes_and_compactions() {
        // With the second limit, most values are only on disk.
        for (seed, keys_bytes) in [(1, i64::MAX), (2, 200 << 10)] {
            let random = &mut Rng::with_seed(seed);
            let mut fixture = Fixture::with(|options| {
                options.keys_bytes = keys_bytes;
                options.checkpoint_bytes = 1 << 20;
                options.synchronous = true;
            });
            (0..1000).for_each(|_| change(&mut fixture, random));
            for _ in 0..60 {
                let request = request(&fixture, random);
                let whole = fixture.range(request.clone());
                let ((mut response, listing), _) = fixture.reader.list(&request, 0).unwrap();
                let Some(mut listing) = listing else {
                    assert_eq!(whole.count, 0, "{request:?}");
                    continue;
                };
                while !listing.is_measured() {
                    listing.measure().unwrap();
                }
                response.more = listing.is_cut();
                assert_eq!(
                    response.encoded_len() + listing.encoded_len(),
                    whole.encoded_len(),
                    "{request:?}"
                );
                while !listing.is_done() {
                    change(&mut fixture, random);
                    if random.u8(..20) == 0
                        && fixture.reader.revision() > fixture.reader.compacted()
                    {
                        fixture.ok(compact_op(fixture.reader.revision()));
                    }
                    let is_in_memory = listing.advance().unwrap();
                    let reads = fixture.disk_reads();
                    let chunk = listing.take_chunk().unwrap();
                    assert!(!is_in_memory || fixture.disk_reads() == reads);
                    assert!(
                        chunk.iter().map(Message::encoded_len).sum::<usize>()
                            <= listing.chunk_bytes_max()
                    );
                    response.kvs.extend(chunk);
                }
                assert!(response == whole, "seed {seed}: {request:?}");
            }
            assert_eq!(fixture.reader.open_pins(), 0);
            fixture.wait_for_compaction();
        }
    }
}
