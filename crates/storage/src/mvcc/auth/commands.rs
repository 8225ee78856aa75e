//! The commands that change users, roles and permissions.

use kelson_api::Error;
use kelson_api::command::Login;
use kelson_api::command::command::Op;

use crate::base::types::{Delta, Reply};
use crate::mvcc::state::State;

/// Applies a command that changes users, roles or permissions, turns authentication on or off, or
/// logs in a user.
pub(crate) fn apply(state: &State, delta: &mut Delta, op: &Op) -> Result<Reply, Error> {
    let mut auth = state.auth.write();
    match op {
        Op::AuthEnable(_) => auth.enable(delta)?,
        Op::AuthDisable(_) => {
            auth.disable(delta);
            state.tokens.clear();
        }
        Op::Login(login) => {
            auth.check_login(&login.user)?;
            return Ok(Reply::Login(log_in(state, delta, login)));
        }
        Op::UserAdd(request) => auth.add_user(delta, request)?,
        Op::UserDelete(request) => {
            auth.delete_user(delta, &request.name)?;
            state.tokens.remove_user(&request.name);
        }
        Op::UserChangePassword(request) => {
            auth.change_password(delta, request)?;
            state.tokens.remove_user(&request.name);
        }
        Op::UserGrantRole(request) => auth.grant_role(delta, request)?,
        Op::UserRevokeRole(request) => auth.revoke_role(delta, request)?,
        Op::RoleAdd(request) => auth.add_role(delta, &request.name)?,
        Op::RoleDelete(request) => auth.delete_role(delta, &request.role)?,
        Op::RoleGrantPermission(request) => auth.grant_permission(delta, request)?,
        Op::RoleRevokePermission(request) => auth.revoke_permission(delta, request)?,
        _ => return Err(Error::UnknownMethod),
    }
    Ok(Reply::Auth)
}

/// Gives a user a token that every member accepts. The token ends with the index of its log entry.
/// A member that receives an unknown token can use this index to check whether it still has to
/// apply that entry.
fn log_in(state: &State, delta: &Delta, login: &Login) -> String {
    let token = format!("{}.{}", login.token, delta.id.index);
    state.tokens.add(token.clone(), login.user.clone());
    token
}
