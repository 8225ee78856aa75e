//! Tests that `dump` returns all records of a log in order, including entries that were truncated
//! later, both while the log is open and after it is closed.

use std::path::Path;

use bytes::Bytes;
use kelson_storage::log::{DumpedRecord, Log, LogError, LogOptions, dump};
use kelson_testkit::eventually;

use crate::log_support::*;

fn shown(dir: &Path) -> Vec<DumpedRecord> {
    let mut records = Vec::new();
    dump(dir, &mut |record| records.push(record)).expect("it shows");
    records
}

#[test]
fn everything_is_shown_in_order() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("wal");
    let mut options = LogOptions::new(&dir, [7; 16]);
    options.segment_bytes = SEGMENT_BYTES;
    let log = Log::open(options.clone()).expect("it opens").log;
    wait(|done| log.save_vote(Bytes::from_static(b"first"), done)).expect("the vote");
    append(&log, entries(1, 1..=40, 900));
    wait(|done| log.truncate_after(38, done)).expect("the truncation");
    append(&log, entries(2, 39..=41, 10));
    let mut expected = vec![DumpedRecord::Vote(Bytes::from_static(b"first"))];
    expected.extend(entries(1, 1..=40, 900).into_iter().map(DumpedRecord::Entry));
    expected.push(DumpedRecord::TruncatedAfter(38));
    expected.extend(entries(2, 39..=41, 10).into_iter().map(DumpedRecord::Entry));
    // Each new segment begins with a copy of the current vote and purge mark, which is left out
    // here.
    let own = |records: Vec<DumpedRecord>| -> Vec<DumpedRecord> {
        let mut votes = 0;
        let mut fits = |record: &DumpedRecord| match record {
            DumpedRecord::Vote(_) => {
                votes += 1;
                votes == 1
            }
            DumpedRecord::Purged(id) => id.index > 0,
            DumpedRecord::Committed(_) => false,
            _ => true,
        };
        records.into_iter().filter(|record| fits(record)).collect()
    };
    assert_eq!(own(shown(&dir)), expected, "while it is open");
    assert!(std::fs::read_dir(&dir).expect("a directory").count() > 2, "it crosses segments");
    log.shutdown();
    assert_eq!(own(shown(&dir)), expected, "after it was closed");

    let log = Log::open(options).expect("nothing was changed").log;
    wait(|done| log.purge(id(1, 5), done)).expect("the purge");
    assert!(shown(&dir).contains(&DumpedRecord::Purged(id(1, 5))));
}

/// A log with a vote and forty entries, in several segments.
fn of_several_segments(dir: &Path) -> Log {
    let mut options = LogOptions::new(dir, [7; 16]);
    options.segment_bytes = SEGMENT_BYTES;
    let log = Log::open(options).expect("it opens").log;
    wait(|done| log.save_vote(Bytes::from_static(b"first"), done)).expect("the vote");
    append(&log, entries(1, 1..=40, 900));
    log
}

/// The log grows and is purged after `dump` has listed the segments and read the first one.
#[test]
fn segments_purged_during_the_dump_are_left_out() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("wal");
    let log = of_several_segments(&dir);
    let mut records = Vec::new();
    let dumped = dump(&dir, &mut |record| {
        if records.is_empty() {
            append(&log, entries(1, 41..=80, 900));
            wait(|done| log.purge(id(1, 80), done)).expect("the purge");
            // `dump` has listed the first three segments.
            let is_gone = |number: u64| !dir.join(format!("{number:016x}.wal")).exists();
            eventually("they are removed", || (1..=3).all(is_gone));
        }
        records.push(record);
    });
    dumped.expect("a purge is no damage");
    assert!(records.contains(&DumpedRecord::Entry(entry(1, 1, 900))), "the first segment");
    assert!(records.contains(&DumpedRecord::Entry(entry(1, 80, 900))), "the newest segment");
    assert!(records.contains(&DumpedRecord::Purged(id(1, 80))));
}

#[test]
fn damage_is_reported_but_an_unfinished_write_is_not() {
    let temp = tempfile::tempdir().expect("a directory");
    let dir = temp.path().join("wal");
    let log = of_several_segments(&dir);
    log.shutdown();
    let names = || {
        let names = std::fs::read_dir(&dir).expect("a directory");
        let paths = names.map(|entry| entry.expect("an entry").path());
        let mut paths: Vec<_> = paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        paths.sort();
        paths
    };
    let spoil = |path: &Path| {
        let mut bytes = std::fs::read(path).expect("it reads");
        let middle = 6000;
        bytes[middle] ^= 1;
        std::fs::write(path, bytes).expect("it writes");
    };
    let whole = shown(&dir).len();
    let paths = names();
    assert!(paths.len() > 2);
    spoil(paths.last().expect("segments"));
    assert!(shown(&dir).len() < whole);
    spoil(&paths[0]);
    let refused = dump(&dir, &mut |_| {}).expect_err("a damaged segment in the middle");
    assert!(matches!(&refused, LogError::Corrupt { .. }), "{refused}");
    assert!(refused.to_string().contains(&paths[0].display().to_string()), "{refused}");

    let nowhere = dump(&temp.path().join("nothing"), &mut |_| {}).expect_err("no directory");
    assert!(nowhere.to_string().contains("nothing"), "{nowhere}");
}
