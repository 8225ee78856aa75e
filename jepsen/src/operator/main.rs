//! Long runs in which an operator works on a real cluster under a checking load. `cargo xtask operator`
//! and `cargo xtask upgrade` build and start this binary; docs/internals/TESTING.md describes both.
//!
//! Each module uses only those above it in this list:
//!
//! - `locks`: locks that survive a panic.
//! - `journal`: prints and counts the steps.
//! - `sockets`: finds the process behind a connection.
//! - `links`: relays between the members.
//! - `site`: the machines of one cluster.
//! - `ask`: questions to the members.
//! - `checks`: what must hold once the faults have ended.
//! - `faults`: kills, splits and hung disks.
//! - `job`: one thing that the operator does.
//! - `members`: what the operator does to one member.
//! - `whole`: what the operator does to all at once.
//! - `randomized`: two actions at a time, under faults.
//! - `upgrade`: from the earlier version and back.

mod ask;
mod checks;
mod faults;
mod job;
mod journal;
mod links;
mod locks;
mod members;
mod randomized;
mod site;
/// The lab has the same task. It is part of a binary, so it cannot be a dependency.
#[path = "../../../crates/lab/src/sockets.rs"]
mod sockets;
mod upgrade;
mod whole;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use clap::builder::{PossibleValuesParser, TypedValueParser};

#[derive(Parser)]
enum Command {
    /// Two tasks of an operator at a time, under faults
    Randomized {
        /// Without it, a random one
        #[arg(long)]
        seed: Option<u64>,
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(..100_000))]
        minutes: u64,
        #[arg(long, default_value = "3")]
        #[arg(value_parser = PossibleValuesParser::new(["3", "5"]).try_map(|it| it.parse::<usize>()))]
        members: usize,
    },
    /// From the earlier version and back, under load
    Upgrade { old: PathBuf },
}

fn main() -> ExitCode {
    let violations = match Command::parse() {
        Command::Randomized { seed, minutes, members } => {
            let seed = seed.unwrap_or_else(|| fastrand::u32(..).into());
            randomized::run(seed, Duration::from_secs(60 * minutes), members)
        }
        Command::Upgrade { old } if old.is_file() => upgrade::run(&old),
        Command::Upgrade { old } => {
            eprintln!("{} is no binary", old.display());
            return ExitCode::from(2);
        }
    };
    journal::print_counts();
    println!("\n{} violations", violations.len());
    violations.iter().for_each(|violation| println!("{violation}"));
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
