//! Tests that compressed values are verified in their stored form, so that a transfer does not need
//! to decompress them.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::Path;
use std::process::Command;

use kelson_storage::log::DurableIndex;
use kelson_storage::{Options, StoreMaintenance};

use crate::nightly::state_values::value_files;
use crate::state_samples::extract;
use crate::support::{self, Fixture, put_op};

#[test]
fn values_with_and_without_a_checksum_are_sent_compressed() {
    for name in ["dictionary", "checksums"] {
        let dir = extract(name);
        let applied = support::applied_in(dir.path());
        let fixture = Fixture::at(dir.path(), applied.index);
        let mut other = Fixture::new();
        let mut sender = fixture.reader.transfer().unwrap();
        let mut receiver = StoreMaintenance::of(&other.reader).receive().unwrap();
        let mut sent = 0;
        while let Some(chunk) = sender.next_chunk().unwrap() {
            sent += chunk.len() as i64;
            receiver.take(chunk).unwrap();
        }
        other.store.as_mut().unwrap().install(receiver.finish().unwrap()).unwrap();
        assert_eq!(other.reader.hash_kv(0).unwrap().hash, 1_097_811_638, "{name}");
        assert!(sent < 100_000, "{name}: {sent} bytes");
    }
}

#[test]
fn a_damaged_value_is_not_sent() {
    const DIR: &str = "KELSON_TEST_DIR";
    const AT: &str = "KELSON_TEST_AT";
    if let (Some(dir), Ok(from_end)) = (std::env::var_os(DIR), std::env::var(AT)) {
        let options = Options::new(&dir);
        let (_store, reader) =
            kelson_storage::open(&options, DurableIndex::manual(u64::MAX).0).unwrap();
        let path = value_files(Path::new(&dir)).pop().unwrap();
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.len() - from_end.parse::<usize>().unwrap();
        bytes[at] ^= 1;
        fs::write(&path, bytes).unwrap();
        let mut sender = reader.transfer().unwrap();
        while sender.next_chunk().unwrap().is_some() {}
        return;
    }
    // Damage to the checksum of the compressed bytes is harmless, because the row has a second
    // checksum of its own.
    for (from_end, is_sent) in [(1, true), (11, false), (20, false), (200, false)] {
        let mut fixture = Fixture::new();
        let numbers = Vec::from_iter((0..2000).map(|number| format!("the number {number}")));
        fixture.ok(put_op("key", &numbers.join(" ")));
        fixture.store.take().unwrap().shutdown();
        let name = std::thread::current().name().unwrap().to_owned();
        let mut member = Command::new(std::env::current_exe().unwrap());
        member.args(["--exact", &name]).env(DIR, fixture.data_dir()).env(AT, from_end.to_string());
        let ended = member.output().unwrap();
        assert_eq!(ended.status.code(), is_sent.then_some(0), "{from_end}: {ended:?}");
    }
}
