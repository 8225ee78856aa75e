//! Tests that states written by earlier versions can still be opened. tests/samples/README.md
//! describes how the samples were made.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use bytes::{Buf, Bytes};
use kelson_storage::log::DurableIndex;
use kelson_storage::{Options, StoreMaintenance};
use tempfile::TempDir;

use crate::nightly::state_values::value_files;
use crate::support::{self, Fixture};

/// The HashKV of every sample at revision 14, as computed by the version that wrote the sample.
const HASH: u32 = 4_282_204_922;

fn sample(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/samples").join(name)
}

pub(crate) fn extract(name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = sample(&format!("state-{name}.tar.gz"));
    assert!(
        Command::new("tar").arg("-xf").arg(archive).current_dir(&dir).status().unwrap().success()
    );
    dir
}

/// Opens a sample, and checks its hash and that it has one value file after opening.
fn check(dir: &Path, what: &str) -> Fixture {
    let applied = support::applied_in(dir);
    let fixture = Fixture::at(dir, applied.index);
    assert_eq!(fixture.reader.hash_kv(14).unwrap().hash, HASH, "{what}");
    assert_eq!(value_files(dir).len(), 1, "{what}");
    fixture
}

#[test]
fn states_of_each_format_open_with_the_hash_that_their_writer_had() {
    for name in ["624292a", "layout-3", "layout-4"] {
        let dir = extract(name);
        let mut fixture = check(dir.path(), name);
        fixture.reopen();
        assert_eq!(fixture.reader.hash_kv(14).unwrap().hash, HASH, "{name}");
    }
}

#[test]
fn values_that_were_compressed_with_a_dictionary_come_back() {
    let dir = extract("dictionary");
    let applied = support::applied_in(dir.path());
    let fixture = Fixture::at(dir.path(), applied.index);
    assert_eq!(fixture.reader.hash_kv(0).unwrap().hash, 1_097_811_638);
    let numbers: Vec<_> = (739..=1539).map(|number| number.to_string()).collect();
    assert_eq!(fixture.range(support::get("key3", "")).kvs[0].value, numbers.join(" ") + "\n");
}

#[test]
fn an_alarm_with_a_reserve_stays_and_refuses_no_write_when_applying() {
    let dir = extract("reserve-alarm");
    let mut fixture = Fixture::at(dir.path(), support::applied_in(dir.path()).index);
    assert!(fixture.reader.has_alarm(kelson_storage::NOSPACE_WITH_RESERVE));
    assert_eq!(fixture.ok(support::put_op("key", "value")), 2);
}

#[test]
fn a_transfer_with_compressed_rows_is_received_with_that_hash() {
    let mut rest = Bytes::from(fs::read(sample("transfer-4.bin")).unwrap());
    let mut fixture = Fixture::new();
    let mut receiver = StoreMaintenance::of(&fixture.reader).receive().unwrap();
    while !rest.is_empty() {
        let len = rest.get_u32() as usize;
        receiver.take(rest.split_to(len)).unwrap();
    }
    fixture.store.as_mut().unwrap().install(receiver.finish().unwrap()).unwrap();
    assert_eq!(fixture.reader.hash_kv(14).unwrap().hash, HASH);
}

mod nightly {
    use super::*;

    #[test]
    fn a_conversion_that_is_killed_at_any_sync_or_removal_loses_nothing() {
        const DIR: &str = "KELSON_TEST_DIR";
        if let Some(dir) = std::env::var_os(DIR) {
            let options = Options::new(dir);
            let (store, _) =
                kelson_storage::open(&options, DurableIndex::manual(u64::MAX).0).unwrap();
            return store.shutdown();
        }
        let temp = tempfile::tempdir().unwrap();
        let name = std::thread::current().name().unwrap().to_owned();
        let shim = support::shim(temp.path());
        let is_killed = |dir: &Path, call: &str, nth: usize| {
            let mut member = Command::new(std::env::current_exe().unwrap());
            // Without `PATH`, sled cannot run the program `sync`.
            member.args(["--exact", &name, "--nocapture"]).env(DIR, dir).env("PATH", "");
            member
                .env("LD_PRELOAD", &shim)
                .env("FAIL_BELOW", "/member/state")
                .env("FAIL_ERRNO", "kill");
            let ended =
                member.env("FAIL_CALL", call).env("FAIL_NTH", nth.to_string()).output().unwrap();
            let is_killed = String::from_utf8_lossy(&ended.stderr).contains("shim: failed");
            assert!(is_killed || ended.status.success(), "{ended:?}");
            is_killed
        };
        let mut cuts = 0;
        for call in ["sync", "remove"] {
            for nth in 1.. {
                let dir = extract("layout-3");
                if !is_killed(dir.path(), call, nth) {
                    break;
                }
                if nth % 4 == 0 {
                    is_killed(dir.path(), call, nth / 2);
                }
                let _open = check(dir.path(), &format!("{call} {nth}"));
                let names = fs::read_dir(dir.path().join("member/state")).unwrap();
                let generations = names.filter(|entry| entry.as_ref().unwrap().path().is_dir());
                assert_eq!(generations.count(), 1, "{call} {nth}");
                cuts += 1;
            }
        }
        println!("{cuts} cuts");
        assert!(cuts > 20, "{cuts} cuts");
    }
}
