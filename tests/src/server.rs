//! One server process under test, either real etcd or Kelson, with the same flags, a new directory
//! and its own loopback ports. Dropping the handle kills the process.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::free_port;

pub use crate::programs::{etcd_binary, kelson_binary, root, shim};
use crate::tls;

/// Time limit for anything that must happen, generous enough for a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// Returns 200 once the member serves requests, even while an alarm is active.
const HEALTH: &str = "/health?exclude=NOSPACE&exclude=CORRUPT";

/// A member process and its directory.
pub struct Server {
    binary: PathBuf,
    dir: tempfile::TempDir,
    data_dir: PathBuf,
    extra: Vec<String>,
    client_port: u16,
    /// Serves clients over TLS, in addition to the plain port.
    tls_port: Option<u16>,
    peer_port: u16,
    child: Option<Child>,
}

impl Server {
    /// Starts `binary` in a new directory and waits until it serves requests.
    pub fn start(binary: &Path, extra: &[String]) -> Server {
        let dir = tempfile::Builder::new().prefix("kelson-test-").tempdir().expect("temp dir");
        let data_dir = dir.path().join("data");
        Server::start_in(binary, extra, dir, data_dir, None)
    }

    /// Like [`Server::start`], with TLS on one more port. Returns the port of a
    /// [door](tls::open_door) to it, too.
    pub fn start_with_tls(binary: &Path, extra: &[String]) -> (Server, u16) {
        let dir = tempfile::Builder::new().prefix("kelson-test-").tempdir().expect("temp dir");
        let (data_dir, port) = (dir.path().join("data"), free_port());
        let server = Server::start_in(binary, extra, dir, data_dir, Some(port));
        (server, tls::open_door(port))
    }

    /// Like [`Server::start`], with the data directory elsewhere, for example on a mounted image.
    pub fn start_on(binary: &Path, extra: &[String], data_dir: PathBuf) -> Server {
        let dir = tempfile::Builder::new().prefix("kelson-test-").tempdir().expect("temp dir");
        Server::start_in(binary, extra, dir, data_dir, None)
    }

    fn start_in(
        binary: &Path,
        extra: &[String],
        dir: tempfile::TempDir,
        data_dir: PathBuf,
        tls_port: Option<u16>,
    ) -> Server {
        let mut server = Server {
            binary: binary.to_path_buf(),
            dir,
            data_dir,
            extra: extra.to_vec(),
            client_port: free_port(),
            tls_port,
            peer_port: free_port(),
            child: None,
        };
        server.spawn();
        server
    }

    /// The client endpoint, for example `http://127.0.0.1:12345`.
    pub fn endpoint(&self) -> String {
        format!("http://127.0.0.1:{}", self.client_port)
    }

    /// The port of the client endpoint.
    pub fn client_port(&self) -> u16 {
        self.client_port
    }

    /// The member's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.data_dir.clone()
    }

    /// The file that receives the process's standard error.
    pub fn log_path(&self) -> PathBuf {
        self.dir.path().join("log")
    }

    /// Process id; `None` if the process is not running.
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Starts the process again with the same directory and ports, and waits until it serves
    /// requests.
    pub fn spawn(&mut self) {
        self.spawn_process();
        self.wait_ready();
    }

    /// Starts the process again and waits until it serves requests. `Err` holds the end of its log
    /// if it exited or took longer than 30 s.
    pub fn try_spawn(&mut self) -> Result<(), String> {
        self.try_spawn_within(Duration::from_secs(30))
    }

    /// Like [`Server::try_spawn`], with another time limit.
    pub fn try_spawn_within(&mut self, limit: Duration) -> Result<(), String> {
        self.spawn_process();
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            if http_ok(self.client_port, HEALTH) {
                return Ok(());
            }
            let child = self.child.as_mut().expect("the process was just started");
            if let Some(status) = child.try_wait().expect("wait for the member") {
                self.child = None;
                return Err(format!("{status}\n{}", self.log_tail()));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.kill();
        Err(format!("hangs: neither serves nor ends within {limit:?}\n{}", self.log_tail()))
    }

    fn spawn_process(&mut self) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_path())
            .expect("open the log file");
        let peer = format!("http://127.0.0.1:{}", self.peer_port);
        let client = self.endpoint();
        let mut listen = client.clone();
        let mut command = Command::new(&self.binary);
        if let Some(port) = self.tls_port {
            listen.push_str(&format!(",https://127.0.0.1:{port}"));
            let pair = tls::certificate("usual.pem").display().to_string();
            command.args([format!("--cert-file={pair}"), format!("--key-file={pair}")]);
        }
        command
            .arg("--name=m1")
            .arg(format!("--data-dir={}", self.data_dir().display()))
            .arg(format!("--listen-client-urls={listen}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster=m1={peer}"))
            .arg("--log-level=warn")
            .args(&self.extra)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        let child =
            command.spawn().unwrap_or_else(|e| panic!("start {}: {e}", self.binary.display()));
        self.child = Some(child);
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            child.wait().expect("reap the member");
        }
    }

    /// Sends SIGTERM and waits for the process to exit. Returns its exit status as text.
    pub fn stop(&mut self) -> String {
        let Some(mut child) = self.child.take() else { return "not running".into() };
        let pid = rustix::process::Pid::from_raw(child.id() as i32).expect("a child has a pid");
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("send SIGTERM");
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait().expect("wait for the member") {
                return status.to_string();
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = child.kill();
        let _ = child.wait();
        panic!("the member did not stop within {PATIENCE:?} of SIGTERM\n{}", self.log_tail());
    }

    /// The last 30 lines of the member's log, for failure messages.
    pub fn log_tail(&self) -> String {
        let text = std::fs::read_to_string(self.log_path()).unwrap_or_default();
        let tail: Vec<&str> = text.lines().rev().take(30).collect();
        tail.into_iter().rev().collect::<Vec<_>>().join("\n")
    }

    fn wait_ready(&mut self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while Instant::now() < deadline {
            if http_ok(self.client_port, HEALTH) {
                return;
            }
            let child = self.child.as_mut().expect("the process was just started");
            if let Some(status) = child.try_wait().expect("wait for the member") {
                panic!("{} ended with {status}:\n{}", self.binary.display(), self.log_tail());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        panic!("{} is not ready after 60 s:\n{}", self.binary.display(), self.log_tail());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Sends a plain HTTP/1.1 GET to a loopback port and returns whether the status is 200.
pub fn http_ok(port: u16, path: &str) -> bool {
    http_get(port, path).is_some_and(|(status, _)| status == 200)
}

/// Sends a plain HTTP/1.1 GET to a loopback port. Returns status and body, or `None` without an
/// answer.
pub fn http_get(port: u16, path: &str) -> Option<(u16, String)> {
    http_get_at(([127, 0, 0, 1], port).into(), path)
}

/// Like [`http_get`], for a member on another loopback address.
pub fn http_get_at(address: std::net::SocketAddr, path: &str) -> Option<(u16, String)> {
    use std::io::{Read, Write};
    let mut stream = std::net::TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(20))).ok()?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n").ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let status = answer.split(' ').nth(1)?.parse().ok()?;
    let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body).to_string();
    Some((status, body))
}
