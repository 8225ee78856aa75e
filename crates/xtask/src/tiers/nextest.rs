//! Runs Rust tests with cargo-nextest, which gives each test its own process and a time limit.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::binaries::{cargo, root, run_command, with_clippy, without_package_variables};

const VERSION: &str = "0.9.132";

/// The command that runs the tests of a profile in `.config/nextest.toml` on this server.
pub(super) fn command(profile: &str, server: &Path) -> Result<Command, String> {
    let mut command = with_clippy(without_package_variables(Command::new(binary()?)));
    command.args(["nextest", "run", "--profile", profile, "--workspace"]);
    command.current_dir(root()).env("KELSON_BIN", server);
    Ok(command)
}

/// Installs nextest below target/ unless it is there. conda-forge has it ready to run, and cargo needs
/// minutes to build it.
fn binary() -> Result<PathBuf, String> {
    let dir = root().join("target/tools").join(format!("nextest-{VERSION}"));
    let binary = dir.join("bin/cargo-nextest");
    if binary.exists() {
        return Ok(binary);
    }
    println!("installing cargo-nextest {VERSION} in {}", dir.display());
    let mut conda = Command::new("micromamba");
    conda.args(["create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge"]);
    conda.arg(format!("cargo-nextest={VERSION}")).arg("--prefix").arg(&dir);
    if run_command(&mut conda).is_err() {
        let install = ["install", "--locked", "--debug", "cargo-nextest", "--version", VERSION];
        run_command(cargo().args(install).arg("--root").arg(&dir))?;
    }
    Ok(binary)
}
