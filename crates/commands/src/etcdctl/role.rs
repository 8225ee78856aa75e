//! `role`: adds, changes and shows roles.

use bytes::Bytes;
use clap::Command;
use kelson_api::authpb::{Permission, permission};
use kelson_api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest,
    AuthRoleListRequest, AuthRoleRevokePermissionRequest,
};

use super::Invocation;
use super::args::{command, group, switch};
use super::keys::{ZERO, prefix_end};
use super::print::{Answer, Done};
use super::user::only_name;
use crate::common::failure::{BAD_ARGUMENTS, Failure};

pub(super) fn commands() -> [Command; 1] {
    let with_range = |command: Command| {
        command
            .arg(switch("prefix", "all keys that begin with <key>"))
            .arg(switch("from-key", "<key> and all keys after it"))
    };
    [group("role", "Adds, changes and shows roles.")
        .subcommand(command("add <role name>", "Adds a role.", &["role add reader"]))
        .subcommand(command("delete <role name>", "Deletes a role.", &["role delete reader"]))
        .subcommand(command("get <role name>", "Shows what a role allows.", &["role get reader"]))
        .subcommand(command("list", "Lists all roles.", &["role list"]))
        .subcommand(with_range(command(
            "grant-permission [options] <role name> <permission type> <key> [endkey]",
            "Allows a role to read, write or both (readwrite).",
            &["role grant-permission reader read config/ --prefix"],
        )))
        .subcommand(with_range(command(
            "revoke-permission <role name> <key> [endkey]",
            "Revokes a permission from a role.",
            &["role revoke-permission reader config/ --prefix"],
        )))]
}

pub(super) async fn role(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    match name {
        "add" => {
            let name =
                only_name(&invocation, "role add command requires role name as its argument")?;
            let (client, printer) = invocation.client().await?;
            let text = format!("Role {name} created\n");
            let response = client.call(AuthRoleAddRequest { name }).await?;
            let done = Done::new(text, "AuthRoleAddResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
        "delete" => {
            let role =
                only_name(&invocation, "role delete command requires role name as its argument")?;
            let (client, printer) = invocation.client().await?;
            let text = format!("Role {role} deleted\n");
            let response = client.call(AuthRoleDeleteRequest { role }).await?;
            let done = Done::new(text, "AuthRoleDeleteResponse", &response);
            printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
        }
        "get" => {
            let role =
                only_name(&invocation, "role get command requires role name as its argument")?;
            let (client, printer) = invocation.client().await?;
            let response = client.call(AuthRoleGetRequest { role: role.clone() }).await?;
            printer.print(&Answer::Role(&role, &response))
        }
        "list" => {
            if !invocation.words().is_empty() {
                return Err(Failure::new(BAD_ARGUMENTS, "role list command requires no arguments"));
            }
            let (client, printer) = invocation.client().await?;
            printer.print(&Answer::Roles(&client.call(AuthRoleListRequest {}).await?))
        }
        "grant-permission" => grant(invocation).await,
        _ => revoke(invocation).await,
    }
}

async fn grant(invocation: Invocation<'_>) -> Result<(), Failure> {
    let bad = |text: String| Failure::new(BAD_ARGUMENTS, text);
    let words = invocation.words();
    let [role, kind, range @ ..] = &words[..] else { return Err(bad(GRANT.to_owned())) };
    let role = text(role)?;
    let name = text(kind)?;
    if range.is_empty() {
        return Err(bad(GRANT.to_owned()));
    }
    let kind = permission::Type::from_str_name(&name.to_uppercase())
        .ok_or_else(|| bad(format!("invalid permission type: {name}")))?;
    let (key, range_end) = permission_range(&invocation, range)?;
    let (client, printer) = invocation.client().await?;
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    let text = format!("Role {role} updated\n");
    let response = client.call(AuthRoleGrantPermissionRequest { name: role, perm }).await?;
    let done = Done::new(text, "AuthRoleGrantPermissionResponse", &response);
    printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
}

const GRANT: &str =
    "role grant command requires role name, permission type, and key [endkey] as its argument";

async fn revoke(invocation: Invocation<'_>) -> Result<(), Failure> {
    let words = invocation.words();
    let [role, range @ ..] = &words[..] else { return Err(Failure::new(BAD_ARGUMENTS, REVOKE)) };
    let Some(first) = range.first() else { return Err(Failure::new(BAD_ARGUMENTS, REVOKE)) };
    let role = text(role)?;
    let (key, range_end) = permission_range(&invocation, range)?;
    let (client, printer) = invocation.client().await?;
    let shown = String::from_utf8_lossy(first);
    let end = String::from_utf8_lossy(&range_end);
    let text = match &*end {
        "" => format!("Permission of key {shown} is revoked from role {role}\n"),
        "\0" => format!("Permission of range [{shown}, <open ended> is revoked from role {role}\n"),
        end => format!("Permission of range [{shown}, {end}) is revoked from role {role}\n"),
    };
    let request = AuthRoleRevokePermissionRequest { role, key, range_end: range_end.clone() };
    let response = client.call(request).await?;
    let done = Done::new(text, "AuthRoleRevokePermissionResponse", &response);
    printer.print(&Answer::Done(done.with_fields(response.header.as_ref())))
}

const REVOKE: &str =
    "role revoke-permission command requires role name and key [endkey] as its argument";

fn text(word: &Bytes) -> Result<String, Failure> {
    let text = String::from_utf8(word.to_vec());
    text.map_err(|_| Failure::new(BAD_ARGUMENTS, format!("the argument {word:?} is not UTF-8")))
}

/// The range of a permission, from key and end or from the flags.
fn permission_range(
    invocation: &Invocation<'_>,
    words: &[Bytes],
) -> Result<(Bytes, Bytes), Failure> {
    let bad = |text: &str| Err(Failure::new(BAD_ARGUMENTS, text));
    let is_prefix = invocation.is_set("prefix");
    let is_from_key = invocation.is_set("from-key");
    if is_prefix && is_from_key && words.len() == 1 {
        return bad("--from-key and --prefix flags are mutually exclusive");
    }
    match words {
        // An empty key stands for the smallest one.
        [key, ..] if key.is_empty() => {
            let is_all = is_prefix || is_from_key;
            Ok((ZERO, if is_all { ZERO } else { Bytes::new() }))
        }
        [key] if is_prefix => Ok((key.clone(), prefix_end(key))),
        [key] if is_from_key => Ok((key.clone(), ZERO)),
        [_, _, ..] if is_prefix => bad("unexpected endkey argument with --prefix flag"),
        [_, _, ..] if is_from_key => bad("unexpected endkey argument with --from-key flag"),
        [key, end, ..] => Ok((key.clone(), end.clone())),
        [key] => Ok((key.clone(), Bytes::new())),
        [] => bad(REVOKE),
    }
}
