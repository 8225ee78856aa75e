//! Values of real sizes: they come back as they were, and what the store spends on them follows their
//! bytes.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use fastrand::Rng;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::range_request::SortOrder;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use kelson_storage::log::DurableIndex;
use kelson_storage::{LogId, Options, Upkeep};
use kelson_testkit::eventually;

use crate::support::{Fixture, bytes, compact_op, delete_op, get};

/// With it, files are full at 64 KiB, and a start skips more than 1 MiB of values.
const SMALL_CACHE: u64 = 256 << 10;

fn small(options: &mut Options) {
    options.sled_cache_bytes = SMALL_CACHE;
    options.checkpoint_bytes = 128 << 10;
}

/// Each entry is applied with all its background work.
fn stepwise(options: &mut Options) {
    small(options);
    options.synchronous = true;
}

fn noise(random: &mut Rng, len: usize) -> Bytes {
    let mut value = vec![0; len];
    random.fill(&mut value);
    value.into()
}

/// Text of which three quarters are the same in all values, and a quarter repeats itself.
fn text(random: &mut Rng, len: usize) -> Bytes {
    let own = format!("{:016x}", random.u64(..)).repeat(len / 64);
    [&noise(&mut Rng::with_seed(0), len - own.len()), own.as_bytes()].concat().into()
}

fn key(number: usize) -> String {
    format!("k{number:05}")
}

fn set(fixture: &mut Fixture, key: &str, value: Bytes) -> i64 {
    fixture.ok(Op::Put(PutRequest { key: bytes(key), value, ..PutRequest::default() }))
}

/// Puts random values of 4 KiB.
fn fill(fixture: &mut Fixture, random: &mut Rng, numbers: impl IntoIterator<Item = usize>) {
    numbers.into_iter().for_each(|at| _ = set(fixture, &key(at), noise(random, 4096)));
}

fn compact(fixture: &mut Fixture) {
    fixture.ok(compact_op(fixture.reader.revision()));
    fixture.wait_for_compaction();
}

fn value_files(data_dir: &Path) -> Vec<PathBuf> {
    let current = fs::read_to_string(data_dir.join("member/state/CURRENT")).unwrap();
    let dir = data_dir.join("member/state").join(current.lines().nth(1).unwrap()).join("values");
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).collect();
    files.sort();
    files
}

/// Length of all value files after a checkpoint.
fn stored(fixture: &mut Fixture) -> u64 {
    fixture.reopen();
    value_files(fixture.data_dir()).iter().map(|path| fs::metadata(path).unwrap().len()).sum()
}

#[test]
fn values_of_all_sizes_come_back_whatever_happens_to_their_files() {
    for seed in 0..6 {
        let random = &mut Rng::with_seed(seed);
        let mut fixture = Fixture::with(|options| {
            small(options);
            (options.keys_bytes, options.recent_bytes) = (256 << 10, 64 << 10);
        });
        let mut model = BTreeMap::new();
        for step in 0..400 {
            // Some keys are too long for a pointer.
            let name = key(random.usize(..40)).repeat(*random.choice(&[1, 1, 1, 75, 300]).unwrap());
            let len = match random.usize(..100) {
                0 => 1 << 20,
                1..10 => 64 << 10,
                10..40 => random.usize(470..530),
                _ => *random.choice(&[0, 100, 4096, 7100]).unwrap(),
            };
            let value = if random.bool() { noise(random, len) } else { text(random, len) };
            set(&mut fixture, &name, value.clone());
            model.insert(bytes(&name), value);
            match random.usize(..40) {
                0..4 => _ = fixture.ok(compact_op(fixture.reader.revision())),
                4..8 => _ = (fixture.ok(delete_op(&name, "")), model.remove(name.as_bytes())),
                8 => fixture.reopen(),
                9 if step % 2 == 0 => _ = Upkeep::of(&fixture.reader).defragment().unwrap(),
                10..14 => {
                    let found = fixture.range(get("k", "l")).kvs.into_iter();
                    let found: BTreeMap<_, _> = found.map(|kv| (kv.key, kv.value)).collect();
                    assert!(found == model, "seed {seed}, step {step}");
                }
                _ => {}
            }
        }
        let hash = fixture.reader.hash_kv(0).unwrap();
        fixture.reopen();
        assert_eq!(fixture.reader.hash_kv(0).unwrap(), hash, "seed {seed}");
    }
}

#[test]
fn what_values_have_in_common_is_learned_and_random_ones_cost_their_length() {
    let (mut packed, mut plain) = (Fixture::new(), Fixture::new());
    let random = &mut Rng::with_seed(1);
    for number in 0..3000 {
        set(&mut packed, &key(number), text(random, 4096));
    }
    fill(&mut plain, random, 0..3000);
    let all = 3000 * 4096;
    let (packed, plain) = (stored(&mut packed), stored(&mut plain));
    assert!(packed < all / 2, "without a dictionary, three quarters stay: {packed}");
    assert!((all..all + all / 100).contains(&plain), "{plain}");
}

#[test]
fn compactions_free_files_without_a_defragmentation() {
    let (mut fixture, random) = (Fixture::with(stepwise), &mut Rng::with_seed(1));
    // Each file has values that stay among those that go.
    for round in 0..400 {
        fill(&mut fixture, random, [100 + round]);
        fill(&mut fixture, random, 0..7);
    }
    let (before, values) = (stored(&mut fixture), fixture.range(get("k", "l")).kvs);
    compact(&mut fixture);
    let after = stored(&mut fixture);
    assert!(after < before / 4, "{before} bytes before, {after} after");
    assert!(fixture.range(get("k", "l")).kvs == values);
}

#[test]
fn a_small_compaction_writes_no_values_and_a_defragmentation_frees_it() {
    let (mut fixture, random) = (Fixture::with(stepwise), &mut Rng::with_seed(1));
    fill(&mut fixture, random, (0..1000).chain((0..1000).step_by(10)));
    let before = (stored(&mut fixture), value_files(fixture.data_dir()));
    compact(&mut fixture);
    assert_eq!((stored(&mut fixture), value_files(fixture.data_dir())), before);
    assert!(Upkeep::of(&fixture.reader).defragment().unwrap());
    assert!(stored(&mut fixture) <= before.0 - 100 * 4096);
}

#[test]
fn a_transfer_keeps_its_own_rows_and_no_later_ones() {
    let (mut fixture, random) = (Fixture::with(stepwise), &mut Rng::with_seed(1));
    fill(&mut fixture, random, 0..50);
    let (hash, mut sender) =
        (fixture.reader.hash_kv(0).unwrap(), fixture.reader.transfer().unwrap());
    fixture.ok(delete_op(&key(49), ""));
    for _ in 0..30 {
        fill(&mut fixture, random, 0..49);
        fixture.ok(compact_op(fixture.reader.revision()));
    }
    let size = fixture.reader.sizes().total;
    assert!(size < 10 * 50 * 4096, "{size} bytes after 30 rounds");
    let mut other = Fixture::new();
    let mut receiver = Upkeep::of(&other.reader).receive().unwrap();
    while let Some(chunk) = sender.next_chunk().unwrap() {
        receiver.take(chunk).unwrap();
    }
    other.store.as_mut().unwrap().install(receiver.finish().unwrap()).unwrap();
    assert_eq!(other.reader.hash_kv(0).unwrap(), hash);
    // The member ends while the deleted key's row is held.
    fixture.reopen();
    assert_eq!(fixture.range(get("k", "l")).count, 49);
}

#[test]
fn values_that_a_start_has_skipped_come_into_memory_as_far_as_they_fit() {
    for (limit, fits) in [(i64::MAX, true), (1 << 20, false)] {
        let mut fixture = Fixture::with(|options| {
            small(options);
            options.keys_bytes = limit;
        });
        fill(&mut fixture, &mut Rng::with_seed(1), 0..600);
        let values = fixture.range(get("k", "l")).kvs;
        fixture.reopen();
        assert!(fixture.range(get("k", "l")).kvs == values);
        eventually("the newest value is in memory", || {
            fixture.reader.is_quick(&get(&key(599), ""))
        });
        assert_eq!(fixture.reader.has_all_values(), fits);
        assert_eq!(fixture.reader.is_quick(&get(&key(0), "")), fits);
        assert!(fixture.reader.keys_memory() <= limit);
        assert!(fixture.range(get("k", "l")).kvs == values);
    }
}

/// The member serves, meets the damage behind the start, and must not do both again and again.
#[test]
fn damage_that_a_start_has_skipped_ends_the_process_and_the_next_start_finds_it() {
    const DIR: &str = "KELSON_TEST_DIR";
    let open = |dir: &Path| {
        let mut options = Options { log_purged: LogId { term: 1, index: 1 }, ..Options::new(dir) };
        small(&mut options);
        kelson_storage::open(&options, DurableIndex::manual(u64::MAX).0)
    };
    if let Some(dir) = std::env::var_os(DIR) {
        let (_store, reader) = open(Path::new(&dir)).unwrap();
        println!("it serves");
        return eventually("all values are read", || reader.has_all_values());
    }
    let mut fixture = Fixture::with(small);
    fill(&mut fixture, &mut Rng::with_seed(1), 0..600);
    fixture.store.take().unwrap().shutdown();
    let path = value_files(fixture.data_dir()).pop().unwrap();
    let mut damaged = fs::read(&path).unwrap();
    *damaged.last_mut().unwrap() ^= 1;
    fs::write(&path, &damaged).unwrap();
    let name = std::thread::current().name().unwrap().to_owned();
    let mut member = Command::new(std::env::current_exe().unwrap());
    let ended = member.args(["--exact", &name, "--nocapture"]).env(DIR, fixture.data_dir());
    let ended = ended.output().unwrap();
    assert!(String::from_utf8_lossy(&ended.stdout).contains("it serves"), "{ended:?}");
    assert_eq!(ended.status.code(), None, "it aborts: {ended:?}");
    let refusal = open(fixture.data_dir()).err().unwrap().to_string();
    assert!(refusal.contains(path.to_str().unwrap()) && refusal.contains("checksum"), "{refusal}");
    assert_eq!(fs::read(&path).unwrap(), damaged);
}

#[test]
fn a_read_takes_only_the_values_that_it_returns() {
    let mut fixture = Fixture::with(|options| {
        stepwise(options);
        (options.keys_bytes, options.recent_bytes, options.checkpoint_bytes) = (1, 1, 1);
    });
    fill(&mut fixture, &mut Rng::with_seed(1), (0..100).chain(0..100));
    let before = fixture.disk_reads();
    let last = RangeRequest { limit: 1, sort_order: SortOrder::Descend.into(), ..get("k", "l") };
    let found = fixture.range(last).kvs;
    assert_eq!(fixture.disk_reads() - before, 1);
    assert_eq!(found, fixture.range(get(&key(99), "")).kvs);
    let before = fixture.disk_reads();
    let wanted = |other: &[u8]| other == key(7).as_bytes();
    let changes = fixture.reader.changes_of(2, usize::MAX, usize::MAX, &wanted).unwrap();
    let events: Vec<_> = changes.batches.iter().flat_map(|batch| &batch.events).collect();
    assert_eq!(events.iter().map(|it| it.kv.value.len()).collect::<Vec<_>>(), [4096; 2]);
    assert_eq!(fixture.disk_reads() - before, 3, "the rows without values, and two values");
}

#[test]
fn keys_that_outgrow_the_memory_are_reported_and_values_are_not() {
    let mut fixture = Fixture::with(|options| {
        stepwise(options);
        options.keys_bytes = 100 << 10;
    });
    fill(&mut fixture, &mut Rng::with_seed(1), 0..300);
    assert!(fixture.reader.keys_fill() < 80);
    for number in 0..200 {
        set(&mut fixture, &format!("long{}", key(number).repeat(100)), bytes("new"));
    }
    assert!(fixture.reader.keys_fill() >= 100);
    fixture.ok(delete_op("long", "lonh"));
    set(&mut fixture, "after", Bytes::new());
    compact(&mut fixture);
    assert!(fixture.reader.keys_fill() < 80);
}

/// tests/samples/README.md tells how the samples were made.
#[test]
fn states_of_each_layout_open_with_the_hash_that_their_writer_had() {
    for layout in [3, 4] {
        let dir = tempfile::tempdir().unwrap();
        let sample = format!(
            "{}/../../tests/samples/state-layout-{layout}.tar.gz",
            env!("CARGO_MANIFEST_DIR")
        );
        assert!(
            Command::new("tar")
                .arg("-xf")
                .arg(sample)
                .current_dir(&dir)
                .status()
                .unwrap()
                .success()
        );
        let applied = kelson_storage::offline::examine(dir.path()).unwrap().unwrap().applied;
        let mut fixture = Fixture::at(dir.path(), applied.index);
        for _ in 0..2 {
            assert_eq!(fixture.reader.hash_kv(14).unwrap().hash, 4_282_204_922, "layout {layout}");
            assert_eq!(value_files(dir.path()).len(), 1, "layout {layout}");
            fixture.reopen();
        }
    }
}
