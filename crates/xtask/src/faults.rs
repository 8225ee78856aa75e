//! `cargo xtask faults`, `operator` and `upgrade`: build what these long runs of `jepsen` need, and
//! start them.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::binaries::{self, cargo, root, run_command};
use crate::{dist, peers};

/// A running cluster must be able to upgrade from this commit, and to go back to it.
const LAST_RELEASE: &str = "eede7c41";

/// Runs `jepsen soak` on the binary of the packages.
pub(crate) fn run(options: &[String]) -> Result<(), String> {
    dist::demand_commit()?;
    let with_shim = binaries::build_fast(&["jepsen"])?;
    let mut soak = soak(&with_shim)?;
    soak.arg("--bin").arg(dist::static_binary()?).arg("--shim-bin").arg(with_shim);
    run_command(soak.args(options))
}

/// The command that lies beside this server. Debug builds are too slow for its deadlines.
pub(crate) fn soak(server: &Path) -> Result<Command, String> {
    let mut soak = beside(server, "soak")?;
    soak.arg("--old-bin").arg(build_last_release()?);
    Ok(soak)
}

pub(crate) fn operator(options: &[String]) -> Result<(), String> {
    run_command(on_debug_build("operator")?.args(options))
}

pub(crate) fn upgrade(old: Option<PathBuf>) -> Result<(), String> {
    let old = match old {
        Some(path) => path.canonicalize().map_err(|e| format!("--old {}: {e}", path.display()))?,
        None => build_last_release()?,
    };
    run_command(on_debug_build("upgrade")?.arg("--old-bin").arg(old))
}

fn on_debug_build(name: &str) -> Result<Command, String> {
    // The libraries include the shim.
    let mut command = beside(&binaries::build(&["--lib", "--bin=jepsen"])?, name)?;
    command.arg("--bin").arg(binaries::server(None)?);
    Ok(command)
}

/// A command of the `jepsen` that lies beside this server.
fn beside(server: &Path, name: &str) -> Result<Command, String> {
    peers::ensure()?;
    let mut jepsen = Command::new(server.with_file_name("jepsen"));
    jepsen.args([name, "--store=target/jepsen"]).current_dir(root());
    Ok(jepsen)
}

/// Builds the last release from the history, unless that was done before.
pub(crate) fn build_last_release() -> Result<PathBuf, String> {
    let dir = root().join("target/old").join(LAST_RELEASE);
    let binary = dir.join("target/debug/kelson");
    if binary.exists() {
        return Ok(binary);
    }
    std::fs::create_dir_all(&dir).map_err(|error| format!("make {}: {error}", dir.display()))?;
    let archive = dir.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(root()).args(["archive", LAST_RELEASE, "--output"]).arg(&archive);
    run_command(&mut git).map_err(|error| {
        format!("{error}: fetch the whole history, or name the binary of {LAST_RELEASE} with --old")
    })?;
    run_command(Command::new("tar").current_dir(&dir).arg("-xf").arg(&archive))?;
    let build = ["build", "--locked", "--package=kelson", "--target-dir=target"];
    run_command(cargo().current_dir(&dir).args(build))?;
    Ok(binary)
}
