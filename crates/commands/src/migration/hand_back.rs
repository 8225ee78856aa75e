//! `kelson hand-back`: announces to a Kelson cluster that one of its members is going to run etcd.

use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use kelson_api::peer::{HandBackRequest, ReportRequest};
use kelson_client::{CallError, Client};
use kelson_report::model::Report;
use tonic::Code;

use crate::common::failure::Failure;
use crate::common::interrupt::end_on_signals;
use crate::common::print::out;
use crate::etcdctl::args::{connection_flags, text};
use crate::etcdctl::settings::Settings;
use crate::etcdutl::args::{quota_flags, quota_rule};

const ABOUT: &str = "\
Prepares a running cluster for the rollback of its first member to etcd.

From then on, the cluster accepts etcd members, and writes its log in a format that etcd can \
read. To undo this, restart the member with Kelson.";

/// Runs `kelson hand-back`. The first argument is that word.
pub fn run(arguments: &[String]) -> ExitCode {
    let version = text(
        "etcd-version",
        "VERSION",
        "the etcd release to roll back to [default: the migrated release, or 3.7]",
    );
    let command = Command::new("kelson hand-back")
        .bin_name("kelson hand-back")
        .about(ABOUT)
        .after_help("Example:\n  $ kelson hand-back m1 --etcd-version 3.6")
        .args_override_self(true)
        .arg(
            Arg::new("member").value_name("MEMBER").required(true).help("name or id of the member"),
        )
        .arg(version.value_parser(["3.5", "3.6", "3.7"]))
        .args(quota_flags())
        .args(connection_flags())
        // The member first measures etcd's database, which reads all data.
        .mut_arg("command-timeout", |arg| arg.default_value("2m"));
    let matches = command.get_matches_from(arguments);
    let runtime = end_on_signals().and_then(|()| tokio::runtime::Runtime::new());
    let done =
        runtime.map_err(Failure::error).and_then(|runtime| runtime.block_on(hand_back(&matches)));
    done.inspect_err(Failure::report).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn hand_back(matches: &ArgMatches) -> Result<(), Failure> {
    let value = |name| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let settings = Settings::read(matches).await?;
    let client = settings.client(None).await?;
    let member = value("member");
    let version = match matches.get_one::<String>("etcd-version") {
        Some(given) => given.clone(),
        None => migrated_release(&client.until(settings.deadline())).await?,
    };
    let rule = quota_rule(matches);
    let request = HandBackRequest {
        member,
        etcd_version: version.clone(),
        quota_bytes: rule.flag,
        ignores_quota: rule.is_ignored,
    };
    let reply = match client.until(settings.deadline()).call(request).await {
        Ok(reply) => reply,
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            return Err(Failure::error("the endpoint runs etcd: name another endpoint"));
        }
        Err(error) => return Err(Failure::error(error)),
    };
    let name = kelson_report::text::shown(reply.name.as_bytes());
    let flag = rule.flag.map(|bytes| format!(" --quota-backend-bytes={bytes}")).unwrap_or_default();
    let flags = flag + if rule.is_ignored { " --ignore-quota" } else { "" };
    out(&format!(
        "The cluster accepts etcd {version} now. For {name}, and then for one member after the other:\n  \
         1. stop Kelson; a member that is down must first run again, to learn of the rollback\n  \
         2. kelson export --in-place --etcd-version {version} --data-dir DIR{flags}\n  \
         3. start etcd, and wait until `etcdctl endpoint health --cluster` succeeds\n"
    ));
    out(&match reply.quota.replace(char::is_control, " ") {
        text if text.is_empty() => {
            "This member does not report the quota that etcd needs; `kelson export` prints it.\n"
                .to_owned()
        }
        text => text + ".\n",
    });
    Ok(())
}

/// The release that members run or have run. Those that have joined as Kelson know none.
async fn migrated_release(client: &Client) -> Result<String, Failure> {
    let report: Report = match client.call(ReportRequest::default()).await {
        Ok(reply) => serde_json::from_slice(&reply.json).map_err(Failure::error)?,
        // The next call names the problem.
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => Report::default(),
        Err(error) => return Err(Failure::error(error)),
    };
    let running = report.members.iter().filter_map(|member| {
        let (end, _) = member.etcd_version.match_indices('.').nth(1)?;
        Some(&member.etcd_version[..end])
    });
    let migrated =
        || report.states().filter_map(|(_, state)| state.migrated_release.as_deref()).min();
    match running.min().or_else(migrated).unwrap_or(kelson_migration::NEWEST_RELEASE) {
        "3.4" => Err(Failure::error(
            "this cluster came from etcd 3.4, which cannot share a cluster with Kelson: stop it and run `kelson \
             export --each-member`, or choose a newer --etcd-version",
        )),
        release => Ok(release.to_owned()),
    }
}
