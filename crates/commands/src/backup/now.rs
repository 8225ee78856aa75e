//! `kelson backup now` finds the member that makes the backups, and requests a backup from it.
//! `kelson backup off` records in the cluster that no more backups are expected.

use clap::ArgMatches;
use kelson_api::etcdserverpb::MemberListRequest;
use kelson_api::peer::{BackupOffRequest, BackupReply, BackupRequest};
use kelson_client::CallError;
use tonic::Code;

use crate::common::failure::Failure;
use crate::common::progress::{Progress, Unit};
use crate::etcdctl::settings::Settings;

pub(super) async fn now(matches: &ArgMatches) -> Result<String, Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(settings.deadline()).await?;
    let listed = client.until(settings.deadline()).call(MemberListRequest::default()).await;
    let listed =
        listed.map_err(Failure::error)?.members.into_iter().flat_map(|member| member.client_ur_ls);
    let given = &settings.options.endpoints;
    let request = BackupRequest { lower_protection: matches.get_flag("lower-protection") };
    let mut reasons = String::new();
    for endpoint in given.iter().cloned().chain(listed.filter(|url| !given.contains(url))) {
        let reason = match ask(&settings, &endpoint, request).await {
            Ok(Ok(BackupReply { name, history: timeline })) => {
                return Ok(format!("made and verified {name} of timeline {timeline}\n"));
            }
            Ok(Err(CallError::Status(status))) => match status.code() {
                Code::Unimplemented => "it is an etcd".to_owned(),
                Code::FailedPrecondition | Code::Unavailable => status.message().to_owned(),
                _ => return Err(Failure::error(format!("{endpoint}: {}", status.message()))),
            },
            Ok(Err(error)) => error.to_string(),
            Err(failure) => failure.text,
        };
        reasons += &format!("\n  {endpoint}: {reason}");
    }
    Err(Failure::error(format!("no member can make a backup:{reasons}")))
}

/// A backup takes as long as it needs, so only the way to the member has a time limit.
async fn ask(
    settings: &Settings,
    endpoint: &str,
    request: BackupRequest,
) -> Result<Result<BackupReply, CallError>, Failure> {
    let client = settings.client_of(vec![endpoint.to_owned()], settings.deadline()).await?;
    client
        .until(settings.deadline())
        .call(MemberListRequest::default())
        .await
        .map_err(Failure::error)?;
    let mut progress = Progress::new("making and verifying a backup", Unit::Bytes);
    Ok(progress.during(client.until(None).call(request)).await)
}

pub(super) async fn off(matches: &ArgMatches) -> Result<String, Failure> {
    let settings = Settings::read(matches).await?;
    let client = settings.client(settings.deadline()).await?;
    match client.call(BackupOffRequest {}).await {
        Ok(_) => {
            Ok("backups are off: `kelson doctor` and the alerts no longer expect any\n".to_owned())
        }
        Err(CallError::Status(status)) => {
            Err(Failure::error(format!("the member refuses: {}", status.message())))
        }
        Err(error) => Err(error.into()),
    }
}
