//! Users, roles and permissions as recorded in the log. The proposing member has already hashed the
//! passwords, so applying the `commands` that change users is deterministic and fast. `check`
//! decides whether a request is allowed. `tokens` holds the auth tokens, which are not part of the
//! replicated state.

pub(crate) mod check;
pub(crate) mod commands;
mod rights;
pub(crate) mod tokens;

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kelson_api::authpb::{Permission, Role, User, UserAddOptions, permission};
use kelson_api::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use kelson_api::{Error, Message};

use crate::base::types::{AuthRows, Delta, MetaChange, Rules};
use rights::Rights;

/// Name of the user and of the role with all permissions.
const ROOT: &str = "root";

/// Users, roles, and the permissions derived from them.
pub(crate) struct Auth {
    pub(super) is_enabled: bool,
    pub(super) revision: u64,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
    /// Permissions of each user from all roles of that user. Recomputed when the user or a role
    /// changes.
    rights: BTreeMap<String, Rights>,
}

impl Default for Auth {
    fn default() -> Self {
        Self::new(AuthRows::default())
    }
}

/// Converts the name of a user or a role to the string that is used as its map key.
pub(crate) fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}

fn has_root_role(user: &User) -> bool {
    user.roles.iter().any(|role| role == ROOT)
}

impl Auth {
    pub(crate) fn new(rows: AuthRows) -> Self {
        let revision = rows.revision();
        let mut auth = Self {
            is_enabled: rows.enabled.unwrap_or(false),
            revision,
            users: rows.users.into_iter().map(|user| (text(&user.name), user)).collect(),
            roles: rows.roles.into_iter().map(|role| (text(&role.name), role)).collect(),
            rights: BTreeMap::new(),
        };
        let names: Vec<String> = auth.users.keys().cloned().collect();
        names.iter().for_each(|name| auth.refresh(name));
        auth
    }

    /// Recomputes the permissions of one user.
    fn refresh(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else {
            self.rights.remove(name);
            return;
        };
        // A role that does not exist grants nothing. The role root often does not exist.
        let roles = user.roles.iter().filter_map(|role| self.roles.get(role));
        let rights = Rights::of(roles.flat_map(|role| &role.key_permission));
        self.rights.insert(name.to_owned(), rights);
    }

    /// Records a change of users or roles, and increments the auth revision.
    fn commit(&mut self, delta: &mut Delta, changes: impl IntoIterator<Item = MetaChange>) {
        self.revision += 1;
        for change in changes {
            delta.bytes += match &change {
                MetaChange::UserPut(user) => user.encoded_len(),
                MetaChange::RolePut(role) => role.encoded_len(),
                _ => 0,
            };
            delta.meta.push(change);
        }
        delta.meta.push(MetaChange::AuthRevision(self.revision));
    }

    fn put_user(&mut self, delta: &mut Delta, user: User) {
        let name = text(&user.name);
        self.users.insert(name.clone(), user.clone());
        self.refresh(&name);
        self.commit(delta, [MetaChange::UserPut(user)]);
    }

    fn put_role(&mut self, delta: &mut Delta, role: Role) {
        let name = text(&role.name);
        self.roles.insert(name.clone(), role.clone());
        let users = self.users.iter().filter(|(_, user)| user.roles.contains(&name));
        let users: Vec<String> = users.map(|(name, _)| name.clone()).collect();
        users.iter().for_each(|user| self.refresh(user));
        self.commit(delta, [MetaChange::RolePut(role)]);
    }

    fn user(&self, name: &str) -> Result<&User, Error> {
        self.users.get(name).ok_or(Error::UserNotFound)
    }

    fn role(&self, name: &str) -> Result<&Role, Error> {
        self.roles.get(name).ok_or(Error::RoleNotFound)
    }

    fn enable(&mut self, delta: &mut Delta) -> Result<(), Error> {
        if self.is_enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(Error::RootUserNotExist)?;
        if !has_root_role(root) {
            return Err(Error::RootRoleNotExist);
        }
        self.is_enabled = true;
        delta.meta.push(MetaChange::AuthEnabled(true));
        Ok(())
    }

    fn disable(&mut self, delta: &mut Delta) {
        if self.is_enabled {
            self.is_enabled = false;
            self.commit(delta, [MetaChange::AuthEnabled(false)]);
        }
    }

    /// Whether a user whose password was correct may get a token.
    fn check_login(&self, name: &str) -> Result<(), Error> {
        if !self.is_enabled {
            return Err(Error::AuthNotEnabled);
        }
        match self.users.get(name) {
            Some(user) if !has_no_password(user) => Ok(()),
            _ => Err(Error::AuthFailed),
        }
    }

    fn add_user(&mut self, delta: &mut Delta, request: &AuthUserAddRequest) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.users.contains_key(&request.name) {
            return Err(Error::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = match options.no_password {
            true => Bytes::new(),
            false => hash_in(&request.hashed_password)?,
        };
        let name = Bytes::copy_from_slice(request.name.as_bytes());
        self.put_user(delta, User { name, password, roles: Vec::new(), options: Some(options) });
        Ok(())
    }

    fn delete_user(&mut self, delta: &mut Delta, name: &str) -> Result<(), Error> {
        if self.is_enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        self.users.remove(name).ok_or(Error::UserNotFound)?;
        self.refresh(name);
        self.commit(delta, [MetaChange::UserRemove(name.to_owned())]);
        Ok(())
    }

    fn change_password(
        &mut self,
        delta: &mut Delta,
        request: &AuthUserChangePasswordRequest,
    ) -> Result<(), Error> {
        let mut user = self.user(&request.name)?.clone();
        user.password = match has_no_password(&user) {
            true => Bytes::new(),
            false => hash_in(&request.hashed_password)?,
        };
        self.put_user(delta, user);
        Ok(())
    }

    fn grant_role(
        &mut self,
        delta: &mut Delta,
        request: &AuthUserGrantRoleRequest,
    ) -> Result<(), Error> {
        let mut user = self.user(&request.user)?.clone();
        // The role root can be granted even if it was never added.
        if request.role != ROOT {
            self.role(&request.role)?;
        }
        if user.roles.contains(&request.role) {
            return Ok(());
        }
        user.roles.push(request.role.clone());
        user.roles.sort_unstable();
        self.put_user(delta, user);
        Ok(())
    }

    fn revoke_role(
        &mut self,
        delta: &mut Delta,
        request: &AuthUserRevokeRoleRequest,
    ) -> Result<(), Error> {
        if self.is_enabled && request.name == ROOT && request.role == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let mut user = self.user(&request.name)?.clone();
        if !user.roles.contains(&request.role) {
            return Err(Error::RoleNotGranted);
        }
        user.roles.retain(|role| *role != request.role);
        self.put_user(delta, user);
        Ok(())
    }

    fn add_role(&mut self, delta: &mut Delta, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.roles.contains_key(name) {
            return Err(Error::RoleExists);
        }
        let name = Bytes::copy_from_slice(name.as_bytes());
        self.put_role(delta, Role { name, key_permission: Vec::new() });
        Ok(())
    }

    fn delete_role(&mut self, delta: &mut Delta, name: &str) -> Result<(), Error> {
        if self.is_enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        self.roles.remove(name).ok_or(Error::RoleNotFound)?;
        let mut changes = vec![MetaChange::RoleRemove(name.to_owned())];
        let mut affected_users = Vec::new();
        for (user_name, user) in &mut self.users {
            let before = user.roles.len();
            user.roles.retain(|role| role != name);
            if user.roles.len() != before {
                affected_users.push(user_name.clone());
                changes.push(MetaChange::UserPut(user.clone()));
            }
        }
        affected_users.iter().for_each(|user| self.refresh(user));
        self.commit(delta, changes);
        Ok(())
    }

    fn grant_permission(
        &mut self,
        delta: &mut Delta,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<(), Error> {
        let requested = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        if !rights::is_valid_range(&requested.key, &requested.range_end) {
            return Err(Error::InvalidAuthManagement);
        }
        let mut role = self.role(&request.name)?.clone();
        // Copied, because the bytes may be a slice of a whole log batch and would keep it in
        // memory.
        let permission = Permission {
            perm_type: requested.perm_type,
            key: Bytes::copy_from_slice(&requested.key),
            range_end: Bytes::copy_from_slice(&requested.range_end),
        };
        let is_same = |known: &Permission| {
            known.key == permission.key && known.range_end == permission.range_end
        };
        let all = &mut role.key_permission;
        // etcd compares the range only with the first permission that has this key. If the range
        // differs, etcd adds another permission.
        let candidates = all.iter_mut().filter(|known| known.key == permission.key);
        let candidates = candidates.take(if delta.rules == Rules::Etcd { 1 } else { usize::MAX });
        let same = Vec::from_iter(candidates.filter(|known| is_same(known)));
        if same.is_empty() {
            all.insert(all.partition_point(|known| known.key <= permission.key), permission);
        } else {
            same.into_iter().for_each(|known| known.perm_type = permission.perm_type);
        }
        self.put_role(delta, role);
        Ok(())
    }

    /// Whether this grant withdraws an access right in Kelson, but might not do so in etcd. If a
    /// role has several permissions with the same key, the one that etcd replaces depends on their
    /// order, and etcd sorts them with an unstable sort.
    pub(crate) fn etcd_may_not_narrow(&self, request: &AuthRoleGrantPermissionRequest) -> bool {
        let (Some(role), Some(new)) = (self.roles.get(&request.name), &request.perm) else {
            return false;
        };
        let with_key = || role.key_permission.iter().filter(|known| known.key == new.key);
        let is_narrowed = |known: &Permission| {
            known.range_end == new.range_end
                && ![known.perm_type, permission::Type::Readwrite as i32].contains(&new.perm_type)
        };
        with_key().count() > 1 && with_key().any(is_narrowed)
    }

    fn revoke_permission(
        &mut self,
        delta: &mut Delta,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), Error> {
        let mut role = self.role(&request.role)?.clone();
        let before = role.key_permission.len();
        let is_other =
            |known: &Permission| known.key != request.key || known.range_end != request.range_end;
        role.key_permission.retain(is_other);
        if role.key_permission.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.put_role(delta, role);
        Ok(())
    }

    /// The permissions of a role as clients see them. The role root is shown with access to all
    /// keys.
    fn permissions(&self, name: &str) -> Result<Vec<Permission>, Error> {
        let role = self.role(name)?;
        if name != ROOT {
            return Ok(role.key_permission.clone());
        }
        let perm_type = permission::Type::Readwrite as i32;
        let key = Bytes::new();
        let range_end = Bytes::from_static(b"\0");
        Ok(vec![Permission { perm_type, key, range_end }])
    }
}

fn has_no_password(user: &User) -> bool {
    user.options.unwrap_or_default() == UserAddOptions { no_password: true }
}

/// Decodes the base64 password hash that the proposing member put into the request.
fn hash_in(hashed: &str) -> Result<Bytes, Error> {
    STANDARD.decode(hashed).map(Bytes::from).map_err(|_| Error::NoPasswordUser)
}
