//! Tests with values of realistic sizes. The values must be read back unchanged, and the disk space
//! and memory that the store uses must be proportional to their size.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod page_cache;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::Bytes;
use fastrand::Rng;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::range_request::SortOrder;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kelson_storage::log::DurableIndex;
use kelson_storage::{LogId, Options, StoreMaintenance};
use kelson_testkit::eventually;

use crate::support::{Fixture, bytes, compact_op, delete, delete_op, get, grant_op, revoke_op};

/// With this cache size, a new value file is started after 64 KiB, and opening the store skips the
/// values if they exceed 1 MiB in total.
const SMALL_CACHE: u64 = 256 << 10;

fn small(options: &mut Options) {
    options.sled_cache_bytes = SMALL_CACHE;
    options.checkpoint_bytes = 128 << 10;
}

/// Configures a small store that finishes all background work synchronously after each entry.
fn stepwise(options: &mut Options) {
    small(options);
    options.synchronous = true;
}

fn noise(random: &mut Rng, len: usize) -> Bytes {
    let mut value = vec![0; len];
    random.fill(&mut value);
    value.into()
}

/// Generates a compressible value. Three quarters of it are the same in all values of this length,
/// and the last quarter repeats a short random string.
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

pub(crate) fn value_files(data_dir: &Path) -> Vec<PathBuf> {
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
            options.keys_bytes = 256 << 10;
            options.recent_bytes = 64 << 10;
        });
        let mut model = BTreeMap::new();
        for step in 0..400 {
            // Some keys are too long to stay in a pointer, so their whole rows go to a value file.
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
                9 if step % 2 == 0 => {
                    _ = StoreMaintenance::of(&fixture.reader).defragment().unwrap()
                }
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
    let mut compressed = Fixture::new();
    let mut plain = Fixture::new();
    let random = &mut Rng::with_seed(1);
    for number in 0..3000 {
        set(&mut compressed, &key(number), text(random, 4096));
    }
    fill(&mut plain, random, 0..3000);
    let all = 3000 * 4096;
    let compressed = stored(&mut compressed);
    let plain = stored(&mut plain);
    assert!(compressed < all / 2, "without a dictionary, three quarters stay: {compressed}");
    assert!((all..all + all / 100).contains(&plain), "{plain}");
}

#[test]
fn updates_of_random_keys_do_not_double_the_files() {
    const KEYS: usize = 3000;
    let mut fixture = Fixture::with(|options| {
        options.sled_cache_bytes = 16 * SMALL_CACHE;
        options.synchronous = true;
    });
    let random = &mut Rng::with_seed(1);
    let chosen = &mut Rng::with_seed(2);
    fill(&mut fixture, random, 0..KEYS);
    for round in 0..8 {
        fill(&mut fixture, random, (0..KEYS / 10).map(|_| chosen.usize(..KEYS)));
        compact(&mut fixture);
        let stored = stored(&mut fixture) as usize;
        assert!(stored < KEYS * 4096 * 7 / 5, "round {round}: {stored}");
    }
}

#[test]
fn copies_of_a_value_that_does_not_compress_alone_are_learned() {
    let mut fixture = Fixture::with(|options| options.synchronous = true);
    let value = noise(&mut Rng::with_seed(1), 7000);
    for number in 0..2000 {
        set(&mut fixture, &key(number), value.clone());
    }
    let stored = stored(&mut fixture);
    assert!(stored < 2000 * 7000 / 4, "{stored}");
}

#[test]
fn compactions_free_files_without_a_defragmentation() {
    let mut fixture = Fixture::with(stepwise);
    let random = &mut Rng::with_seed(1);
    // Each value file gets a mix of values that survive the compaction and values that it removes.
    for round in 0..400 {
        fill(&mut fixture, random, [100 + round]);
        fill(&mut fixture, random, 0..7);
    }
    let before = stored(&mut fixture);
    let values = fixture.range(get("k", "l")).kvs;
    compact(&mut fixture);
    let after = stored(&mut fixture);
    assert!(after < before / 4, "{before} bytes before, {after} after");
    assert!(fixture.range(get("k", "l")).kvs == values);
}

/// The quota counts the size of the files, so a temporary peak during a compaction could raise the
/// NOSPACE alarm.
#[test]
fn files_hardly_grow_while_a_compaction_frees_them() {
    let mut fixture = Fixture::with(|options| options.sled_cache_bytes = 4 * SMALL_CACHE);
    let random = &mut Rng::with_seed(1);
    // Two of every five values in each file survive the compaction.
    for round in 0..1000 {
        fill(&mut fixture, random, [10 + 2 * round, 11 + 2 * round, 0, 1, 2]);
    }
    fixture.reopen();
    let reader = fixture.reader.clone();
    let before = reader.sizes().total;
    fixture.ok(compact_op(reader.revision()));
    let mut peak = before;
    eventually("the files shrink", || {
        let size = reader.sizes().total;
        peak = peak.max(size);
        size < before / 5 * 3
    });
    assert!(peak < before + before / 10, "{before} bytes before, {peak} at the peak");
}

#[test]
fn a_small_compaction_writes_no_values_and_a_defragmentation_frees_it() {
    let mut fixture = Fixture::with(stepwise);
    let random = &mut Rng::with_seed(1);
    fill(&mut fixture, random, (0..1000).chain((0..1000).step_by(10)));
    let before = (stored(&mut fixture), value_files(fixture.data_dir()));
    compact(&mut fixture);
    assert_eq!((stored(&mut fixture), value_files(fixture.data_dir())), before);
    assert!(StoreMaintenance::of(&fixture.reader).defragment().unwrap());
    assert!(stored(&mut fixture) <= before.0 - 100 * 4096);
}

#[test]
fn writes_become_durable_during_a_defragmentation_and_reach_the_copy() {
    let mut fixture = Fixture::with(small);
    let random = &mut Rng::with_seed(1);
    (0..700).for_each(|at| _ = set(&mut fixture, &key(at % 699), noise(random, 100 << 10)));
    (0..20_000).for_each(|_| _ = set(&mut fixture, "short", noise(random, 400)));
    fixture.ok(grant_op(1));
    compact(&mut fixture);
    let maintenance = StoreMaintenance::of(&fixture.reader);
    let durable = fixture.reader.durable_applied();
    let defragmentation = std::thread::spawn(move || maintenance.defragment());
    let mut checkpoints = BTreeSet::new();
    let mut lease = 1;
    while !defragmentation.is_finished() {
        set(&mut fixture, &key(lease as usize), noise(random, 30_000));
        fixture.entry(vec![revoke_op(lease), grant_op(lease + 1)]);
        lease += 1;
        checkpoints.insert(*durable.borrow());
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    assert!(defragmentation.join().unwrap().unwrap());
    assert!(checkpoints.len() > 3, "{checkpoints:?}");
    let values = fixture.range(get("k", "l")).kvs;
    fixture.reopen();
    assert!(fixture.range(get("k", "l")).kvs == values);
    (1..lease).for_each(|id| _ = fixture.refused(revoke_op(id)));
    fixture.ok(revoke_op(lease));
}

/// A member that was removed from its cluster must stop without waiting for its defragmentation to
/// finish.
#[test]
fn a_stop_gives_up_a_defragmentation_and_leaves_no_copy() {
    let mut fixture = Fixture::with(small);
    let random = &mut Rng::with_seed(1);
    (0..100).for_each(|at| _ = set(&mut fixture, &key(at % 99), noise(random, 1 << 20)));
    compact(&mut fixture);
    let values = fixture.range(get("k", "l")).kvs;
    let state = fixture.data_dir().join("member/state");
    let generations = || -> BTreeSet<PathBuf> {
        let paths = fs::read_dir(&state).unwrap().map(|it| it.unwrap().path());
        paths.filter(|path| path.is_dir()).collect()
    };
    let before = generations();
    let maintenance = StoreMaintenance::of(&fixture.reader);
    let defragmentation = std::thread::spawn(move || maintenance.defragment());
    while generations() == before && !defragmentation.is_finished() {
        std::thread::yield_now();
    }
    fixture.stop();
    assert!(defragmentation.join().unwrap().is_err(), "the stop has waited for it");
    assert_eq!(generations(), before);
    fixture.reopen();
    assert!(fixture.range(get("k", "l")).kvs == values);
}

#[test]
fn a_transfer_keeps_its_own_rows_and_no_later_ones() {
    let mut fixture = Fixture::with(stepwise);
    let random = &mut Rng::with_seed(1);
    fill(&mut fixture, random, 0..50);
    let hash = fixture.reader.hash_kv(0).unwrap();
    let mut sender = fixture.reader.transfer().unwrap();
    fixture.ok(delete_op(&key(49), ""));
    for _ in 0..30 {
        fill(&mut fixture, random, 0..49);
        fixture.ok(compact_op(fixture.reader.revision()));
    }
    let size = fixture.reader.sizes().total;
    assert!(size < 10 * 50 * 4096, "{size} bytes after 30 rounds");
    let mut other = Fixture::new();
    let mut receiver = StoreMaintenance::of(&other.reader).receive().unwrap();
    while let Some(chunk) = sender.next_chunk().unwrap() {
        receiver.take(chunk).unwrap();
    }
    other.store.as_mut().unwrap().install(receiver.finish().unwrap()).unwrap();
    assert_eq!(other.reader.hash_kv(0).unwrap(), hash);
    // The store is closed while the transfer still keeps the row of the deleted key on disk.
    fixture.reopen();
    assert_eq!(fixture.range(get("k", "l")).count, 49);
}

/// A store that keeps few recent revisions in memory for watchers, so that their values are soon
/// freed.
fn forgetful() -> Fixture {
    Fixture::with(|options| {
        stepwise(options);
        options.recent_bytes = 64 << 10;
    })
}

/// Generates about 4 MiB of compressible values, mixed with a tenth as many random values and a
/// tenth as many short values.
fn mixed_values() -> impl Iterator<Item = Bytes> {
    let mut random = Rng::with_seed(1);
    (0..1200).map(move |number| match number % 12 {
        0 => noise(&mut random, 4096),
        1 => text(&mut random, 100),
        _ => text(&mut random, 4096),
    })
}

fn mixed() -> Fixture {
    let mut fixture = forgetful();
    mixed_values().enumerate().for_each(|(at, value)| _ = set(&mut fixture, &key(at), value));
    fixture
}

fn chunks(fixture: &Fixture, version: u32) -> Vec<Bytes> {
    let mut sender = fixture.reader.transfer_to(version).unwrap();
    std::iter::from_fn(|| sender.next_chunk().unwrap()).collect()
}

#[test]
fn a_command_decompresses_few_of_the_values_that_it_replaces_and_watchers_get_all() {
    let mut fixture = mixed();
    let all = fixture.range(get("k", "l")).kvs;
    let revision =
        fixture.ok(Op::DeleteRange(DeleteRangeRequest { prev_kv: false, ..delete("k", "l") }));
    let before = RangeRequest { revision: revision - 1, ..get(&key(500), "") };
    assert!(!fixture.reader.is_quick(&before), "the feed lacks that value");
    let changes = fixture.reader.changes(revision, usize::MAX, usize::MAX).unwrap();
    let before = changes.batches[0].events.iter().map(|event| match &event.prev_kv {
        Some(kv) => kv.clone(),
        None => fixture.reader.kv_before(&event.kv.key, revision).unwrap(),
    });
    assert!(before.eq(all));
    assert!((400..1000).contains(&fixture.disk_reads()), "{}", fixture.disk_reads());
}

/// If every member read the values for the reply, one transaction with a large result would take
/// that memory on all members at once.
#[test]
fn a_command_that_nobody_waits_for_reads_no_values() {
    let only_keys = |options: &mut Options| {
        stepwise(options);
        options.keys_bytes = 1;
        options.recent_bytes = 1;
        options.checkpoint_bytes = 1;
    };
    let put = PutRequest { key: bytes(key(0)), prev_kv: true, ..PutRequest::default() };
    let success = [
        Request::RequestRange(get("k", "l")),
        Request::RequestPut(put),
        Request::RequestDeleteRange(delete(&key(1), "l")),
    ];
    let success = success.map(|request| RequestOp { request: Some(request) }).into();
    let op = Some(Op::Txn(TxnRequest { success, ..TxnRequest::default() }));
    let commands = [kelson_api::command::Command { op, ..Default::default() }];
    let [(reads, hash), (no_reads, same_hash)] = [true, false].map(|is_awaited| {
        let mut fixture = Fixture::with(only_keys);
        fill(&mut fixture, &mut Rng::with_seed(1), 0..20);
        let id = LogId { term: 1, index: fixture.index + 1 };
        fixture
            .store
            .as_mut()
            .unwrap()
            .apply_for(id, &commands, kelson_storage::Rules::Kelson, |_| is_awaited)
            .unwrap();
        (fixture.disk_reads(), fixture.reader.hash_kv(0).unwrap())
    });
    assert_eq!((reads, no_reads, hash), (40, 0, same_hash));
}

#[test]
fn a_member_gets_values_compressed_unless_it_is_too_old_for_that() {
    let fixture = mixed();
    let hash = fixture.reader.hash_kv(0).unwrap();
    let uncompressed = fixture.reader.sizes().in_use;
    for (version, is_compressed) in [(0, false), (3, false), (4, true), (5, true)] {
        let chunks = chunks(&fixture, version);
        let mut other = forgetful();
        let sent = chunks.iter().map(Bytes::len).sum::<usize>() as i64;
        assert_eq!(
            sent < uncompressed / 2,
            is_compressed,
            "version {version}: {sent} of {uncompressed}"
        );
        assert_eq!(chunks[0][24..28], [0, 0, 0, if is_compressed { 4 } else { 3 }]);
        let mut receiver = StoreMaintenance::of(&other.reader).receive().unwrap();
        chunks.into_iter().for_each(|chunk| receiver.take(chunk).unwrap());
        other.store.as_mut().unwrap().install(receiver.finish().unwrap()).unwrap();
        other.index = fixture.index;
        assert_eq!(other.reader.hash_kv(0).unwrap(), hash, "version {version}");
        assert!(other.reader.keys_memory() < uncompressed / 2, "version {version}");
        // The received value files must work like any others: new values are added, and a
        // compaction removes received values.
        fill(&mut other, &mut Rng::with_seed(2), (0..1200).filter(|number| number % 5 > 0));
        compact(&mut other);
        other.reopen();
        let kept = |fixture: &Fixture| fixture.range(get("k", "l")).kvs.into_iter().step_by(5);
        assert!(kept(&other).eq(kept(&fixture)), "version {version}");
    }
}

#[test]
fn files_share_a_dictionary_until_the_values_change() {
    let mut fixture =
        Fixture::with(|options| (options.sled_cache_bytes, options.synchronous) = (1 << 20, true));
    let random = &mut Rng::with_seed(1);
    let mut dictionaries = |common: u64| {
        let common = noise(&mut Rng::with_seed(common), 3072);
        for number in 0..4000 {
            set(
                &mut fixture,
                &key(number),
                [&common[..], &common[..512], &noise(random, 512)].concat().into(),
            );
        }
        fixture.reopen();
        let files = value_files(fixture.data_dir());
        let sums = files.iter().map(|path| fs::read(path).unwrap()[8..16].to_vec());
        (sums.collect::<BTreeSet<_>>().len(), files.len())
    };
    let first = dictionaries(1);
    let second = dictionaries(2);
    assert!(first.0 <= 3 && first.1 >= 6, "{first:?}");
    assert!((first.0 + 1..=first.0 + 2).contains(&second.0), "{first:?}, then {second:?}");
}

#[test]
fn values_that_a_start_has_skipped_get_addresses_as_far_as_these_fit() {
    for (limit, fits) in [(i64::MAX, true), (64 << 10, false)] {
        let mut fixture = Fixture::with(|options| {
            stepwise(options);
            options.keys_bytes = limit;
        });
        fill(&mut fixture, &mut Rng::with_seed(1), 0..600);
        let values = fixture.range(get("k", "l")).kvs;
        fixture.reopen();
        assert!(fixture.range(get("k", "l")).kvs == values);
        set(&mut fixture, "other", Bytes::new());
        assert_eq!((0..600).all(|at| fixture.reader.is_quick(&get(&key(at), ""))), fits);
        assert!(fixture.reader.keys_memory() <= limit);
        assert!(fixture.range(get("k", "l")).kvs == values);
    }
}

/// The member starts serving, and the scrubber then finds the damage and aborts the process. The
/// next start must report the damage, or the member would repeat this cycle forever.
#[test]
fn damage_that_a_start_has_skipped_ends_the_process_and_the_next_start_finds_it() {
    const DIR: &str = "KELSON_TEST_DIR";
    let open = |dir: &Path| {
        let mut options = Options::new(dir);
        small(&mut options);
        kelson_storage::open(&options, DurableIndex::manual(u64::MAX).0)
    };
    if let Some(dir) = std::env::var_os(DIR) {
        let _store = open(Path::new(&dir)).unwrap();
        println!("it serves");
        return std::thread::sleep(kelson_testkit::TIMEOUT);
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
        options.keys_bytes = 1;
        options.recent_bytes = 1;
        options.checkpoint_bytes = 1;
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
        options.keys_bytes = 200 << 10;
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
