//! The nightly step `fuzzers`: the targets of tests/fuzz.

use std::path::Path;
use std::process::Command;
use std::{fs, io};

use kelson_testkit::member::Member;

use super::scope::Scope;
use crate::binaries::{cargo, root, run_command};
use crate::peers::{self, capture};

/// What fills etcd's files, as commands of etcdctl.
const PAST: [&str; 8] = [
    "put a 1",
    "put b 2",
    "put a 3",
    "del b",
    "lease grant 500",
    "role add reader",
    "user add one:password",
    "compaction 3",
];

pub(super) fn run(scope: &Scope) -> Result<(), String> {
    let fuzz = |words: &[&str]| {
        let mut command = cargo();
        command.args(["+nightly", "fuzz"]).args(words).current_dir(root().join("tests"));
        // A failed restore leaks its unfinished state, because the process normally ends then.
        command.env("ASAN_OPTIONS", "detect_leaks=0");
        command
    };
    if capture(&mut fuzz(&["--version"])).is_err() {
        run_command(cargo().args(["install", "--locked", "cargo-fuzz"]))?;
    }
    // The targets must run the versions of the libraries that the product has. Cargo adds libFuzzer.
    fs::copy(root().join("Cargo.lock"), root().join("tests/fuzz/Cargo.lock"))
        .map_err(|error| format!("copy Cargo.lock to tests/fuzz: {error}"))?;
    seed_with_files_of_etcd()?;
    let time = scope.size("-max_total_time=55", "-max_total_time=300");
    let limits = [time, "-rss_limit_mb=2048", "-timeout=20", "-max_len=65536"];
    capture(&mut fuzz(&["list"]))?.lines().try_for_each(|target| {
        run_command(fuzz(&["run", target, "--", &format!("-seed={}", scope.seed())]).args(limits))
    })
}

/// Random bytes hardly get past the first pages of a database.
fn seed_with_files_of_etcd() -> Result<(), String> {
    let binaries = peers::ensure_newest()?;
    let dir = tempfile::tempdir().map_err(|error| format!("a folder for etcd: {error}"))?;
    let mut etcd = Member::in_dir(&binaries.join("etcd"), dir.path());
    etcd.flags.push("--snapshot-count=5".to_owned());
    etcd.try_spawn()?;
    for line in PAST.into_iter().chain(["snapshot save saved.db"]) {
        let mut etcdctl = Command::new(binaries.join("etcdctl"));
        etcdctl.args(line.split(' ')).args(["--endpoints", &etcd.endpoint()]);
        capture(etcdctl.current_dir(dir.path()))?;
    }
    etcd.stop();
    write_seeds(&dir.path().join("saved.db"), &etcd.data_dir.join("member"))
        .map_err(|error| format!("copy etcd's files to tests/fuzz/corpus: {error}"))
}

fn write_seeds(snapshot: &Path, member: &Path) -> io::Result<()> {
    const DIGEST: usize = 32;
    /// The rest of the file is empty.
    const LOG: usize = 4096;
    let file_of = |kind: &str| {
        let mut paths = fs::read_dir(member.join(kind))?.flatten().map(|entry| entry.path());
        let path = paths.find(|path| path.extension().is_some_and(|end| end == kind));
        fs::read(path.ok_or(io::Error::other(format!("etcd has left no .{kind} file")))?)
    };
    let mut database = fs::read(snapshot)?;
    let mut log = file_of("wal")?;
    database.truncate(database.len().saturating_sub(DIGEST));
    log.truncate(LOG);
    let seeds = [
        // The first byte tells this target that a whole file follows.
        ("etcd_restore", [&[0], &database[..]].concat()),
        ("etcd_database", database),
        ("etcd_log", log),
        ("etcd_snap", file_of("snap")?),
    ];
    seeds.into_iter().try_for_each(|(target, bytes)| {
        let corpus = root().join("tests/fuzz/corpus").join(target);
        fs::create_dir_all(&corpus)?;
        fs::write(corpus.join("of-etcd"), bytes)
    })
}
