//! `jepsen` runs a cluster of real processes, injects faults and checks what the clients saw. It
//! controls members only through ports, flags, signals and files, so it tests etcd the same way as
//! Kelson.
//!
//! Each module uses only those above it in this list:
//!
//! - `sys`: system calls for namespaces, mounts and processes.
//! - `wait`: waits for a condition.
//! - `feature`: what a run can have besides its workload and faults.
//! - `capture`: records the packets of a run.
//! - `fabric`: the network between the members.
//! - `dial`: connections to the members.
//! - `cluster`: the members as processes.
//! - `plan`: the parameters of a run.
//! - `call`: what a client can ask.
//! - `history`: what the clients and watchers saw.
//! - `ballast`: gives values real sizes.
//! - `wire`: calls as etcd's messages.
//! - `client`: makes one call, and never repeats it. It shares no code with the product's client on purpose.
//! - `watcher`: a watch on each member.
//! - `monitor`: who leads.
//! - `workload`: the load.
//! - `check`: the rules that a history must keep.
//! - `fault`: the record of a fault.
//! - `timeline`: draws a run.
//! - `run`: a running cluster with its load.
//! - `tool`: runs the commands of an operator.
//! - `migration`: changes a member between etcd and Kelson.
//! - `report`: writes the results.
//! - `start`: starts a run.
//! - `finish`: ends and checks it.
//! - `nemesis`: the faults.
//! - `doctor`: checks what `kelson doctor` says about a fault.
//! - `schedule`: which faults come when.
//! - `attack`: carries a schedule out.
//! - `features`: users, backups, limits and more, beside the faults.
//! - `bulk`: runs with much data.
//! - `scenario`: directed runs.
//! - `selftest`: proves that the checks find planted errors.
//! - `commands`: what `jepsen` can be asked to do.

mod attack;
mod ballast;
mod bulk;
mod call;
#[path = "../fabric/src/capture.rs"]
mod capture;
mod check;
mod client;
mod cluster;
mod commands;
mod dial;
mod doctor;
#[path = "../fabric/src/lib.rs"]
mod fabric;
mod fault;
mod feature;
mod features;
mod finish;
mod history;
mod migration;
mod monitor;
mod nemesis;
mod plan;
mod report;
mod run;
mod scenario;
mod schedule;
mod selftest;
mod start;
#[path = "../fabric/src/sys.rs"]
mod sys;
mod timeline;
mod tool;
mod wait;
mod watcher;
mod wire;
mod workload;

use std::process::ExitCode;

use clap::Parser;

/// Runs a cluster of real processes, injects faults and checks what the clients saw.
#[derive(Parser)]
#[command(name = "jepsen")]
enum Command {
    /// One workload against faults
    Run(commands::run::Args),
    /// Scenarios by name, or all
    Scenario(commands::scenario::Args),
    /// New clusters and seeds until the first violation
    Soak(commands::soak::Args),
    /// Repeat a recorded run with its seed and schedule
    Replay(commands::replay::Args),
    /// Reduce a bad history to what shows the violation
    Shrink(commands::shrink::Args),
    /// Check a recorded run again and draw its timeline
    Report(commands::report::Args),
    /// Kill the leader under load, and measure until the next write
    Failover(commands::failover::Args),
    /// Compare etcd and Kelson far apart and on slow disks
    Distance(commands::distance::Args),
    /// Partitions, loss, delay and a pause, one after another
    Smoke(commands::presets::Args),
    /// Replace members under load, and catch up a large database
    Replace(commands::replace::Args),
    /// Migrate from etcd to Kelson and back, one member at a time
    Migrate(commands::migrate::Args),
    /// Random faults, up to two at a time
    Storm(commands::presets::Args),
    /// Ask `kelson doctor` under each fault and workload, and check it
    Doctor(commands::doctor::Args),
    /// Restart a follower with an empty disk
    Wiped(commands::wiped::Args),
    /// Run a command against etcd and Kelson, and compare
    Both(commands::both::Args),
    /// Break one promise at a time; each must be noticed
    Mutants(commands::mutants::Args),
    /// Stores with known flaws; each flaw must be found
    KnownBad(commands::known_bad::Args),
    /// Check a recorded run again
    Check { dir: String },
    /// Plant errors in correct histories; each must be found
    Selftest(selftest::Args),
}

fn main() -> ExitCode {
    let valid = match Command::parse() {
        Command::Run(args) => commands::run::run(args),
        Command::Scenario(args) => commands::scenario::run(args),
        Command::Soak(args) => commands::soak::run(args),
        Command::Replay(args) => commands::replay::run(args),
        Command::Shrink(args) => commands::shrink::run(args),
        Command::Report(args) => commands::report::run(args),
        Command::Failover(args) => commands::failover::run(args),
        Command::Distance(args) => commands::distance::run(args),
        Command::Smoke(args) => commands::presets::smoke(args),
        Command::Replace(args) => commands::replace::run(args),
        Command::Migrate(args) => commands::migrate::run(args),
        Command::Storm(args) => commands::presets::storm(args),
        Command::Doctor(args) => commands::doctor::run(args),
        Command::Wiped(args) => commands::wiped::run(args),
        Command::Both(args) => commands::both::run(args),
        Command::Mutants(args) => commands::mutants::run(args),
        Command::KnownBad(args) => commands::known_bad::run(args),
        Command::Check { dir } => check_again(&dir),
        Command::Selftest(args) => selftest::run(args),
    };
    match valid {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("jepsen: {error}");
            ExitCode::from(2)
        }
    }
}

fn check_again(dir: &str) -> Result<bool, String> {
    let dir = run::existing(dir)?;
    let history = history::History::load(dir).map_err(|error| error.to_string())?;
    let violations = check::violations(&history);
    for violation in &violations {
        println!("{violation}");
    }
    println!("{} operations, {} violations", history.ops.len(), violations.len());
    Ok(violations.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_command_uses_is_an_error() {
        <Command as clap::CommandFactory>::command().debug_assert();
        let is_taken = |line: &str| Command::try_parse_from(line.split(' ')).is_ok();
        assert!(is_taken("jepsen failover --rounds 7") && is_taken("jepsen failover --rounds=7"));
        assert!(!is_taken("jepsen failover --round 7") && !is_taken("jepsen run --smoke --calm"));
    }
}
