//! `cargo xtask operator` and `cargo xtask upgrade`: build what the long runs of the program `operator`
//! in `tests/` need, and start them.

use std::path::PathBuf;
use std::process::Command;

use crate::programs::{cargo, root, run_command};
use crate::{peers, programs};

/// The version from which a cluster must be able to upgrade, and to which it must be able to go back.
const OLD_COMMIT: &str = "f9b9dbb";

pub(crate) fn tired(args: &[String]) -> Result<(), String> {
    run_command(command()?.arg("tired").args(args))
}

pub(crate) fn upgrade(old: Option<PathBuf>) -> Result<(), String> {
    let old = match old {
        None => build_old()?,
        Some(path) => path.canonicalize().map_err(|e| format!("--old {}: {e}", path.display()))?,
    };
    run_command(command()?.arg("upgrade").arg(old))
}

pub(crate) fn command() -> Result<Command, String> {
    peers::ensure()?;
    // The libraries include the shim.
    let built = programs::build(&["--lib", "--bin=operator"])?;
    let mut command = Command::new(built.with_file_name("operator"));
    command.env("KELSON_BIN", programs::server(None)?);
    Ok(command)
}

/// Builds the old version from the history, unless that was done before.
pub(crate) fn build_old() -> Result<PathBuf, String> {
    let dir = root().join("target/old").join(OLD_COMMIT);
    let program = dir.join("target/debug/kelson");
    if program.exists() {
        return Ok(program);
    }
    std::fs::create_dir_all(&dir).map_err(|error| format!("make {}: {error}", dir.display()))?;
    let archive = dir.join("source.tar");
    let mut git = Command::new("git");
    git.current_dir(root()).args(["archive", OLD_COMMIT, "--output"]).arg(&archive);
    run_command(&mut git).map_err(|error| {
        format!("{error}: fetch the whole history, or name the program of {OLD_COMMIT} with --old")
    })?;
    run_command(Command::new("tar").current_dir(&dir).arg("-xf").arg(&archive))?;
    let build = ["build", "--locked", "--package=kelson", "--target-dir=target"];
    run_command(cargo().current_dir(&dir).args(build))?;
    Ok(program)
}
