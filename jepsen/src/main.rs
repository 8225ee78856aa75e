//! `jepsen` runs a cluster of real processes, injects faults and judges what the clients saw. It
//! controls members only through ports, flags, signals and files, so it tests etcd the same way as
//! Kelson.
//!
//! Each module uses only those above it in this list:
//!
//! - `args`: the words of the command line.
//! - `sys`: system calls for namespaces, mounts and processes.
//! - `page`: the memory that controls the shim in a member.
//! - `capture`: records the packets of a run.
//! - `fabric`: the network between the members.
//! - `dial`: connections to the members.
//! - `cluster`: the members as processes.
//! - `plan`: the parameters of a run.
//! - `call`: what a client can ask.
//! - `history`: what the clients and watchers saw.
//! - `wire`: calls as etcd's messages.
//! - `client`: makes one call, and never repeats it. It shares no code with the product's client on purpose.
//! - `watcher`: a watch on each member.
//! - `monitor`: who leads.
//! - `workload`: the load.
//! - `check`: the rules that a history must keep.
//! - `fault`: the record of a fault.
//! - `timeline`: draws a run.
//! - `run`: a running cluster with its load.
//! - `swap`: changes a member between etcd and Kelson.
//! - `report`: writes the results.
//! - `start`: starts a run.
//! - `finish`: ends and judges it.
//! - `nemesis`: the faults.
//! - `schedule`: which faults come when.
//! - `attack`: carries a schedule out.
//! - `bulk`: runs with much data.
//! - `scenario`: directed runs.
//! - `selftest`: proves that the checks find planted errors.
//! - `commands`: what `jepsen` can be asked to do.

mod args;
mod attack;
mod bulk;
mod call;
mod capture;
mod check;
mod client;
mod cluster;
mod commands;
mod dial;
mod fabric;
mod fault;
mod finish;
mod history;
mod monitor;
mod nemesis;
mod page;
mod plan;
mod report;
mod run;
mod scenario;
mod schedule;
mod selftest;
mod start;
mod swap;
mod sys;
mod timeline;
mod watcher;
mod wire;
mod workload;

use std::process::ExitCode;

use args::Args;

const USAGE: &str = "\
usage: jepsen COMMAND [--target kelson|etcd] [--bin PATH] [--members N] [--seed N] [--store DIR]
                      [--into DIR] [--flag=--name=value]... [--keep-data]
                      [--tls]  (clients and members use TLS, with certificates that the run makes)
                      [--etcd-members N] [--etcd-bin PATH]  (so many members run etcd beside Kelson)
                      [--sabotage-local-reads]  (send linearizable reads as serializable ones, which
                                                 the run must report)
  run [--workload mixed] [--class CLASS]... [--fault FAULT]... [--calm] [--seconds 30] [--rate 300]
      [--disk ext4|xfs|none|auto] [--schedule FILE] [--rootless]
                                           one workload against faults; --calm injects none
  run --smoke                              ten faults of six classes, about a minute
  run --matrix [--workload W]... [--class C]... [--seconds 30] [--rate 300] [--disk auto]
                                           every workload against every class of faults, and a table
  scenario [NAME]... [--rate 300] [--old-etcd]
                                           scenarios by name, or all
  soak [--hours 1] [--episode 300] [--ledger jepsen/ledger.jsonl]
                                           new clusters and seeds until the first violation
  replay DIR [--times 5]                   repeat a recorded run with its seed and schedule
  check DIR                                check a recorded run again
  shrink DIR                               reduce a bad history to what shows the violation
  report DIR                               check a recorded run again and draw its timeline
  failover [--rounds 50] [--rate 200]      kill the leader under load, measure until the next write
  distance [--only CASE]... [--rounds 5] [--kelson-bin PATH]
                                           compare etcd and Kelson far apart and on slow disks
  smoke [--seconds 10] [--rate 300]        partitions, loss, delay and a pause, one after another
  replace [--rounds 3] [--mib 2048] [--rate 200]
                                           replace members under load; catch up a large database
  swap [--rounds 20] [--workload kube] [--rate 300]
                                           swap etcd for Kelson and back, one member at a time
  storm [--seconds 120] [--rate 300] [--only FAULT]...
                                           random faults, up to two at a time
  wiped [--existing]                       restart a follower with an empty disk
  both COMMAND ...                         run a command against etcd and Kelson, and compare
  mutants [--only VARIANT]...              break one promise at a time; each must be noticed
  known-bad [--old PATH]                   stores with known flaws; each flaw must be found
  selftest [--seeds 40]                    plant errors in correct histories; each must be found";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let command = words.next().unwrap_or_default();
    let args = Args::new(words);
    let valid = match command.as_str() {
        "run" => commands::run::run(args),
        "scenario" => commands::scenario::run(args),
        "soak" => commands::soak::run(args),
        "replay" => commands::replay::run(args),
        "shrink" => commands::shrink::run(args),
        "report" => commands::report::run(args),
        "failover" => commands::failover::run(args),
        "distance" => commands::distance::run(args),
        "smoke" => commands::smoke::run(args),
        "replace" => commands::replace::run(args),
        "swap" => commands::swap::run(args),
        "storm" => commands::storm::run(args),
        "wiped" => commands::wiped::run(args),
        "both" => commands::both::run(args),
        "check" => check_again(args),
        "mutants" => commands::mutants::run(args),
        "known-bad" => commands::known_bad::run(args),
        "selftest" => selftest::run(args),
        _ => Err(USAGE.into()),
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

fn check_again(mut args: Args) -> Result<bool, String> {
    let dir = args.word().ok_or("check needs a run directory")?;
    args.done()?;
    let dir = run::existing(&dir)?;
    let history = history::History::load(dir).map_err(|error| error.to_string())?;
    let violations = check::judge(&history);
    for violation in &violations {
        println!("{violation}");
    }
    println!("{} operations, {} violations", history.ops.len(), violations.len());
    Ok(violations.is_empty())
}
