//! Runs `kelson bench` over TLS, and turns its result into rows.

use std::error::Error;
use std::process::{Command, Stdio};

use kelson_testkit::cluster::Cluster;
use serde_json::Value;

use super::Options;
use crate::member::certificate;

pub(super) const FAILED: &str = "failed calls";
pub(super) const WRONG: &str = "wrong answers";

pub(super) type Rows = Vec<(&'static str, f64)>;

pub(super) struct TlsClient {
    endpoints: Vec<String>,
    pids: Vec<String>,
}

impl TlsClient {
    /// Starts each member again, with a second port that has TLS.
    pub(super) fn of(cluster: &mut Cluster) -> Result<TlsClient, Box<dyn Error>> {
        let mut endpoints = Vec::new();
        let mut pids = Vec::new();
        for index in 0..cluster.members.len() {
            // A member that never starts holds the port.
            let spare = cluster.reserve();
            let port = cluster.client_port(spare);
            let member = &mut cluster.members[index];
            member.stop();
            member.add_tls(port, &certificate("usual.pem"));
            member.try_spawn()?;
            endpoints.push(format!("https://127.0.0.1:{port}"));
            pids.push(member.pid().unwrap_or_default().to_string());
        }
        Ok(TlsClient { endpoints, pids })
    }

    /// Sends the load that `words` describe to all members.
    pub(super) fn bench(&self, options: &Options, words: &str) -> Result<Value, String> {
        let output = Command::new(options.bench())
            .arg("bench")
            .args(words.split(' '))
            .arg("--write-out=json")
            .arg(format!("--endpoints={}", self.endpoints.join(",")))
            .arg(format!("--cacert={}", certificate("ca.crt").display()))
            .arg(format!("--pids={}", self.pids.join(",")))
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| format!("kelson bench: {error}"))?;
        serde_json::from_slice(&output.stdout)
            .map_err(|_| format!("kelson bench {words} has no result"))
    }
}

/// The figures at these places of the result of a replay, and then its failed calls and wrong answers.
pub(super) fn rows_of(result: &Value, places: &[(&'static str, &str)]) -> Rows {
    let number = |place| result.pointer(place).and_then(Value::as_f64).unwrap_or(f64::NAN);
    let mut rows: Rows = places.iter().map(|(name, place)| (*name, number(place))).collect();
    for (name, field) in [(FAILED, "errors"), (WRONG, "wrong")] {
        eprintln!("{name}: {}", result[field]);
        let counts = result[field].as_object().into_iter().flat_map(|all| all.values());
        rows.push((name, counts.filter_map(Value::as_f64).fold(0.0, |sum, count| sum + count)));
    }
    rows
}
