//! Tests of the commands for the files of a stopped member, with files that only a crash leaves
//! behind.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use bytes::Bytes;
use kelson_api::command::{Command, MembersChange, command::Op};
use kelson_api::etcdserverpb::Member;
use kelson_storage::log::{DurableIndex, Entry, Log, LogOptions};
use kelson_storage::{DataDir, LogId, Options};

use crate::process;

/// Creates the data directory of a voter in a cluster of two. It was killed before it applied the
/// last entry of its log.
fn make_killed_voter(data_dir: &Path) {
    let dir = DataDir::open(data_dir).expect("creates");
    let options = LogOptions::new(dir.wal_dir(), dir.storage_uuid());
    let log = Log::open(LogOptions { segment_bytes: 64 << 10, ..options }).expect("creates").log;
    log.save_vote(Bytes::from_static(b"vote"), Box::new(drop));
    let entry = |index| Entry { id: LogId { term: 1, index }, kind: 0, payload: Bytes::new() };
    log.append(vec![entry(1), entry(2)], Box::new(drop));
    log.shutdown();
    let (durable, _publisher) = DurableIndex::manual(u64::MAX);
    let (mut store, _) = kelson_storage::open(&Options::new(data_dir), durable).expect("creates");
    let put = vec![Member { id: 1, ..Member::default() }, Member { id: 2, ..Member::default() }];
    let op = Some(Op::MembersChange(MembersChange { put, remove: Vec::new() }));
    let command = Command { op, ..Command::default() };
    store.apply(LogId { term: 1, index: 1 }, &[command]).expect("applies");
    store.shutdown();
}

/// Returns the exit code and the standard error.
fn run(words: &[&str]) -> (Option<i32>, String) {
    let output = process::command().args(words).output().expect("the binary runs");
    (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn a_killed_voter_is_exported_with_a_warning() {
    let temp = tempfile::tempdir().expect("a directory");
    let from = temp.path().join("from");
    let to = temp.path().join("to");
    make_killed_voter(&from);
    let from = from.display().to_string();
    let target = to.display().to_string();
    let url = "http://127.0.0.1:2380";
    let list = format!("m1={url}");
    let urls = format!("--initial-advertise-peer-urls={url}");
    let words = ["export", "--data-dir", &from, "--to", &target, "--name=m1", &urls];
    let (code, said) = run(&[&words[..], &["--initial-cluster", &list]].concat());
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains("log entries applied in memory: 1"), "{said}");
    assert!(said.contains("may lack acknowledged writes"), "{said}");
    assert!(to.join("member/snap/db").exists());
}

#[test]
fn a_defragmentation_says_if_it_rewrites_nothing() {
    let temp = tempfile::tempdir().expect("a directory");
    make_killed_voter(temp.path());
    let dir = temp.path().display().to_string();
    let defrag = || {
        let (code, said) = run(&["defrag", "--data-dir", &dir]);
        assert_eq!(code, Some(0), "{said}");
        // Scripts look for this line.
        assert!(said.contains(&format!("finished defragmenting directory {dir}: ")), "{said}");
        said
    };
    // The first runs may free some space and rewrite the files.
    let is_told = (0..5).any(|_| defrag().contains("the files were not rewritten"));
    assert!(is_told, "there was always something to free");
}

#[test]
fn a_damaged_state_is_left_to_check() {
    let temp = tempfile::tempdir().expect("a directory");
    make_killed_voter(temp.path());
    std::fs::write(temp.path().join("member/state/CURRENT"), "unreadable").expect("writes");
    let dir = temp.path().display().to_string();
    for command in ["hashkv", "defrag"] {
        let (code, said) = run(&[command, "--data-dir", &dir]);
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains(&format!("`kelson check --data-dir {dir}`")), "{said}");
        assert!(!said.contains("delete"), "{said}");
    }
}

#[test]
fn a_newer_state_is_left_to_the_newer_version() {
    let temp = tempfile::tempdir().expect("a directory");
    make_killed_voter(temp.path());
    let current = "kelson state 2\n0000000000000001\n152bae2a\n";
    std::fs::write(temp.path().join("member/state/CURRENT"), current).expect("writes");
    let dir = temp.path().display().to_string();
    for command in ["hashkv", "defrag"] {
        let (code, said) = run(&[command, "--data-dir", &dir]);
        assert_eq!(code, Some(1), "{said}");
        assert!(said.contains("start the newer version"), "{said}");
    }
}

#[test]
fn etcdutl_completes_its_commands() {
    let links = tempfile::tempdir().expect("a directory");
    let etcdutl = links.path().join("etcdutl");
    std::os::unix::fs::symlink(process::command().get_program(), &etcdutl).expect("a link");
    let run = |words: &[&str]| {
        std::process::Command::new(&etcdutl).args(words).output().expect("the binary runs")
    };
    for (shell, text) in [("bash", "complete -F"), ("zsh", "#compdef etcdutl")] {
        let output = run(&["completion", shell]);
        let script = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success() && script.contains(text), "{shell}: {script}");
        assert!(script.contains("hashkv"), "{shell}: {script}");
    }
    assert_eq!(run(&["completion"]).status.code(), Some(1));
    assert_eq!(run(&["completion", "csh"]).status.code(), Some(1));
}

mod slow {
    use super::*;

    /// Reading a large member takes minutes. Here, a file that gives no data stands for it.
    #[test]
    fn a_long_check_shows_that_it_works() {
        let temp = tempfile::tempdir().expect("a directory");
        make_killed_voter(temp.path());
        let identity = temp.path().join("member/identity");
        std::fs::remove_file(&identity).expect("removed");
        let made =
            std::process::Command::new("mkfifo").arg(&identity).status().expect("mkfifo runs");
        assert!(made.success());
        let mut command = process::command();
        command.arg("check").arg("--data-dir").arg(temp.path()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("the binary runs");
        let said = BufReader::new(child.stderr.take().expect("a pipe")).lines().next();
        child.kill().expect("it still runs");
        child.wait().expect("a child");
        let said = said.expect("a line").expect("text");
        assert!(said.starts_with("after ") && said.ends_with(" written"), "{said}");
    }
}
