//! `kelson recover`, for a cluster that has lost its quorum. `inspect` reads the files of stopped
//! members and checks whether the other members are running. `survivor` lets one member continue
//! alone, unless `backups` finds newer data in the repository. `rejoin` adds the other members
//! again. The operator chooses the surviving member; this code never does. `readdress` is for a
//! cluster whose machines all have new addresses.

mod args;
mod backups;
mod inspect;
mod readdress;
mod rejoin;
mod skip_damaged;
mod survivor;

use std::path::Path;
use std::process::ExitCode;

use clap::Command;

use crate::common::failure::Failure;
use crate::common::member_config::{self, Owner};
use args::Flags;
use inspect::Inspection;

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Runs `kelson recover` with the arguments after that word.
pub fn run(arguments: &[String]) -> ExitCode {
    run_command(args::recover(), arguments, recover)
}

/// Runs `kelson readdress` with the arguments after that word.
pub fn run_readdress(arguments: &[String]) -> ExitCode {
    run_command(args::readdress(), arguments, readdress::readdress)
}

fn run_command(
    command: Command,
    arguments: &[String],
    work: fn(Flags<'_>) -> Result<(), Failure>,
) -> ExitCode {
    let name = command.get_name().to_owned();
    let words = std::iter::once(name).chain(arguments.iter().cloned());
    let matches = match command.try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) if error.use_stderr() => {
            eprint!("{error}");
            return ExitCode::from(USAGE);
        }
        Err(help) => {
            crate::common::print::out(&help.to_string());
            return ExitCode::SUCCESS;
        }
    };
    match work(Flags(&matches)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.report();
            ExitCode::FAILURE
        }
    }
}

fn recover(flags: Flags<'_>) -> Result<(), Failure> {
    let is_json = match flags.text("write-out").as_str() {
        "json" => true,
        "simple" | "table" => false,
        other => {
            return Err(Failure::error(format!("--write-out={other}: expected simple or json")));
        }
    };
    let of_member = member_config::data_dir(flags.0).map_err(Failure::error)?;
    let dirs = of_member.map_or_else(|| flags.texts("data-dir"), |dir| vec![dir.to_owned()]);
    // A survivor reads the secret key of the backups first, which may belong to root.
    let is_deferred = flags.is_on("survivor") && !flags.is_on("skip-damaged");
    let writes =
        flags.is_on("survivor") || flags.is_on("skip-damaged") || !flags.text("rejoin").is_empty();
    for dir in dirs.iter().map(Path::new).filter(|_| writes && !flags.is_on("dry-run")) {
        match Owner::of(flags.0, dir) {
            Some(_) if is_deferred => {}
            Some(owner) => owner.impersonate().map_err(Failure::error)?,
            None => crate::etcdutl::refuse_other_owner(dir).map_err(Failure::error)?,
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(Failure::error)?;
    if !flags.text("rejoin").is_empty() {
        let [dir] = &dirs[..] else {
            return Err(Failure::error(
                "--rejoin takes one --data-dir: the data directory on this machine",
            ));
        };
        return rejoin::rejoin(flags, dir, &runtime);
    }
    if flags.is_on("skip-damaged") && skip_damaged::recover(flags, &dirs, &runtime)? {
        return Ok(());
    }
    let inspection = Inspection::at(flags, &dirs, &runtime)?;
    if flags.is_on("survivor") {
        return survivor::survivor(flags, &inspection);
    }
    crate::common::print::out(&if is_json { inspection.json() } else { inspection.text() });
    Ok(())
}
