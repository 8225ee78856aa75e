//! Compares the users, roles and permissions of the two clusters. The mirror does not copy users
//! and roles, because it cannot read passwords.

use std::collections::BTreeMap;

use kelson_api::Error;
use kelson_api::authpb::Permission;
use kelson_api::etcdserverpb::{
    AuthRoleGetRequest, AuthRoleListRequest, AuthStatusRequest, AuthUserGetRequest,
    AuthUserListRequest, AuthenticateRequest,
};
use kelson_client::CallError;
use tonic::Code;

use super::client::MirrorClient;

const WAY_ON: &str = "Repeat the source's changes of users and roles on the target, or restore a \
    new snapshot into the target, and run the mirror again";

/// Whether authentication is enabled, and the revision of users and roles. etcd 3.4 does not tell the second.
async fn status(cluster: &MirrorClient) -> Result<(bool, Option<u64>), String> {
    match cluster.attempt(AuthStatusRequest {}).await {
        Err(CallError::Status(status)) if status.code() == Code::Unimplemented => {
            match cluster.attempt(AuthenticateRequest::default()).await {
                Err(error) if error.is(Error::AuthNotEnabled) => Ok((false, None)),
                Err(error) if !error.is(Error::AuthFailed) => {
                    Err(cluster.describe(&error.to_string()))
                }
                _ => Ok((true, None)),
            }
        }
        _ => {
            let reply = cluster.call_or(AuthStatusRequest {}, None).await?.unwrap_or_default();
            Ok((reply.enabled, Some(reply.auth_revision)))
        }
    }
}

async fn users(cluster: &MirrorClient) -> Result<BTreeMap<String, Vec<String>>, String> {
    let mut users = BTreeMap::new();
    for name in cluster.call_or(AuthUserListRequest {}, None).await?.unwrap_or_default().users {
        let user = cluster.call_or(AuthUserGetRequest { name: name.clone() }, None).await?;
        users.insert(name, user.unwrap_or_default().roles);
    }
    Ok(users)
}

async fn roles(cluster: &MirrorClient) -> Result<BTreeMap<String, Vec<Permission>>, String> {
    let mut roles = BTreeMap::new();
    for name in cluster.call_or(AuthRoleListRequest {}, None).await?.unwrap_or_default().roles {
        let role = cluster.call_or(AuthRoleGetRequest { role: name.clone() }, None).await?;
        let mut permissions = role.unwrap_or_default().perm;
        permissions
            .sort_by(|one, other| (&one.key, &one.range_end).cmp(&(&other.key, &other.range_end)));
        roles.insert(name, permissions);
    }
    Ok(roles)
}

fn first_difference<'a, T: PartialEq>(
    there: &'a BTreeMap<String, T>,
    here: &'a BTreeMap<String, T>,
) -> Option<&'a String> {
    there.keys().chain(here.keys()).find(|name| there.get(*name) != here.get(*name))
}

/// Fails if the target would show to anybody what the source guards.
pub(super) async fn refuse_open_target(
    source: &MirrorClient,
    target: &MirrorClient,
) -> Result<(), String> {
    match status(source).await?.0 && !status(target).await?.0 {
        true => Err(format!("the source needs a login, and the target does not. {WAY_ON}")),
        false => Ok(()),
    }
}

/// Fails unless clients may do the same in both.
pub(super) async fn compare(source: &MirrorClient, target: &MirrorClient) -> Result<(), String> {
    let (is_guarded_there, revision_there) = status(source).await?;
    let (is_guarded_here, revision_here) = status(target).await?;
    let users_there = users(source).await?;
    let difference = if is_guarded_there != is_guarded_here {
        format!("only the {} needs a login", if is_guarded_there { "source" } else { "target" })
    } else if let Some(name) = first_difference(&users_there, &users(target).await?) {
        format!("the user {name:?} differs")
    } else if let Some(name) = first_difference(&roles(source).await?, &roles(target).await?) {
        format!("the role {name:?} differs")
    } else if let Some((there, here)) = revision_there.zip(revision_here)
        && there != here
        && !users_there.is_empty()
    {
        if here > there {
            return Err(format!(
                "a password may differ: the target's auth revision {here} is ahead of the \
                 source's {there}, so do not move the clients yet. Restore a new snapshot into \
                 the target, and run the mirror again"
            ));
        }
        format!(
            "a password may differ: the auth revision is {there} in the source and {here} in the target"
        )
    } else {
        return Ok(());
    };
    Err(format!("{difference}, so do not move the clients yet. {WAY_ON}"))
}
