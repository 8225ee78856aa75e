//! The works that both servers do, and how to run them.

use std::fmt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use super::{Cluster, Options};

/// A server may write its data to disk some time after the calls. That belongs to their cost.
const AFTERWARDS: Duration = Duration::from_millis(1500);

/// Requests of etcd's `benchmark`, which has no time limit.
const OFFICIAL_TOTAL: &str = "--total=60000";

/// Calls to measure.
pub(super) struct Work {
    pub(super) name: &'static str,
    pub(super) members: usize,
    /// Clients and connections.
    load: (usize, usize),
    /// The command with its flags.
    args: &'static str,
    /// The calls that count, by their name in the result.
    kind: &'static str,
    client: Client,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Client {
    Light,
    /// Also the light client, but at a fixed rate. The server then does all work within the time.
    FixedRate,
    /// etcd's `benchmark`.
    Official,
}

const PUT: &str = "put --val-size=256 --key-space-size=100000";
const TXN: &str = "kube --objects=10000 --val-size=256 --watchers=0 --list-rate=0 --event-rate=0";

/// All works. Their names select them on the command line.
pub(super) const WORKS: [Work; 12] = [
    work("range-s", 1, "range --key-space-size=100000 --consistency=s", "range"),
    work("range", 1, "range --key-space-size=100000", "range"),
    work("put", 1, PUT, "put"),
    work("txn", 1, TXN, "update"),
    work("lease", 1, "lease-keepalive", "keepalive"),
    Work {
        load: (10, 10),
        client: Client::FixedRate,
        ..work(
            "watch",
            1,
            "watch --streams=100 --watch-per-stream=10 --put-rate=50 --val-size=256",
            "event",
        )
    },
    Work {
        load: (100, 10),
        client: Client::FixedRate,
        ..work("put-1000", 1, "put --val-size=256 --key-space-size=100000 --rate=1000", "put")
    },
    work("put-3", 3, PUT, "put"),
    work("txn-3", 3, TXN, "update"),
    Work { load: (1, 1), ..work("one-3", 3, PUT, "put") },
    Work { client: Client::Official, ..work("official-put", 1, PUT, "") },
    Work { client: Client::Official, ..work("official-range", 1, "range foo", "") },
];

const fn work(name: &'static str, members: usize, args: &'static str, kind: &'static str) -> Work {
    Work { name, members, load: (1000, 100), args, kind, client: Client::Light }
}

/// The result of a work.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Sample {
    /// Processor time of all members. Unit: microseconds per call.
    pub(super) cpu: f64,
    pub(super) per_second: f64,
    pub(super) p99_ms: f64,
    /// Calls that failed or found nothing.
    pub(super) failed: u64,
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sample { cpu, per_second, p99_ms, failed } = self;
        write!(f, "{per_second:.0}/s, p99 {p99_ms:.2} ms, {cpu:.1} us, {failed} failed")
    }
}

impl Work {
    /// Lets a cluster do the work.
    pub(super) fn run(&self, options: &Options, cluster: &Cluster) -> Result<Sample, String> {
        if self.client == Client::Official {
            let before = cluster.cpu_seconds();
            let (sample, calls) = official(&options.benchmark, cluster, self.load, self.args)?;
            std::thread::sleep(AFTERWARDS);
            let cpu = (cluster.cpu_seconds() - before) * 1e6 / calls;
            return Ok(Sample { cpu, ..sample });
        }
        let settle = if self.client == Client::FixedRate { 0 } else { AFTERWARDS.as_millis() };
        let args = format!("{} --duration={}s --settle={settle}ms", self.args, options.seconds);
        let result = light(options.bench(), cluster, self.load, &args)?;
        read(&result, self.kind).ok_or_else(|| format!("no {} in {result}", self.kind))
    }
}

/// Runs `kelson bench` and returns its result.
fn light(
    client: &Path,
    cluster: &Cluster,
    load: (usize, usize),
    args: &str,
) -> Result<Value, String> {
    let (clients, conns) = load;
    let output = Command::new(client)
        .arg("bench")
        .args(args.split_whitespace())
        .args([format!("--clients={clients}"), format!("--conns={conns}")])
        .arg(format!("--endpoints={}", cluster.endpoints()))
        .arg(format!("--pids={}", cluster.pids()))
        .arg("--write-out=json")
        .output()
        .map_err(|error| format!("run {}: {error}", client.display()))?;
    serde_json::from_slice(&output.stdout).map_err(|_| {
        format!(
            "kelson bench {args}, {}: {}",
            cluster.peer,
            String::from_utf8_lossy(&output.stderr)
        )
    })
}

/// Reads the result of `kelson bench` for one kind of call.
fn read(result: &Value, kind: &str) -> Option<Sample> {
    let calls = &result["kinds"][kind];
    let count = calls["count"].as_f64()?;
    let errors = result["errors"].as_object()?.values().filter_map(Value::as_u64);
    Some(Sample {
        cpu: result["server_cpu_us"].as_f64()? * result["calls"].as_f64()? / count,
        per_second: calls["per_second"].as_f64()?,
        p99_ms: calls["p99_ms"].as_f64()?,
        failed: errors.sum::<u64>() + result["missing"].as_u64()?,
    })
}

/// Writes keys of 256 bytes, which `range --key-space-size` reads.
pub(super) fn fill(options: &Options, cluster: &Cluster, keys: u64) -> Result<(), String> {
    const PER_TXN: u64 = 100;
    let args = format!(
        "txn-put --val-size=256 --key-space-size={keys} --txn-ops={PER_TXN} --total={}",
        keys / PER_TXN
    );
    let result = light(options.bench(), cluster, (20, 4), &args)?;
    match read(&result, "txn") {
        Some(Sample { failed: 0, .. }) => Ok(()),
        _ => Err(format!("cannot fill {}: {}", cluster.peer, result["errors"])),
    }
}

/// Runs etcd's `benchmark`, and reads its text.
fn official(
    benchmark: &Path,
    cluster: &Cluster,
    load: (usize, usize),
    args: &str,
) -> Result<(Sample, f64), String> {
    let (clients, conns) = load;
    let output = Command::new(benchmark)
        .arg(format!("--endpoints={}", cluster.endpoints()))
        .args([format!("--conns={conns}"), format!("--clients={clients}")])
        .args(args.split_whitespace())
        .arg(OFFICIAL_TOTAL)
        .output()
        .map_err(|error| format!("run {}: {error}", benchmark.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    read_official(&text).ok_or_else(|| format!("unexpected output of benchmark:\n{text}\n{errors}"))
}

fn read_official(text: &str) -> Option<(Sample, f64)> {
    let number = |before: &str, after: &str| -> Option<f64> {
        let rest = &text[text.find(before)? + before.len()..];
        rest[..rest.find(after)?].trim().parse().ok()
    };
    let per_second = number("Requests/sec:", "\n")?;
    let p99_ms = number("99% in ", " secs")? * 1e3;
    let failed = text.split_once("Error distribution:").map_or(0, |(_, errors)| {
        let counts =
            errors.lines().filter_map(|line| line.trim().strip_prefix('[')?.split_once(']'));
        counts.filter_map(|(count, _)| count.parse::<u64>().ok()).sum()
    });
    Some((Sample { cpu: 0.0, per_second, p99_ms, failed }, number("Total:", "secs")? * per_second))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cost_of_a_result_is_that_of_the_calls_that_count() {
        let result = serde_json::json!({
            "calls": 10, "errors": {"x": 2}, "missing": 1, "server_cpu_us": 100.0,
            "kinds": {"event": {"count": 1000, "per_second": 200.0, "p99_ms": 3.0}},
        });
        let sample = Sample { cpu: 1.0, per_second: 200.0, p99_ms: 3.0, failed: 3 };
        assert_eq!(read(&result, "event"), Some(sample));
        assert_eq!(read(&result, "put"), None);
    }

    #[test]
    fn the_text_of_the_official_tool_is_read() {
        let text = "\nSummary:\n  Total:\t2.0000 secs.\n  Requests/sec:\t500.0000\n\n\
                    Latency distribution:\n  99% in 0.0200 secs.\n  99.9% in 0.0300 secs.\n\n\
                    Error distribution:\n  [3]\tetcdserver: no leader\n";
        let sample = Sample { cpu: 0.0, per_second: 500.0, p99_ms: 20.0, failed: 3 };
        assert_eq!(read_official(text), Some((sample, 1000.0)));
    }
}
