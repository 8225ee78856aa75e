//! Starts etcd or Kelson for measurements, and reads what they use.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kelson_testkit::free_port;
use procfs::process::Process;

/// A running server. `dir` holds its data and its log.
pub(crate) struct Server {
    pub(crate) child: Child,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
    pub(crate) dir: PathBuf,
}

pub(crate) type Ports = (u16, u16);

pub(crate) fn start(binary: &Path, again: Option<(PathBuf, Ports)>) -> Result<Server, String> {
    let fresh = again.is_none();
    let (dir, ports) = match again {
        Some(known) => known,
        None => new_place()?,
    };
    let server = spawn(binary, "m", dir, ports, &format!("m=http://127.0.0.1:{}", ports.1))?;
    wait(std::slice::from_ref(&server), binary, fresh)?;
    Ok(server)
}

/// Starts a new cluster and waits until it serves.
pub(crate) fn start_members(binary: &Path, members: usize) -> Result<Vec<Server>, String> {
    let places = (0..members).map(|_| new_place()).collect::<Result<Vec<_>, _>>()?;
    let named = |(at, (_, ports)): (usize, &(PathBuf, Ports))| {
        format!("m{at}=http://127.0.0.1:{}", ports.1)
    };
    let cluster = places.iter().enumerate().map(named).collect::<Vec<_>>().join(",");
    let spawned = places.into_iter().enumerate();
    let spawned =
        spawned.map(|(at, (dir, ports))| spawn(binary, &format!("m{at}"), dir, ports, &cluster));
    let servers = spawned.collect::<Result<Vec<_>, _>>()?;
    wait(&servers, binary, true)?;
    Ok(servers)
}

fn new_place() -> Result<(PathBuf, Ports), String> {
    let dir = tempfile::Builder::new().prefix("kelson-compare-").tempdir();
    Ok((dir.map_err(|e| e.to_string())?.keep(), (free_port(), free_port())))
}

fn spawn(
    binary: &Path,
    name: &str,
    dir: PathBuf,
    (port, peer_port): Ports,
    cluster: &str,
) -> Result<Server, String> {
    let client = format!("http://127.0.0.1:{port}");
    let peer = format!("http://127.0.0.1:{peer_port}");
    let child = Command::new(binary)
        .args(["--log-level=error", "--quota-backend-bytes=34359738368"])
        .arg(format!("--name={name}"))
        .arg(format!("--data-dir={}", dir.join("data").display()))
        .arg(format!("--listen-client-urls={client}"))
        .arg(format!("--advertise-client-urls={client}"))
        .arg(format!("--listen-peer-urls={peer}"))
        .arg(format!("--initial-advertise-peer-urls={peer}"))
        .arg(format!("--initial-cluster={cluster}"))
        .stdout(Stdio::null())
        .stderr(File::create(dir.join("log")).map_err(|e| e.to_string())?)
        .spawn()
        .map_err(|e| format!("start {}: {e}", binary.display()))?;
    Ok(Server { child, port, peer_port, dir })
}

fn wait(servers: &[Server], binary: &Path, fresh: bool) -> Result<(), String> {
    // A start reads all data, which takes minutes with many millions of keys.
    let seconds = if fresh { 180 } else { 900 };
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !servers.iter().all(|server| healthy(server.port)) {
        if Instant::now() > deadline {
            return Err(format!("{} does not serve within {seconds} s", binary.display()));
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    if fresh {
        // Elections and first checkpoints must not affect the measurement.
        std::thread::sleep(Duration::from_millis(1500));
    }
    Ok(())
}

/// Whether the server answers a linearizable read.
fn healthy(port: u16) -> bool {
    page(port, "/health").is_some()
}

/// Requests a page of the server. Returns it with its header, or `None` unless the status is 200
/// and no read takes longer than eight seconds.
pub(crate) fn page(port: u16, path: &str) -> Option<String> {
    use std::io::{Read, Write};
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(8))).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n");
    let mut answer = String::new();
    stream.write_all(request.as_bytes()).ok()?;
    stream.read_to_string(&mut answer).ok()?;
    answer.starts_with("HTTP/1.1 200").then_some(answer)
}

pub(crate) fn stop(server: &mut Server, signal: &str) {
    let _ = Command::new("kill").args([signal, &server.child.id().to_string()]).status();
    let _ = server.child.wait();
}

/// Returns the user and system time that a process has used.
pub(crate) fn cpu_seconds(pid: u32) -> f64 {
    let stat = process(pid).and_then(|process| process.stat().ok());
    let ticks = stat.map_or(0, |stat| stat.utime + stat.stime);
    ticks as f64 / procfs::ticks_per_second() as f64
}

pub(crate) fn rss_mib(pid: u32) -> u64 {
    let status = process(pid).and_then(|process| process.status().ok());
    status.and_then(|status| status.vmrss).unwrap_or(0) / 1024
}

fn process(pid: u32) -> Option<Process> {
    Process::new(i32::try_from(pid).ok()?).ok()
}

pub(crate) fn disk_mib(dir: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    let mut blocks = 0;
    let mut open = vec![dir.to_path_buf()];
    while let Some(dir) = open.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(meta) if meta.is_dir() => open.push(entry.path()),
                Ok(meta) => blocks += meta.blocks(),
                Err(_) => {}
            }
        }
    }
    blocks * 512 / (1 << 20)
}
