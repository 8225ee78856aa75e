//! `kelson mirror`: copies every revision of one cluster to another until clients are moved over.
//! It is a client of both clusters and opens no file. Each revision of the source becomes one
//! transaction in the target, which preserves revisions, versions and leases. If something cannot
//! be copied exactly, the command ends with the reason.

mod args;
mod client;
mod distinct;
mod follow;
mod leases;
mod replay;
mod users;

use std::process::ExitCode;

use args::MirrorInvocation;

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Runs `kelson mirror` with the arguments after `mirror`. The exit code is 0 only if both clusters
/// held the same data at the end.
pub fn run(arguments: &[String]) -> ExitCode {
    let options = match args::parse(arguments) {
        Ok(MirrorInvocation::Mirror(options)) => options,
        Ok(MirrorInvocation::Help(text)) => {
            print!("{text}");
            return ExitCode::SUCCESS;
        }
        Err(text) => {
            eprintln!("{text}");
            return ExitCode::from(USAGE);
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = match runtime {
        Ok(runtime) => runtime.block_on(follow::run(*options)),
        Err(error) => Err(format!("cannot start the runtime: {error}")),
    };
    match ended {
        Ok(text) => {
            println!("{text}");
            ExitCode::SUCCESS
        }
        Err(text) => {
            eprintln!("kelson mirror: {text}");
            ExitCode::FAILURE
        }
    }
}
