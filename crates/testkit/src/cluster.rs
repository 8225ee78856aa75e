//! A cluster of several member processes on this machine, either real etcd or Kelson. Tests start,
//! stop, kill and add members one by one. Dropping the handle kills the processes.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::basics::{TIMEOUT, eventually, free_port};
use crate::http::http_get_at;
use crate::member::{HEALTH, Member};

/// A flag for tests without elections: members then keep their leader even if the machine stalls
/// for some seconds. It raises the shortest lease to 15 s.
pub const CALM: &str = "--election-timeout=10000";

/// Repeats a call while the cluster is unhealthy or has no leader, as it may be whenever the
/// machine stalls, and while a learner lags behind. Members must have been connected for 5 s before
/// one can be added or removed.
///
/// # Errors
/// Any other refusal, or the last answer after [`TIMEOUT`].
pub async fn once_healthy<T, F>(ask: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<tonic::Response<T>, Status>>,
{
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match ask().await {
            Err(status)
                if Instant::now() < deadline
                    && (matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded)
                        || status.message().contains("in sync with leader")) =>
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            answer => return answer.map(tonic::Response::into_inner),
        }
    }
}

/// The other two members of a cluster of three.
pub fn followers_of(leader: usize) -> [usize; 2] {
    [(leader + 1) % 3, (leader + 2) % 3]
}

/// A cluster and its temporary directory.
pub struct Cluster {
    /// They come first, so that they are killed before their directory is removed.
    pub members: Vec<Member>,
    binary: PathBuf,
    dir: tempfile::TempDir,
    scheme: &'static str,
    extra: Vec<String>,
}

/// Data directory and environment of one member.
#[derive(Clone, Default)]
pub struct MemberSetup {
    /// Data directory; `None` uses one in the cluster's temporary directory.
    pub data_dir: Option<PathBuf>,
    /// Additional environment variables.
    pub env: Vec<(&'static str, PathBuf)>,
}

impl Cluster {
    /// Starts a cluster of `size` members and waits until all of them serve requests. `scheme` is
    /// the scheme of the peer URLs.
    pub fn start(binary: &Path, size: usize, scheme: &'static str, extra: &[String]) -> Cluster {
        let mut cluster = Cluster::of(binary, size, scheme, extra);
        cluster.bootstrap(&[]);
        cluster
    }

    /// Like [`Cluster::start`], with one member for each of `setups`.
    pub fn start_at(binary: &Path, setups: Vec<MemberSetup>, extra: &[String]) -> Cluster {
        let mut cluster = Cluster::of(binary, setups.len(), "http", extra);
        for (index, setup) in setups.into_iter().enumerate() {
            cluster.set_setup(index, setup);
        }
        cluster.bootstrap(&[]);
        cluster
    }

    /// Like [`Cluster::start`], but the members find each other through `flags`.
    pub fn start_finding(binary: &Path, size: usize, flags: &[String]) -> Cluster {
        let mut cluster = Cluster::of(binary, size, "http", &[]);
        cluster.found(flags);
        cluster
    }

    /// Reserves ports and names for `size` members without starting them. The test prepares their
    /// data and then calls [`Cluster::bootstrap`].
    pub fn reserved(binary: &Path, size: usize) -> Cluster {
        Cluster::of(binary, size, "http", &[])
    }

    /// Uses another binary for every member that is started from now on.
    pub fn become_of(&mut self, binary: &Path) {
        self.binary = binary.to_path_buf();
        self.members.iter_mut().for_each(|member| member.binary = binary.to_path_buf());
    }

    /// Value of `--initial-cluster` that lists all members.
    pub fn initial_cluster(&self) -> String {
        self.list(&(0..self.members.len()).collect::<Vec<_>>())
    }

    fn of(binary: &Path, size: usize, scheme: &'static str, extra: &[String]) -> Cluster {
        let dir = tempfile::Builder::new().prefix("kelson-cluster-").tempdir().expect("temp dir");
        let mut cluster = Cluster {
            binary: binary.to_path_buf(),
            dir,
            scheme,
            extra: extra.to_vec(),
            members: Vec::new(),
        };
        for _ in 0..size {
            cluster.reserve();
        }
        cluster
    }

    fn found(&mut self, flags: &[String]) {
        self.members.iter_mut().for_each(|member| member.initial = Some(flags.to_vec()));
        self.start_all();
    }

    /// Starts all reserved members as a new cluster, and waits until they serve requests.
    pub fn bootstrap(&mut self, flags: &[&str]) {
        let list = format!("--initial-cluster={}", self.initial_cluster());
        self.found(&Vec::from_iter([&list[..]].iter().chain(flags).map(|flag| (*flag).to_owned())));
    }

    /// The flags with which a restore or an export makes a member of this cluster.
    pub fn identity_flags(&self, index: usize) -> [String; 3] {
        [
            format!("--name=m{index}"),
            format!("--initial-cluster={}", self.initial_cluster()),
            format!("--initial-advertise-peer-urls={}", self.peer_url(index)),
        ]
    }

    /// `--data-dir` with the directory of a member.
    pub fn data_flag(&self, index: usize) -> String {
        format!("--data-dir={}", self.data_dir(index).display())
    }

    /// Reserves ports and a name for one more member without starting it. Returns its index.
    pub fn reserve(&mut self) -> usize {
        let index = self.members.len();
        let mut member = Member::in_dir(&self.binary, self.dir.path());
        member.name = format!("m{index}");
        member.peer_scheme = self.scheme;
        member.initial = Some(Vec::new());
        member.flags = self.extra.clone();
        member.log_path = self.dir.path().join(format!("log{index}"));
        self.members.push(member);
        self.set_setup(index, MemberSetup::default());
        index
    }

    /// Starts a reserved member that has already been added to the cluster. `others` are the other
    /// members of the cluster.
    pub fn join(&mut self, index: usize, others: &[usize]) {
        let named: Vec<usize> = others.iter().copied().chain([index]).collect();
        self.members[index].initial = Some(vec![
            format!("--initial-cluster={}", self.list(&named)),
            "--initial-cluster-state=existing".to_owned(),
        ]);
        self.spawn(index);
    }

    /// Starts a reserved member that finds the others through `flags`.
    pub fn spawn_finding(&mut self, index: usize, flags: &[String]) {
        self.members[index].initial = Some(flags.to_vec());
        self.spawn(index);
    }

    fn list(&self, members: &[usize]) -> String {
        let list: Vec<String> =
            members.iter().map(|i| format!("m{i}={}", self.peer_url(*i))).collect();
        list.join(",")
    }

    /// The peer URL of a member.
    pub fn peer_url(&self, index: usize) -> String {
        self.members[index].peer_url()
    }

    /// Gives each member the peer address of the next one. Call this while none runs.
    pub fn exchange_addresses(&mut self) {
        let ports: Vec<u16> = self.members.iter().map(|member| member.peer_port).collect();
        let next = ports.iter().cycle().skip(1);
        self.members.iter_mut().zip(next).for_each(|(member, port)| member.peer_port = *port);
    }

    /// Gives each member a peer port that none has had. They must be stopped.
    pub fn renew_addresses(&mut self) {
        self.members.iter_mut().for_each(|member| member.peer_port = free_port());
    }

    /// The client endpoint of a member.
    pub fn endpoint(&self, index: usize) -> String {
        self.members[index].endpoint()
    }

    /// A channel to a member, which reconnects automatically.
    pub fn channel(&self, index: usize) -> Channel {
        self.members[index].channel()
    }

    /// The port on which a member serves clients.
    pub fn client_port(&self, index: usize) -> u16 {
        self.members[index].client_port
    }

    /// The data directory of a member.
    pub fn data_dir(&self, index: usize) -> PathBuf {
        self.members[index].data_dir.clone()
    }

    /// The file that receives a member's log output.
    pub fn log_path(&self, index: usize) -> PathBuf {
        self.members[index].log_path.clone()
    }

    /// Sets the data directory and environment for a member's next start.
    pub fn set_setup(&mut self, index: usize, setup: MemberSetup) {
        let own = || self.dir.path().join(format!("data{index}"));
        self.members[index].data_dir = setup.data_dir.unwrap_or_else(own);
        self.members[index].env = setup.env;
    }

    /// The directory with the data and logs of all members.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Leaves that directory in place when the cluster is dropped.
    pub fn keep_dir(&mut self) {
        self.dir.disable_cleanup(true);
    }

    /// The process id of a member, until its end has been noticed.
    pub fn pid(&self, index: usize) -> Option<u32> {
        self.members[index].pid()
    }

    /// The exit status of a member that has ended since the last call. Does not wait.
    pub fn ended(&mut self, index: usize) -> Option<std::process::ExitStatus> {
        self.members[index].ended()
    }

    /// Starts a member's process, for the first time or again.
    pub fn spawn(&mut self, index: usize) {
        self.spawn_with(index, &[]);
    }

    /// Like [`Cluster::spawn`], with further flags for this run only.
    pub fn spawn_with(&mut self, index: usize, flags: &[String]) {
        self.members[index].launch(flags);
    }

    /// Like [`Cluster::spawn`], with another binary for this and all later starts.
    pub fn spawn_as(&mut self, index: usize, binary: &Path) {
        self.become_of(binary);
        self.spawn(index);
    }

    /// Starts a member and waits until it serves requests.
    pub fn start_member(&mut self, index: usize) {
        self.spawn(index);
        self.wait_ready(index);
    }

    /// Starts all members and waits until they serve requests.
    pub fn start_all(&mut self) {
        (0..self.members.len()).for_each(|index| self.spawn(index));
        (0..self.members.len()).for_each(|index| self.wait_ready(index));
    }

    /// Stops a member, starts it again and waits until it serves requests.
    pub fn restart(&mut self, index: usize) {
        self.stop(index);
        self.start_member(index);
    }

    /// Waits until a member serves linearizable reads.
    pub fn wait_ready(&mut self, index: usize) {
        self.try_ready(index).unwrap_or_else(|log| panic!("member {index}: {log}"));
    }

    /// Waits until each member has applied the cluster version, the last step of a first start.
    pub fn wait_for_version(&self) {
        (0..self.members.len()).for_each(|index| self.wait_for_release(index, "3"));
    }

    /// Waits until a member reports a cluster version of this release, such as `3.6`.
    pub fn wait_for_release(&self, index: usize, release: &str) {
        let wanted = format!(r#""etcdcluster":"{release}."#);
        eventually(&wanted, || {
            let address = self.members[index].address(self.client_port(index));
            let (_, text) = http_get_at(address, "/version").unwrap_or_default();
            if text.contains(&wanted) { Ok(()) } else { Err(text) }
        });
    }

    /// Waits until a member has logged a text.
    #[track_caller]
    pub fn wait_for_log(&self, index: usize, text: &str) {
        eventually(text, || {
            self.log(index).contains(text).then_some(()).ok_or_else(|| self.log_tail(index))
        });
    }

    /// Waits until a GET of `path` on the member's client port returns status 200.
    pub fn wait_for(&mut self, index: usize, path: &str) {
        self.try_wait_for(index, path).unwrap_or_else(|log| panic!("member {index}: {log}"));
    }

    /// Like [`Cluster::wait_ready`]; `Err` holds the end of the log if the member exited or took
    /// too long.
    pub fn try_ready(&mut self, index: usize) -> Result<(), String> {
        self.try_wait_for(index, HEALTH)
    }

    /// Like [`Cluster::wait_for`]; `Err` holds the end of the log if the member exited or took too
    /// long.
    pub fn try_wait_for(&mut self, index: usize, path: &str) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match self.members[index].try_wait_for(path) {
                // A joining member exits if no other member answers it within two seconds.
                Err(log)
                    if log.contains("cannot fetch cluster info") && Instant::now() < deadline =>
                {
                    self.spawn(index);
                }
                result => return result,
            }
        }
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, index: usize) {
        self.members[index].kill();
    }

    /// Stops a member with SIGTERM and waits until it exits.
    pub fn stop(&mut self, index: usize) {
        self.signal(index, rustix::process::Signal::TERM);
        self.wait_end(index);
    }

    /// Suspends a member until [`Cluster::resume`].
    pub fn pause(&self, index: usize) {
        self.members[index].pause();
    }

    /// Resumes a paused member.
    pub fn resume(&self, index: usize) {
        self.signal(index, rustix::process::Signal::CONT);
    }

    /// Sends a signal to a member.
    pub fn signal(&self, index: usize, signal: rustix::process::Signal) -> rustix::process::Pid {
        self.members[index].signal(signal)
    }

    /// Waits until a member exits on its own and returns its exit status.
    pub fn wait_end(&mut self, index: usize) -> std::process::ExitStatus {
        self.members[index].wait_end()
    }

    /// Waits until a member exits with this code, and returns the end of its log.
    #[track_caller]
    pub fn expect_exit(&mut self, index: usize, code: i32) -> String {
        assert_eq!(self.wait_end(index).code(), Some(code), "{}", self.log_tail(index));
        self.log_tail(index)
    }

    /// Waits until a running member reports itself as the leader and returns its index.
    pub async fn leader(&self) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            for index in 0..self.members.len() {
                let asked = async {
                    let mut client = MaintenanceClient::new(self.channel(index));
                    client.status(pb::StatusRequest {}).await
                };
                let Ok(Ok(answer)) = tokio::time::timeout(Duration::from_secs(2), asked).await
                else {
                    continue;
                };
                let status = answer.into_inner();
                let own = status.header.as_ref().map_or(0, |header| header.member_id);
                if self.pid(index).is_some() && own != 0 && status.leader == own {
                    return index;
                }
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        panic!("no leader within {TIMEOUT:?}");
    }

    /// The member id that a member reports.
    pub async fn id(&self, index: usize) -> u64 {
        let mut client = MaintenanceClient::new(self.channel(index));
        let status = client.status(pb::StatusRequest {}).await.expect("a status").into_inner();
        status.header.expect("a header").member_id
    }

    /// Moves leadership from one member to another.
    pub async fn move_leader(&self, from: usize, to: usize) -> Result<(), Status> {
        let request = pb::MoveLeaderRequest { target_id: self.id(to).await };
        MaintenanceClient::new(self.channel(from)).move_leader(request).await.map(drop)
    }

    /// All that a member has logged.
    pub fn log(&self, index: usize) -> String {
        self.members[index].log()
    }

    /// The last 30 lines of a member's log, for failure messages.
    pub fn log_tail(&self, index: usize) -> String {
        self.members[index].log_tail()
    }
}
