//! `cargo xtask faults [OPTION...]`: builds what `jepsen soak` needs, and runs it on the binary of the
//! packages.

use std::path::Path;
use std::process::Command;

use crate::binaries::{self, root, run_command};
use crate::{dist, operator, peers};

pub(crate) fn run(options: &[String]) -> Result<(), String> {
    dist::demand_commit()?;
    let with_shim = binaries::build_fast(&["jepsen"])?;
    let mut soak = soak(&with_shim)?;
    soak.arg("--bin").arg(dist::static_binary()?).arg("--shim-bin").arg(with_shim);
    run_command(soak.args(options))
}

/// The command that lies beside this server. Debug builds are too slow for its deadlines.
pub(crate) fn soak(server: &Path) -> Result<Command, String> {
    peers::ensure()?;
    let mut soak = Command::new(server.with_file_name("jepsen"));
    soak.args(["soak", "--store=target/jepsen", "--old-bin"])
        .arg(operator::build_old(operator::LAST_RELEASE)?);
    soak.current_dir(root());
    Ok(soak)
}
