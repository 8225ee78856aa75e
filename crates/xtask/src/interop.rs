//! `cargo xtask interop [--bin PATH] [--only NAME]`: tests a server with real client libraries and
//! etcdctl, with TLS and without, and prints the outcome of each. `--only` selects the clients
//! whose name contains NAME. `--only 'kelson ctl'` compares our own client with etcdctl.
//!
//! The clients are installed below target/clients from the lock files under tests/clients. A client
//! that cannot be installed counts as failed.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use kelson_testkit::free_port;

use crate::binaries::root;
use crate::member::{Server, Transport};
use crate::{etcdctl, peers, restore};

/// How much is tested.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Extent {
    /// Each client but the one in Rust, whose build is long, over TLS; and the newest etcdctl.
    Once,
    /// All clients, also without TLS, with older releases of etcdctl, and with Kelson's own client.
    All,
}

/// Tests the clients whose name contains `only`.
pub(crate) fn test(server: &Path, only: &str, extent: Extent) -> Result<(), String> {
    let (peers, transports, etcdctls) = match extent {
        Extent::Once => (peers::ensure_newest()?, &[Transport::Tls][..], &["etcdctl"][..]),
        Extent::All => (peers::ensure()?, &Transport::ALL[..], &peers::ETCDCTLS[..]),
    };
    let scratch = tempfile::tempdir().map_err(|e| format!("make a scratch directory: {e}"))?;
    let tally = Tally::default();
    let setup = Setup { server, peers: &peers, scratch: scratch.path(), tally: &tally };
    setup.run_clients(only, extent, transports);
    if "etcdctl".contains(only) {
        for (script, transport) in SCRIPTS {
            let outcomes =
                etcdctl::compare_all(script, transport, etcdctls, server, &peers, scratch.path());
            for (etcdctl, outcome) in outcomes {
                tally.count(&format!("{etcdctl} {script}.txt"), transport, outcome);
            }
        }
    }
    if extent == Extent::All && "kelson ctl".contains(only) {
        setup.compare_own_client();
    }
    let passed = tally.passed.into_inner();
    let failed = tally.failed.into_inner();
    println!("{passed} passed, {failed} failed");
    if failed == 0 { Ok(()) } else { Err("some clients failed".to_string()) }
}

/// Compares the server with etcd by seeded mixes of clients, some of which pause.
pub(crate) fn differential(server: &Path, first: u64, seeds: u64) -> Result<(), String> {
    let mut command = peers::go("run");
    command.args(["./differential", &format!("-first={first}"), &format!("-seeds={seeds}")]);
    command.arg("-etcd").arg(peers::ensure_newest()?.join("etcd")).arg("-kelson").arg(server);
    crate::binaries::run_command(command.current_dir(root().join("tests/clients/go")))
}

/// The scripts for etcdctl. What the longer one prints contains URLs, so it has no TLS.
const SCRIPTS: [(&str, Transport); 2] = [("script", Transport::Plain), ("auth", Transport::Tls)];

/// Number of clients that run at the same time. They wait for most of their time.
const AT_ONCE: usize = 4;

/// What all tests of one call need.
struct Setup<'a> {
    server: &'a Path,
    peers: &'a Path,
    scratch: &'a Path,
    tally: &'a Tally,
}

impl Setup<'_> {
    /// Runs each client with each transport, on a server of its own.
    fn run_clients(&self, only: &str, extent: Extent, transports: &[Transport]) {
        let chosen = clients(extent).filter(|(name, _)| name.contains(only));
        let runs =
            chosen.flat_map(|client| transports.iter().map(move |transport| (client, *transport)));
        let runs = Mutex::new(runs);
        let next = || runs.lock().unwrap_or_else(PoisonError::into_inner).next();
        std::thread::scope(|scope| {
            for _ in 0..AT_ONCE {
                scope.spawn(|| {
                    while let Some(((name, install), transport)) = next() {
                        self.run_client(name, install, transport);
                    }
                });
            }
        });
    }

    fn run_client(&self, name: &str, install: Install, transport: Transport) {
        let command = match installed(install) {
            Ok(command) => command,
            Err(reason) => return self.tally.count(name, transport, Err(reason)),
        };
        let dir = self.scratch.join(format!("{name} {}", transport.name()));
        let server = Server::start(self.server, &dir, [free_port(), free_port()], transport);
        let outcome = server.and_then(|server| run_client(command, &server).map(|()| server));
        let server = match outcome {
            Ok(server) => server,
            Err(reason) => return self.tally.count(name, transport, Err(reason)),
        };
        self.tally.count(name, transport, Ok(()));
        if name == "go" {
            // It leaves deletions, transactions, large values and a compaction in the store.
            let saved = restore::save(&server, self.peers, &dir);
            drop(server);
            let proof = saved.and_then(|saved| restore::prove(&saved, self.peers, &dir));
            self.tally.count("snapshot into etcd", transport, proof);
        }
    }

    /// Compares our client with etcdctl on both servers. The server under test is also the client.
    fn compare_own_client(&self) {
        let etcd = self.peers.join("etcd");
        let servers = [("etcd", etcd.as_path()), ("kelson", self.server)];
        std::thread::scope(|scope| {
            for ((name, server), (script, transport)) in
                servers.into_iter().flat_map(|server| SCRIPTS.map(|script| (server, script)))
            {
                scope.spawn(move || {
                    let scratch = self.scratch.join("kelson-ctl").join(name);
                    let binaries = [self.server, server];
                    let outcome =
                        etcdctl::compare_client(script, transport, binaries, self.peers, &scratch);
                    let name = format!("kelson ctl on {name}, {script}.txt");
                    self.tally.count(&name, transport, outcome);
                });
            }
        });
    }
}

#[derive(Default)]
struct Tally {
    passed: AtomicU32,
    failed: AtomicU32,
}

impl Tally {
    fn count(&self, name: &str, transport: Transport, outcome: Result<(), String>) {
        let transport = transport.name();
        match outcome {
            Ok(()) => {
                self.passed.fetch_add(1, Ordering::Relaxed);
                println!("PASS {name} ({transport})");
            }
            Err(reason) => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                println!("FAILED {name} ({transport}): {}", reason.trim_end());
            }
        }
    }
}

type Install = fn() -> Result<Command, String>;

/// Python comes before Rust, because it installs the protoc that the build of the Rust client
/// needs.
const CLIENTS: [(&str, Install); 8] = [
    ("h2spec", || install_go("h2spec")),
    ("go", || install_go("go")),
    ("python etcd3", install_etcd3),
    ("python aetcd", || install_python("check_aetcd.py")),
    ("python etcd3gw", || install_python("check_gateway.py")),
    ("node", install_node),
    ("java", install_java),
    ("rust", install_rust),
];

fn clients(extent: Extent) -> impl Iterator<Item = (&'static str, Install)> {
    CLIENTS.into_iter().filter(move |(name, _)| extent == Extent::All || *name != "rust")
}

/// Installs the clients before they are needed. [`test()`] reports those that cannot be installed.
pub(crate) fn prepare(extent: Extent) {
    for (_, install) in clients(extent) {
        let _reported_by_run = installed(install);
    }
}

fn installed(install: Install) -> Result<Command, String> {
    // Another thread may be installing the same client.
    static INSTALLING: Mutex<()> = Mutex::new(());
    let _installing = INSTALLING.lock().unwrap_or_else(PoisonError::into_inner);
    install()
}

fn install_go(client: &str) -> Result<Command, String> {
    let output = clients_target()?.join(format!("{client}-client"));
    let mut build = peers::go("build");
    build.arg("-o").arg(&output).arg(".");
    peers::capture(build.current_dir(source(client)))?;
    Ok(Command::new(output))
}

fn install_etcd3() -> Result<Command, String> {
    let mut command = install_python("check.py")?;
    // The generated code of this package is too old for the compiled parser.
    command.env("PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION", "python");
    Ok(command)
}

fn install_python(check: &str) -> Result<Command, String> {
    let mut command = Command::new(python_environment()?);
    command.arg(source("python").join(check)).env("PYTHONDONTWRITEBYTECODE", "1");
    Ok(command)
}

/// Creates a virtual environment with the pinned packages. It is recreated when the pins change.
pub(crate) fn python_environment() -> Result<PathBuf, String> {
    let dir = clients_target()?.join("python");
    let python = dir.join("bin/python");
    let pins = source("python").join("requirements.txt");
    if up_to_date(&dir, &[&pins])? {
        return Ok(python);
    }
    require_apt("ensurepip of python3", "python3-venv", || {
        Command::new("python3")
            .args(["-c", "import ensurepip"])
            .output()
            .map(|o| o.status.success())
    })?;
    peers::capture(Command::new("python3").args(["-m", "venv", "--clear"]).arg(&dir))?;
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "-r"]).arg(&pins);
    peers::capture(&mut pip)?;
    stamp(&dir, &[&pins])?;
    Ok(python)
}

fn install_node() -> Result<Command, String> {
    let dir = clients_target()?.join("node");
    fs::create_dir_all(&dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
    let manifest = source("node").join("package.json");
    let lock = source("node").join("package-lock.json");
    // Node searches for packages next to the script, so the check runs from a copy.
    for file in ["package.json", "package-lock.json", "check.js"] {
        fs::copy(source("node").join(file), dir.join(file))
            .map_err(|e| format!("copy {file}: {e}"))?;
    }
    if !up_to_date(&dir, &[&manifest, &lock])? {
        let mut npm = Command::new("npm");
        npm.args(["ci", "--no-audit", "--no-fund", "--ignore-scripts", "--silent"]);
        peers::capture(npm.current_dir(&dir))?;
        stamp(&dir, &[&manifest, &lock])?;
    }
    let mut command = Command::new("node");
    command.arg(dir.join("check.js"));
    Ok(command)
}

/// Installs jetcd from Maven Central. Maven stores its downloads below target/ and runs only when
/// the project changes.
fn install_java() -> Result<Command, String> {
    let dir = clients_target()?.join("java");
    let project = source("java").join("pom.xml");
    let check = source("java").join("src/main/java/Check.java");
    fs::create_dir_all(&dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
    if !up_to_date(&dir, &[&project, &check])? {
        require_apt("mvn", "maven", || {
            Command::new("mvn").arg("--version").output().map(|o| o.status.success())
        })?;
        let mut maven = Command::new("mvn");
        maven.args(["--batch-mode", "--quiet", "--file"]).arg(&project);
        maven.arg(format!("-Dmaven.repo.local={}", clients_target()?.join("m2").display()));
        maven.arg(format!("-DbuildDirectory={}", dir.display()));
        maven.args(["compile", "dependency:copy-dependencies"]);
        peers::capture(&mut maven)?;
        stamp(&dir, &[&project, &check])?;
    }
    let mut command = Command::new("java");
    let classes = dir.join("classes");
    let jars = dir.join("dependency");
    command.arg("-cp").arg(format!("{}:{}/*", classes.display(), jars.display())).arg("Check");
    Ok(command)
}

fn install_rust() -> Result<Command, String> {
    let python = python_environment()?;
    // The build of etcd-client runs protoc.
    let protoc = clients_target()?.join("protoc");
    let script = format!("#!/bin/sh\nexec '{}' -m grpc_tools.protoc \"$@\"\n", python.display());
    fs::write(&protoc, script).map_err(|e| format!("write {}: {e}", protoc.display()))?;
    peers::capture(Command::new("chmod").arg("+x").arg(&protoc))?;
    let target = clients_target()?.join("rust");
    let mut build = Command::new("nice");
    build.args(["cargo", "build", "--quiet", "--locked", "--target-dir"]).arg(&target);
    build.current_dir(source("rust")).env("PROTOC", &protoc);
    peers::capture(&mut build)?;
    Ok(Command::new(target.join("debug/kelson-client-check")))
}

fn source(client: &str) -> PathBuf {
    root().join("tests/clients").join(client)
}

fn clients_target() -> Result<PathBuf, String> {
    let dir = root().join("target/clients");
    fs::create_dir_all(&dir).map_err(|e| format!("make {}: {e}", dir.display()))?;
    Ok(dir)
}

fn up_to_date(dir: &Path, pins: &[&Path]) -> Result<bool, String> {
    let wanted = joined(pins)?;
    Ok(fs::read_to_string(dir.join(".stamp")).is_ok_and(|old| old == wanted))
}

fn stamp(dir: &Path, pins: &[&Path]) -> Result<(), String> {
    fs::write(dir.join(".stamp"), joined(pins)?)
        .map_err(|e| format!("stamp {}: {e}", dir.display()))
}

fn joined(files: &[&Path]) -> Result<String, String> {
    files
        .iter()
        .map(|file| fs::read_to_string(file).map_err(|e| format!("read {}: {e}", file.display())))
        .collect()
}

/// Installs a Debian package if `present` returns false. Without root, returns an error that names
/// it.
fn require_apt(
    what: &str,
    package: &str,
    present: impl Fn() -> std::io::Result<bool>,
) -> Result<(), String> {
    if present().unwrap_or(false) {
        return Ok(());
    }
    let user = peers::capture(Command::new("id").arg("-u"))?;
    if user.trim() != "0" {
        return Err(format!("{what} is missing: install {package}"));
    }
    peers::capture(Command::new("apt-get").args(["update", "-qq"]))?;
    peers::capture(Command::new("apt-get").args(["install", "-y", "-qq", package]))?;
    if present().unwrap_or(false) { Ok(()) } else { Err(format!("{package} did not bring {what}")) }
}

fn run_client(mut command: Command, server: &Server) -> Result<(), String> {
    command.env("ENDPOINT", server.endpoint()).stdin(Stdio::null());
    command.envs(server.authority().map(|path| ("CACERT", path)));
    // Each client enables authentication as its last test, and disables it again.
    command.env("AUTH", "1");
    peers::capture(&mut command).map(|_| ())
}
