//! `cargo xtask kube [--bin PATH] [--run PATTERN]`: builds the unmodified kube-apiserver,
//! and runs the tests in tests/kube with it and the server under test. The tests build
//! nothing, and fail if a binary is missing.

use std::path::Path;
use std::process::Command;

use kelson_testkit::free_port;

use crate::binaries::{root, run_command};
use crate::peers::{self, Binary};

const MODULE_DIR: &str = "tests/kube";

/// The Go module that pins the release of Kubernetes.
const RELEASE_DIR: &str = "tests/kube/release";
/// The release of Go that it needs. Go fetches it.
const TOOLCHAIN: &str = "go1.27.3";

/// Packages of Kubernetes' `test/integration`, each with the pattern of its tests.
const INTEGRATION: [(&str, &str); 2] =
    [("apiserver/storage", "^TestCorrectness$"), ("garbagecollector", "")];

/// The tests with a fixed length. The others take as many rounds as their callers like.
pub(crate) const EVERYDAY: &str = "^TestKube";

/// Runs the tests whose names match the pattern.
pub(crate) fn test(server: &Path, pattern: &str) -> Result<(), String> {
    peers::ensure_newest()?;
    println!("kube-apiserver on {}", server.display());
    run_command(&mut command(server, pattern)?)
}

/// Tests with the controllers of Kubernetes. They take kube-apiserver from the same package, which has their version.
pub(crate) fn with_controllers(server: &Path, pattern: &str) -> Result<(), String> {
    let bin = peers::ensure_server_package()?;
    let mut command = command_with(server, pattern, &bin.join("kube-apiserver"));
    run_command(command.env("KUBE_CONTROLLER_MANAGER_BIN", bin.join("kube-controller-manager")))
}

/// The command for the tests of [`test()`].
pub(crate) fn command(server: &Path, pattern: &str) -> Result<Command, String> {
    Ok(command_with(server, pattern, &apiserver()?))
}

fn command_with(server: &Path, pattern: &str, apiserver: &Path) -> Command {
    let mut command = peers::go("test");
    command
        // vet would read all of client-go once more. The apiserver runs with Go's usual collector.
        .args(["-vet=off", "-exec=env -u GOGC", "-count=1", "-v"])
        .args([
            "-timeout",
            if pattern.starts_with(EVERYDAY) { "20m" } else { "2h" },
            "-run",
            pattern,
            ".",
        ])
        .current_dir(root().join(MODULE_DIR))
        .env("KELSON_BIN", server)
        .env("KUBE_APISERVER_BIN", apiserver);
    command
}

/// Runs tests of Kubernetes itself, which start the `etcd` in PATH.
pub(crate) fn integration(server: &Path) -> Result<(), String> {
    let bin = tempfile::tempdir().map_err(|error| format!("make a directory: {error}"))?;
    std::path::absolute(server)
        .and_then(|server| std::os::unix::fs::symlink(server, bin.path().join("etcd")))
        .map_err(|error| format!("link {}: {error}", server.display()))?;
    let path = format!("{}:{}", bin.path().display(), std::env::var("PATH").unwrap_or_default());
    let modules = peers::capture(Command::new("go").args(["env", "GOMODCACHE"]))?;
    INTEGRATION.into_iter().try_for_each(|(package, pattern)| {
        let mut command = peers::go("test");
        command
            .args(["-vet=off", "-exec=env -u GOGC", "-count=1", "-timeout=1h", "-run"])
            .arg(pattern)
            .arg(format!("k8s.io/kubernetes/test/integration/{package}"))
            .current_dir(root().join(RELEASE_DIR))
            .env("GOTOOLCHAIN", TOOLCHAIN)
            .env("PATH", &path)
            // The tests would write to any store that answers at this URL, by default on port 2379.
            .env("KUBE_INTEGRATION_ETCD_URL", format!("http://127.0.0.1:{}", free_port()))
            // With -trimpath, they find their files below these two.
            .env("TEST_SRCDIR", modules.trim())
            .env("TEST_WORKSPACE", ".");
        run_command(&mut command)
    })
}

/// Builds the unmodified kube-apiserver if it is missing, and returns its path.
fn apiserver() -> Result<std::path::PathBuf, String> {
    let module_dir = root().join(RELEASE_DIR);
    let version = peers::required_version(&module_dir, "k8s.io/kubernetes")?;
    let mut numbers = version.trim_start_matches('v').split('.');
    let major = numbers.next().unwrap_or("0");
    let minor = numbers.next().unwrap_or("0");
    // The Kubernetes release build sets these values. Without them, kube-apiserver treats itself as
    // a development build.
    let stamp = "k8s.io/component-base/version";
    let link = format!(
        "-s -w -X {stamp}.gitVersion={version} -X {stamp}.gitMajor={major} \
         -X {stamp}.gitMinor={minor} -X {stamp}.gitTreeState=archive"
    );
    let binary = Binary {
        name: "kube-apiserver",
        go_module_dir: RELEASE_DIR,
        toolchain: Some(TOOLCHAIN),
        package: "k8s.io/kubernetes/cmd/kube-apiserver",
        versioned_by: "k8s.io/kubernetes",
        build_args: vec!["-ldflags".to_string(), link],
    };
    peers::build(&binary, &root().join(Path::new("target/kube")).join(&version))
}
