//! Runs the bodies of the fuzz targets in tests/fuzz for a short time with fixed seeds, so that CI
//! can afford them.
//!
//! `KELSON_FUZZ_SECONDS` sets the time for each body, and `KELSON_FUZZ_SEED` runs a single seed.

use std::time::{Duration, Instant};

use bytes::Bytes;
use fastrand::Rng;
use kelson_api::Message;
use kelson_api::authpb::{Permission, UserAddOptions};
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserDeleteRequest, AuthUserGrantRoleRequest,
    LeaseRevokeRequest, PutRequest,
};
use kelson_etcd_files::{RaftSnapshot, SnapshotFile};
use kelson_storage::StoreMaintenance;
use kelson_storage::log::{SimDisk, fuzz_segment};

use crate::log_support::*;
use crate::support;

fn noise(random: &mut Rng, count: usize) -> Vec<u8> {
    (0..count).map(|_| random.u8(..)).collect()
}

/// Prints the seed if the body panics.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed; repeat with KELSON_FUZZ_SEED={}", self.0);
        }
    }
}

fn run(mut body: impl FnMut(&mut Rng)) {
    if let Ok(seed) = std::env::var("KELSON_FUZZ_SEED") {
        let seed = seed.parse().expect("KELSON_FUZZ_SEED is a number");
        return body(&mut Rng::with_seed(seed));
    }
    let seconds = std::env::var("KELSON_FUZZ_SECONDS").ok().and_then(|it| it.parse().ok());
    let deadline = Instant::now() + Duration::from_secs(seconds.unwrap_or(8));
    let mut seeds = 0;
    while seeds == 0 || Instant::now() < deadline {
        let seed = Seed(seeds);
        body(&mut Rng::with_seed(seed.0));
        seeds += 1;
    }
    println!("seeds 0 to {}", seeds - 1);
}

#[test]
fn arbitrary_bytes_never_make_the_log_panic() {
    run(|random| {
        let count = random.usize(..600);
        fuzz_segment(&noise(random, count));
    });
}

#[test]
fn a_mutated_log_opens_with_a_prefix_or_is_refused() {
    let disk = SimDisk::new();
    let log = new_log(&disk);
    for first in (1..=120).step_by(4) {
        append(&log, entries(1, first..=first + 3, 150));
    }
    let good = entries(1, 1..=120, 150);
    // The log is not shut down, so it has no close record. This case is harder to recover.
    let disk = copy(&disk);
    let paths = segments(&disk);
    run(|random| {
        let path = &paths[random.usize(..paths.len())];
        let mut bytes = disk.bytes(path).expect("it exists");
        for _ in 0..=random.usize(..3) {
            mutate(&mut bytes, random);
        }
        let mutated = with(&disk, path, bytes);
        if let Ok(opened) = open(&mutated) {
            let found = all(&opened.log);
            assert_eq!(found, good[..found.len()], "what opens is a prefix");
            // Only the last write, which has four entries, may be lost.
            assert!(found.len() >= 116 || path == paths.last().expect("there are segments"));
        }
    });
}

fn mutate(bytes: &mut Vec<u8>, random: &mut Rng) {
    if bytes.is_empty() {
        return;
    }
    let at = random.usize(..bytes.len());
    let end = (at + 1 + random.usize(..600)).min(bytes.len());
    match random.usize(..7) {
        0 | 1 => bytes[at] ^= 1 << random.usize(..8),
        2 => bytes[at..end].fill(0),
        3 => {
            let noise = noise(random, end - at);
            bytes[at..end].copy_from_slice(&noise);
        }
        4 => bytes.truncate(at),
        5 => {
            let to = random.usize(..bytes.len() - (end - at) + 1);
            bytes.copy_within(at..end, to);
        }
        _ => {
            let removed = end - at;
            bytes.drain(at..end);
            bytes.extend(vec![0; removed]);
        }
    }
}

#[test]
fn arbitrary_bytes_never_make_the_state_panic() {
    run(|random| {
        let count = random.usize(..200);
        let mut data = noise(random, count);
        // Most inputs get a key in an existing table. Otherwise few would reach the decoders.
        if data.len() > 1 && random.usize(..8) > 0 {
            data[0] = (random.usize(..20) + 1) as u8;
            data[1] = b"klmpruxz"[random.usize(..8)];
        }
        kelson_storage::fuzz_row(&data);
    });
}

#[test]
fn rows_come_back_from_pointers_and_no_value_file_causes_a_panic() {
    run(|random| {
        let mut part = |most| {
            let count = random.usize(..most);
            Bytes::from(noise(random, count))
        };
        let key = part(600);
        let value = part(900);
        let stored = part(60);
        let row = kelson_api::mvccpb::KeyValue { key, value, lease: 7, ..Default::default() };
        let lengths = [stored.len() as u32, random.u32(..90)].map(u32::to_le_bytes).concat();
        let file = [[0; 16].as_slice(), &[1], &lengths, b"k", &stored].concat();
        for mut data in [[row.encode_to_vec(), vec![0; 4]].concat(), file] {
            (0..random.usize(..3)).for_each(|_| mutate(&mut data, random));
            kelson_storage::fuzz_values(&data);
        }
    });
}

#[test]
fn no_damage_to_a_value_file_with_a_dictionary_causes_a_panic() {
    let dir = crate::state_samples::extract("dictionary");
    let files = crate::nightly::state_values::value_files(dir.path());
    let good = std::fs::read(files.last().expect("the sample has one")).expect("readable");
    run(|random| {
        let mut bytes = good.clone();
        (0..=random.usize(..3)).for_each(|_| mutate(&mut bytes, random));
        kelson_storage::fuzz_values(&bytes);
    });
}

#[test]
fn no_compressed_row_makes_the_receiver_panic() {
    run(|random| {
        // An unmodified row is accepted, because the pointer and the header of the zstd frame state
        // the same length.
        let len = random.u8(16..128);
        let count = random.usize(..6);
        let mut stored =
            [b"\x28\xb5\x2f\xfd\x20".as_slice(), &[len], &noise(random, count)].concat();
        let mut pointer = vec![1, 16, stored.len() as u8, len, 1, 0, 0, 0, 0];
        for part in [&mut pointer, &mut stored] {
            (0..random.usize(..3)).for_each(|_| mutate(part, random));
        }
        let lengths = [&pointer, &stored].map(|part| (part.len() as u32).to_be_bytes()).concat();
        let head = [b"KLST\x01\x02".as_slice(), &[0; 18]].concat();
        kelson_storage::fuzz_chunk(&[head, lengths, pointer, stored].concat());
    });
}

#[test]
fn no_old_store_makes_the_reader_of_etcds_members_panic() {
    let good = br#"{"Root":{"Children":{"0":{"Children":{"version":{"Value":"3.5.0"},
        "removed_members":{"Children":{"2b":{}}},"members":{"Children":{"1a":{"Children":{
        "raftAttributes":{"Value":"{\"peerURLs\":[\"http://a:2380\"]}"},
        "attributes":{"Value":"{\"name\":\"a\"}"}}}}}}}}}}"#;
    let snapshot = RaftSnapshot { data: good.to_vec(), ..RaftSnapshot::default() };
    assert_eq!(snapshot.cluster().expect("it is whole").members[0].name, "a");
    run(|random| {
        let mut bytes = if random.bool() { good.to_vec() } else { snapshot.encode_to_vec() };
        mutate(&mut bytes, random);
        kelson_etcd_files::fuzz_snap(&bytes);
    });
}

#[test]
fn arbitrary_chunks_never_make_the_receiver_panic() {
    run(|random| {
        let count = random.usize(..200);
        let mut data = noise(random, count);
        // Most inputs get a valid header. Otherwise few would reach the decoders.
        if data.len() > 8 && random.usize(..8) > 0 {
            data[..8].copy_from_slice(b"KLST\x01\0\0\0");
            data[5] = random.usize(..5) as u8;
        }
        kelson_storage::fuzz_chunk(&data);
    });
}

#[test]
fn no_bytes_make_the_reader_of_etcds_database_panic() {
    let mut state = support::Fixture::new();
    for number in 0..300 {
        state.ok(support::put_op(&format!("key{}", number % 40), &"v".repeat(number * 3)));
    }
    for number in 0..20 {
        let name = format!("user{number}");
        let role = format!("role{number}");
        let add = AuthUserAddRequest { name: name.clone(), ..Default::default() };
        state.ok(Op::UserAdd(add));
        state.ok(Op::RoleAdd(AuthRoleAddRequest { name: role.clone() }));
        let perm = Permission { key: role.clone().into(), ..Default::default() };
        let perm = Some(perm);
        let grant = AuthRoleGrantPermissionRequest { name: role.clone(), perm };
        state.ok(Op::RoleGrantPermission(grant));
        state.ok(Op::UserGrantRole(AuthUserGrantRoleRequest { user: name, role }));
    }
    let file = SnapshotFile::of(&state.reader).expect("a snapshot");
    let chunks: Vec<_> = file.chunks.map(|chunk| chunk.expect("a chunk")).collect();
    let good = chunks.concat();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("db");
    run(|random| {
        if random.usize(..3) == 0 {
            let count = random.usize(..6000);
            return kelson_etcd_files::fuzz_bolt(&noise(random, count), &path);
        }
        let mut bytes = good.clone();
        for _ in 0..1 + random.usize(..4) {
            mutate(&mut bytes, random);
        }
        kelson_etcd_files::fuzz_bolt(&bytes, &path);
    });
}

#[test]
fn no_bytes_make_the_reader_of_etcds_log_panic() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    run(|random| {
        let count = random.usize(..400);
        let mut bytes = noise(random, count);
        // Small numbers give existing types and short records, so that the input reaches the
        // decoders.
        for position in (0..bytes.len()).step_by(2 + random.usize(..9)) {
            bytes[position] = random.usize(..32) as u8;
        }
        kelson_etcd_files::fuzz_wal(&bytes, dir.path());
    });
}

/// Encodes a field of etcd's `InternalRaftRequest`.
fn request(tag: u32, message: &impl Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    prost::encoding::bytes::encode(tag, &message.encode_to_vec(), &mut bytes);
    bytes
}

#[test]
fn no_request_makes_the_reader_of_etcds_log_panic() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = || "ann".to_owned();
    let options = Some(UserAddOptions { no_password: false });
    let perm = Some(Permission { perm_type: 2, key: "k".into(), range_end: "l".into() });
    let good = [
        request(4, &PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }),
        request(9, &LeaseRevokeRequest { id: 7 }),
        request(100, &AuthUserGrantRoleRequest { user: String::new(), role: name() }),
        request(1000, &AuthEnableRequest {}),
        request(1012, &AuthUserAddRequest { name: name(), ..Default::default() }),
        request(1100, &AuthUserAddRequest { name: name(), options, ..Default::default() }),
        request(1101, &AuthUserDeleteRequest { name: name() }),
        request(1103, &AuthUserChangePasswordRequest { name: name(), ..Default::default() }),
        request(1104, &AuthUserGrantRoleRequest { user: name(), role: name() }),
        request(1200, &AuthRoleAddRequest { name: name() }),
        request(1203, &AuthRoleGrantPermissionRequest { name: name(), perm }),
        request(1300, &AuthRoleAddRequest { name: "3.7.0".to_owned() }),
        request(2, &AuthUserGrantRoleRequest { user: "?".to_owned(), role: "PUT".to_owned() }),
    ];
    run(|random| {
        let mut log = Vec::new();
        for _ in 0..random.usize(..12) {
            let mut entry = good[random.usize(..good.len())].clone();
            entry.extend_from_slice(&good[random.usize(..good.len())]);
            if random.usize(..3) > 0 {
                mutate(&mut entry, random);
            }
            log.push(entry.len() as u8);
            log.extend_from_slice(&entry);
        }
        kelson_etcd_files::fuzz_wal(&log, dir.path());
    });
}

/// Writes a valid checksum into a chunk.
fn reseal(chunk: &mut [u8]) {
    let Some(body) = chunk.len().checked_sub(4) else { return };
    let crc = crc32c::crc32c(&chunk[..body]);
    chunk[body..].copy_from_slice(&crc.to_be_bytes());
}

#[test]
fn a_mutated_transfer_is_refused_or_is_the_one_that_was_sent() {
    let mut sender = support::Fixture::new();
    for number in 0..60 {
        sender.ok(support::put_op(&format!("key{}", number % 20), &"value ".repeat(3 * number)));
        sender.ok(support::grant_op(1000 + number as i64));
    }
    sender.ok(support::compact_op(30));
    let mut transfer = sender.reader.transfer().expect("open");
    let good: Vec<Bytes> = std::iter::from_fn(|| transfer.next_chunk().expect("open")).collect();
    let right = sender.reader.hash_kv(0).expect("readable");
    let mut target = support::Fixture::new();
    let mut refused = 0;
    let mut taken = 0;
    run(|random| {
        let mut chunks: Vec<_> = good.iter().map(|chunk| chunk.to_vec()).collect();
        for _ in 0..=random.usize(..2) {
            let at = random.usize(..chunks.len());
            match random.usize(..8) {
                0 => drop(chunks.remove(at)),
                1 => chunks.insert(at, good[random.usize(..good.len())].to_vec()),
                _ => mutate(&mut chunks[at], random),
            }
            if chunks.is_empty() {
                break;
            }
            // Most chunks get a valid checksum, so that the later checks are tested too.
            let at = random.usize(..chunks.len());
            if random.usize(..4) > 0 {
                chunks.iter_mut().for_each(|chunk| reseal(chunk));
            } else {
                reseal(&mut chunks[at]);
            }
        }
        let mut receiver = StoreMaintenance::of(&target.reader).receive().expect("free");
        let all = chunks.into_iter().try_for_each(|chunk| receiver.take(Bytes::from(chunk)));
        let Ok(received) = all.and_then(|()| receiver.finish()) else {
            refused += 1;
            return;
        };
        taken += 1;
        if received.applied().index >= target.index {
            target.index = received.applied().index;
            target.store.as_mut().expect("open").install(received).expect("the disk works");
            assert_eq!(target.reader.hash_kv(0).expect("readable"), right);
        }
    });
    println!("{refused} refused, {taken} taken");
    assert!(refused > 0);
}
