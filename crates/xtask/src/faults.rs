//! `cargo xtask faults [OPTION...]`: builds what `jepsen soak` needs, and runs it on the program of the
//! packages.

use std::process::Command;

use crate::programs::{self, cargo, root, run_command};
use crate::{dist, operator, peers};

pub(crate) fn run(options: &[String]) -> Result<(), String> {
    dist::demand_commit()?;
    peers::ensure()?;
    // A debug build of the server is too slow for the deadlines of a swap or a defragmentation.
    let (old, with_shim, shipped) =
        (operator::build_old()?, programs::build_release()?, dist::static_program()?);
    // A debug build of the harness takes the processor from the members.
    let harness =
        ["build", "--locked", "--release", "--package=kelson-jepsen", "--package=kelson-shim"];
    run_command(cargo().args(harness).current_dir(root()))?;
    let mut soak = Command::new(with_shim.with_file_name("jepsen"));
    soak.args(["soak", "--store=target/jepsen", "--bin"]).arg(shipped);
    soak.arg("--shim-bin").arg(with_shim).arg("--old-bin").arg(old);
    run_command(soak.args(options).current_dir(root()))
}
