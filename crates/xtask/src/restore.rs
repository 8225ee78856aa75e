//! Checks the rollback to etcd: etcdutl restores a snapshot of the server under test, and the real
//! etcd has to start with it and hold the same history.

use std::path::{Path, PathBuf};
use std::process::Command;

use kelson_testkit::free_port;

use crate::member::{Server, Transport};
use crate::peers::capture;

/// etcdctl flags for a busy machine, for which the default time limits are too short.
const LIMITS: [&str; 2] = ["--dial-timeout=1m", "--command-timeout=5m"];

/// A saved snapshot, and the hash that the server reported for the same revision.
pub(crate) struct Saved {
    file: PathBuf,
    hash: String,
}

/// Saves a snapshot. Nothing may write to the server until this returns.
pub(crate) fn save(server: &Server, peers: &Path, dir: &Path) -> Result<Saved, String> {
    let file = dir.join("moved.db");
    let mut save = Command::new(peers.join("etcdctl"));
    save.args(["snapshot", "save"]).arg(&file).args(server.etcdctl_flags()).args(LIMITS);
    capture(&mut save)?;
    Ok(Saved { file, hash: hash(server, peers)? })
}

/// Restores the snapshot, starts etcd with it, and compares the hash of all keys and revisions.
pub(crate) fn prove(saved: &Saved, peers: &Path, dir: &Path) -> Result<(), String> {
    let dir = dir.join("moved");
    let data = dir.join("data");
    let mut restore = Command::new(peers.join("etcdutl"));
    restore.args(["snapshot", "restore"]).arg(&saved.file).arg("--data-dir").arg(&data);
    capture(&mut restore)?;
    let ports = [free_port(), free_port()];
    let server = Server::start(&peers.join("etcd"), &dir, ports, Transport::Plain)?;
    let moved = hash(&server, peers)?;
    if moved == saved.hash {
        return Ok(());
    }
    Err(format!("the server under test has {}, etcd on its snapshot {moved}", saved.hash))
}

/// Returns the hash with its revisions. The header is removed, because its ids differ between
/// clusters.
fn hash(server: &Server, peers: &Path) -> Result<String, String> {
    let mut hash = Command::new(peers.join("etcdctl"));
    hash.args(["endpoint", "hashkv", "-w", "json"]).args(server.etcdctl_flags());
    let text = capture(hash.args(LIMITS))?;
    let start = text.find("\"hash\":").ok_or_else(|| format!("no hash in {text:?}"))?;
    Ok(text[start..].trim_end().to_string())
}
