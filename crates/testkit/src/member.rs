//! One member as a process, either etcd or Kelson, by default on its own loopback ports. Dropping
//! the handle kills the process. If a method fails, it panics with the last lines of the member's
//! log, unless its name begins with `try`.

use std::fs::{self, OpenOptions};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use crate::basics::{TIMEOUT, free_port};
use crate::http::http_get_at;

/// Returns 200 once a member serves requests, even while an alarm is active.
pub(crate) const HEALTH: &str = "/health?exclude=NOSPACE&exclude=CORRUPT";

/// Pause between two polls of a process. It is the precision with which a start is timed.
const POLL: Duration = Duration::from_millis(10);

/// A member. A change of its fields takes effect at its next start.
pub struct Member {
    /// The binary.
    pub binary: PathBuf,
    /// `--name`.
    pub name: String,
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// The file that receives the log of each start.
    pub log_path: PathBuf,
    /// The address of its ports.
    pub host: Ipv4Addr,
    /// Serves clients without TLS.
    pub client_port: u16,
    /// Serves the other members.
    pub peer_port: u16,
    /// `http` or `https`.
    pub peer_scheme: &'static str,
    /// Serves health checks and metrics; 0 = there is no such port.
    pub metrics_port: u16,
    /// How it finds the others at its first start. `None` makes it a cluster of its own.
    pub initial: Option<Vec<String>>,
    /// Further flags. They replace those that the fields above make.
    pub flags: Vec<String>,
    /// Further environment variables.
    pub env: Vec<(&'static str, PathBuf)>,
    /// Time limit for a start or an end.
    pub patience: Duration,
    /// Starts its process, for example in a network namespace.
    pub launcher: Box<dyn Fn(Command) -> io::Result<Child> + Send + Sync>,
    child: Option<Child>,
    dir: Option<tempfile::TempDir>,
}

/// A binary, without the variables by which the caller's environment would set up a member.
pub fn command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name == "NOTIFY_SOCKET" || name.to_string_lossy().starts_with("ETCD_") {
            command.env_remove(name);
        }
    }
    command
}

impl Member {
    /// A member that does not run yet, with its data and log in `dir`.
    pub fn in_dir(binary: &Path, dir: &Path) -> Member {
        Member {
            binary: binary.to_owned(),
            name: "m1".to_owned(),
            data_dir: dir.join("data"),
            log_path: dir.join("log"),
            host: Ipv4Addr::LOCALHOST,
            client_port: free_port(),
            peer_port: free_port(),
            peer_scheme: "http",
            metrics_port: 0,
            initial: None,
            flags: Vec::new(),
            env: Vec::new(),
            patience: TIMEOUT,
            launcher: Box::new(|mut command| command.spawn()),
            child: None,
            dir: None,
        }
    }

    /// A member that does not run yet and logs only warnings, in a temporary directory.
    pub fn new(binary: &Path, flags: &[String]) -> Member {
        let dir = tempfile::Builder::new().prefix("kelson-test-").tempdir().expect("a directory");
        let mut member = Member::in_dir(binary, dir.path());
        member.flags = [&["--log-level=warn".to_owned()], flags].concat();
        member.dir = Some(dir);
        member
    }

    /// Starts a [new](Member::new) member and waits until it serves requests.
    pub fn start(binary: &Path, flags: &[String]) -> Member {
        let mut member = Member::new(binary, flags);
        member.spawn();
        member
    }

    /// Like [`Member::start`], with the data directory elsewhere, for example on a mounted image.
    pub fn start_on(binary: &Path, flags: &[String], data_dir: PathBuf) -> Member {
        let mut member = Member::new(binary, flags);
        member.data_dir = data_dir;
        member.spawn();
        member
    }

    /// Lets it serve clients on one more port, with the certificate and key in the file `pair`.
    pub fn add_tls(&mut self, port: u16, pair: &Path) {
        let urls = format!("--listen-client-urls={},https://127.0.0.1:{port}", self.endpoint());
        let files = ["cert", "key"].map(|kind| format!("--{kind}-file={}", pair.display()));
        self.flags.splice(..0, files.into_iter().chain([urls]));
    }

    /// The client URL.
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.address(self.client_port))
    }

    pub(crate) fn address(&self, port: u16) -> SocketAddr {
        (self.host, port).into()
    }

    /// A channel to it, which reconnects automatically.
    #[cfg(feature = "grpc")]
    pub fn channel(&self) -> tonic::transport::Channel {
        tonic::transport::Channel::from_shared(self.endpoint()).expect("a URL").connect_lazy()
    }

    /// The peer URL.
    pub fn peer_url(&self) -> String {
        format!("{}://{}", self.peer_scheme, self.address(self.peer_port))
    }

    /// The process id, until the end of the process has been noticed.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the process with further flags for this run, and does not wait for it.
    pub fn launch(&mut self, flags: &[String]) {
        self.try_launch(flags).unwrap_or_else(|e| panic!("start {}: {e}", self.binary.display()));
    }

    /// Like [`Member::launch`].
    pub fn try_launch(&mut self, flags: &[String]) -> io::Result<()> {
        let log = OpenOptions::new().create(true).append(true).open(&self.log_path)?;
        let name = &self.name;
        let client = self.endpoint();
        let peer = self.peer_url();
        let alone = || vec![format!("--initial-cluster={name}={peer}")];
        let metrics = format!("--listen-metrics-urls=http://{}", self.address(self.metrics_port));
        let mut command = command(&self.binary);
        command
            .arg(format!("--name={name}"))
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .args((self.metrics_port != 0).then_some(metrics))
            .args(self.initial.clone().unwrap_or_else(alone))
            .args(&self.flags)
            .args(flags)
            .envs(self.env.clone())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        self.child = Some((self.launcher)(command)?);
        Ok(())
    }

    /// Starts the process and waits until it serves requests.
    pub fn spawn(&mut self) {
        self.try_spawn().unwrap_or_else(|why| panic!("{}: {why}", self.binary.display()));
    }

    /// Like [`Member::spawn`]. After an error no process runs.
    pub fn try_spawn(&mut self) -> Result<(), String> {
        self.launch(&[]);
        self.try_wait_for(HEALTH).inspect_err(|_| self.kill())
    }

    /// Waits until a GET of `path` gets the status 200. The error says whether the process has ended or
    /// hangs, and has the end of the log.
    pub fn try_wait_for(&mut self, path: &str) -> Result<(), String> {
        let port = if self.metrics_port == 0 { self.client_port } else { self.metrics_port };
        let deadline = Instant::now() + self.patience;
        while http_get_at(self.address(port), path).is_none_or(|(status, _)| status != 200) {
            let child = self.child.as_mut().expect("it was started");
            if let Some(status) = child.try_wait().expect("wait for the member") {
                return Err(format!("it ended with {status}:\n{}", self.log_tail()));
            }
            if Instant::now() >= deadline {
                return Err(format!("it hangs: no {path}:\n{}", self.log_tail()));
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Sends a signal to the process.
    pub fn signal(&self, signal: Signal) -> Pid {
        let pid = Pid::from_child(self.child.as_ref().expect("it runs"));
        kill_process(pid, signal).expect("send a signal");
        pid
    }

    /// Suspends the process. Returns once all its threads have stopped: on a busy machine some keep
    /// running after the signal for long enough to acknowledge a write.
    pub fn pause(&self) {
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(self.signal(Signal::STOP)), stopped).expect("wait for the member");
    }

    /// Kills the process with SIGKILL, if there is one.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _already_gone = child.kill();
            child.wait().expect("reap the member");
        }
    }

    /// Stops the process with SIGTERM, if there is one, and waits for its end.
    pub fn stop(&mut self) {
        if self.child.is_some() {
            self.signal(Signal::TERM);
            self.wait_end();
        }
    }

    /// Stops the process, starts it again and waits until it serves requests.
    pub fn restart(&mut self) {
        self.stop();
        self.spawn();
    }

    /// The exit status, from the end of the process until [`Member::kill`] or [`Member::ended`]. Does not wait.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().expect("wait for the member")
    }

    /// The exit status, if the process has ended since the last call. Does not wait.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.exit_status()?;
        self.child = None;
        Some(status)
    }

    /// Waits until the process ends.
    pub fn wait_end(&mut self) -> ExitStatus {
        assert!(self.child.is_some(), "{} does not run", self.name);
        let deadline = Instant::now() + self.patience;
        loop {
            if let Some(status) = self.ended() {
                return status;
            }
            assert!(Instant::now() < deadline, "{} does not end:\n{}", self.name, self.log_tail());
            std::thread::sleep(POLL);
        }
    }

    /// All that it has logged.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log_path).unwrap_or_default()).into_owned()
    }

    /// The last 30 lines of the log, for failure messages.
    pub fn log_tail(&self) -> String {
        let text = self.log();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}
