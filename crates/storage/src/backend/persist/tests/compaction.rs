//! Tests the removal of compacted rows, including a power cut in the middle of a compaction.

use super::*;

fn left(removed_rows: &[(RevisionKey, bool)], content: &Content) -> usize {
    let is_there = |&&(key, dead): &&_| content.contains_key(&keys::row_key(key, dead));
    removed_rows.iter().filter(is_there).count()
}

#[test]
fn compaction_slices_remove_exactly_their_rows() {
    let backend = FaultyBackend::default();
    let (log, _publisher) = durable(u64::MAX);
    let persister = start(&backend, config(1 << 20), log);
    for index in 1..=30 {
        persister.push(delta(index)).expect("open");
    }
    let removed_rows = rows_of(20);
    let finished = persister.finished_compaction();
    assert_eq!(*finished.borrow(), -1);
    let guard = persister.block_removals();
    let (first, second) = removed_rows.split_at(removed_rows.len() / 2);
    persister.remove_rows(first.to_vec(), 21, false);
    persister.remove_rows(second.to_vec(), 21, true);
    persister.push(compaction(31, 21)).expect("open");
    persister.push(delta(32)).expect("open");
    let (_, revision) = persister.tables().expect("open");
    assert_eq!(revision, 33, "the tables include what was pushed, though nothing is removed yet");
    let held = persister.scan(RevisionKey::default(), 1, 1).expect("open");
    assert_eq!(held[0].key.main, 2, "held rows stay");
    drop(guard);
    eventually("the compaction ends", || *finished.borrow() == 21);
    persister.shutdown();
    for (call, image) in backend.calls() {
        // `open_image` checks the row count and checksum, which proves that the rows belong to the
        // recorded checkpoint.
        let (_, content) = open_image(&image);
        assert!(!is_finished(&content) || left(&removed_rows, &content) == 0, "{call:?}");
    }
    let rows = backend.live().keys().filter(|key| keys::is_row(key)).count();
    let kept = rows_of(30).len() - removed_rows.len() + delta(32).rows.len();
    assert_eq!(rows, kept, "no row is leaked, none is lost");
}

#[test]
fn no_row_is_removed_before_the_compaction_is_written() {
    let backend = FaultyBackend::default();
    let (log, publisher) = durable(10);
    let persister = start(&backend, config(1), log);
    for index in 1..=10 {
        persister.push(delta(index)).expect("open");
    }
    // The compaction thread may be faster than the thread that applies the entry.
    persister.remove_rows(rows_of(5), 6, true);
    eventually("the rows are durable", || persister.durable_applied().index == 10);
    persister.push(compaction(11, 6)).expect("open");
    std::thread::sleep(Duration::from_millis(20));
    let all = rows_of(10);
    assert_eq!(left(&all, &backend.live()), all.len(), "its entry is not in the log yet");
    publisher.publish(11);
    let finished = persister.finished_compaction();
    eventually("the compaction ends", || *finished.borrow() == 6);
    for (call, image) in backend.calls() {
        let (applied, content) = open_image(&image);
        let is_whole = left(&rows_of(applied.min(10)), &content) == rows_of(applied.min(10)).len();
        assert!(is_whole || applied == 11, "{call:?}");
    }
}

#[test]
fn a_compaction_interrupted_by_a_power_cut_is_repeated() {
    const ENTRIES: u64 = 40;
    let removed_rows = rows_of(30);
    let compact = |persister: &Persister| {
        let slices = removed_rows.chunks(5).count();
        for (number, slice) in removed_rows.chunks(5).enumerate() {
            persister.remove_rows(slice.to_vec(), 31, number + 1 == slices);
        }
        let finished = persister.finished_compaction();
        eventually("the compaction ends", || *finished.borrow() == 31);
        persister.shutdown();
    };
    let backend = FaultyBackend::default();
    let (log, _publisher) = durable(u64::MAX);
    // With this limit, checkpoints happen during the compaction, but not after every slice.
    let persister = start(&backend, config(12_000), log.clone());
    (1..=ENTRIES).for_each(|index| persister.push(delta(index)).expect("open"));
    persister.push(compaction(ENTRIES + 1, 31)).expect("open");
    persister.tables().expect("open");
    let before = backend.calls().len();
    compact(&persister);
    let calls = backend.calls();
    let flushes = calls[before..].iter().filter(|(call, _)| *call == BackendCall::Flush).count();
    assert!((2..removed_rows.chunks(5).count()).contains(&flushes), "{flushes} checkpoints");
    let (_, end) = calls.last().expect("there were calls");
    let end = open_image(end);
    assert_eq!((left(&removed_rows, &end.1), is_finished(&end.1)), (0, true));
    for (call, image) in &calls[before..] {
        let (applied, content) = open_image(image);
        assert!(!is_finished(&content) || left(&removed_rows, &content) == 0, "{call:?}");
        if applied <= ENTRIES {
            assert_eq!(left(&removed_rows, &content), removed_rows.len(), "{call:?}");
            continue;
        }
        let revived = FaultyBackend::after_power_cut(image);
        let mut tables = Tables::default();
        for (key, value) in image.iter().filter(|(key, _)| !keys::is_row(key)) {
            tables.add_pair(key, value).expect("a whole table row");
        }
        let at = PersisterStart {
            applied: tables.applied,
            revision: 41,
            tally: tables.tally,
            chain: tables.chain.unwrap_or_default(),
            scheduled: tables.scheduled_compaction.unwrap_or(-1),
            progress: PersistProgress::new(
                tables.applied,
                41,
                tables.finished_compaction.unwrap_or(-1),
            ),
            long_bytes: 0,
            generation_dir: None,
        };
        let persister =
            Persister::start(Box::new(revived.clone()), config(12_000), log.clone(), at);
        compact(&persister.expect("threads start"));
        let (_, again) = revived.calls().pop().expect("there were calls");
        assert_eq!(open_image(&again), end, "after {call:?}");
    }
}

/// The leaves from which rows were removed stay in memory until a checkpoint, so removals must
/// trigger checkpoints.
#[test]
fn removals_from_many_leaves_cause_checkpoints_however_few_revisions_lie_between() {
    let backend = FaultyBackend::default();
    let persister = start(&backend, config(32 << 10), durable(u64::MAX).0);
    for index in 1..=60 {
        let rows = (0..128).map(|sub| row(index as i64 + 1, sub, false)).collect();
        persister.push(Delta { rows, ..delta(index) }).expect("open");
    }
    persister.push(compaction(61, 61)).expect("open");
    let first_rows = Vec::from_iter((2..62).map(|main| (RevisionKey { main, sub: 0 }, false)));
    for (number, slice) in first_rows.chunks(10).enumerate() {
        persister.remove_rows(slice.to_vec(), 61, number == 5);
    }
    let finished = persister.finished_compaction();
    eventually("the compaction ends", || *finished.borrow() == 61);
    persister.shutdown();
    let mut rows_left = Vec::from_iter(backend.calls().iter().map(|(_, it)| left(&first_rows, it)));
    rows_left.dedup();
    assert!(rows_left.ends_with(&[50, 40, 30, 20, 10, 0]), "{rows_left:?}");
}
