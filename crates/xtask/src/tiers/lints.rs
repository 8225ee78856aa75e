//! The lints: the checks of CI that run no tests.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use crate::binaries::{cargo, root, run_command};
use crate::dist::git;
use crate::interop;
use crate::peers::{self, capture};

/// Packages whose Go files all date from this commit or before are not vetted.
const VETTED_AFTER: &str = "3f8217c6";
/// The scripts that are checked. The others are older than the checks.
const PYTHON: &str = "tests/kubeadm";
const JAVASCRIPT: &str = "crates/server/src/diagnostics/status/dom.js";
const JAVASCRIPT_CHECKS: [&str; 2] = [
    "oxlint@1.101.0 --deny-warnings",
    "--package=typescript@7.1.2 tsc --allowJs --checkJs --strict --noEmit",
];

/// Demands that the tests of each crate get the same features as those of the whole workspace.
pub(super) fn features() -> Result<(), String> {
    let tree = |words: &[&str]| -> Result<BTreeSet<String>, String> {
        let text =
            capture(cargo().args(["tree", "--prefix=none", "--format={p} {f}"]).args(words))?;
        let lines = text.lines().filter(|line| !line.is_empty());
        Ok(lines.map(|line| line.trim_end_matches(" (*)").to_owned()).collect())
    };
    let all = tree(&["--workspace"])?;
    for line in tree(&["--workspace", "--depth=0"])? {
        let package = line.split(' ').next().unwrap_or_default();
        if let Some(other) = tree(&["--package", package])?.difference(&all).next() {
            return Err(format!(
                "{package} compiles `{other}` a second time: give it the dev-dependency \
                 workspace-hack, and enable the missing features in crates/workspace-hack/Cargo.toml"
            ));
        }
    }
    Ok(())
}

/// Runs gofmt on all Go files, and `go vet` on the packages of the new ones.
pub(super) fn go() -> Result<(), String> {
    let files = git(&["ls-files", "*.go"])?;
    let wrong = capture(Command::new("gofmt").arg("-l").args(files.lines()).current_dir(root()))?;
    if !wrong.is_empty() {
        return Err(format!("run `gofmt -w` on:\n{wrong}"));
    }
    // The others only pin versions, or compile only inside another project.
    let vetted = ["--", "*.go", ":!*/tools.go", ":!jepsen/upstream"];
    let added = ["diff", "--name-only", "--diff-filter=A", VETTED_AFTER];
    // A shallow clone cannot tell which are new.
    let new = git(&[&added[..], &vetted].concat())
        .or_else(|_| git(&[&["ls-files"], &vetted[..]].concat()))?;
    let packages = BTreeSet::from_iter(new.lines().filter_map(|file| Path::new(file).parent()));
    packages.iter().try_for_each(|dir| run_command(peers::go("vet").current_dir(root().join(dir))))
}

/// Runs Ruff on the new Python files, and Oxlint and TypeScript's checker on the new JavaScript files.
pub(super) fn scripts() -> Result<(), String> {
    let mut ruff = Command::new(interop::python_environment()?);
    run_command(ruff.args(["-m", "ruff", "check", "--no-cache", PYTHON]).current_dir(root()))?;
    JAVASCRIPT_CHECKS.into_iter().try_for_each(|check| {
        let mut npx = Command::new("npx");
        run_command(npx.arg("--yes").args(check.split(' ')).arg(JAVASCRIPT).current_dir(root()))
    })
}
