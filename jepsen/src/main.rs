//! `jepsen` runs a cluster of real processes, injects faults and checks what the clients saw. It
//! controls members only through ports, flags, signals and files, so it tests etcd the same way as
//! Kelson.
//!
//! Each module uses only those above it in this list:
//!
//! - `sys`: system calls for mounts and processes.
//! - `wait`: waits for a condition.
//! - `failure`: why a command has no verdict.
//! - `feature`: what a run can have besides its workload and faults.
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
//! - `operator`: the tasks of an operator under faults, and upgrades.
//! - `scenario`: directed runs.
//! - `selftest`: proves that the checks find planted errors.
//! - `commands`: what `jepsen` can be asked to do.

mod attack;
mod ballast;
mod call;
mod check;
mod client;
mod cluster;
mod commands;
mod dial;
mod doctor;
mod failure;
mod fault;
mod feature;
mod features;
mod finish;
mod history;
mod migration;
mod monitor;
mod nemesis;
mod operator;
mod plan;
mod report;
mod run;
mod scenario;
mod schedule;
mod selftest;
mod start;
mod sys;
mod timeline;
mod tool;
mod wait;
mod watcher;
mod wire;
mod workload;

use std::process::ExitCode;

use clap::Parser;
// It gives the tests of this crate the features of the others, so that they share one build.
#[cfg(test)]
use workspace_hack as _;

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
    /// Reduce a bad history to what shows the violation
    Shrink(commands::shrink::Args),
    /// Check a recorded run again and draw its timeline
    Report(commands::report::Args),
    /// Mixes of faults, which must leave the clients of Kelson no worse off than those of etcd
    Mixes(commands::mixes::Args),
    /// Two tasks of an operator at a time, under faults
    Operator(operator::Args),
    /// From --old-bin to this version and back, under load
    Upgrade(plan::PlanArgs),
    /// Partitions, loss, delay, a pause and a kill, one after another
    Smoke(commands::presets::Args),
    /// Migrate from etcd to Kelson and back, one member at a time
    Migrate(commands::migrate::Args),
    /// Random faults, up to two at a time
    Storm(commands::presets::Args),
    /// Ask `kelson doctor` under each fault and workload, and check it
    Doctor(commands::doctor::Args),
    /// Restart a follower with an empty disk
    Wiped(commands::wiped::Args),
    /// Break one promise at a time; each must be noticed
    Mutants(commands::mutants::Args),
    /// Stores with known flaws; each flaw must be found
    KnownBad(commands::known_bad::Args),
    /// Plant errors in correct histories; each must be found
    Selftest(selftest::Args),
}

fn main() -> ExitCode {
    let valid = match Command::parse() {
        Command::Run(args) => commands::run::run(args),
        Command::Scenario(args) => commands::scenario::run(args),
        Command::Soak(args) => commands::soak::run(args),
        Command::Shrink(args) => commands::shrink::run(args).map_err(Into::into),
        Command::Report(args) => commands::report::run(args).map_err(Into::into),
        Command::Mixes(args) => commands::mixes::run(args).map_err(Into::into),
        Command::Operator(args) => operator::randomized(args).map_err(Into::into),
        Command::Upgrade(args) => operator::upgrade(args).map_err(Into::into),
        Command::Smoke(args) => commands::presets::smoke(args),
        Command::Migrate(args) => commands::migrate::run(args),
        Command::Storm(args) => commands::presets::storm(args),
        Command::Doctor(args) => commands::doctor::run(args),
        Command::Wiped(args) => commands::wiped::run(args),
        Command::Mutants(args) => commands::mutants::run(args).map_err(Into::into),
        Command::KnownBad(args) => commands::known_bad::run(args).map_err(Into::into),
        Command::Selftest(args) => selftest::run(args).map_err(Into::into),
    };
    match valid {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            let (code, text) = failure.parts();
            eprintln!("jepsen: {text}");
            ExitCode::from(code)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_no_command_uses_is_an_error() {
        <Command as clap::CommandFactory>::command().debug_assert();
        let is_taken = |line: &str| Command::try_parse_from(line.split(' ')).is_ok();
        assert!(is_taken("jepsen migrate --rounds 7") && is_taken("jepsen migrate --rounds=7"));
        assert!(!is_taken("jepsen migrate --round 7") && !is_taken("jepsen run --smoke --calm"));
    }
}
