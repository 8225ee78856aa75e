//! `auth`: turns authentication on and off, and shows whether it is on.

use clap::Command;
use kelson_api::Error;
use kelson_api::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthStatusRequest,
    AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
};
use kelson_client::{CallError, Client, Login};

use super::Invocation;
use super::args::{command, group, switch};
use super::print::{Answer, Done};
use crate::common::failure::{BAD_ARGUMENTS, Failure};

pub(super) fn commands() -> [Command; 1] {
    [group("auth", "Turns authentication on and off, and shows whether it is on.")
        .subcommand(
            command(
                "enable",
                "Turns authentication on. The user root must exist.",
                &["auth enable", "auth enable --add-root --user root"],
            )
            .arg(switch(
                "add-root",
                "if authentication is off, first give root the password of --user=root",
            )),
        )
        .subcommand(command("disable", "Turns authentication off.", &["auth disable --user root"]))
        .subcommand(command("status", "Shows whether authentication is on.", &["auth status"]))]
}

pub(super) async fn auth(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    if !invocation.words().is_empty() {
        let text = format!("auth {name} command does not accept any arguments");
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    let settings = invocation.settings().await?;
    let root_password =
        match (name == "enable" && invocation.is_set("add-root"), &settings.options.login) {
            (false, _) => None,
            (true, Some(Login::Password(user, password)))
                if user == "root" && !password.is_empty() =>
            {
                Some(password.clone())
            }
            (true, _) => {
                return Err(Failure::new(
                    BAD_ARGUMENTS,
                    "--add-root needs --user=root and a password",
                ));
            }
        };
    let client = settings.client(settings.deadline()).await?;
    match name {
        "enable" => {
            if let Some(password) = root_password {
                add_root(&client, password).await?;
            }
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
            settings.printer.print(&Answer::Done(Done::new(text, "AuthStatusResponse", &status)))
        }
    }
}

/// May be repeated, because the Helm chart runs it at each upgrade, in an image without a shell.
async fn add_root(client: &Client, password: String) -> Result<(), CallError> {
    if client.call(AuthStatusRequest {}).await?.enabled {
        // The login has proved the password.
        return Ok(());
    }
    let name = "root".to_owned();
    let add =
        AuthUserAddRequest { name: name.clone(), password: password.clone(), ..Default::default() };
    match client.call(add).await {
        Err(error) if error.is(Error::UserExists) => {
            let change = AuthUserChangePasswordRequest { name, password, ..Default::default() };
            client.call(change).await.map(drop)
        }
        added => added.map(drop),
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
    match client.call(AuthRoleAddRequest { name: role.clone() }).await {
        // An interrupted run may have added it.
        Err(error) if !error.is(Error::RoleExists) => return Err(error),
        _ => {}
    }
    client.call(AuthUserGrantRoleRequest { user, role }).await?;
    client.call(AuthEnableRequest {}).await.map(|_| ())
}
