//! Tests the persister on a database that loses power. After any call, the surviving data must be
//! the state after some log entry, with complete entries only, and never ahead of the durable log.

mod abort;
mod compaction;

use std::collections::BTreeMap;

use bytes::Bytes;
use kelson_api::etcdserverpb::AlarmMember;
use kelson_testkit::eventually;

use super::*;
use crate::backend::engine::Values;
use crate::backend::engine::faulty::{BackendCall, DurableImage, FaultyBackend};
use crate::backend::engine::sled::open_waiting_for_lock;
use crate::backend::keys;
use crate::base::types::{LeaseRow, MetaChange};
use crate::wal::{DurableIndex, DurableIndexPublisher};

const TIMEOUT: Duration = Duration::from_secs(30);

fn config(checkpoint_bytes: u64) -> PersistConfig {
    let checkpoint_interval = Duration::from_secs(3600);
    PersistConfig {
        checkpoint_bytes,
        checkpoint_interval,
        written_bytes: u64::MAX,
        synchronous: false,
        state_dir: None,
    }
}

/// The start position for an empty database in this directory.
fn beginning(generation_dir: PathBuf) -> PersisterStart {
    PersisterStart { generation_dir: Some(generation_dir), ..PersisterStart::empty() }
}

fn start(backend: &FaultyBackend, config: PersistConfig, durable: DurableIndex) -> Persister {
    let backend = Box::new(backend.clone());
    Persister::start(backend, config, durable, PersisterStart::empty()).expect("threads start")
}

fn durable(index: u64) -> (DurableIndex, DurableIndexPublisher) {
    DurableIndex::manual(index)
}

fn row(main: i64, sub: i64, tombstone: bool) -> Row {
    let kv = Bytes::from(format!("row {main}.{sub} {}", "x".repeat((main % 50) as usize)));
    Row { key: RevisionKey { main, sub }, tombstone, kv }
}

/// An arbitrary chain value for entry `index`.
fn chain(index: u64) -> HashChain {
    HashChain { hash: index * 31, since: 0 }
}

/// The changes of entry `index`: rows of one revision, and sometimes changes to tables.
fn delta(index: u64) -> Delta {
    let main = index.cast_signed() + 1;
    let rows = (0..=main % 3).map(|sub| row(main, sub, (main + sub) % 5 == 0)).collect();
    let mut meta = Vec::new();
    match index % 4 {
        0 => meta.push(MetaChange::LeasePut(LeaseRow { id: main, ttl: main, remaining_ttl: 0 })),
        1 if index > 4 => meta.push(MetaChange::LeaseRemove(main - 1)),
        2 => meta.push(MetaChange::AlarmPut(AlarmMember { member_id: 1, alarm: 1 })),
        3 => meta.push(MetaChange::AlarmRemove(AlarmMember { member_id: 1, alarm: 1 })),
        _ => {}
    }
    Delta {
        id: LogId { term: 1, index },
        rows,
        meta,
        chain: chain(index),
        bytes: 100,
        ..Delta::default()
    }
}

type Content = BTreeMap<Vec<u8>, Bytes>;

/// Returns the pairs that the database should hold after the first `entries` entries, apart from
/// the checkpoint's own pairs.
fn replay(entries: u64) -> Content {
    let mut content = Content::new();
    for delta in (1..=entries).map(delta) {
        for row in &delta.rows {
            let (key, value) = keys::encode_row(row);
            content.insert(key, Bytes::from(value));
        }
        for change in &delta.meta {
            let writes = keys::encode_meta(change);
            content.extend(writes.puts.into_iter().map(|(key, value)| (key, Bytes::from(value))));
            writes.removes.iter().for_each(|key| drop(content.remove(key)));
        }
    }
    content
}

/// Returns the applied index and the other pairs of a disk image. Also checks the rows against the
/// checkpoint's count and checksum.
fn open_image(image: &DurableImage) -> (u64, Content) {
    let mut content = image.as_ref().clone();
    let mut tables = Tables::default();
    let mut tally = Tally::default();
    for (key, value) in image.iter() {
        if keys::is_row(key) {
            keys::decode_row(key, value.clone()).expect("a whole row");
            tally.add(key, value);
        } else {
            tables.add_pair(key, value).expect("a whole table row");
        }
    }
    assert_eq!(tally, tables.tally, "rows and tally move together");
    let index = tables.applied.index;
    assert_eq!(tables.chain.unwrap_or_default(), chain(index), "chain and position too");
    for (key, _) in
        keys::encode_checkpoint(LogId::default(), HashChain::default(), Tally::default())
    {
        content.remove(&key);
    }
    (tables.applied.index, content)
}

#[test]
fn a_power_cut_after_any_call_leaves_a_prefix_of_the_log() {
    let backend = FaultyBackend::default();
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&backend, config(400), log);
    const ENTRIES: u64 = 60;
    for index in 1..=ENTRIES {
        persister.push(delta(index)).expect("open");
        // Pause now and then, so that the writer forms batches of different sizes.
        if index % 7 == 0 {
            eventually("the queue drains", || persister.shared.queue.lock().deltas.is_empty());
        }
    }
    persister.shutdown();
    let calls = backend.calls();
    assert!(calls.iter().filter(|(call, _)| *call == BackendCall::Flush).count() > 5);
    let mut last = 0;
    for (number, (call, image)) in calls.iter().enumerate() {
        let (applied, content) = open_image(image);
        assert_eq!(content, replay(applied), "after call {number}, {call:?}");
        assert!(applied >= last, "durable state goes back at call {number}");
        last = applied;
    }
    assert_eq!(last, ENTRIES, "shutdown makes everything durable");
    // After a restart from any of these images, the database has exactly these entries.
    let (_, image) = &calls[calls.len() / 2];
    let revived = FaultyBackend::after_power_cut(image);
    assert_eq!(revived.live(), image.as_ref().clone());
}

#[test]
fn state_is_never_durable_beyond_the_log() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(0);
    let persister = start(&backend, config(1), log);
    for index in 1..=10 {
        persister.push(delta(index)).expect("open");
    }
    for reached in [3, 4, 9] {
        publisher.publish(reached);
        std::thread::sleep(Duration::from_millis(20));
        for (call, image) in backend.calls() {
            assert!(open_image(&image).0 <= reached, "{call:?}");
        }
    }
    publisher.publish(10);
    eventually("all is durable", || persister.durable_applied().index == 10);
    assert_eq!(*persister.durable_watch().borrow(), LogId { term: 1, index: 10 });
}

#[test]
fn an_expensive_checkpoint_delays_the_next_one() {
    let config =
        PersistConfig { checkpoint_interval: Duration::from_millis(500), ..config(1 << 30) };
    let backend = FaultyBackend::default();
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&backend, config, log);
    // Simulates small writes next to large values, whose whole leaves are written.
    backend.flushes_write(100 << 20);
    persister.push(delta(1)).expect("open");
    eventually("the first is durable", || persister.durable_applied().index == 1);
    persister.push(delta(2)).expect("open");
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(persister.durable_applied().index, 1, "the log has it: there is no hurry");
    persister.shutdown();
    assert_eq!(persister.durable_applied().index, 2);
}

#[test]
fn after_the_log_is_closed_only_its_entries_are_written() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(2);
    let persister = start(&backend, config(1), log);
    persister.push(delta(1)).expect("open");
    eventually("the first is durable", || persister.durable_applied().index == 1);
    persister.push(delta(2)).expect("open");
    eventually("the second is durable", || persister.durable_applied().index == 2);
    persister.push(delta(3)).expect("open");
    publisher.close();
    persister.shutdown();
    let (_, image) = backend.calls().pop().expect("there were calls");
    assert_eq!(open_image(&image), (2, replay(2)));
}

#[test]
fn queued_rows_can_be_read_in_order() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(20);
    let persister = start(&backend, config(1), log);
    let all: Vec<Row> = (1..=40).flat_map(|index| delta(index).rows).collect();
    for index in 1..=40 {
        persister.push(delta(index)).expect("open");
    }
    let read = |limit_rows: usize, limit_bytes: usize| {
        let mut found = Vec::new();
        let mut from = RevisionKey::default();
        loop {
            let rows = persister.scan(from, limit_rows, limit_bytes).expect("open");
            let Some(last) = rows.last() else { return found };
            from = RevisionKey { main: last.key.main, sub: last.key.sub + 1 };
            assert!(rows.len() <= limit_rows);
            found.extend(rows);
        }
    };
    for (rows, bytes) in [(1, 1), (7, 1 << 20), (1000, 200), (1000, 1 << 20)] {
        assert_eq!(read(rows, bytes), all, "{rows} rows, {bytes} bytes at a time");
    }
    publisher.publish(40);
    eventually("all is durable", || persister.durable_applied().index == 40);
    assert_eq!(read(9, 1 << 20), all);
    assert!(persister.shared.queued_rows.read().is_empty(), "nothing is held twice");
    for row in &all {
        assert_eq!(persister.get(&[row.key], Values::Read).expect("open"), [Some(row.kv.clone())]);
    }
    assert_eq!(
        persister.get(&[RevisionKey { main: 99, sub: 0 }], Values::Read).expect("open"),
        [None]
    );
}

/// An entry that schedules a compaction.
fn compaction(index: u64, revision: i64) -> Delta {
    let meta = vec![MetaChange::ScheduledCompaction(revision)];
    Delta { rows: Vec::new(), meta, ..delta(index) }
}

/// Returns the keys of the rows that the first `entries` entries write.
fn rows_of(entries: u64) -> Vec<(RevisionKey, bool)> {
    let rows = (1..=entries).flat_map(|index| delta(index).rows);
    rows.map(|row| (row.key, row.tombstone)).collect()
}

fn is_finished(content: &Content) -> bool {
    content.keys().any(|key| key.starts_with(b"mcompact_finished"))
}

#[test]
fn a_full_queue_blocks_until_there_is_room() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(0);
    let persister = Arc::new(start(&backend, config(1 << 20), log));
    let huge = |index| Delta { bytes: QUEUE_BYTES as usize / 2, ..delta(index) };
    for index in 1..=2 {
        assert!(!persister.is_full(), "below the bound");
        persister.push(huge(index)).expect("open");
    }
    assert!(persister.is_full());
    let other = persister.clone();
    let pushing = std::thread::spawn(move || other.push(huge(3)));
    std::thread::sleep(Duration::from_millis(50));
    assert!(!pushing.is_finished(), "over the bound");
    publisher.publish(10);
    pushing.join().expect("no panic").expect("open");
    persister.shutdown();
    assert!(persister.push(delta(4)).is_err(), "nothing enters after shutdown");
}

#[test]
fn requests_fail_after_shutdown() {
    let backend = FaultyBackend::default();
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&backend, config(1), log);
    persister.push(delta(1)).expect("open");
    persister.shutdown();
    persister.shutdown();
    assert!(persister.tables().is_err());
    assert!(persister.defragment(u64::MAX).is_err());
    assert!(persister.scan(RevisionKey::default(), 1, 1).is_err());
    persister.remove_rows(Vec::new(), 1, true);
    drop(persister.block_removals());
}

#[test]
fn a_retired_persister_writes_nothing_but_can_be_read() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(0);
    let persister = start(&backend, config(1), log);
    let applied = persister.durable_watch();
    let finished = persister.finished_compaction();
    // These two entries remove no pairs. That matters because a writer thread that starts late
    // takes both entries before it is retired.
    (1..=2).for_each(|index| persister.push(delta(index)).expect("open"));
    let successor = LogId { term: 2, index: 50 };
    persister.retire(successor, 50, 9);
    assert_eq!((*applied.borrow(), *finished.borrow()), (successor, 9));
    assert!(persister.push(delta(3)).is_err() && persister.tables().is_err());
    assert!(persister.defragment(u64::MAX).is_err());
    persister.remove_rows(vec![(RevisionKey { main: 2, sub: 0 }, false)], 2, true);
    // The writer is still waiting for the log before it writes the deltas that it has already
    // taken. All other deltas were dropped.
    publisher.publish(10);
    std::thread::sleep(Duration::from_millis(20));
    let rows: Vec<Row> = (1..=2).flat_map(|index| delta(index).rows).collect();
    let found = persister.scan(RevisionKey::default(), 1000, 1 << 20).expect("open");
    assert_eq!(found, rows, "what was pushed can be read");
    persister.shutdown();
    assert!(backend.calls().iter().all(|(call, _)| *call != BackendCall::Remove));
    assert_eq!((*applied.borrow(), *finished.borrow()), (successor, 9), "it has no say");
}

/// A directory for on-disk databases that are reopened after every checkpoint.
fn state_dir(path: &std::path::Path) -> StateDir {
    StateDir { path: path.to_owned(), cache_bytes: 1, claimed: Arc::default() }
}

/// A rewrite was requested while the state was current, but a received state replaced that state
/// before the rewrite began.
#[test]
fn a_retired_persister_rewrites_nothing() {
    let temp = tempfile::tempdir().expect("a directory");
    let state_dir = state_dir(temp.path());
    let old = generation::first_generation(&state_dir);
    let backend = Box::new(open_waiting_for_lock(&old, 1 << 20).expect("opens"));
    generation::make_current(&state_dir, &old).expect("named");
    let received = generation::next_generation(&state_dir, &old).expect("it has a name");
    std::fs::create_dir(&received).expect("makes a directory");
    std::fs::write(received.join("file"), b"in force").expect("writes");
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&FaultyBackend::default(), config(1), log.clone());
    *persister.shared.generation_dir.lock() = Some(old.clone());
    persister.retire(LogId { term: 2, index: 50 }, 50, -1);
    let watchdog = Watchdog::start(CALL_MAX, |_| ()).expect("a thread starts");
    let config = PersistConfig { state_dir: Some(state_dir), ..config(1) };
    let at = beginning(old);
    let shared = persister.shared.clone();
    let mut writer = writer::StateWriter::new(shared, backend, watchdog, config, log, &at);
    assert!(matches!(writer.rewrite(u64::MAX), Ok(Ok(false))));
    assert!(received.join("file").exists(), "the state in force is there");
}

/// An operator restored an earlier copy of the directory while a reader was still using the
/// replaced state.
#[test]
fn a_replaced_state_that_is_current_again_is_not_removed() {
    let temp = tempfile::tempdir().expect("a directory");
    let state_dir = state_dir(temp.path());
    let old = generation::first_generation(&state_dir);
    std::fs::create_dir(&old).expect("makes a directory");
    generation::make_current(&state_dir, &old).expect("named");
    let received = generation::next_generation(&state_dir, &old).expect("it has a name");
    std::fs::create_dir(&received).expect("makes a directory");
    let (log, _publisher) = durable(u64::MAX);
    let replaced = || {
        let config = PersistConfig { state_dir: Some(state_dir.clone()), ..config(1) };
        let backend = Box::new(FaultyBackend::default());
        let at = beginning(old.clone());
        let persister = Persister::start(backend, config, log.clone(), at).expect("threads start");
        persister.retire(LogId { term: 2, index: 50 }, 50, -1);
        persister
    };
    drop(replaced());
    assert!(old.exists(), "it is in use again");
    generation::make_current(&state_dir, &received).expect("named");
    drop(replaced());
    assert!(!old.exists(), "nobody needs it");
}

/// A database on which every checkpoint after the first one seems to need more space than any disk
/// has.
fn on_a_full_disk() -> FaultyBackend {
    let backend = FaultyBackend::default();
    backend.flushes_write(u64::MAX / 2);
    backend
}

#[test]
fn a_full_disk_does_not_delay_a_snapshot() {
    let temp = tempfile::tempdir().expect("a directory");
    let backend = on_a_full_disk();
    let (log, _publisher) = durable(u64::MAX);
    let config = PersistConfig { state_dir: Some(state_dir(temp.path())), ..config(1 << 20) };
    let persister = Arc::new(start(&backend, config, log));
    // `defragment` is called only to force the first checkpoint.
    let _not_rewritten = persister.defragment(u64::MAX);
    (1..=6).for_each(|index| persister.push(delta(index)).expect("open"));
    persister.push(compaction(7, 3)).expect("open");
    persister.remove_rows(rows_of(2), 3, true);
    eventually("the next checkpoint is due", || is_finished(&backend.live()));
    // These two deltas stay in the queue. Entry 8 adds a lease, and entry 11 clears the alarm that
    // entry 6 raised.
    [8, 11].into_iter().for_each(|index| persister.push(delta(index)).expect("open"));
    let (answer, wait) = sync_channel(1);
    let requester = persister.clone();
    std::thread::spawn(move || {
        drop(requester.block_removals());
        let _ = answer.send(requester.tables());
    });
    let tables = wait.recv_timeout(TIMEOUT).expect("an answer in time");
    let (tables, revision) = tables.expect("open");
    assert_eq!((tables.applied.index, tables.chain, revision), (11, Some(chain(11)), 12));
    assert_eq!((tables.scheduled_compaction, tables.finished_compaction), (Some(3), Some(3)));
    assert_eq!(tables.leases, [LeaseRow { id: 9, ttl: 9, remaining_ttl: 0 }]);
    assert!(tables.alarms.is_empty(), "{:?}", tables.alarms);
    persister.shutdown();
}
