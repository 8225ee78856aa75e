//! `cargo xtask kube [--bin PATH] [--run PATTERN] [--next]`: builds the unmodified kube-apiserver,
//! and runs the tests in tests/kube with it and the server under test. The tests build
//! nothing, and fail if a program is missing.

use std::path::Path;
use std::process::Command;

use crate::peers::{self, Program};
use crate::programs::{root, run_command};

const MODULE_DIR: &str = "tests/kube";

/// A release of Kubernetes, as the Go module that pins it.
#[derive(Clone, Copy)]
pub(crate) struct Release(&'static str);

pub(crate) const CURRENT: Release = Release(MODULE_DIR);
pub(crate) const NEXT: Release = Release("tests/kube/next");

/// The tests with a fixed length. The others take as many rounds as their callers like.
pub(crate) const EVERYDAY: &str = "^TestKube";

/// Runs the tests whose names match the pattern.
pub(crate) fn test(server: &Path, pattern: &str, release: Release) -> Result<(), String> {
    peers::ensure_newest()?;
    println!("kube-apiserver on {}", server.display());
    run_command(&mut command(server, pattern, release)?)
}

/// Tests with the controllers of Kubernetes. They take kube-apiserver from the same package, which has their version.
pub(crate) fn with_controllers(server: &Path, pattern: &str) -> Result<(), String> {
    const PACKAGE: &str = "kubernetes-server=1.34.3";
    let home = root().join("target/kube").join(PACKAGE.replace('=', "-"));
    let controllers = home.join("bin/kube-controller-manager");
    if !controllers.exists() {
        peers::install(&home, PACKAGE)?;
    }
    let mut command = command_with(server, pattern, &home.join("bin/kube-apiserver"));
    run_command(command.env("KUBE_CONTROLLER_MANAGER_BIN", controllers))
}

/// The command for the tests of [`test`].
pub(crate) fn command(server: &Path, pattern: &str, release: Release) -> Result<Command, String> {
    Ok(command_with(server, pattern, &apiserver(release)?))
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

/// Builds the unmodified kube-apiserver if it is missing, and returns its path.
pub(crate) fn apiserver(Release(go_module_dir): Release) -> Result<std::path::PathBuf, String> {
    let module_dir = root().join(go_module_dir);
    let version = peers::required_version(&module_dir, "k8s.io/kubernetes")?;
    let mut numbers = version.trim_start_matches('v').split('.');
    let (major, minor) = (numbers.next().unwrap_or("0"), numbers.next().unwrap_or("0"));
    // The Kubernetes release build sets these values. Without them, kube-apiserver treats itself as
    // a development build.
    let stamp = "k8s.io/component-base/version";
    let link = format!(
        "-s -w -X {stamp}.gitVersion={version} -X {stamp}.gitMajor={major} \
         -X {stamp}.gitMinor={minor} -X {stamp}.gitTreeState=archive"
    );
    let program = Program {
        name: "kube-apiserver",
        go_module_dir,
        package: "k8s.io/kubernetes/cmd/kube-apiserver",
        versioned_by: "k8s.io/kubernetes",
        build_args: vec!["-ldflags".to_string(), link],
    };
    peers::build(&program, &root().join(Path::new("target/kube")).join(&version))
}
