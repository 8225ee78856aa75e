//! A cluster whose members change their binaries, with a ledger of all writes to it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_testkit::cluster::Cluster;
use kelson_testkit::ledger::{Ledger, Load};
use kelson_testkit::retry;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::request;
use crate::tools::{kelson, run};

/// Time for one call.
const CALL_TIME: Duration = Duration::from_secs(3);

/// A binary of etcd.
#[derive(Clone, Debug)]
pub struct Etcd {
    /// Its file.
    pub binary: PathBuf,
    /// Such as `3.5.16`.
    pub version: String,
    /// Such as `3.5`.
    pub release: String,
}

impl Etcd {
    /// Asks a binary for its version.
    pub fn at(binary: &Path) -> Etcd {
        let said = run(binary, ["--version"]).ok();
        let version = said.lines().find_map(|line| line.strip_prefix("etcd Version: "));
        let version = version.expect("a version").to_owned();
        let release = version.split('.').take(2).collect::<Vec<_>>().join(".");
        Etcd { binary: binary.to_owned(), version, release }
    }
}

/// The cluster.
pub struct Stage {
    /// Its processes.
    pub cluster: Cluster,
    /// The members that have not been removed.
    pub members: Vec<usize>,
    /// The etcd that they run, or go back to.
    pub etcd: Etcd,
    has_wal_dir: bool,
    ledger: Ledger,
    runtime: tokio::runtime::Runtime,
}

impl Stage {
    /// Starts a new cluster, and writes to it.
    pub fn found(etcd: &Etcd, size: usize, has_wal_dir: bool) -> Stage {
        let mut stage = Stage {
            cluster: Cluster::reserved(&etcd.binary, size),
            members: (0..size).collect(),
            etcd: etcd.clone(),
            has_wal_dir,
            ledger: Ledger::default(),
            runtime: crate::runtime(),
        };
        (0..size).for_each(|member| stage.spawn_first(member, "new"));
        stage.settle();
        stage
    }

    /// The directory of `--wal-dir`, if the members have that flag.
    pub fn wal_dir(&self, member: usize) -> PathBuf {
        self.cluster.data_dir(member).with_extension("log")
    }

    pub(super) fn initial_cluster(&self) -> String {
        let entry = |member: &usize| format!("m{member}={}", self.cluster.peer_url(*member));
        format!("--initial-cluster={}", Vec::from_iter(self.members.iter().map(entry)).join(","))
    }

    pub(super) fn spawn_first(&mut self, member: usize, state: &str) {
        let mut flags = vec![
            self.initial_cluster(),
            format!("--initial-cluster-state={state}"),
            // Otherwise each change of members waits for five seconds.
            "--strict-reconfig-check=false".to_owned(),
        ];
        // So some members have the changes of members in a Raft snapshot, and the others in their log.
        flags.extend((member % 3 == 2).then(|| "--snapshot-count=10".to_owned()));
        flags.extend(
            self.has_wal_dir.then(|| format!("--wal-dir={}", self.wal_dir(member).display())),
        );
        self.cluster.spawn_finding(member, &flags);
    }

    /// Starts etcd on a stopped member, and waits until it serves.
    pub fn start_etcd(&mut self, member: usize) {
        self.cluster.spawn_as(member, &self.etcd.binary.clone());
        self.cluster.wait_ready(member);
    }

    /// Waits until all members serve at the version of their etcd, and writes.
    pub(super) fn settle(&mut self) {
        for member in self.members.clone() {
            self.cluster.wait_ready(member);
        }
        for &member in &self.members {
            self.cluster.wait_for_release(member, &self.etcd.release);
        }
        self.write_and_check();
    }

    /// Converts the files of a stopped member for etcd.
    pub fn hand_back(&self, member: usize) {
        let dir = self.cluster.data_flag(member);
        let wal_dir = format!("--wal-dir={}", self.wal_dir(member).display());
        let mut words = vec!["export", "--in-place", "--etcd-version", &self.etcd.release, &dir];
        words.extend(self.has_wal_dir.then_some(&wal_dir[..]));
        for _repeated in 0..2 {
            kelson(&words).ok();
        }
    }

    /// Moves the log of an export to `--wal-dir`, if the members have that flag.
    pub(super) fn move_log_out(&self, member: usize) {
        if self.has_wal_dir {
            let exported = self.cluster.data_dir(member).join("member/wal");
            for file in std::fs::read_dir(exported).expect("a log").flatten() {
                let to = self.wal_dir(member).join(file.file_name());
                std::fs::rename(file.path(), to).expect("rename");
            }
        }
    }

    fn call<T, F>(&self, member: usize, ask: impl FnOnce(Channel) -> F) -> Result<T, String>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let asking =
            async { tokio::time::timeout(CALL_TIME, ask(self.cluster.channel(member))).await };
        let answer = self.runtime.block_on(asking);
        let answer = answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer")));
        let failed =
            |status| format!("member {member}: {status}\n{}", self.cluster.log_tail(member));
        answer.map(Response::into_inner).map_err(failed)
    }

    /// A linearizable read, which brings the member up to date.
    pub(super) fn try_read(&self, member: usize) -> Result<(), String> {
        let request = request::get("any");
        self.call(member, async |channel| KvClient::new(channel).range(request).await).map(drop)
    }

    fn status(&self, member: usize) -> pb::StatusResponse {
        let ask =
            async |channel| MaintenanceClient::new(channel).status(pb::StatusRequest {}).await;
        retry(|| self.call(member, ask))
    }

    pub(super) fn id(&self, member: usize) -> u64 {
        self.status(member).header.expect("a header").member_id
    }

    /// What `member list` shows through a member that is up to date.
    pub fn member_list(&self, member: usize) -> Vec<pb::Member> {
        let ask = async |channel| {
            ClusterClient::new(channel).member_list(pb::MemberListRequest::default()).await
        };
        let listed = retry(|| self.try_read(member).and_then(|()| self.call(member, ask)));
        let mut rows = listed.members;
        rows.sort_by_key(|row| row.id);
        rows
    }

    /// Repeats a change until the list shows it. A call that has failed may have made it.
    fn change<T, F>(&self, ask: impl Fn(Channel) -> F, is_done: impl Fn(&[pb::Member]) -> bool)
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let asked = self.members[0];
        retry(|| match self.call(asked, &ask) {
            Err(error) if !is_done(&self.member_list(asked)) => Err(error),
            _ => Ok(()),
        });
    }

    /// Adds a member, starts it with the binary that was started last, and returns its index.
    pub fn add(&mut self, is_learner: bool) -> usize {
        let member = self.cluster.reserve();
        let urls = vec![self.cluster.peer_url(member)];
        let request = || pb::MemberAddRequest { peer_ur_ls: urls.clone(), is_learner };
        self.change(
            async |channel| ClusterClient::new(channel).member_add(request()).await,
            |rows| rows.iter().any(|row| row.peer_ur_ls == urls),
        );
        // The new member compares its flags with the list of any other.
        if self.members.len() > 1 {
            self.members.iter().for_each(|other| drop(self.member_list(*other)));
        }
        self.members.push(member);
        self.spawn_first(member, "existing");
        // A learner is never healthy.
        self.cluster.wait_for(member, if is_learner { "/version" } else { "/health" });
        member
    }

    /// Makes a learner a voter.
    pub fn promote(&self, member: usize) {
        let id = self.id(member);
        self.change(
            async |channel| {
                ClusterClient::new(channel).member_promote(pb::MemberPromoteRequest { id }).await
            },
            |rows| rows.iter().any(|row| row.id == id && !row.is_learner),
        );
    }

    pub(super) fn remove(&self, id: u64) {
        self.change(
            async |channel| {
                ClusterClient::new(channel).member_remove(pb::MemberRemoveRequest { id }).await
            },
            |rows| rows.iter().all(|row| row.id != id),
        );
    }

    /// Moves leadership to a member.
    pub fn lead(&self, member: usize) {
        let target_id = self.id(member);
        retry(|| {
            let leader = self.status(member).leader;
            if leader == target_id {
                return Ok(());
            }
            let leader = self.members.iter().find(|other| self.id(**other) == leader);
            self.call(*leader.ok_or("no leader")?, async |channel| {
                MaintenanceClient::new(channel)
                    .move_leader(pb::MoveLeaderRequest { target_id })
                    .await
            })?;
            Err(format!("member {member} does not lead:\n{}", self.cluster.log_tail(member)))
        });
    }

    pub(super) fn load(&self, member: usize) -> Load {
        let _entered = self.runtime.enter();
        self.ledger.start_steady(&self.cluster.endpoint(member), member)
    }

    /// Writers through all members but one.
    pub(super) fn load_beside(&self, member: usize) -> Vec<Load> {
        self.members
            .iter()
            .filter(|other| **other != member)
            .map(|other| self.load(*other))
            .collect()
    }

    pub(super) fn finish(&mut self, loads: Vec<Load>) {
        loads.into_iter().for_each(|load| self.runtime.block_on(self.ledger.finish(load)));
    }

    /// Writes through a member until a write is acknowledged.
    pub fn write(&mut self, member: usize) {
        let endpoint = self.cluster.endpoint(member);
        retry(|| {
            self.try_read(member)?;
            let revision = self.runtime.block_on(self.ledger.write_once(&endpoint));
            revision.ok_or_else(|| format!("member {member}: {}", self.cluster.log_tail(member)))
        });
    }

    /// Writes through each member, and checks that each has every acknowledged write.
    pub fn write_and_check(&mut self) {
        self.members.clone().into_iter().for_each(|member| self.write(member));
        for &member in &self.members {
            let verdict = self.runtime.block_on(self.ledger.check(&self.cluster.endpoint(member)));
            assert_eq!(verdict, Ok(()), "member {member}");
        }
    }
}
