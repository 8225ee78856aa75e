//! The diagnostic commands. `top` and `inspect` show the space usage and the load of a store, and
//! `doctor` and `diagnose` report its problems. `events` and `history` show the past of a cluster
//! and of a key. `log` prints the Raft log of a member.

mod args;
mod diagnose;
mod doctor;
mod events;
mod history;
mod inspect;
pub mod log;
mod opinions;
mod past;
mod print;
mod replay;
mod top;
mod versions;
mod writers;

use std::process::ExitCode;

use clap::ArgMatches;
use kelson_api::peer::ReportRequest;
use kelson_client::{CallError, Client};
use kelson_report::model::Report;
use tonic::Code;

use crate::common::failure::{Failure, FailureKind};
use crate::common::interrupt::end_on_signals;
use crate::etcdctl::settings::Settings;
pub use args::tree;

/// Runs the command that the first argument names.
pub fn run(arguments: &[String]) -> ExitCode {
    let matches = tree()
        .get_matches_from(std::iter::once("kelson").chain(arguments.iter().map(String::as_str)));
    let runtime = end_on_signals()
        .map_err(Failure::error)
        .and_then(|()| tokio::runtime::Runtime::new().map_err(Failure::error));
    let done = runtime.and_then(|runtime| match matches.subcommand() {
        Some(("top", matches)) => runtime.block_on(top::top(matches)),
        Some(("doctor", matches)) => runtime.block_on(doctor::doctor(matches)),
        Some(("diagnose", matches)) => runtime.block_on(diagnose::diagnose(matches)),
        Some(("events", matches)) => runtime.block_on(events::events(matches)),
        Some(("history", matches)) => history::history(matches, &runtime).map_err(Failure::error),
        Some((_, matches)) => inspect::inspect(matches, &runtime),
        None => Err(Failure::error("a command is missing")),
    });
    done.inspect_err(Failure::report).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn text<'a>(matches: &'a ArgMatches, flag: &str) -> &'a str {
    matches.get_one::<String>(flag).map_or("", String::as_str)
}

fn wants_json(matches: &ArgMatches) -> bool {
    text(matches, "write-out") == "json"
}

/// The end of the error for a member that makes no reports.
const NOT_KELSON: &str = "is an etcd: save a snapshot, and run `kelson inspect` on it";

/// `endpoints` are those of the client.
async fn fetch(
    settings: &Settings,
    client: &Client,
    endpoints: &str,
    for_support: bool,
) -> Result<Report, Failure> {
    match client.until(settings.deadline()).call(ReportRequest { for_support }).await {
        Ok(reply) => serde_json::from_slice(&reply.json).map_err(Failure::error),
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            Err(Failure::error(format!("{endpoints} {NOT_KELSON}")).of_kind(FailureKind::NotKelson))
        }
        Err(error) => {
            Err(Failure::error(format!("{endpoints}: {error}")).of_kind(FailureKind::of(&error)))
        }
    }
}
