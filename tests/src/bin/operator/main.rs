//! Long runs in which an operator works on a real cluster under a checking load. `cargo xtask operator`
//! and `cargo xtask upgrade` build and start this program; docs/TESTING.md describes both.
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
//! - `tired`: two actions at a time, under faults.
//! - `upgrade`: from the earlier version and back.

mod ask;
mod checks;
mod faults;
mod job;
mod journal;
mod links;
mod locks;
mod members;
mod site;
/// The lab has the same task. It is part of a program, so it cannot be a dependency.
#[path = "../../../../crates/cli/src/lab/sockets.rs"]
mod sockets;
mod tired;
mod upgrade;
mod whole;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const USAGE: &str = "usage: operator tired [--seed N] [--minutes N] [--members 3|5]
       operator upgrade OLD-PROGRAM";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let violations = match args[..] {
        ["tired", ref flags @ ..] => tired(flags),
        ["upgrade", old] if Path::new(old).is_file() => Ok(upgrade::run(Path::new(old))),
        ["upgrade", old] => Err(format!("{old} is no program")),
        _ => Err("unknown command".to_owned()),
    };
    let violations = match violations {
        Ok(violations) => violations,
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    journal::print_counts();
    println!("\n{} violations", violations.len());
    violations.iter().for_each(|violation| println!("{violation}"));
    if violations.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn tired(flags: &[&str]) -> Result<Vec<String>, String> {
    let (mut seed, mut minutes, mut members) = (u64::from(fastrand::u32(..)), 5, 3);
    for pair in flags.chunks(2) {
        match (pair[0], pair.get(1).and_then(|number| number.parse::<u64>().ok())) {
            ("--seed", Some(number)) => seed = number,
            ("--minutes", Some(number @ ..100_000)) => minutes = number,
            ("--members", Some(number @ (3 | 5))) => members = number as usize,
            _ => return Err(format!("cannot use `{}`", pair.join(" "))),
        }
    }
    Ok(tired::run(seed, Duration::from_secs(60 * minutes), members))
}
