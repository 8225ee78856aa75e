//! Tests that long values are evicted from the heap and are then read from the page cache.

use rustix::fs::{Advice, fadvise, statfs};

use super::*;

#[test]
fn long_values_leave_the_heap_and_are_read_from_the_page_cache() {
    let mut fixture = mixed();
    let all = fixture.range(get("k", "l")).kvs;
    assert!(all.iter().map(|kv| kv.value.clone()).eq(mixed_values()));
    for _ in 0..2 {
        let memory = fixture.reader.keys_memory();
        let uncompressed = fixture.reader.sizes().in_use;
        assert!(memory < uncompressed / 10, "{memory} of {uncompressed} bytes");
        assert!(fixture.range(get("k", "l")).kvs == all);
        assert!(fixture.reader.is_quick(&get(&key(500), "")));
        let before = RangeRequest { revision: fixture.reader.revision() - 1, ..get(&key(500), "") };
        assert!(fixture.reader.is_quick(&before));
        assert!(!fixture.reader.is_quick(&get(&key(400), &key(600))), "that unpacks too much");
        assert_eq!(fixture.disk_reads(), 0);
        fixture.reopen();
        // In synchronous mode, applying an entry also runs the background work that assigns
        // addresses to the values.
        set(&mut fixture, "other", Bytes::new());
    }
}

#[test]
fn values_that_have_no_room_beside_the_feed_still_get_addresses() {
    let mut fixture = Fixture::with(|options| {
        stepwise(options);
        options.recent_bytes = 512 << 10;
        options.values_bytes = 512 << 10;
    });
    fill(&mut fixture, &mut Rng::with_seed(1), 0..600);
    assert!((0..400).all(|at| fixture.reader.is_quick(&get(&key(at), ""))));
}

#[test]
fn a_small_store_keeps_its_values_on_the_heap_unless_memory_is_short() {
    for (keys_bytes, is_compressed) in [(i64::MAX, false), (6 << 20, true)] {
        let mut fixture = Fixture::with(|options| {
            stepwise(options);
            options.sled_cache_bytes = 8 * SMALL_CACHE;
            options.recent_bytes = 64 << 10;
            options.keys_bytes = keys_bytes;
        });
        mixed_values().enumerate().for_each(|(at, value)| _ = set(&mut fixture, &key(at), value));
        assert_eq!(fixture.reader.has_all_values(), !is_compressed);
        assert_eq!(fixture.reader.keys_memory() < 3 << 20, is_compressed);
    }
}

#[test]
fn values_that_move_to_other_files_are_read_from_the_page_cache_again() {
    let mut fixture = mixed();
    let kept = |fixture: &Fixture| {
        Vec::from_iter((0..1200).step_by(5).map(|at| fixture.range(get(&key(at), "")).kvs))
    };
    let before = kept(&fixture);
    let files = value_files(fixture.data_dir());
    for is_defragmented in [false, true] {
        let step = if is_defragmented { 7 } else { 1 };
        let replaced = (0..1200).filter(|number| number % 5 > 0).step_by(step);
        fill(&mut fixture, &mut Rng::with_seed(2), replaced);
        compact(&mut fixture);
        assert!(!is_defragmented || StoreMaintenance::of(&fixture.reader).defragment().unwrap());
        assert!(files.iter().filter(|file| !file.exists()).count() > files.len() / 2);
        assert!(kept(&fixture) == before, "with addresses in files that are gone");
        // These writes cause a checkpoint, which writes the last of the moved values.
        fill(&mut fixture, &mut Rng::with_seed(2), [1; 64]);
        let reads = fixture.disk_reads();
        assert!(kept(&fixture) == before);
        assert_eq!(fixture.disk_reads(), reads, "defragmented: {is_defragmented}");
    }
}

#[test]
fn a_value_that_the_page_cache_lacks_is_read_off_the_async_threads() {
    let fixture = mixed();
    let evict = || {
        for path in value_files(fixture.data_dir()) {
            fadvise(fs::File::open(path).unwrap(), 0, None, Advice::DontNeed).unwrap();
        }
    };
    evict();
    // On tmpfs the files exist only in the page cache, so they cannot be evicted.
    let has_disk = statfs(fixture.data_dir()).unwrap().f_type != 0x0102_1994;
    assert_eq!(fixture.reader.is_quick(&get(&key(500), "")), !has_disk);
    evict();
    let all = fixture.range(get("k", "l")).kvs;
    assert!(all.iter().map(|kv| kv.value.clone()).eq(mixed_values()));
    assert_eq!(fixture.disk_reads() > 0, has_disk);
}
