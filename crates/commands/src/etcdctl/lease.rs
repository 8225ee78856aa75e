//! `lease`: grants, revokes, shows and renews leases.

use std::time::Duration;

use clap::Command;
use kelson_api::Error;
use kelson_api::etcdserverpb::{
    LeaseGrantRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
};
use kelson_client::{CallError, Client, keep_alive};

use super::args::{command, group, switch};
use super::print::{Answer, Done, Format, Printer};
use super::{Invocation, go};
use crate::common::failure::{BAD_ARGUMENTS, BAD_CONNECTION, Failure};

/// How long a lease is assumed to last before the first renewal has returned its TTL.
const UNKNOWN_TTL: Duration = Duration::from_secs(60);

pub(super) fn commands() -> [Command; 1] {
    let lease = group("lease", "Grants, revokes, shows and renews leases.");
    [lease
        .subcommand(command(
            "grant <ttl>",
            "Creates a lease with a TTL in seconds.",
            &["lease grant 60"],
        ))
        .subcommand(command(
            "revoke <leaseID>",
            "Revokes a lease, which deletes its keys.",
            &["lease revoke 32695410dcc0ca06"],
        ))
        .subcommand(
            command(
                "timetolive <leaseID> [options]",
                "Shows the remaining TTL of a lease.",
                &["lease timetolive 32695410dcc0ca06 --keys"],
            )
            .arg(switch("keys", "show the keys of the lease, too")),
        )
        .subcommand(command("list", "Lists all leases.", &["lease list"]))
        .subcommand(
            command(
                "keep-alive [options] <leaseID>",
                "Renews a lease until it is revoked.",
                &["lease keep-alive 32695410dcc0ca06"],
            )
            .arg(switch("once", "renew it only once")),
        )]
}

pub(super) async fn lease(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    match name {
        "grant" => grant(invocation).await,
        "revoke" => revoke(invocation).await,
        "timetolive" => time_to_live(invocation).await,
        "list" => {
            let (client, printer) = invocation.client().await?;
            let response = client.call(LeaseLeasesRequest {}).await.map_err(disconnected)?;
            printer.print(&Answer::Leases(&response))
        }
        _ => renew(invocation).await,
    }
}

/// For every error of these requests, etcdctl exits with the code for a bad connection.
fn disconnected(error: CallError) -> Failure {
    Failure::new(BAD_CONNECTION, error)
}

async fn grant(invocation: Invocation<'_>) -> Result<(), Failure> {
    let bad = |text: String| Failure::new(BAD_ARGUMENTS, text);
    let [ttl] = &invocation.texts()?[..] else {
        return Err(bad("lease grant command needs TTL argument".to_owned()));
    };
    let ttl = go::parse_int(ttl, 10).map_err(|error| bad(format!("bad TTL ({error})")))?;
    let (client, printer) = invocation.client_in_time().await?;
    let granted = client.call(LeaseGrantRequest { ttl, id: 0 }).await;
    let failed = |error| Failure::error(format!("failed to grant lease ({error})"));
    printer.print(&Answer::LeaseGrant(&granted.map_err(failed)?))
}

async fn revoke(invocation: Invocation<'_>) -> Result<(), Failure> {
    let id = lease_id(&invocation, "lease revoke command needs 1 argument")?;
    let (client, printer) = invocation.client_in_time().await?;
    let revoked = client.call(LeaseRevokeRequest { id }).await;
    let failed = |error| Failure::error(format!("failed to revoke lease ({error})"));
    let response = revoked.map_err(failed)?;
    let text = format!("lease {id:016x} revoked\n");
    let done = Done::new(text, "LeaseRevokeResponse", &response);
    printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
}

async fn time_to_live(invocation: Invocation<'_>) -> Result<(), Failure> {
    let id = lease_id(&invocation, "lease timetolive command needs lease ID as argument")?;
    let keys = invocation.is_set("keys");
    let (client, printer) = invocation.client().await?;
    let response = client.call(LeaseTimeToLiveRequest { id, keys }).await.map_err(disconnected)?;
    printer.print(&Answer::LeaseTimeToLive(&response, keys))
}

async fn renew(invocation: Invocation<'_>) -> Result<(), Failure> {
    let id = lease_id(&invocation, "lease keep-alive command needs lease ID as argument")?;
    let (client, printer) = invocation.client().await?;
    if invocation.is_set("once") {
        return renew_once(&client, &printer, id).await;
    }
    let mut unprinted = Ok(());
    let renewed = keep_alive(&client, id, UNKNOWN_TTL, |response| {
        unprinted = printer.print(&Answer::LeaseKeepAlive(response));
        unprinted.is_ok()
    });
    renewed.await.map_err(disconnected)?;
    unprinted?;
    if printer.format() == Format::Simple {
        println!("lease {id:016x} expired or revoked.");
    }
    Ok(())
}

async fn renew_once(client: &Client, printer: &Printer, id: i64) -> Result<(), Failure> {
    let mut answer = None;
    let renewed = keep_alive(client, id, UNKNOWN_TTL, |response| {
        answer = Some(*response);
        false
    });
    renewed.await.map_err(disconnected)?;
    match answer {
        Some(response) => printer.print(&Answer::LeaseKeepAlive(&response)),
        None => Err(Failure::new(BAD_CONNECTION, Error::LeaseNotFound)),
    }
}

fn lease_id(invocation: &Invocation<'_>, usage: &str) -> Result<i64, Failure> {
    let [id] = &invocation.texts()?[..] else { return Err(Failure::new(BAD_ARGUMENTS, usage)) };
    let bad = |error| {
        Failure::new(BAD_ARGUMENTS, format!("bad lease ID arg ({error}), expecting ID in Hex"))
    };
    go::parse_int(id, 16).map_err(bad)
}
