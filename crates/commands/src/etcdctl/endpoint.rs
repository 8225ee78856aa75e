//! `endpoint`: asks each endpoint separately for its health, status and hash.

use clap::Command;
use futures::future::join_all;
use kelson_api::Error;
use kelson_api::etcdserverpb::{
    AlarmRequest, AlarmType, HashKvRequest, MemberListRequest, RangeRequest, StatusRequest,
};
use kelson_client::{Call, CallError, Client};
use kelson_config::show_duration;
use tokio::time::Instant;

use super::Invocation;
use super::args::{command, group, number, switch};
use super::print::{Answer, EndpointHealth};
use super::settings::Settings;
use crate::common::failure::Failure;

pub(super) fn commands() -> [Command; 1] {
    let endpoint = group("endpoint", "Asks each endpoint for its health, status or hash.");
    let rev = number("rev", "hash the state at this revision; 0 means the latest");
    [endpoint
        .arg(switch("cluster", "ask all members of the cluster").global(true))
        .subcommand(command(
            "health",
            "Checks that each endpoint can read from the cluster.",
            &["endpoint health --cluster"],
        ))
        .subcommand(command(
            "status",
            "Shows version, size, leader and Raft position of each endpoint.",
            &["endpoint status --cluster -w table"],
        ))
        .subcommand(
            command(
                "hashkv",
                "Shows the hash of all keys, which must be the same on all members.",
                &["endpoint hashkv --cluster"],
            )
            .arg(rev),
        )]
}

pub(super) async fn endpoint(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    let settings = invocation.settings().await?;
    let endpoints = endpoints(&settings).await?;
    match name {
        "health" => health(&settings, endpoints).await,
        "status" => {
            let found = ask_all(&settings, &endpoints, StatusRequest {}, "status").await?;
            settings.printer.print(&Answer::Status(&found.0))?;
            found.1.map_or(Ok(()), |_| Err(Failure::said(1)))
        }
        _ => {
            let revision = invocation.number("rev");
            let found = ask_all(&settings, &endpoints, HashKvRequest { revision }, "hash").await?;
            settings.printer.print(&Answer::Hashes(&found.0))?;
            found.1.map_or(Ok(()), |error| Err(error.into()))
        }
    }
}

/// The endpoints of the flags, or with `--cluster` those of all members.
///
/// # Errors
/// The list of members cannot be read.
pub(super) async fn endpoints(settings: &Settings) -> Result<Vec<String>, Failure> {
    if !settings.is_for_cluster {
        return Ok(settings.options.endpoints.clone());
    }
    let client = settings
        .client(settings.deadline())
        .await
        .map_err(|failure| Failure { code: 1, ..failure })?;
    let members = client.call(MemberListRequest { linearizable: true }).await.map_err(|error| {
        let text = "failed to fetch endpoints from etcd cluster member list";
        Failure::error(format!("{text}: {error}"))
    })?;
    Ok(members.members.into_iter().flat_map(|member| member.client_ur_ls).collect())
}

/// The endpoints that have answered, and the last error of the others.
type Found<T> = (Vec<(String, T)>, Option<CallError>);

async fn ask_all<C: Call>(
    settings: &Settings,
    endpoints: &[String],
    request: C,
    what: &str,
) -> Result<Found<C::Response>, Failure> {
    let mut found = Vec::new();
    let mut last = None;
    for endpoint in endpoints {
        let client = settings.client_of(vec![endpoint.clone()], None).await?;
        match client.until(settings.deadline()).call(request.clone()).await {
            Ok(response) => found.push((endpoint.clone(), response)),
            Err(error) => {
                eprintln!("Failed to get the {what} of endpoint {endpoint} ({error})");
                last = Some(error);
            }
        }
    }
    Ok((found, last))
}

async fn health(settings: &Settings, endpoints: Vec<String>) -> Result<(), Failure> {
    let checks = endpoints.into_iter().map(|endpoint| async move {
        let opened = settings.client_of(vec![endpoint.clone()], None).await;
        let (took, error) = match opened {
            Ok(client) => check(&client.until(settings.deadline())).await,
            Err(failure) => (String::new(), failure.text),
        };
        (Instant::now(), EndpointHealth { endpoint, is_healthy: error.is_empty(), took, error })
    });
    let mut found = join_all(checks).await;
    // As in etcdctl, the endpoints are listed in the order in which they have answered.
    found.sort_by_key(|(when, _)| *when);
    let found: Vec<EndpointHealth> = found.into_iter().map(|(_, found)| found).collect();
    settings.printer.print(&Answer::Health(&found))?;
    match found.iter().all(|endpoint| endpoint.is_healthy) {
        true => Ok(()),
        false => Err(Failure::error("unhealthy cluster")),
    }
}

/// Reads a key and the alarms. Returns the time for the former, and what is wrong.
async fn check(client: &Client) -> (String, String) {
    let started = Instant::now();
    let read = client.call(RangeRequest { key: "health".into(), ..RangeRequest::default() }).await;
    let took = show_duration(started.elapsed());
    match read {
        Ok(_) => {}
        // The member is healthy: it refuses a linearizable read only after it has reached a quorum.
        Err(error) if error.is(Error::PermissionDenied) => {}
        Err(error) => return (took, error.to_string()),
    }
    let error = match client.call(AlarmRequest::default()).await {
        Err(_) => "Unable to fetch the alarm list".to_owned(),
        Ok(response) if response.alarms.is_empty() => String::new(),
        Ok(response) => {
            let names = response.alarms.iter().map(|alarm| match alarm.alarm() {
                AlarmType::Nospace => "NOSPACE ",
                AlarmType::Corrupt => "CORRUPT ",
                AlarmType::None => "UNKNOWN ",
            });
            format!("Active Alarm(s): {}", names.collect::<String>())
        }
    };
    (took, error)
}
