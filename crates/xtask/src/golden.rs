//! Runs the golden scripts against Kelson, or against the real etcd to check that the recorded
//! output is still right. `--bless` records it again, always from the real etcd.

use std::process::Command;

use crate::programs::run_command;
use crate::{peers, programs};

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let bless = args.iter().any(|arg| arg == "--bless");
    let against_etcd = bless || args.iter().any(|arg| arg == "--against-etcd");
    let filters = args.iter().filter(|arg| !arg.starts_with("--"));
    let server = programs::build(&["--bin=golden"])?;
    let mut command = Command::new(server.with_file_name("golden"));
    command.arg(if against_etcd { peers::ensure_newest()?.join("etcd") } else { server });
    command.args(args.iter().filter(|arg| ["--bless", "--tls"].contains(&arg.as_str())));
    command.args(filters);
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
