//! Tests the reader of etcd's log on files that are assembled from single records.

use super::*;

fn entry(term: u64, index: u64) -> (i64, Vec<u8>) {
    (ENTRY, RaftEntry { kind: 0, term, index, data: Vec::new() }.encode_to_vec())
}

fn metadata() -> (i64, Vec<u8>) {
    (METADATA, Metadata { member_id: 1, cluster_id: 2, ..Metadata::default() }.encode_to_vec())
}

/// Reads a log that consists of these files, and returns the error as text.
fn read_files(files: &[(&str, Vec<u8>)]) -> Result<EtcdLog, String> {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for (name, bytes) in files {
        fs::write(dir.path().join(name), bytes).expect("write a file");
    }
    read_wal(dir.path(), 0).map_err(|error| {
        let text = error.to_string();
        assert!(text.contains(&dir.path().display().to_string()), "no file: {text}");
        text
    })
}

fn read_records(records: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Result<EtcdLog, String> {
    let records = std::iter::once(metadata()).chain(records);
    read_files(&[("0000000000000000-0000000000000000.wal", file_of(records))])
}

#[test]
fn an_exported_log_names_its_data_directory_in_these_bytes() {
    let exported = (METADATA, b"\x08\x01\x10\x02\xc2\x3e\x100123456789abcdef".to_vec());
    let log = read_files(&[("0000000000000000-0000000000000000.wal", file_of([exported]))]);
    assert_eq!(log.expect("reads").storage_uuid, Some(*b"0123456789abcdef"));
    assert_eq!(read_records([]).expect("reads").storage_uuid, None);
    let short = (METADATA, b"\x08\x01\x10\x02\xc2\x3e\x03abc".to_vec());
    let error = read_records([short]).expect_err("a wrong length is not the absence of a uuid");
    assert!(error.contains("does not have 16 bytes"), "{error}");
}

#[test]
fn impossible_terms_and_indexes_are_refused() {
    let found = read_records([entry(1, 1), entry(1, 2)]).expect("it is sound");
    assert_eq!((found.entries.len(), found.last.index), (2, 2));
    let state = |term, commit| (STATE, HardState { term, vote: 0, commit }.encode_to_vec());
    let mark =
        |index, term| (SNAPSHOT, SnapshotMark { index, term, conf_state: None }.encode_to_vec());
    for (record, what) in [
        (entry(1, u64::MAX), "an entry"),
        (entry(u64::MAX, 1), "an entry"),
        (state(u64::MAX, 0), "a hard state"),
        (state(1, u64::MAX), "a hard state"),
        (mark(u64::MAX, 1), "a snapshot mark"),
        (mark(1, u64::MAX), "a snapshot mark"),
    ] {
        let error = read_records([record, entry(1, 2)]).expect_err("it must be refused");
        assert!(error.contains(&format!("{what} has an impossible term or index")), "{error}");
    }
}

#[test]
fn a_gap_counts_only_between_entries_or_after_the_database() {
    let mark =
        |index| (SNAPSHOT, SnapshotMark { index, term: 1, conf_state: None }.encode_to_vec());
    let dir = tempfile::tempdir().expect("a temporary directory");
    let read = |records: &[(i64, Vec<u8>)], position| {
        let file = file_of([&[metadata()], records].concat());
        fs::write(dir.path().join("0000000000000002-0000000000000009.wal"), file)
            .expect("write a file");
        read_wal(dir.path(), position).map_err(|error| error.to_string())
    };
    let purged = [mark(5), entry(1, 9), entry(1, 10), mark(9), entry(1, 11)];
    let log = read(&purged, 10).expect("etcd starts on it");
    assert_eq!(log.snapshots, [LogId { term: 1, index: 9 }], "no entries follow the other");
    assert_eq!(Vec::from_iter(log.entries.iter().map(|entry| entry.id.index)), [11]);
    let error = read(&purged, 5).expect_err("the entries 6 to 8 are lost");
    assert!(error.contains("the log begins with entry 9"), "{error}");
    let error = read(&[mark(5), entry(1, 9), entry(1, 11)], 11).expect_err("a gap");
    assert!(error.contains("entries are missing before this one"), "{error}");
}

#[test]
fn a_missing_file_is_refused() {
    let name = |number: u64| format!("{number:016x}-0000000000000000.wal");
    let empty = || file_of([metadata()]);
    let last = name(u64::MAX);
    read_files(&[(&last, empty())]).expect("a number like any other");
    let error = read_files(&[(&name(3), empty()), (&last, empty())]).expect_err("a gap");
    assert!(error.contains("the file with number 0000000000000004 is missing"), "{error}");
}

#[test]
fn a_record_that_etcd_cannot_have_written_takes_no_memory() {
    let mut file = file_of([metadata()]);
    let len = RECORD_BYTES_MAX + 8;
    file.extend_from_slice(&len.to_le_bytes());
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("0000000000000000-0000000000000000.wal");
    fs::write(&path, &file).expect("write a file");
    // The record exists, but as a hole in the file, which takes no disk space.
    let holed = File::options().write(true).open(&path).expect("open the file");
    holed.set_len(file.len() as u64 + len).expect("make it longer");
    let error = read_wal(dir.path(), 0).expect_err("it must be refused").to_string();
    assert!(error.contains("a record is larger than 64 MiB"), "{error}");
}
