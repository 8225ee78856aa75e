//! Damages every file of the state in several ways. The store must then give correct answers or
//! report the damage, but never give wrong answers or hang.

#![allow(clippy::unwrap_used, reason = "a test may fail loudly")]

use std::fs;
use std::path::{Path, PathBuf};

use kelson_api::command::Command;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{CompactionRequest, LeaseGrantRequest};
use kelson_storage::log::DurableIndex;
use kelson_storage::{
    DataDir, HashKv, LogId, OpenError, Options, Reader, Store, StoreMaintenance, repair,
};

use crate::support::{delete_op, put_op};

/// The operation in entry `index` of the log.
fn entry(index: u64) -> Op {
    match index % 10 {
        3 => delete_op(&format!("key{}", index % 7), ""),
        5 => Op::LeaseGrant(LeaseGrantRequest { ttl: 60, id: index.cast_signed() }),
        7 => put_op(&format!("key{}", index % 50), &format!("{index} is long ").repeat(500)),
        _ => put_op(&format!("key{}", index % 50), &"value ".repeat((index % 40) as usize)),
    }
}

fn replay(store: &mut Store, last: u64) {
    for index in store.applied().index + 1..=last {
        let command = Command { op: Some(entry(index)), ..Command::default() };
        store.apply(LogId { term: 1, index }, &[command]).unwrap();
    }
}

/// A summary of the whole state.
fn answers(reader: &Reader) -> (HashKv, i64, usize, u64) {
    (reader.hash_kv(0).unwrap(), reader.revision(), reader.leases().len(), reader.key_count())
}

const ENTRIES: u64 = 600;

fn options(dir: &Path) -> Options {
    Options { checkpoint_bytes: 16 << 10, ..Options::new(dir) }
}

fn open(options: &Options) -> Result<(Store, Reader), OpenError> {
    let (durable, publisher) = DurableIndex::manual(u64::MAX);
    // Dropping the publisher would close the log before the last checkpoint.
    std::mem::forget(publisher);
    kelson_storage::open(options, durable)
}

/// Creates a state with several checkpoints, closes it, and returns its summary.
fn make(dir: &Path) -> (HashKv, i64, usize, u64) {
    drop(DataDir::open(dir).unwrap());
    let (mut store, reader) = open(&options(dir)).unwrap();
    replay(&mut store, ENTRIES);
    let right = answers(&reader);
    store.shutdown();
    right
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}

/// Description of a kind of damage, and a function that applies it to a file.
type Damage = (String, Box<dyn Fn(&Path)>);

/// All kinds of damage for a file of this length.
fn damages(length: usize) -> Vec<Damage> {
    let mut kinds: Vec<Damage> = Vec::new();
    kinds.push(("missing".into(), Box::new(|path| fs::remove_file(path).unwrap())));
    if length == 0 {
        return kinds;
    }
    for at in [0, length / 3, length / 2, length - 1] {
        let flip = move |path: &Path| {
            let mut bytes = fs::read(path).unwrap();
            bytes[at] ^= 0x10;
            fs::write(path, bytes).unwrap();
        };
        kinds.push((format!("byte {at} flipped"), Box::new(flip)));
    }
    for left in [0, length / 2, length - 1] {
        let cut = move |path: &Path| {
            fs::File::options().write(true).open(path).unwrap().set_len(left as u64).unwrap();
        };
        kinds.push((format!("cut to {left}"), Box::new(cut)));
    }
    for at in [0, length / 2 / 4096 * 4096] {
        let zero = move |path: &Path| {
            let mut bytes = fs::read(path).unwrap();
            let end = bytes.len().min(at + 4096);
            bytes[at..end].fill(0);
            fs::write(path, bytes).unwrap();
        };
        kinds.push((format!("page at {at} zeroed"), Box::new(zero)));
    }
    kinds
}

/// A missing file that held rows must be noticed, although sled silently creates it again.
#[test]
fn every_damage_to_every_file_is_survived_or_refused() {
    let temp = tempfile::tempdir().unwrap();
    let whole = temp.path().join("whole");
    let right = make(&whole);
    let state = whole.join("member/state");
    let mut intact = 0;
    let mut rebuilt = 0;
    for file in files(&state) {
        let length = usize::try_from(fs::metadata(&file).unwrap().len()).unwrap();
        let name = file.strip_prefix(&whole).unwrap().to_owned();
        // Dozens of slab files are empty, and testing a few of them is enough.
        let is_slab = name.components().any(|part| part.as_os_str() == "slabs");
        if length == 0 && is_slab && !name.to_string_lossy().ends_with('0') {
            continue;
        }
        for (kind, damage) in damages(length) {
            let dir = temp.path().join("damaged");
            copy(&whole, &dir);
            damage(&dir.join(&name));
            let what = format!("{}: {kind}", name.display());
            let (mut store, reader, is_set_aside) = open_or_set_aside(&dir);
            // Without its newest metadata log, the database is at an earlier checkpoint.
            let is_earlier = name.to_string_lossy().contains("metadata/log_");
            // A missing slab is harmless if it held only replaced pages. The comparison of the
            // contents below verifies that.
            let may_miss = is_earlier || length == 0 || is_slab;
            assert!(is_set_aside || kind != "missing" || may_miss, "{what}");
            *(if is_set_aside { &mut rebuilt } else { &mut intact }) += 1;
            replay(&mut store, ENTRIES);
            assert_eq!(answers(&reader), right, "{what}");
            store.shutdown();
            fs::remove_dir_all(&dir).unwrap();
        }
    }
    assert!(rebuilt > 5, "{intact} intact, {rebuilt} rebuilt");
}

/// Opens the state as a member with a complete log does: a damaged state is set aside and replaced
/// by an empty one. Also returns whether the state was damaged.
fn open_or_set_aside(dir: &Path) -> (Store, Reader, bool) {
    match open(&options(dir)) {
        Ok((store, reader)) => (store, reader, false),
        Err(error) => {
            assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
            assert!(error.to_string().contains("state"), "names the place: {error}");
            let aside = repair::set_aside(&DataDir::open(dir).unwrap()).unwrap();
            assert_eq!(aside, Some(dir.join("member/state.bad-1")));
            let (store, reader) = open(&options(dir)).unwrap();
            (store, reader, true)
        }
    }
}

#[test]
fn a_state_that_lost_its_name_is_kept_and_rebuilt() {
    let temp = tempfile::tempdir().unwrap();
    let right = make(temp.path());
    // A generation has no effect if CURRENT does not name it.
    fs::remove_file(temp.path().join("member/state/CURRENT")).unwrap();
    let (mut store, reader, is_set_aside) = open_or_set_aside(temp.path());
    assert_eq!(store.applied(), LogId::default());
    assert!(is_set_aside, "it held entries");
    replay(&mut store, ENTRIES);
    assert_eq!(answers(&reader), right);
    store.shutdown();
}

#[test]
fn an_unfinished_rewrite_is_removed() {
    let temp = tempfile::tempdir().unwrap();
    let right = make(temp.path());
    let state = temp.path().join("member/state");
    // An interrupted rewrite leaves a second generation, complete or not, that CURRENT does not
    // name.
    copy(&state.join("0000000000000001"), &state.join("0000000000000002"));
    fs::create_dir(state.join("00000000000000ff")).unwrap();
    let (store, reader) = open(&options(temp.path())).unwrap();
    assert_eq!(answers(&reader), right);
    store.shutdown();
    let mut left: Vec<_> = fs::read_dir(&state).unwrap().map(|e| e.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["0000000000000001", "CURRENT"]);
}

/// Someone replaced the state of a running member, for example by a restore without stopping the
/// member.
#[test]
fn a_state_that_somebody_else_put_there_is_not_removed() {
    let temp = tempfile::tempdir().unwrap();
    make(temp.path());
    let (store, reader) = open(&options(temp.path())).unwrap();
    let state = temp.path().join("member/state");
    let theirs = state.join("0000000000000002");
    fs::create_dir(&theirs).unwrap();
    fs::write(theirs.join("theirs"), "all they have").unwrap();
    let text = fs::read_to_string(state.join("CURRENT")).unwrap();
    let body = text[..text.len() - 9].replace("0000000000000001", "0000000000000002");
    fs::write(state.join("CURRENT"), format!("{body}{:08x}\n", crc32c::crc32c(body.as_bytes())))
        .unwrap();
    let refusal = StoreMaintenance::of(&reader).defragment().unwrap_err().to_string();
    assert!(refusal.contains("has replaced the state"), "{refusal}");
    assert_eq!(fs::read_to_string(theirs.join("theirs")).unwrap(), "all they have");
    store.shutdown();
}

#[test]
fn a_newer_state_is_refused_and_left_alone() {
    let temp = tempfile::tempdir().unwrap();
    make(temp.path());
    let path = temp.path().join("member/state/CURRENT");
    let text = fs::read_to_string(&path).unwrap().replace("kelson state 1", "kelson state 2");
    let body = &text[..text.len() - 9];
    let text = format!("{body}{:08x}\n", crc32c::crc32c(body.as_bytes()));
    fs::write(&path, &text).unwrap();
    let refusal = open(&options(temp.path())).err().unwrap().to_string();
    assert!(refusal.contains("newer"), "{refusal}");
    assert_eq!(fs::read_to_string(&path).unwrap(), text);
}

#[test]
fn defragmentation_keeps_everything_and_gives_space_back() {
    let temp = tempfile::tempdir().unwrap();
    drop(DataDir::open(temp.path()).unwrap());
    let mut options = options(temp.path());
    // Reopening the database frees space too, and would leave nothing for a rewrite to free.
    options.sled_cache_bytes = 1 << 30;
    let (mut store, reader) = open(&options).unwrap();
    let current = || fs::read_to_string(temp.path().join("member/state/CURRENT")).unwrap();
    let first = current();
    let mut index = 0;
    let mut apply = |store: &mut Store, op: Op| {
        index += 1;
        let command = Command { op: Some(op), ..Command::default() };
        store.apply(LogId { term: 1, index }, &[command]).unwrap();
    };
    // The values are random, so that zstd cannot compress them.
    let mut random = fastrand::Rng::with_seed(1);
    let mut noise = || (0..8000).map(|_| char::from(random.u8(33..123))).collect::<String>();
    // sled frees space by itself at the checkpoints after a compaction. On a slow machine, such a
    // checkpoint may come first and leave nothing for the rewrite to free. Then the test tries
    // again.
    let mut rounds = 0;
    while current() == first {
        rounds += 1;
        assert!(rounds <= 20, "there was never a rewrite");
        for i in 0..3000 {
            apply(&mut store, put_op(&format!("key{}", i % 300), &noise()));
        }
        StoreMaintenance::of(&reader).defragment().unwrap();
        let full = reader.sizes().total;
        let revision = reader.revision();
        apply(&mut store, Op::Compaction(CompactionRequest { revision, physical: true }));
        let ticket = reader.compaction_ticket();
        while !ticket.is_finished() {
            std::thread::sleep(std::time::Duration::from_millis(5));
        }
        let before = answers(&reader);
        StoreMaintenance::of(&reader).defragment().unwrap();
        let after = reader.sizes().total;
        assert!(after * 2 < full, "{full} bytes before, {after} after");
        assert_eq!(answers(&reader), before);
    }
    apply(&mut store, put_op("after", "it"));
    let last = answers(&reader);
    store.shutdown();
    let (store, reader) = open(&options).unwrap();
    assert_eq!(answers(&reader), last);
    store.shutdown();
}
