//! What a member tells about itself at `/metrics`, and the system about its process.

use std::collections::BTreeMap;

use kelson_testkit::http::http_get;
use kelson_testkit::member::Member;

/// All metrics of a member: the name with its labels, and the value.
///
/// # Panics
///
/// If the member does not answer.
pub fn metrics(server: &Member) -> BTreeMap<String, f64> {
    metrics_at(server.client_port)
}

/// The [`metrics`] of the member with this client port.
///
/// # Panics
///
/// If the member does not answer.
pub fn metrics_at(port: u16) -> BTreeMap<String, f64> {
    let (status, text) = http_get(port, "/metrics").expect("an answer");
    assert_eq!(status, 200);
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    let pairs = lines.filter_map(|line| line.rsplit_once(' '));
    pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect()
}

/// Memory of a member's process in bytes.
///
/// # Panics
///
/// If it does not run.
pub fn memory(server: &Member) -> u64 {
    bytes_in_status(server, "VmRSS:")
}

/// The most memory that a member's process has had, in bytes.
///
/// # Panics
///
/// If it does not run.
pub fn highest_memory(server: &Member) -> u64 {
    bytes_in_status(server, "VmHWM:")
}

/// The memory of a member's process that the kernel cannot take back, in bytes.
///
/// # Panics
///
/// If it does not run.
pub fn anonymous_memory(server: &Member) -> u64 {
    bytes_in_status(server, "RssAnon:")
}

fn bytes_in_status(server: &Member, field: &str) -> u64 {
    let pid = server.pid().expect("it runs");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("its memory");
    let kib = line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number");
    kib * 1024
}

/// Number of open files of a member's process, with its connections.
///
/// # Panics
///
/// If it does not run.
pub fn open_files(server: &Member) -> usize {
    let pid = server.pid().expect("it runs");
    std::fs::read_dir(format!("/proc/{pid}/fd")).expect("it runs").count()
}
