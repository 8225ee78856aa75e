//! Builds the binaries that Kelson is compared with or works with, from the Go modules under
//! tests/, whose go.sum files pin all sources. The results stay below target/.
//!
//! - `cargo xtask peers` builds etcd, etcdctl, etcdutl, benchmark, older releases of etcd and
//!   etcdctl, and the S3 gateway versitygw in target/peers/bin, and installs SeaweedFS there.
//!   Patroni, PostgreSQL, CoreDNS and Traefik go to target/peers/programs, and Helm to
//!   target/peers/helm.
//! - `kube` builds kube-apiserver with the same functions.
//!
//! Each binary has a stamp file with module, version and Go release. If the stamp still matches,
//! nothing is built, so callers can ask for the binaries before every run.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};

use crate::binaries::root;

/// A binary to build: the directory of its Go module, its package, and the module that defines its
/// version.
pub(crate) struct Binary {
    pub(crate) name: &'static str,
    pub(crate) go_module_dir: &'static str,
    pub(crate) package: &'static str,
    pub(crate) versioned_by: &'static str,
    pub(crate) build_args: Vec<String>,
    /// The release of Go. Without one, Go fetches a newer release of itself if the module needs it.
    pub(crate) toolchain: Option<&'static str>,
}

/// All releases of etcdctl to test, oldest first. The last one has the version of the other
/// binaries.
pub(crate) const ETCDCTLS: [&str; 4] = ["etcdctl-3.4", "etcdctl-3.5", "etcdctl-3.6", "etcdctl"];

/// etcd's load generator, which only measurements need.
const BENCHMARK: (&str, &str, &str, &str) = (
    "benchmark",
    "tests/peers/benchmark",
    "go.etcd.io/etcd/v3/tools/benchmark",
    "go.etcd.io/etcd/v3",
);

/// Every older release has its own Go module. The older etcds create data directories, which Kelson
/// has to be able to take over.
const BINARIES: [(&str, &str, &str, &str); 11] = [
    ("etcd", "tests/peers", "go.etcd.io/etcd/server/v3", "go.etcd.io/etcd/server/v3"),
    ("etcdctl", "tests/peers", "go.etcd.io/etcd/etcdctl/v3", "go.etcd.io/etcd/etcdctl/v3"),
    ("etcdutl", "tests/peers", "go.etcd.io/etcd/etcdutl/v3", "go.etcd.io/etcd/etcdutl/v3"),
    ("etcd-3.4", "tests/peers/v3.4", "go.etcd.io/etcd", "go.etcd.io/etcd"),
    ("etcd-3.5", "tests/peers/v3.5", "go.etcd.io/etcd/server/v3", "go.etcd.io/etcd/server/v3"),
    (
        "etcd-3.5.16",
        "tests/peers/v3.5.16",
        "go.etcd.io/etcd/server/v3",
        "go.etcd.io/etcd/server/v3",
    ),
    ("etcd-3.6", "tests/peers/v3.6", "go.etcd.io/etcd/server/v3", "go.etcd.io/etcd/server/v3"),
    ("etcdctl-3.4", "tests/peers/etcdctl-3.4", "go.etcd.io/etcd/etcdctl", "go.etcd.io/etcd"),
    (
        "etcdctl-3.5",
        "tests/peers/etcdctl-3.5",
        "go.etcd.io/etcd/etcdctl/v3",
        "go.etcd.io/etcd/etcdctl/v3",
    ),
    (
        "etcdctl-3.6",
        "tests/peers/etcdctl-3.6",
        "go.etcd.io/etcd/etcdctl/v3",
        "go.etcd.io/etcd/etcdctl/v3",
    ),
    // Keeps the backups of tests as a bucket.
    (
        "versitygw",
        "tests/peers/versitygw",
        "github.com/versity/versitygw/cmd/versitygw",
        "github.com/versity/versitygw",
    ),
];

pub(crate) fn run() -> Result<(), String> {
    let bin = ensure_all()?;
    println!("peers are in {}", bin.display());
    Ok(())
}

/// Builds the binaries that tests need, unless they are up to date. Returns their directory.
pub(crate) fn ensure() -> Result<PathBuf, String> {
    ensure_these(&BINARIES)
}

/// Builds only the newest etcd, etcdctl and etcdutl.
pub(crate) fn ensure_newest() -> Result<PathBuf, String> {
    ensure_these(&BINARIES[..3])
}

/// Like [`ensure`], but also builds the load generator.
fn ensure_all() -> Result<PathBuf, String> {
    ensure_with_packages()?;
    ensure_these(&[BENCHMARK])
}

/// Like [`ensure`], with the binaries that take long to build or are not written in Go.
pub(crate) fn ensure_with_packages() -> Result<(), String> {
    let link = ensure()?.join("weed");
    let peers = root().join("target/peers");
    if !link.exists() {
        install(&peers.join("seaweedfs"), "seaweedfs=4.18")?;
        std::os::unix::fs::symlink(peers.join("seaweedfs/bin/weed"), &link)
            .map_err(|e| format!("make {}: {e}", link.display()))?;
    }
    let home = peers.join("programs");
    if !home.join("bin/patroni").exists() {
        install(&home, "coredns=1.8.4 traefik=3.7.1 postgresql=17 python=3.12 psycopg2 pip")?;
        capture(Command::new(home.join("bin/pip")).args(["install", "patroni[etcd3]==4.1.5"]))?;
    }
    ensure_helm()?;
    ensure_server_package().map(drop)
}

/// Installs kube-apiserver and the controllers of one release, and returns their directory.
pub(crate) fn ensure_server_package() -> Result<PathBuf, String> {
    const PACKAGE: &str = "kubernetes-server=1.34.3";
    let home = root().join("target/kube").join(PACKAGE.replace('=', "-"));
    if !home.join("bin/kube-controller-manager").exists() {
        install(&home, PACKAGE)?;
    }
    Ok(home.join("bin"))
}

/// Installs the tools for the tests of the Helm chart.
pub(crate) fn ensure_helm() -> Result<(), String> {
    let home = root().join("target/peers/helm");
    if home.join("bin/helm").exists() {
        return Ok(());
    }
    install(&home, "kubernetes-helm=4.2.0 kubernetes-client=1.34.3 jq")
}

/// Installs packages of conda-forge in a folder of their own.
pub(crate) fn install(home: &Path, packages: &str) -> Result<(), String> {
    let mut install = Command::new("micromamba");
    install.args(["create", "--yes", "--channel=conda-forge", "--prefix"]).arg(home);
    capture(install.args(packages.split(' '))).map(drop).map_err(|error| {
        format!("{error}: install micromamba, or put {packages} into {}", home.display())
    })
}

/// Builds only etcd and its load generator.
pub(crate) fn ensure_measured() -> Result<PathBuf, String> {
    ensure_these(&[BINARIES[0], BENCHMARK])
}

fn ensure_these(
    binaries: &[(&'static str, &'static str, &'static str, &'static str)],
) -> Result<PathBuf, String> {
    let bin = root().join("target/peers/bin");
    for &(name, go_module_dir, package, versioned_by) in binaries {
        // Omit debug information, which makes linking a third faster.
        let build_args = vec!["-ldflags".to_string(), "-s -w".to_string()];
        let binary =
            Binary { name, go_module_dir, package, versioned_by, build_args, toolchain: None };
        build(&binary, &bin)?;
    }
    Ok(bin)
}

/// Builds one binary into `bin`, unless its stamp is up to date.
pub(crate) fn build(binary: &Binary, bin: &Path) -> Result<PathBuf, String> {
    // Another thread may be building the same binary.
    static BUILDING: Mutex<()> = Mutex::new(());
    let _building = BUILDING.lock().unwrap_or_else(PoisonError::into_inner);
    let module_dir = root().join(binary.go_module_dir);
    let version = required_version(&module_dir, binary.versioned_by)?;
    let go_release = capture(Command::new("go").args(["env", "GOVERSION"]))?;
    let stamp = format!(
        "{}@{version} {} {}\n",
        binary.package,
        binary.toolchain.unwrap_or(go_release.trim()),
        binary.build_args.join(" ")
    );
    let output = bin.join(binary.name);
    let stamp_file = bin.join(format!(".{}.stamp", binary.name));
    if output.exists() && fs::read_to_string(&stamp_file).is_ok_and(|old| old == stamp) {
        return Ok(output);
    }
    fs::create_dir_all(bin).map_err(|e| format!("make {}: {e}", bin.display()))?;
    println!("building {} {version}", binary.name);
    let status = go("build")
        .args(&binary.build_args)
        .arg("-o")
        .arg(&output)
        .arg(binary.package)
        .current_dir(&module_dir)
        .env("GOTOOLCHAIN", binary.toolchain.unwrap_or("auto"))
        .status()
        .map_err(|e| format!("start go build: {e}"))?;
    if !status.success() {
        return Err(format!("go build {} ended with {status}", binary.package));
    }
    fs::write(&stamp_file, stamp).map_err(|e| format!("write {}: {e}", stamp_file.display()))?;
    Ok(output)
}

/// `go build` or `go test`. All of them have the same flags, so that they share Go's build cache.
pub(crate) fn go(verb: &str) -> Command {
    // With `nice` and two compilers, because kube-apiserver alone would occupy the whole machine.
    let mut go = Command::new("nice");
    go.args(["go", verb, "-p", "2", "-buildvcs=false", "-trimpath"]);
    // The compiler is faster without debug information and with fewer collections of its garbage.
    go.arg("-gcflags=all=-dwarf=false").env("GOGC", "400");
    go
}

/// Returns the version of `module` that go.mod in `module_dir` requires.
pub(crate) fn required_version(module_dir: &Path, module: &str) -> Result<String, String> {
    let file = module_dir.join("go.mod");
    let text = fs::read_to_string(&file).map_err(|e| format!("read {}: {e}", file.display()))?;
    text.lines()
        .map(|line| line.trim().trim_start_matches("require "))
        .find_map(|line| line.strip_prefix(module)?.strip_prefix(' '))
        .and_then(|rest| rest.split_whitespace().next())
        .map(str::to_string)
        .ok_or_else(|| format!("{} does not require {module}", file.display()))
}

/// Runs a command and returns its standard output. A non-zero exit status is an error.
pub(crate) fn capture(command: &mut Command) -> Result<String, String> {
    let binary = command.get_program().to_string_lossy().into_owned();
    let output = command.output().map_err(|e| format!("start {binary}: {e}"))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{binary} ended with {}: {}", output.status, errors.trim()));
    }
    String::from_utf8(output.stdout).map_err(|e| format!("output of {binary}: {e}"))
}
