//! A member with more data than memory: writes, reads, watches, restarts and `kill -9` give the same
//! as if everything fitted.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::KeyValue;
use kelson_testkit::member::Member;
use kelson_testkit::tree::files_below;
use kelson_testkit::{TIMEOUT, eventually};
use kelson_tests::binaries::kelson_binary;
use kelson_tests::metrics::{anonymous_memory, highest_memory, memory, metrics};
use kelson_tests::watch::{Watcher, all_from};
use kelson_tests::{calls, request, runtime, start};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::watch_client::WatchClient;
use rustix::fs::{Advice, fadvise};
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::transport::Channel;

const WRITERS: u32 = 8;
/// Keys of each writer. All values together need twice the limit.
const KEYS: u32 = 500;
const VALUE_BYTES: usize = 16 << 10;
const LIMIT: &str = "--memory-limit=32MiB";

fn kv(server: &Member) -> KvClient<Channel> {
    KvClient::new(server.channel()).max_decoding_message_size(usize::MAX)
}

/// Skips the files that the member deletes meanwhile.
fn evict_from_page_cache(path: &Path) {
    for file in files_below(path).iter().flat_map(fs::File::open) {
        fadvise(file, 0, None, Advice::DontNeed).expect("advice to the kernel");
    }
}

fn key(writer: u32, number: u32) -> Bytes {
    format!("{writer}/{number:04}").into()
}

/// A value that does not compress well.
fn value(random: &mut fastrand::Rng, bytes: usize) -> Bytes {
    let mut value = vec![0; bytes];
    random.fill(&mut value);
    value.into()
}

/// What one writer knows about its keys. Nobody else changes them.
struct Writer {
    number: u32,
    random: fastrand::Rng,
    values: BTreeMap<Bytes, Bytes>,
    /// The key whose last write has no answer, and its new value.
    unsure: Option<(Bytes, Option<Bytes>)>,
}

impl Writer {
    /// Writes until the member is gone, or `writes` times. Each write needs the previous value in
    /// another way.
    async fn write(&mut self, mut kv: KvClient<Channel>, writes: u32) {
        for write in 0..writes {
            let key =
                key(self.number, if writes == KEYS { write } else { self.random.u32(..KEYS) });
            let new = value(&mut self.random, VALUE_BYTES);
            let before = self.values.get(&key).cloned();
            let new = (before.is_none() || self.random.u8(..10) > 0).then_some(new);
            self.unsure = Some((key.clone(), new.clone()));
            let written = match &new {
                Some(new) if self.random.bool() => put(&mut kv, &key, new, before.as_ref()).await,
                Some(new) => swap(&mut kv, &key, new, before.as_ref()).await,
                None => delete(&mut kv, &key, before.as_ref()).await,
            };
            if written.is_err() {
                return;
            }
            self.unsure = None;
            match new {
                Some(new) => self.values.insert(key, new),
                None => self.values.remove(&key),
            };
        }
    }

    /// Compares all keys with what the member has.
    async fn check(&mut self, kv: &mut KvClient<Channel>) {
        let first = key(self.number, 0);
        let end = key(self.number + 1, 0);
        let request = pb::RangeRequest { key: first, range_end: end, ..Default::default() };
        let found = kv.range(request).await.expect("an answer").into_inner().kvs;
        let found: BTreeMap<_, _> = found.into_iter().map(|kv| (kv.key, kv.value)).collect();
        if let Some((key, new)) = self.unsure.take()
            && found.get(&key) == new.as_ref()
        {
            match new {
                Some(new) => self.values.insert(key, new),
                None => self.values.remove(&key),
            };
        }
        // Not `assert_eq`, which would print megabytes.
        assert!(found == self.values, "the keys of writer {} differ", self.number);
    }
}

async fn put(
    kv: &mut KvClient<Channel>,
    key: &Bytes,
    value: &Bytes,
    before: Option<&Bytes>,
) -> Result<(), Status> {
    let request = pb::PutRequest { prev_kv: true, ..request::put(key, value) };
    let prev_kv = kv.put(request).await?.into_inner().prev_kv;
    assert!(prev_kv.map(|kv| kv.value).as_ref() == before, "another previous value");
    Ok(())
}

/// Puts a value if the key has the one that it should have.
async fn swap(
    kv: &mut KvClient<Channel>,
    key: &Bytes,
    value: &Bytes,
    before: Option<&Bytes>,
) -> Result<(), Status> {
    let compare = pb::Compare {
        result: CompareResult::Equal as i32,
        key: key.clone(),
        target: CompareTarget::Version as i32,
        target_union: Some(TargetUnion::Version(0)),
        range_end: Bytes::new(),
    };
    let compare = match before {
        Some(before) => pb::Compare {
            target: CompareTarget::Value as i32,
            target_union: Some(TargetUnion::Value(before.clone())),
            ..compare
        },
        None => compare,
    };
    let txn =
        pb::TxnRequest { compare: vec![compare], ..request::txn([request::put_op(key, value)]) };
    assert!(kv.txn(txn).await?.into_inner().succeeded, "another value");
    Ok(())
}

async fn delete(
    kv: &mut KvClient<Channel>,
    key: &Bytes,
    before: Option<&Bytes>,
) -> Result<(), Status> {
    let request = pb::DeleteRangeRequest { prev_kv: true, ..request::delete(key, "") };
    let prev_kvs = kv.delete_range(request).await?.into_inner().prev_kvs;
    assert!(prev_kvs.first().map(|kv| &kv.value) == before, "another previous value");
    Ok(())
}

/// Watches everything from the first revision on, and compares each previous key-value pair with the
/// event before. Returns the number of events when the member is gone.
async fn watch(channel: Channel) -> usize {
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    sender.try_send(all_from(1)).expect("there is room");
    let requests = tokio_stream::wrappers::ReceiverStream::new(requests);
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await.expect("an answer").into_inner();
    let mut newest: BTreeMap<Bytes, KeyValue> = BTreeMap::new();
    let mut seen = 0;
    while let Ok(Some(response)) = responses.message().await {
        assert!(!response.canceled, "{response:?}");
        for event in response.events {
            seen += 1;
            let kv = event.kv.expect("each event has a key");
            let before = match event.r#type {
                0 => newest.insert(kv.key.clone(), kv),
                _ => newest.remove(&kv.key),
            };
            assert!(event.prev_kv == before, "event {seen} has another previous value");
        }
    }
    seen
}

async fn hash(server: &Member) -> (u32, i64) {
    let answer = calls::try_hash(&server.channel(), 0).await.expect("an answer");
    (answer.hash, answer.hash_revision)
}

#[test]
fn data_beyond_the_memory_limit_stay_complete() {
    let runtime = runtime();
    // With frequent checkpoints, values leave memory early.
    let flags = [LIMIT.to_owned(), "--backend-batch-interval=50ms".to_owned()];
    let mut server = Member::start(&kelson_binary(), &flags);
    let mut writers: Vec<_> = (0..WRITERS)
        .map(|number| Writer {
            number,
            random: fastrand::Rng::with_seed(number.into()),
            values: BTreeMap::new(),
            unsure: None,
        })
        .collect();
    for round in 0..4 {
        let events = runtime.block_on(async {
            let watcher = tokio::spawn(watch(server.channel()));
            let is_filling = round == 0;
            let writes = if is_filling { KEYS } else { u32::MAX };
            let load: Vec<_> = writers
                .drain(..)
                .map(|mut writer| {
                    let kv = kv(&server);
                    tokio::spawn(async move {
                        writer.write(kv, writes).await;
                        writer
                    })
                })
                .collect();
            if !is_filling {
                tokio::time::sleep(Duration::from_millis(700)).await;
                if round % 2 == 0 { server.stop() } else { server.kill() }
            }
            for writer in load {
                writers.push(writer.await.expect("each answer was right"));
            }
            if is_filling {
                server.kill();
            }
            watcher.await.expect("each event was right")
        });
        server.spawn();
        evict_from_page_cache(&server.data_dir);
        runtime.block_on(async {
            let mut kv = kv(&server);
            for writer in &mut writers {
                writer.check(&mut kv).await;
            }
        });
        println!("round {round}: {events} events, {} MiB", memory(&server) >> 20);
    }
    let found = metrics(&server);
    assert!(found["kelson_disk_reads_total"] > 0.0, "everything was in memory");
    let limited = runtime.block_on(hash(&server));
    server.stop();
    let flags = ["--memory-limit=4GiB".to_owned()];
    let unlimited = Member::start_on(&kelson_binary(), &flags, server.data_dir.clone());
    assert_eq!(runtime.block_on(hash(&unlimited)), limited);
    // A member serves before its values are in memory.
    eventually("no read needs the disk", || {
        let before = metrics(&unlimited)["kelson_disk_reads_total"];
        runtime.block_on(async {
            let mut kv = kv(&unlimited);
            for writer in &mut writers {
                writer.check(&mut kv).await;
            }
        });
        metrics(&unlimited)["kelson_disk_reads_total"] == before
    });
}

/// Number and length of the values in the following tests. Together they have many times the limit.
const COUNT: usize = 300;
const BYTES: usize = 1_000_000;

/// A member that has these values only on disk.
fn with_large_values(runtime: &Runtime) -> Member {
    let mut server = start::member(&[LIMIT]);
    runtime.block_on(async {
        let mut kv = kv(&server);
        let mut random = fastrand::Rng::with_seed(1);
        for number in 0..COUNT {
            let key = key(0, number as u32);
            let value = value(&mut random, BYTES);
            kv.put(pb::PutRequest { key, value, ..Default::default() }).await.expect("a put");
        }
    });
    server.restart();
    evict_from_page_cache(&server.data_dir);
    server
}

async fn delete_all(server: &Member) {
    let all = pb::DeleteRangeRequest { key: key(0, 0), range_end: key(1, 0), prev_kv: false };
    kv(server).delete_range(all).await.expect("a deletion");
}

#[test]
fn a_watcher_of_one_key_causes_no_reads_of_other_previous_values() {
    let runtime = runtime();
    let server = with_large_values(&runtime);
    let before = metrics(&server)["kelson_disk_reads_total"];
    runtime.block_on(async {
        let create = pb::WatchCreateRequest { prev_kv: true, ..request::watcher(key(0, 0), "") };
        let mut watcher = Watcher::open_with(&server.channel(), request::watch(create)).await;
        let mut next = async || watcher.next(TIMEOUT).await.expect("a response");
        assert!(next().await.created);
        delete_all(&server).await;
        let before = next().await.events.remove(0).prev_kv.expect("it is read from disk");
        assert_eq!(before.value, value(&mut fastrand::Rng::with_seed(1), BYTES));
    });
    assert_eq!(metrics(&server)["kelson_disk_reads_total"] - before, 1.0);
}

#[test]
fn a_read_of_an_old_revision_keeps_only_the_values_that_it_returns() {
    let runtime = runtime();
    let server = with_large_values(&runtime);
    runtime.block_on(delete_all(&server));
    let before = highest_memory(&server);
    let last = pb::RangeRequest {
        key: key(0, 0),
        range_end: key(1, 0),
        revision: COUNT as i64 + 1,
        sort_order: pb::range_request::SortOrder::Descend.into(),
        limit: 1,
        ..Default::default()
    };
    let keys = pb::RangeRequest { limit: 0, keys_only: true, ..last.clone() };
    for (request, expected) in [(last, (1, BYTES)), (keys, (COUNT, 0))] {
        let answer = runtime.block_on(async { kv(&server).range(request).await });
        let kvs = answer.expect("an answer").into_inner().kvs;
        assert_eq!((kvs.len(), kvs[0].value.len()), expected);
        assert_eq!(kvs[0].key, key(0, COUNT as u32 - 1));
        let grown = highest_memory(&server).saturating_sub(before) as usize;
        assert!(grown < COUNT * BYTES / 4, "{} MiB", grown >> 20);
    }
}

#[tokio::test]
async fn repeated_reads_keep_few_values_and_never_an_old_one() {
    const LIMIT_BYTES: u64 = 192 << 20;
    const VALUES: u32 = 4000;
    // Half of such a value compresses away, so that a read has to make a copy.
    let text = |seed: u32| request::random_value(seed.into(), 50_000).repeat(2);
    let mut server = start::member(&["--memory-limit=192MiB"]);
    let mut client = kv(&server);
    for number in 0..VALUES {
        client.put(request::put(key(0, number), text(number))).await.expect("a put");
    }
    server.restart();
    let mut client = kv(&server);
    for number in 0..VALUES {
        let is_changed = number.is_multiple_of(10);
        for seed in [number, number, number, if is_changed { VALUES + number } else { number }] {
            if seed != number {
                client.put(request::put(key(0, number), text(seed))).await.expect("a put");
            }
            let found = client.range(request::get(key(0, number))).await.expect("an answer");
            assert!(found.into_inner().kvs[0].value == text(seed), "value {number} differs");
        }
        let taken = anonymous_memory(&server);
        assert!(taken < LIMIT_BYTES, "{} MiB after {number} values", taken >> 20);
    }
}
