//! `cargo xtask operator` and `cargo xtask upgrade`: build what the long runs of the binary `operator`
//! in `tests/` need, and start them.

use std::path::PathBuf;
use std::process::Command;

use crate::binaries::{cargo, root, run_command};
use crate::{binaries, peers};

/// A running cluster must be able to upgrade from this commit, and to go back to it.
pub(crate) const LAST_RELEASE: &str = "7275a2ae";

pub(crate) fn randomized(args: &[String]) -> Result<(), String> {
    run_command(command()?.arg("randomized").args(args))
}

pub(crate) fn upgrade(old: Option<PathBuf>) -> Result<(), String> {
    let from = |old: PathBuf| run_command(command()?.arg("upgrade").arg(old));
    match old {
        None => from(build_old(LAST_RELEASE)?),
        Some(path) => {
            from(path.canonicalize().map_err(|e| format!("--old {}: {e}", path.display()))?)
        }
    }
}

pub(crate) fn command() -> Result<Command, String> {
    peers::ensure()?;
    // The libraries include the shim.
    let built = binaries::build(&["--lib", "--bin=operator"])?;
    let mut command = Command::new(built.with_file_name("operator"));
    command.env("KELSON_BIN", binaries::server(None)?);
    Ok(command)
}

/// Builds a released version from the history, unless that was done before.
pub(crate) fn build_old(commit: &str) -> Result<PathBuf, String> {
    let dir = root().join("target/old").join(commit);
    let binary = dir.join("target/debug/kelson");
    if binary.exists() {
        return Ok(binary);
    }
    std::fs::create_dir_all(&dir).map_err(|error| format!("make {}: {error}", dir.display()))?;
    let archive = dir.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(root()).args(["archive", commit, "--output"]).arg(&archive);
    run_command(&mut git).map_err(|error| {
        format!("{error}: fetch the whole history, or name the binary of {commit} with --old")
    })?;
    run_command(Command::new("tar").current_dir(&dir).arg("-xf").arg(&archive))?;
    let build = ["build", "--locked", "--package=kelson", "--target-dir=target"];
    run_command(cargo().current_dir(&dir).args(build))?;
    Ok(binary)
}
