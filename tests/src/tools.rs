//! Runs command-line tools to completion: those of Kelson, and those of etcd that are built by
//! `cargo xtask peers`. The callers decide which output is right.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_testkit::cluster::Cluster;
pub use kelson_testkit::tree::{bytes_below, copy_dir, files, files_below};

use crate::binaries::{kelson_binary, root};

/// Exit code and output of a binary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// Exit code; `None` if a signal killed the binary.
    pub code: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Said {
    /// Runs a command to completion.
    pub fn of(command: &mut Command) -> Self {
        let done = command.output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: done.status.code(), out: text(&done.stdout), err: text(&done.stderr) }
    }

    /// Asserts that the binary succeeded and returns its standard output.
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.out
    }

    /// The standard output, or all of it as an error if the binary failed.
    pub fn result(self) -> Result<String, String> {
        if self.code == Some(0) { Ok(self.out) } else { Err(format!("{self:?}")) }
    }

    /// Asserts that the binary exited with `code` and did not panic, and returns its standard
    /// error.
    pub fn failure(self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(!self.err.contains("panicked"), "{self:?}");
        self.err
    }
}

/// Path of a binary that `cargo xtask peers` built.
pub fn peer(name: &str) -> PathBuf {
    let path = root().join("target/peers/bin").join(name);
    assert!(path.exists(), "{name} is missing: run `cargo xtask peers`");
    path
}

/// Runs a binary to completion.
pub fn run<S: AsRef<OsStr>>(binary: &Path, arguments: impl IntoIterator<Item = S>) -> Said {
    Said::of(Command::new(binary).args(arguments))
}

/// Runs the binary under test to completion.
pub fn kelson<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Said {
    run(&kelson_binary(), arguments)
}

/// Runs a command of the binary under test against endpoints. Spaces separate its words.
pub fn kelson_at(endpoints: &str, line: &str) -> Said {
    let endpoints = format!("--endpoints={endpoints}");
    kelson(line.split(' ').chain([&endpoints, "--dial-timeout=1m", "--command-timeout=1m"]))
}

/// Like [`kelson_at`], for commands that must succeed, with `; ` between them.
pub fn kelson_script(endpoints: &str, lines: &str) {
    lines.split("; ").for_each(|line| drop(kelson_at(endpoints, line).ok()));
}

/// Restores a snapshot as a member of a cluster, with Kelson or etcdutl.
pub fn restore_member(
    tool: &Path,
    snapshot: &Path,
    cluster: &Cluster,
    index: usize,
    flags: &[&str],
) {
    let mut words = vec![snapshot.display().to_string(), cluster.data_flag(index)];
    words.extend(cluster.identity_flags(index));
    run(
        tool,
        ["snapshot", "restore"]
            .into_iter()
            .chain(words.iter().map(String::as_str))
            .chain(flags.iter().copied()),
    )
    .ok();
}

/// The last index that a member has purged from its log.
pub fn last_purged(cluster: &Cluster, member: usize) -> u64 {
    let log = kelson([Path::new("log"), Path::new("--json"), &cluster.data_dir(member)]).out;
    let purges = log.lines().filter(|line| line.contains(r#""kind":"purged""#));
    let index = |line| serde_json::from_str::<serde_json::Value>(line).ok()?["index"].as_u64();
    purges.filter_map(index).max().unwrap_or(0)
}

/// Asserts that a text has a part, and shows the text if not.
#[track_caller]
pub fn assert_contains(text: impl AsRef<str>, part: impl AsRef<str>) {
    let text = text.as_ref();
    assert!(text.contains(part.as_ref()), "{:?} is not in:\n{text}", part.as_ref());
}

/// The number in an environment variable, if it is set.
pub fn env_number<T: std::str::FromStr>(name: &str) -> Option<T> {
    let number = std::env::var(name).ok()?.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is no number")))
}

/// A directory that is removed when it is dropped.
pub fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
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
