//! The operations that need further members or files: joins, mirrors, restores, backups and the takeover.
//! Each server uses its own tools for them.

use std::error::Error;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use kelson_testkit::member::{Member, command};
use serde_json::Value;

use super::{Run, seconds};
use crate::peers::capture;
use crate::servers;

/// A tenth of the values of 10 kB.
const MIRRORED: &str = "/medium/0";
const POLL: Duration = Duration::from_millis(20);
const WRITE_EVERY: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(600);

impl Run<'_> {
    /// A learner gets all data. It is removed again.
    pub(super) fn join(&mut self) -> Result<(), Box<dyn Error>> {
        let others = Vec::from_iter(0..self.options.members);
        let new = self.cluster.running.reserve();
        let wanted = self.count(&self.cluster.running.endpoint(0), MIRRORED)?;
        let name = self.cluster.running.members[new].name.clone();
        let url = format!("--peer-urls={}", self.cluster.running.peer_url(new));
        let add = ["member", "add", &name, &url, "--learner", "--write-out=json"];
        let added: Value = serde_json::from_str(&capture(self.ctl().args(add))?)?;
        let id = added["member"]["ID"].as_u64().ok_or("the new member has no id")?;
        let revision = self.revision_at(&self.cluster.running.endpoint(0))?;
        let endpoint = self.cluster.running.endpoint(new);
        let mut put = self.ctl();
        put.args(["put", "/beside/join", "v"]);
        let wall = beside(put, || {
            self.cluster.running.join(new, &others);
            until("the new member", || self.revision_at(&endpoint).is_ok_and(|it| it >= revision))
        })?;
        if self.count(&endpoint, MIRRORED)? != wanted {
            return Err("the new member lacks keys".into());
        }
        self.note("a new member", wall, None);
        self.cluster.running.kill(new);
        capture(self.ctl().args(["member", "remove", &format!("{id:x}")]))?;
        Ok(())
    }

    pub(super) fn mirror(&mut self) -> Result<(), Box<dyn Error>> {
        let source = self.cluster.running.endpoint(0);
        let wanted = self.count(&source, MIRRORED)?;
        let mut target = self.member();
        target.try_spawn()?;
        let mut mirror = self.own("etcdctl");
        mirror.args(["make-mirror", "--endpoints", &source, "--prefix", MIRRORED]);
        let mut mirror = mirror.arg(target.endpoint()).stdout(Stdio::null()).spawn()?;
        let is_copied = || self.count(&target.endpoint(), MIRRORED) == Ok(wanted);
        let wall = seconds(|| until("the mirror", is_copied));
        mirror.kill()?;
        mirror.wait()?;
        self.note("make-mirror, 10 kB", wall?, None);
        Ok(())
    }

    /// Restores the snapshot, and backs the restored member up.
    pub(super) fn restore(&mut self, snapshot: &Path, dir: &Path) -> Result<(), String> {
        let wall = seconds(|| self.status(snapshot))?;
        self.note("snapshot status", wall, None);
        let mut member = self.member();
        let wall = seconds(|| {
            let mut restore = self.own("etcdutl");
            restore.args(["snapshot", "restore"]).arg(snapshot);
            capture(restore.arg("--data-dir").arg(&member.data_dir))?;
            member.try_spawn()
        })?;
        self.note("snapshot restore and start", wall, None);
        let wall = self.back_up(&mut member, dir)?;
        self.note("a verified backup", wall, None);
        Ok(())
    }

    /// etcd has no backups of its own, so it saves a snapshot and reads that back.
    fn back_up(&self, member: &mut Member, dir: &Path) -> Result<f64, String> {
        let target = dir.join("backup");
        let endpoint = format!("--endpoints={}", member.endpoint());
        let mut tool = self.own("etcdctl");
        if self.is_etcd() {
            tool.args(["snapshot", "save", &endpoint]).arg(&target);
            return seconds(|| capture(&mut tool).and_then(|_| self.status(&target)));
        }
        member.stop();
        std::fs::create_dir(&target).map_err(|error| format!("{}: {error}", target.display()))?;
        member.flags.push(format!("--backup-to={}", target.display()));
        member.try_spawn()?;
        tool.args(["backup", "now", &endpoint]);
        // The first call also waits for the backup that the member makes at its start.
        capture(&mut tool)?;
        seconds(|| capture(&mut tool).map(drop))
    }

    /// The first start on the files of an etcd that has stopped.
    pub(super) fn take_over(&mut self, snapshot: &Path) -> Result<(), String> {
        let mut member = self.member();
        let mut restore = command(&self.tools.join("etcdutl"));
        restore.args(["snapshot", "restore"]).arg(snapshot);
        capture(restore.arg("--data-dir").arg(&member.data_dir))?;
        member.binary = self.options.pair[0].binary.clone();
        member.try_spawn()?;
        member.stop();
        member.binary = self.peer.binary.clone();
        let wall = seconds(|| member.try_spawn())?;
        self.note("first start on etcd's files", wall, None);
        Ok(())
    }

    /// A member of its own, which does not run yet.
    pub(super) fn member(&self) -> Member {
        let mut member = Member::new(&self.peer.binary, &servers::FLAGS.map(str::to_owned));
        member.patience = WAIT_MAX;
        member
    }

    fn is_etcd(&self) -> bool {
        self.peer.name == self.options.pair[0].name
    }

    /// One of etcd's tools, or Kelson in its place.
    fn own(&self, tool: &str) -> Command {
        command(&if self.is_etcd() { self.tools.join(tool) } else { self.peer.binary.clone() })
    }

    fn status(&self, snapshot: &Path) -> Result<(), String> {
        capture(self.own("etcdutl").args(["snapshot", "status"]).arg(snapshot)).map(drop)
    }

    /// What one member has applied.
    pub(super) fn revision_at(&self, endpoint: &str) -> Result<u64, String> {
        Ok(self.get(endpoint, "none")?["header"]["revision"].as_u64().unwrap_or(0))
    }

    fn count(&self, endpoint: &str, prefix: &str) -> Result<u64, String> {
        Ok(self.get(endpoint, prefix)?["count"].as_u64().unwrap_or(0))
    }

    fn get(&self, endpoint: &str, prefix: &str) -> Result<Value, String> {
        let mut get = command(&self.tools.join("etcdctl"));
        get.args(["get", prefix, "--prefix", "--limit=1", "--keys-only", "--consistency=s"]);
        let text = capture(get.args(["--write-out=json", "--endpoints", endpoint]))?;
        serde_json::from_str(&text).map_err(|error| format!("etcdctl get: {error}"))
    }
}

/// The seconds of `work`, beside which `write` runs again and again. After a snapshot, a new etcd 3.7.5 does
/// not serve until it gets another entry.
fn beside(mut write: Command, work: impl FnOnce() -> Result<(), String>) -> Result<f64, String> {
    std::thread::scope(|threads| {
        let (working, end) = std::sync::mpsc::channel::<()>();
        let writes = threads.spawn(move || {
            while end.recv_timeout(WRITE_EVERY) == Err(RecvTimeoutError::Timeout) {
                capture(&mut write)?;
            }
            Ok(())
        });
        let wall = seconds(work);
        drop(working);
        writes.join().expect("a command does not panic").and(wall)
    })
}

fn until(what: &str, mut has_caught_up: impl FnMut() -> bool) -> Result<(), String> {
    let begin = Instant::now();
    while !has_caught_up() {
        if begin.elapsed() > WAIT_MAX {
            return Err(format!("{what} has not caught up"));
        }
        std::thread::sleep(POLL);
    }
    Ok(())
}
