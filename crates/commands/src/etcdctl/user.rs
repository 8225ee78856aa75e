//! `user`: adds, changes and shows users.

use clap::Command;
use kelson_api::authpb::UserAddOptions;
use kelson_api::etcdserverpb::{
    AuthRoleGetRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
};

use super::args::{command, group, switch, text};
use super::print::{Answer, Done};
use super::{Invocation, password};
use crate::common::failure::{BAD_ARGUMENTS, Failure};

pub(super) fn commands() -> [Command; 1] {
    let interactive = || {
        switch("interactive", "ask for the password; with =false, read it from standard input")
            .default_value("true")
    };
    [group("user", "Adds, changes and shows users.")
        .subcommand(
            command(
                "add <user name or user:password> [options]",
                "Adds a user.",
                &["user add joe"],
            )
            .arg(interactive())
            .arg(text("new-user-password", "PASSWORD", "password"))
            .arg(switch("no-password", "the user logs in by a client certificate only")),
        )
        .subcommand(command("delete <user name>", "Deletes a user.", &["user delete joe"]))
        .subcommand(
            command(
                "get <user name> [options]",
                "Shows the roles of a user.",
                &["user get joe --detail"],
            )
            .arg(switch("detail", "show what the roles allow, too")),
        )
        .subcommand(command("list", "Lists all users.", &["user list"]))
        .subcommand(
            command("passwd <user name> [options]", "Changes a password.", &["user passwd joe"])
                .arg(interactive()),
        )
        .subcommand(command(
            "grant-role <user name> <role name>",
            "Grants a role to a user.",
            &["user grant-role joe reader"],
        ))
        .subcommand(command(
            "revoke-role <user name> <role name>",
            "Revokes a role from a user.",
            &["user revoke-role joe reader"],
        ))]
}

pub(super) async fn user(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    match name {
        "add" => add(invocation).await,
        "get" => get(invocation).await,
        "list" => {
            if !invocation.words().is_empty() {
                return Err(Failure::new(BAD_ARGUMENTS, "user list command requires no arguments"));
            }
            let (client, printer) = invocation.client().await?;
            let response = client.call(AuthUserListRequest {}).await?;
            let text = response.users.iter().map(|user| format!("{user}\n")).collect();
            printer.print(&Answer::Done(Done::new(text, "AuthUserListResponse", &response)))
        }
        "delete" => {
            let name =
                only_name(&invocation, "user delete command requires user name as its argument")?;
            let (client, printer) = invocation.client().await?;
            let text = format!("User {name} deleted\n");
            let response = client.call(AuthUserDeleteRequest { name }).await?;
            let done = Done::new(text, "AuthUserDeleteResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
        "passwd" => {
            let name =
                only_name(&invocation, "user passwd command requires user name as its argument")?;
            let password = new_password(&invocation, &name)?;
            let (client, printer) = invocation.client().await?;
            let request = AuthUserChangePasswordRequest { name, password, ..Default::default() };
            let response = client.call(request).await?;
            let text = "Password updated\n".to_owned();
            let done = Done::new(text, "AuthUserChangePasswordResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
        "grant-role" => {
            let usage = "user grant command requires user name and role name as its argument";
            let [user, role] = two_names(&invocation, usage)?;
            let (client, printer) = invocation.client().await?;
            let text = format!("Role {role} is granted to user {user}\n");
            let response = client.call(AuthUserGrantRoleRequest { user, role }).await?;
            let done = Done::new(text, "AuthUserGrantRoleResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
        _ => {
            let usage = "user revoke-role requires user name and role name as its argument";
            let [name, role] = two_names(&invocation, usage)?;
            let (client, printer) = invocation.client().await?;
            let text = format!("Role {role} is revoked from user {name}\n");
            let response = client.call(AuthUserRevokeRoleRequest { name, role }).await?;
            let done = Done::new(text, "AuthUserRevokeRoleResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
    }
}

/// Reads the only argument.
///
/// # Errors
/// There is no argument, or more than one.
pub(super) fn only_name(invocation: &Invocation<'_>, usage: &str) -> Result<String, Failure> {
    let [name] = <[String; 1]>::try_from(invocation.texts()?)
        .map_err(|_| Failure::new(BAD_ARGUMENTS, usage))?;
    Ok(name)
}

fn two_names(invocation: &Invocation<'_>, usage: &str) -> Result<[String; 2], Failure> {
    invocation.texts()?.try_into().map_err(|_| Failure::new(BAD_ARGUMENTS, usage))
}

async fn add(invocation: Invocation<'_>) -> Result<(), Failure> {
    let given = only_name(&invocation, "user add command requires user name as its argument")?;
    let no_password = invocation.is_set("no-password");
    let from_flag = invocation.text("new-user-password");
    let (name, password) = match given.split_once(':') {
        _ if no_password => (given, String::new()),
        _ if !from_flag.is_empty() => (given, from_flag),
        Some(("", _)) => {
            return Err(Failure::new(BAD_ARGUMENTS, "empty user name is not allowed"));
        }
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => {
            let password = new_password(&invocation, &given)?;
            (given, password)
        }
    };
    let (client, printer) = invocation.client().await?;
    let options = Some(UserAddOptions { no_password });
    let request =
        AuthUserAddRequest { name: name.clone(), password, options, ..Default::default() };
    let response = client.call(request).await?;
    let done = Done::new(format!("User {name} created\n"), "AuthUserAddResponse", &response);
    printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
}

fn new_password(invocation: &Invocation<'_>, name: &str) -> Result<String, Failure> {
    if !invocation.is_set("interactive") {
        let mut line = String::new();
        std::io::stdin().read_line(&mut line).map_err(Failure::error)?;
        return Ok(line.split_whitespace().next().unwrap_or_default().to_owned());
    }
    let bad = |text: &str| Err(Failure::new(BAD_ARGUMENTS, text));
    let password = password::ask(&format!("Password of {name}: "))?;
    if password.is_empty() {
        return bad("empty password");
    }
    let again = format!("Type password of {name} again for confirmation: ");
    if password::ask(&again)? != password {
        return bad("given passwords are different");
    }
    Ok(password)
}

async fn get(invocation: Invocation<'_>) -> Result<(), Failure> {
    let name = only_name(&invocation, "user get command requires user name as its argument")?;
    let (client, printer) = invocation.client().await?;
    let response = client.call(AuthUserGetRequest { name: name.clone() }).await?;
    if !invocation.is_set("detail") {
        let roles: String = response.roles.iter().map(|role| format!(" {role}")).collect();
        let text = format!("User: {name}\nRoles:{roles}\n");
        return printer.print(&Answer::Done(Done::new(text, "AuthUserGetResponse", &response)));
    }
    println!("User: {name}");
    for role in response.roles {
        println!();
        let found = client.call(AuthRoleGetRequest { role: role.clone() }).await?;
        printer.print(&Answer::Role(&role, &found))?;
    }
    Ok(())
}
