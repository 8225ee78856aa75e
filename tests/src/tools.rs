//! Runs command-line programs to completion: tools of Kelson, and those of etcd that are built by
//! `cargo xtask peers`. The callers decide which output is right.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::programs::root;

/// Exit code and output of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// Exit code; `None` if a signal killed the program.
    pub code: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Said {
    /// Asserts that the program succeeded and returns its standard output.
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }

    /// Asserts that the program exited with `code` and did not panic, and returns its standard
    /// error.
    pub fn failure(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(!self.err.contains("panicked"), "{self:?}");
        self.err
    }
}

/// Path of a program that `cargo xtask peers` built.
pub fn peer(name: &str) -> PathBuf {
    let path = root().join("target/peers/bin").join(name);
    assert!(path.exists(), "{name} is missing: run `cargo xtask peers`");
    path
}

/// Runs a program to completion.
pub fn run<S: AsRef<OsStr>>(program: &Path, arguments: impl IntoIterator<Item = S>) -> Said {
    let mut command = Command::new(program);
    let done = command.args(arguments).output();
    let done = done.unwrap_or_else(|error| panic!("start {}: {error}", program.display()));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Said { code: done.status.code(), out: text(&done.stdout), err: text(&done.stderr) }
}

/// Runs etcdctl against an endpoint. Its own time limits are too short for a busy machine.
pub fn try_etcdctl(endpoint: &str, arguments: &[&str]) -> Said {
    let endpoint = format!("--endpoints={endpoint}");
    let flags = [endpoint.as_str(), "--dial-timeout=1m", "--command-timeout=5m"];
    run(&peer("etcdctl"), flags.iter().chain(arguments))
}

/// Like [`try_etcdctl`] for a command that must succeed. Returns its output.
pub fn etcdctl(endpoint: &str, arguments: &[&str]) -> String {
    try_etcdctl(endpoint, arguments).ok()
}

/// Returns etcd's hash of the key space at a revision (0 = the newest) and the compact revision.
pub fn hash_kv(endpoint: &str, revision: i64) -> (u64, i64) {
    hash_kv_for(endpoint, revision, &[])
}

/// Like [`hash_kv`], with further etcdctl flags.
pub fn hash_kv_for(endpoint: &str, revision: i64, flags: &[&str]) -> (u64, i64) {
    let revision = format!("--rev={revision}");
    let words = ["endpoint", "hashkv", "-w", "json", &revision];
    let text = etcdctl(endpoint, &[flags, &words].concat());
    let number = |name: &str| {
        let rest = text.split(&format!("\"{name}\":")).nth(1);
        let rest = rest.unwrap_or_else(|| panic!("no {name} in {text}"));
        let end = rest.find(|c: char| c != '-' && !c.is_ascii_digit()).unwrap_or(rest.len());
        rest[..end].parse::<i64>().unwrap_or_else(|error| panic!("{name} in {text}: {error}"))
    };
    (number("hash").unsigned_abs(), number("compact_revision"))
}

/// All files in a directory tree with their contents, sorted by path.
pub fn files(dir: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let mut found = Vec::new();
    let mut waiting = vec![dir.to_path_buf()];
    while let Some(dir) = waiting.pop() {
        for entry in std::fs::read_dir(&dir).expect("list a directory").flatten() {
            let path = entry.path();
            if path.is_dir() {
                waiting.push(path);
            } else {
                found.push((path.clone(), std::fs::read(&path).expect("read a file")));
            }
        }
    }
    found.sort();
    found
}

/// Copies a directory tree.
pub fn copy_dir(from: &Path, to: &Path) {
    for (path, bytes) in files(from) {
        let path = to.join(path.strip_prefix(from).expect("it is below"));
        std::fs::create_dir_all(path.parent().expect("it has one")).expect("make a directory");
        std::fs::write(path, bytes).expect("write a file");
    }
}
