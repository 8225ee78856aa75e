//! The Auth service: users, roles and tokens. Passwords are hashed here (`hashing`), so that only
//! hashes enter the log. Whether a caller may change users is decided when the change is applied.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::auth_server::Auth;
use kelson_api::etcdserverpb::*;
use kelson_raft::fair::Flow;
use tonic::{Request, Response, Status};

use super::admission::Admission;
use super::caller::Caller;
use super::hashing::{PasswordHasher, significant};
use crate::app::App;
use crate::auth::authenticator::NewToken;
use crate::events::{USERS, emit};

/// Serves users, roles and tokens.
pub(super) struct AuthService {
    app: App,
    admission: Admission,
    hasher: PasswordHasher,
}

impl AuthService {
    pub(super) fn new(app: &App) -> Self {
        Self {
            app: app.clone(),
            admission: Admission::new(app),
            hasher: PasswordHasher::new(app.limits.bcrypt_cost),
        }
    }

    /// Proposes a change. Returns the response header.
    async fn change(&self, caller: Caller, op: Op) -> Result<Option<ResponseHeader>, Status> {
        let event = event_of(&op);
        let revision = caller.change_auth(op).await?;
        if let Some((words, detail)) = event {
            emit(USERS, None, words, &detail);
        }
        Ok(self.app.header(revision))
    }

    /// Issues a token for a user whose password was correct at auth revision `revision`.
    async fn log_in(&self, user: &str, revision: u64) -> Result<String, Error> {
        let login = match self.app.authenticator.issue(user, revision)? {
            NewToken::Signed(token) => return Ok(token),
            NewToken::Simple(login) => Op::Login(login),
        };
        let (outcome, _) =
            self.app.node.propose_for(Default::default(), Flow::MEMBER, login).await?;
        match outcome.result? {
            kelson_storage::Reply::Login(token) => Ok(token),
            _ => Err(Error::AuthFailed),
        }
    }

    /// Waits until this member has applied all earlier changes. Returns the response header.
    async fn catch_up(&self) -> Result<Option<ResponseHeader>, Error> {
        self.app.node.read_barrier().await?;
        Ok(self.app.header(self.app.reader.revision()))
    }

    /// Checks a user's password. Returns the stored hash that the password matches.
    async fn check_password(&self, name: &str, password: &Bytes) -> Result<Bytes, Status> {
        if !self.app.reader.is_auth_enabled() {
            return Err(Error::AuthNotEnabled.into());
        }
        let user = self.app.reader.user(name).map_err(|_| Error::AuthFailed)?;
        if user.options.is_some_and(|options| options.no_password) {
            return Err(Error::NoPasswordUser.into());
        }
        if !self.hasher.check(password.clone(), user.password.clone()).await? {
            tracing::warn!(user = name, "invalid authentication was requested");
            return Err(Error::AuthFailed.into());
        }
        Ok(user.password)
    }
}

/// Returns the message that etcd logs for an auth change, and the sentence for the corresponding
/// event.
fn event_of(op: &Op) -> Option<(&'static str, String)> {
    let user = |name: &str, what: &str| format!("The user {} {what}", cut(name));
    let role = |name: &str, what: &str| format!("The role {} {what}", cut(name));
    Some(match op {
        Op::AuthEnable(_) => ("enabled authentication", "Authentication is enabled".to_owned()),
        Op::AuthDisable(_) => ("disabled authentication", "Authentication is disabled".to_owned()),
        Op::UserAdd(it) => ("added a user", user(&it.name, "is added")),
        Op::UserDelete(it) => ("deleted a user", user(&it.name, "is deleted")),
        Op::UserChangePassword(it) => {
            ("changed a password of a user", user(&it.name, "has a new password"))
        }
        Op::UserGrantRole(it) => (
            "granted a role to a user",
            user(&it.user, &format!("gets the role {}", cut(&it.role))),
        ),
        Op::UserRevokeRole(it) => (
            "revoked a role from a user",
            user(&it.name, &format!("loses the role {}", cut(&it.role))),
        ),
        Op::RoleAdd(it) => ("created a role", role(&it.name, "is added")),
        Op::RoleDelete(it) => ("deleted a role", role(&it.role, "is deleted")),
        Op::RoleGrantPermission(it) => {
            ("granted/updated a permission to a user", role(&it.name, "gets a permission"))
        }
        Op::RoleRevokePermission(it) => {
            ("revoked a permission on range", role(&it.role, "loses a permission"))
        }
        _ => return None,
    })
}

/// Truncates a user or role name for an event, because a name may be as long as a whole request.
fn cut(name: &str) -> String {
    name.chars().take(128).collect()
}

/// Checks the length of a user or role name. The name becomes a key in etcd's database format,
/// which snapshots and exports also use.
fn check_name(name: &str) -> Result<(), Error> {
    /// Source: bbolt's `MaxKeySize`.
    const NAME_BYTES_MAX: usize = 32_768;
    if name.len() > NAME_BYTES_MAX { Err(Error::NameTooLong) } else { Ok(()) }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> Result<Response<AuthEnableResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::AuthEnable(request)).await?;
        Ok(Response::new(AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> Result<Response<AuthDisableResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::AuthDisable(request)).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        // Any client may call AuthStatus, but if the request has a token, the token must be valid.
        let _auth_info = caller.auth_info().await?;
        let header = self.catch_up().await?;
        let enabled = self.app.reader.is_auth_enabled();
        let auth_revision = self.app.reader.auth_revision();
        Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let AuthenticateRequest { name, password } = request;
        caller.call.notes().target.clone_from(&name);
        let password = significant(&password);
        self.app.node.read_barrier().await?;
        let token = loop {
            let hash = self.check_password(&name, &password).await?;
            let token = self.log_in(&name, self.app.reader.auth_revision()).await?;
            // The check is repeated if the password has changed in the meantime. Other auth changes
            // must not repeat the slow password check.
            if self.app.reader.user(&name).is_ok_and(|user| user.password == hash) {
                break token;
            }
        };
        caller.call.connection_budget.has_login.store(true, std::sync::atomic::Ordering::Relaxed);
        let header = self.app.header(self.app.reader.revision());
        Ok(Response::new(AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: Request<AuthUserAddRequest>,
    ) -> Result<Response<AuthUserAddResponse>, Status> {
        let (caller, mut request) = self.admission.admit(request)?;
        check_name(&request.name)?;
        caller.call.notes().target.clone_from(&request.name);
        // Hashing is expensive, so only an administrator may cause it.
        caller.require_admin().await?;
        let password = std::mem::take(&mut request.password);
        if !request.options.is_some_and(|options| options.no_password) {
            request.hashed_password = self.hasher.hash(password).await?;
        }
        let header = self.change(caller, Op::UserAdd(request)).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> Result<Response<AuthUserGetResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.catch_up().await?;
        let auth_info = caller.auth_info().await?;
        // As in etcd, a caller without a user may ask for the user with the empty name.
        if request.name != auth_info.user {
            self.app.reader.check_admin(&auth_info)?;
        }
        let roles = self.app.reader.user(&request.name)?.roles;
        Ok(Response::new(AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        let header = self.catch_up().await?;
        caller.require_admin().await?;
        Ok(Response::new(AuthUserListResponse { header, users: self.app.reader.users() }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> Result<Response<AuthUserDeleteResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::UserDelete(request)).await?;
        Ok(Response::new(AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<AuthUserChangePasswordRequest>,
    ) -> Result<Response<AuthUserChangePasswordResponse>, Status> {
        let (caller, mut request) = self.admission.admit(request)?;
        caller.call.notes().target.clone_from(&request.name);
        caller.require_admin().await?;
        let password = std::mem::take(&mut request.password);
        if !password.is_empty() {
            request.hashed_password = self.hasher.hash(password).await?;
        }
        let header = self.change(caller, Op::UserChangePassword(request)).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> Result<Response<AuthUserGrantRoleResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::UserGrantRole(request)).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> Result<Response<AuthUserRevokeRoleResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::UserRevokeRole(request)).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> Result<Response<AuthRoleAddResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        check_name(&request.name)?;
        let header = self.change(caller, Op::RoleAdd(request)).await?;
        Ok(Response::new(AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.catch_up().await?;
        let auth_info = caller.auth_info().await?;
        if !self.app.reader.has_role(&auth_info.user, &request.role) {
            self.app.reader.check_admin(&auth_info)?;
        }
        let perm = self.app.reader.role(&request.role)?;
        Ok(Response::new(AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> Result<Response<AuthRoleListResponse>, Status> {
        let (caller, _) = self.admission.admit(request)?;
        let header = self.catch_up().await?;
        caller.require_admin().await?;
        Ok(Response::new(AuthRoleListResponse { header, roles: self.app.reader.roles() }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> Result<Response<AuthRoleDeleteResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::RoleDelete(request)).await?;
        Ok(Response::new(AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<AuthRoleGrantPermissionResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::RoleGrantPermission(request)).await?;
        Ok(Response::new(AuthRoleGrantPermissionResponse { header }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<AuthRoleRevokePermissionResponse>, Status> {
        let (caller, request) = self.admission.admit(request)?;
        let header = self.change(caller, Op::RoleRevokePermission(request)).await?;
        Ok(Response::new(AuthRoleRevokePermissionResponse { header }))
    }
}
