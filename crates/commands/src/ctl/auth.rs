//! `auth`: turns authentication on and off, and shows whether it is on.

use clap::Command;
use kelson_api::Error;
use kelson_api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest,
    AuthUserGrantRoleRequest,
};
use kelson_client::{CallError, Client};

use super::args::{command, group};
use super::print::{Answer, Done};
use super::{BAD_ARGUMENTS, Failure, Invocation};

pub(super) fn commands() -> [Command; 1] {
    [group("auth", "Turns authentication on and off, and shows whether it is on.")
        .subcommand(command(
            "enable",
            "Turns authentication on. The user root must exist.",
            &["auth enable"],
        ))
        .subcommand(command("disable", "Turns authentication off.", &["auth disable --user root"]))
        .subcommand(command("status", "Shows whether authentication is on.", &["auth status"]))]
}

pub(super) async fn auth(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    if !invocation.words().is_empty() {
        let text = format!("auth {name} command does not accept any arguments");
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    let (client, printer) = invocation.client_in_time().await?;
    match name {
        "enable" => {
            enable(&client).await?;
            println!("Authentication Enabled");
            Ok(())
        }
        "disable" => {
            client.call(AuthDisableRequest {}).await?;
            println!("Authentication Disabled");
            Ok(())
        }
        _ => {
            let status = client.call(AuthStatusRequest {}).await?;
            let text = format!(
                "Authentication Status: {}\nAuthRevision: {}\n",
                status.enabled, status.auth_revision
            );
            printer.print(&Answer::Done(Done::new(text, "AuthStatusResponse", &status)))
        }
    }
}

/// As etcdctl does, this gives the user root its role if that is missing.
async fn enable(client: &Client) -> Result<(), CallError> {
    match client.call(AuthEnableRequest {}).await {
        Err(error) if error.is(Error::RootRoleNotExist) => {}
        enabled => return enabled.map(|_| ()),
    }
    let user = "root".to_owned();
    let role = "root".to_owned();
    client.call(AuthRoleAddRequest { name: role.clone() }).await?;
    client.call(AuthUserGrantRoleRequest { user, role }).await?;
    client.call(AuthEnableRequest {}).await.map(|_| ())
}
