//! Runs the golden scripts against Kelson, or against the real etcd to check that the recorded
//! output is still right. `--bless` records it again, always from the real etcd.

use std::process::Command;

use crate::binaries::run_command;
use crate::{binaries, peers};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Compare etcd with the scripts
    #[arg(long)]
    against_etcd: bool,
    /// Record etcd's answers
    #[arg(long)]
    bless: bool,
    #[arg(long)]
    tls: bool,
    /// Only the scripts with this in their path
    filters: Vec<String>,
}

pub(crate) fn run(Args { against_etcd, bless, tls, filters }: Args) -> Result<(), String> {
    let server = binaries::build(&["--bin=golden"])?;
    let mut command = Command::new(server.with_file_name("golden"));
    command.arg(if against_etcd || bless { peers::ensure_newest()?.join("etcd") } else { server });
    command.args(bless.then_some("--bless")).args(tls.then_some("--tls")).args(filters);
    run_command(&mut command)?;
    if bless {
        run_command(Command::new("git").args([
            "--no-pager",
            "diff",
            "--stat",
            "--",
            "tests/scripts",
        ]))?;
    }
    Ok(())
}
