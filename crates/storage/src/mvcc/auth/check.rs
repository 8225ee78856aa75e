//! Permission checks. A command is checked when it is applied, with the users and roles of that log
//! position, so every member comes to the same result. Reads are checked against the state that
//! this member has applied. While authentication is off, everything is allowed.

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::authpb::{Permission, User};
use kelson_api::command::AuthInfo;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};

use super::rights::Access;
use super::{Auth, has_root_role};
use crate::mvcc::lease::Leases;
use crate::mvcc::reader::Reader;
use crate::mvcc::state::State;

/// Checks one request against the current users and roles.
struct PermissionCheck<'a> {
    auth: &'a Auth,
    leases: &'a Leases,
    auth_info: &'a AuthInfo,
    /// Leases that the user may attach keys to. Each lease is checked only once per transaction,
    /// because it may have many keys and the check blocks the applying of commands.
    writable: RefCell<BTreeSet<i64>>,
}

/// Checks whether the user may send this kind of command at all. As in etcd, this check runs before
/// the check for alarms.
pub(crate) fn check_command(state: &State, auth_info: &AuthInfo, op: &Op) -> Result<(), Error> {
    check_permission(state, auth_info, |check| check.command(op))
}

/// Checks whether the user may access all keys of a command. This check runs after the check for
/// alarms.
pub(crate) fn check_keys(state: &State, auth_info: &AuthInfo, op: &Op) -> Result<(), Error> {
    check_permission(state, auth_info, |check| check.keys_of_command(op))
}

fn check_permission(
    state: &State,
    auth_info: &AuthInfo,
    rule: impl FnOnce(&PermissionCheck<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    if !state.auth.read().is_enabled {
        return Ok(());
    }
    let leases = state.loaded_leases();
    let auth = state.auth.read();
    if !auth.is_enabled {
        return Ok(());
    }
    rule(&PermissionCheck { auth: &auth, leases: &leases, auth_info, writable: RefCell::default() })
}

impl PermissionCheck<'_> {
    fn command(&self, op: &Op) -> Result<(), Error> {
        match op {
            Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) => Ok(()),
            Op::LeaseGrant(_) | Op::LeaseRevoke(_) => self.require_user(),
            Op::Alarm(request) if request.action == AlarmAction::Get as i32 => self.require_user(),
            // The proposing member has checked the password.
            Op::Login(_) => Ok(()),
            Op::Compaction(_)
            | Op::Alarm(_)
            | Op::AuthEnable(_)
            | Op::AuthDisable(_)
            | Op::UserAdd(_)
            | Op::UserDelete(_)
            | Op::UserChangePassword(_)
            | Op::UserGrantRole(_)
            | Op::UserRevokeRole(_)
            | Op::RoleAdd(_)
            | Op::RoleDelete(_)
            | Op::RoleGrantPermission(_)
            | Op::RoleRevokePermission(_) => self.require_root(),
            // Clients cannot send these commands.
            Op::LeaseCheckpoint(_)
            | Op::MembersChange(_)
            | Op::MemberPublish(_)
            | Op::RaiseRevision(_)
            | Op::ClusterVersionSet(_) => self.require_root(),
        }
    }

    fn keys_of_command(&self, op: &Op) -> Result<(), Error> {
        match op {
            Op::Put(request) => self.put(request),
            Op::DeleteRange(request) => self.delete_range(request),
            Op::Txn(request) => self.txn(request),
            Op::LeaseRevoke(request) => self.lease(request.id, Access::Write),
            // The other commands touch no keys, or only root may send them.
            _ => Ok(()),
        }
    }

    /// Fails unless the client is authenticated as some user.
    fn require_user(&self) -> Result<(), Error> {
        let is_nobody = self.auth_info.user.is_empty() && self.auth_info.auth_revision == 0;
        if is_nobody { Err(Error::UserEmpty) } else { Ok(()) }
    }

    fn require_root(&self) -> Result<(), Error> {
        if self.auth_info.user.is_empty() {
            return Err(Error::UserEmpty);
        }
        let user = self.auth.user(&self.auth_info.user)?;
        if has_root_role(user) { Ok(()) } else { Err(Error::PermissionDenied) }
    }

    fn require_access(&self, key: &[u8], range_end: &[u8], access: Access) -> Result<(), Error> {
        let AuthInfo { user, auth_revision } = self.auth_info;
        if *auth_revision == 0 {
            return Err(Error::UserEmpty);
        }
        // Permissions may have been revoked since the user was authenticated.
        if *auth_revision < self.auth.revision {
            return Err(Error::AuthOldRevision);
        }
        let is_root = self.auth.users.get(user).is_some_and(has_root_role);
        let rights = self.auth.rights.get(user);
        if is_root || rights.is_some_and(|rights| rights.covers(key, range_end, access)) {
            return Ok(());
        }
        Err(Error::PermissionDenied)
    }

    fn put(&self, request: &PutRequest) -> Result<(), Error> {
        self.require_access(&request.key, b"", Access::Write)?;
        // Attaching a key to a lease lets the user delete the key by revoking the lease, and can
        // prevent other users from revoking it.
        self.attach(request.lease)?;
        if request.prev_kv {
            self.require_access(&request.key, b"", Access::Read)?;
        }
        Ok(())
    }

    fn delete_range(&self, request: &DeleteRangeRequest) -> Result<(), Error> {
        self.require_access(&request.key, &request.range_end, Access::Write)?;
        if request.prev_kv {
            self.require_access(&request.key, &request.range_end, Access::Read)?;
        }
        Ok(())
    }

    /// Checks the operations of both branches, including nested transactions, whichever branch will
    /// run.
    fn txn(&self, request: &TxnRequest) -> Result<(), Error> {
        for compare in &request.compare {
            self.require_access(&compare.key, &compare.range_end, Access::Read)?;
        }
        let mut operations = request.success.iter().chain(&request.failure);
        operations.try_for_each(|operation| self.operation(operation))
    }

    fn operation(&self, operation: &RequestOp) -> Result<(), Error> {
        match &operation.request {
            Some(Request::RequestRange(range)) => {
                self.require_access(&range.key, &range.range_end, Access::Read)
            }
            Some(Request::RequestPut(put)) => self.put(put),
            Some(Request::RequestDeleteRange(delete)) => self.delete_range(delete),
            Some(Request::RequestTxn(inner)) => self.txn(inner),
            None => Ok(()),
        }
    }

    fn attach(&self, lease: i64) -> Result<(), Error> {
        if !self.writable.borrow().contains(&lease) {
            self.lease(lease, Access::Write)?;
            self.writable.borrow_mut().insert(lease);
        }
        Ok(())
    }

    /// Checks all keys of a lease. An unknown lease has no keys.
    fn lease(&self, id: i64, access: Access) -> Result<(), Error> {
        if !self.leases.contains(id) || self.require_root().is_ok() {
            return Ok(());
        }
        let mut keys = self.leases.keys(id).into_iter();
        keys.try_for_each(|key| self.require_access(&key, b"", access))
    }
}

/// Queries about users and roles, and permission checks for reads. `AuthInfo` identifies the
/// client, as it does in a command.
impl Reader {
    /// Whether authentication is enabled.
    pub fn is_auth_enabled(&self) -> bool {
        self.state.auth.read().is_enabled
    }

    /// The auth revision. It starts at 1 and grows with every change of users, roles and
    /// permissions.
    pub fn auth_revision(&self) -> u64 {
        self.state.auth.read().revision
    }

    /// Returns the user with this name, including the password hash.
    ///
    /// # Errors
    /// `UserNotFound`.
    pub fn user(&self, name: &str) -> Result<User, Error> {
        self.state.auth.read().user(name).cloned()
    }

    /// Names of all users, ascending.
    pub fn users(&self) -> Vec<String> {
        self.state.auth.read().users.keys().cloned().collect()
    }

    /// The permissions of a role, by ascending key.
    ///
    /// # Errors
    /// `RoleNotFound`.
    pub fn role(&self, name: &str) -> Result<Vec<Permission>, Error> {
        self.state.auth.read().permissions(name)
    }

    /// Names of all roles, ascending.
    pub fn roles(&self) -> Vec<String> {
        self.state.auth.read().roles.keys().cloned().collect()
    }

    /// Whether a user holds a role.
    pub fn has_role(&self, user: &str, role: &str) -> bool {
        let auth = self.state.auth.read();
        auth.users.get(user).is_some_and(|user| user.roles.iter().any(|held| held == role))
    }

    /// Whether the client has the role root.
    ///
    /// # Errors
    /// `UserEmpty`, `UserNotFound`, `PermissionDenied`.
    pub fn check_admin(&self, auth_info: &AuthInfo) -> Result<(), Error> {
        check_permission(&self.state, auth_info, |check| check.require_root())
    }

    /// Whether the client may read all keys of a range.
    ///
    /// # Errors
    /// `UserEmpty`, `AuthOldRevision`, `PermissionDenied`.
    pub fn check_range(
        &self,
        auth_info: &AuthInfo,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<(), Error> {
        check_permission(&self.state, auth_info, |check| {
            check.require_access(key, range_end, Access::Read)
        })
    }

    /// Whether the client may run a transaction.
    ///
    /// # Errors
    /// As [`Reader::check_range`].
    pub fn check_txn(&self, auth_info: &AuthInfo, request: &TxnRequest) -> Result<(), Error> {
        check_permission(&self.state, auth_info, |check| check.txn(request))
    }

    /// Whether the client may renew a lease, which requires write permission for all its keys.
    ///
    /// # Errors
    /// As [`Reader::check_range`].
    pub fn check_renewal(&self, auth_info: &AuthInfo, id: i64) -> Result<(), Error> {
        check_permission(&self.state, auth_info, |check| check.lease(id, Access::Write))
    }

    /// Whether the client may read all of these keys.
    ///
    /// # Errors
    /// As [`Reader::check_range`].
    pub fn check_keys(&self, auth_info: &AuthInfo, keys: &[Bytes]) -> Result<(), Error> {
        let rule = |check: &PermissionCheck<'_>| {
            if check.require_root().is_ok() {
                return Ok(());
            }
            keys.iter().try_for_each(|key| check.require_access(key, b"", Access::Read))
        };
        check_permission(&self.state, auth_info, rule)
    }

    /// Whether the client may see the keys of these leases, which requires read permission for all
    /// of them.
    ///
    /// # Errors
    /// As [`Reader::check_range`].
    pub fn check_lease_keys(&self, auth_info: &AuthInfo, ids: &[i64]) -> Result<(), Error> {
        let rule = |check: &PermissionCheck<'_>| {
            ids.iter().try_for_each(|id| check.lease(*id, Access::Read))
        };
        check_permission(&self.state, auth_info, rule)
    }
}

#[cfg(test)]
mod tests {
    use kelson_api::authpb::{Role, permission::Type};

    use super::*;
    use crate::base::types::{AuthRows, LeaseRow};

    /// Ann may read and write keys that begin with `w`.
    fn users() -> Auth {
        let perm_type = Type::Readwrite as i32;
        let permission = Permission { perm_type, key: "w".into(), range_end: "x".into() };
        let role = Role { name: "w".into(), key_permission: vec![permission] };
        let user = User { name: "ann".into(), roles: vec!["w".to_owned()], ..Default::default() };
        let users = vec![user];
        let roles = vec![role];
        Auth::new(AuthRows { enabled: Some(true), revision: Some(1), users, roles })
    }

    #[test]
    fn the_keys_of_a_lease_are_checked_once() {
        let auth = users();
        let mut leases = Leases::default();
        for (id, key) in [(1, b"w"), (2, b"a")] {
            leases.put(LeaseRow { id, ttl: 5, remaining_ttl: 0 });
            leases.reattach(key, 0, id);
        }
        let auth_info = AuthInfo { user: "ann".to_owned(), auth_revision: 1 };
        let writable = RefCell::default();
        let check =
            PermissionCheck { auth: &auth, leases: &leases, auth_info: &auth_info, writable };
        assert_eq!(check.attach(1), Ok(()));
        assert_eq!(check.attach(2), Err(Error::PermissionDenied));
        assert_eq!(*check.writable.borrow(), BTreeSet::from([1]), "what was found stays known");
        check.writable.borrow_mut().insert(2);
        assert_eq!(check.attach(2), Ok(()), "what is known is not looked for again");
    }
}
