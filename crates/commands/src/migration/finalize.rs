//! `kelson finalize`: ends the rollback window of a migrated cluster early.

use std::process::ExitCode;

use clap::{ArgMatches, Command};
use kelson_api::peer::FinalizeRequest;
use kelson_client::CallError;
use kelson_report::text::shown;
use tonic::Code;

use crate::common::failure::Failure;
use crate::common::interrupt::end_on_signals;
use crate::common::print::out;
use crate::etcdctl::args::connection_flags;
use crate::etcdctl::settings::Settings;

const ABOUT: &str = "\
Ends the rollback window of all members now, and deletes etcd's files.

After that, etcd can no longer start on their data directories, and a rollback needs `kelson \
hand-back` and `kelson export --in-place`.";

/// Runs `kelson finalize`. The first argument is that word.
pub fn run(arguments: &[String]) -> ExitCode {
    let command = Command::new("kelson finalize")
        .bin_name("kelson finalize")
        .about(ABOUT)
        .after_help("Example:\n  $ kelson finalize --endpoints 10.0.0.1:2379")
        .args_override_self(true)
        .args(connection_flags())
        .mut_arg("command-timeout", |arg| arg.default_value("15s"));
    let matches = command.get_matches_from(arguments);
    let runtime = end_on_signals().and_then(|()| tokio::runtime::Runtime::new());
    let done =
        runtime.map_err(Failure::error).and_then(|runtime| runtime.block_on(finalize(&matches)));
    done.inspect_err(Failure::report).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn finalize(matches: &ArgMatches) -> Result<(), Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(None).await?;
    let reply = match client.until(settings.deadline()).call(FinalizeRequest {}).await {
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            return Err(Failure::error("the endpoint runs etcd: name another endpoint"));
        }
        reply => reply.map_err(Failure::error)?,
    };
    out("The rollback window has ended.\n");
    for name in reply.remaining {
        out(&format!(
            "{} may still run etcd, so the cluster stays mixed. Start Kelson there, and run this command again.\n",
            shown(name.as_bytes())
        ));
    }
    Ok(())
}
