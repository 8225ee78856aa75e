//! Tests with system calls that fail while a member opens its files. Each call fails once, as with
//! a temporary disk error, or together with all later calls, as when the process has too many open
//! files.
//!
//! A file that cannot be read must be treated neither as missing nor as damaged. Opening the member
//! must report the error of the operating system, and the next attempt must find all data.

#![allow(clippy::unwrap_used, reason = "a test may fail loudly")]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bytes::Bytes;
use kelson_api::command::Command as Asked;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::CompactionRequest;
use kelson_storage::log::{Entry, Log, LogOptions, OpenedLog};
use kelson_storage::{
    DataDir, DefragmentError, Identity, LogId, Options, Reader, Store, StoreMaintenance,
};

use crate::support::{put_op, shim};

/// Environment variable with the data directory for the process that a test starts.
const DIR: &str = "KELSON_TEST_DIR";
const ENTRIES: u64 = 300;

/// The data that a member has after a start.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Found {
    identity: Option<Identity>,
    storage_uuid: [u8; 16],
    vote: Option<Bytes>,
    last: LogId,
    state: String,
}

/// The data directory, log and state of a member, without a server.
struct Member {
    found: Found,
    store: Store,
    reader: Reader,
    log: Log,
    _dir: DataDir,
}

/// The operation in entry `index` of the log.
fn entry(index: u64) -> Op {
    put_op(
        &format!("key{}", index % 40),
        &format!("{index} ").repeat(100 + 500 * (index % 2) as usize),
    )
}

fn apply(store: &mut Store, index: u64, op: Op) {
    let command = Asked { op: Some(op), ..Default::default() };
    store.apply(LogId { term: 1, index }, &[command]).unwrap();
}

fn start(data_dir: &Path) -> Result<Member, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let dir = DataDir::open(data_dir).map_err(|error| text(&error))?;
    let log = LogOptions::new(dir.wal_dir(), dir.storage_uuid());
    let log = Log::open(LogOptions { segment_bytes: 64 << 10, ..log });
    let OpenedLog { log, vote, last, .. } = log.map_err(|error| text(&error))?;
    let options = Options::new(data_dir);
    let opened = kelson_storage::open(&options, log.durable());
    let (mut store, reader) = opened.map_err(|error| text(&error))?;
    for index in store.applied().index + 1..=last.index {
        apply(&mut store, index, entry(index));
    }
    let state = format!("{:?} and {} keys", reader.hash_kv(0).unwrap(), reader.key_count());
    let identity = dir.identity();
    let storage_uuid = dir.storage_uuid();
    let found = Found { identity, storage_uuid, vote, last, state };
    Ok(Member { found, store, reader, log, _dir: dir })
}

impl Member {
    fn write(&mut self, index: u64, op: Op) {
        let id = LogId { term: 1, index };
        let one = Entry { id, kind: 0, payload: Bytes::from_static(b"an entry") };
        wait(|done| self.log.append(vec![one], done));
        apply(&mut self.store, index, op);
    }

    fn stop(self) -> Found {
        self.store.shutdown();
        self.log.shutdown();
        self.found
    }
}

fn wait(operation: impl FnOnce(kelson_storage::log::DoneCallback)) {
    let (sender, receiver) = std::sync::mpsc::channel();
    operation(Box::new(move |result| sender.send(result).unwrap()));
    receiver.recv().unwrap().unwrap();
}

/// Creates a member with all entries in its log and its state. The log is purged up to `purged`.
fn make(data_dir: &Path, purged: u64) -> Found {
    let mut member = start(data_dir).unwrap();
    member._dir.set_identity(Identity { cluster_id: 5, member_id: 7 }).unwrap();
    wait(|done| member.log.save_vote(Bytes::from_static(b"a vote"), done));
    for index in 1..=ENTRIES {
        member.write(index, entry(index));
    }
    member.stop();
    if purged > 0 {
        let member = start(data_dir).unwrap();
        wait(|done| member.log.purge(LogId { term: 1, index: purged }, done));
        member.stop();
    }
    start(data_dir).unwrap().stop()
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

/// A system call that fails.
#[derive(Clone, Copy, Debug)]
struct Fault {
    call: &'static str,
    below: &'static str,
    nth: usize,
    /// True if all later calls fail too.
    goes_on: bool,
    errno: i32,
}

/// A fault that never triggers, because calls are counted from 1.
const NO_FAULT: Fault = Fault { call: "open", below: "/", nth: 0, goes_on: false, errno: 5 };

/// Runs the test `part` of this file in a separate process, with a data directory and a fault.
fn run(part: &str, data_dir: &Path, shim: &Path, fault: Fault) -> Output {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", &format!("nightly::failing_calls::{part}"), "--nocapture"])
        .env(DIR, data_dir)
        // Without `PATH`, sled cannot run the program `sync`, which would wait for all disks of the
        // machine.
        .env("PATH", "")
        .env("LD_PRELOAD", shim)
        .env("FAIL_BELOW", fault.below)
        .env("FAIL_CALL", fault.call)
        .env("FAIL_NTH", fault.nth.to_string())
        .env("FAIL_ERRNO", fault.errno.to_string());
    if fault.goes_on {
        command.env("FAIL_ON", "1");
    }
    command.output().unwrap()
}

/// The data directory if this process was started by a test; `None` in the test itself.
fn given() -> Option<PathBuf> {
    std::env::var_os(DIR).map(PathBuf::from)
}

/// Starts the member again without a fault and returns the output of the test `START`.
fn next_start(data_dir: &Path, shim: &Path, case: &str) -> String {
    let output = run(START, data_dir, shim, NO_FAULT);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        text.contains("found "),
        "{case}: then {text}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    text
}

const START: &str = "a_start_with_a_failing_call_changes_nothing";

/// A file that cannot be read is not a missing file. If `CURRENT` counted as missing, the start
/// would delete the live state.
#[test]
fn a_start_with_a_failing_call_changes_nothing() {
    if let Some(data_dir) = given() {
        match start(&data_dir) {
            Ok(member) => println!("found {:?}", member.stop()),
            Err(refusal) => println!("refused: {refusal}"),
        }
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let shim = shim(temp.path());
    let mut refused = 0;
    let mut started = 0;
    let mut ended = 0;
    // The first member has its whole log and could rebuild its state from it, but must not do so.
    // The second member has purged half of its log and could not rebuild its state.
    let members = [0, ENTRIES / 2].map(|purged| {
        let whole = temp.path().join(format!("whole-{purged}"));
        let right = format!("found {:?}", make(&whole, purged));
        (whole, right)
    });
    for (call, goes_on, errno) in [
        ("open", false, 5),
        ("open", true, 24),
        ("stat", false, 5),
        ("list", false, 5),
        ("read", false, 5),
        ("sync", false, 5),
    ] {
        let mut nth = 1;
        loop {
            let (whole, right) = &members[nth % 2];
            let fault = Fault { call, below: "/member", nth, goes_on, errno };
            let dir = temp.path().join("tried");
            copy(whole, &dir);
            let output = run(START, &dir, &shim, fault);
            let text = String::from_utf8_lossy(&output.stdout);
            let noise = String::from_utf8_lossy(&output.stderr);
            let Some(failed) = noise.lines().find(|line| line.contains("shim: failed")) else {
                assert!(text.contains(right), "{text}{noise}");
                fs::remove_dir_all(&dir).unwrap();
                break;
            };
            let case = format!("{fault:?}, {}, {failed}", whole.display());
            if let Some((_, refusal)) = text.split_once("refused: ") {
                refused += 1;
                assert!(refusal.contains(&format!("(os error {errno})")), "{case}: {refusal}");
                assert!(refusal.contains("start"), "says what to do, {case}: {refusal}");
                assert!(!refusal.contains("delete its data"), "{case}: {refusal}");
            } else if text.contains("found ") {
                started += 1;
                assert!(text.contains(right), "{case}: {text}");
            } else {
                // sled or the log ended the process.
                ended += 1;
            }
            let again = next_start(&dir, &shim, &case);
            assert!(again.contains(right), "{case}: then {again}");
            let is_aside = |name: String| name.starts_with("state.bad");
            let names = fs::read_dir(dir.join("member")).unwrap();
            let mut names = names.map(|entry| entry.unwrap().file_name().to_string_lossy().into());
            assert!(!names.any(is_aside), "{case}: a sound state was set aside");
            fs::remove_dir_all(&dir).unwrap();
            // Listing a large directory takes many similar calls, so some of them are skipped.
            nth += if call == "list" { 1 + nth / 4 } else { 1 };
        }
    }
    println!("{refused} refused, {started} started, {ended} ended");
    assert!(refused > 50, "{refused} refused, {started} started, {ended} ended");
}

/// If `CURRENT` cannot be read, a defragmentation must not treat it as missing and delete the state
/// that is in use.
#[test]
fn a_rewrite_with_a_failing_call_keeps_the_live_state() {
    const NAME: &str = "a_rewrite_with_a_failing_call_keeps_the_live_state";
    let entries = ENTRIES + 20;
    if let Some(data_dir) = given() {
        let mut member = start(&data_dir).unwrap();
        let current = || fs::read(data_dir.join("member/state/CURRENT")).unwrap();
        let first = current();
        let mut index = ENTRIES;
        while index < entries && current() == first {
            index += 1;
            let revision = member.reader.revision();
            // Only the newest value of each key remains, so the copy is much smaller.
            let op = CompactionRequest { revision, physical: true };
            member.write(index, Op::Compaction(op));
            let ticket = member.reader.compaction_ticket();
            while !ticket.is_finished() {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            let outcome = StoreMaintenance::of(&member.reader).defragment();
            assert!(matches!(outcome, Ok(_) | Err(DefragmentError::NoDirectory(_))), "{outcome:?}");
        }
        println!("{}", if current() == first { "kept" } else { "rewritten" });
        member.stop();
        return;
    }
    let temp = tempfile::tempdir().unwrap();
    let shim = shim(temp.path());
    let whole = temp.path().join("whole");
    make(&whole, ENTRIES / 2);
    for call in ["open", "stat", "read"] {
        for nth in 1.. {
            let fault = Fault { call, below: "/state/CURRENT", nth, goes_on: false, errno: 5 };
            let dir = temp.path().join("tried");
            copy(&whole, &dir);
            let output = run(NAME, &dir, &shim, fault);
            let noise = String::from_utf8_lossy(&output.stderr);
            let again = next_start(&dir, &shim, &format!("{fault:?}"));
            assert!(again.contains("and 40 keys"), "{fault:?}: then {again}");
            fs::remove_dir_all(&dir).unwrap();
            if !noise.contains("shim: failed") {
                let text = String::from_utf8_lossy(&output.stdout);
                assert!(text.contains("rewritten"), "there was a rewrite to fail: {text}{noise}");
                break;
            }
        }
    }
}
