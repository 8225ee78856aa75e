//! The caller of a request, and the checks of its permissions. `commands` proposes the caller's
//! writes to Raft.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use kelson_api::Error;
use kelson_api::command::AuthInfo;
use kelson_api::etcdserverpb::TxnRequest;
use kelson_raft::fair::Flow;
use kelson_storage::Reader;

use crate::app::App;
use crate::auth::authenticator::Credentials;
use crate::clients::call::Call;

/// The caller of one request. A service must check the caller's permissions before it answers.
#[must_use = "check the caller, or ignore it explicitly"]
pub(crate) struct Caller {
    pub(super) app: Arc<App>,
    token: Option<String>,
    name: Option<String>,
    pub(crate) call: Arc<Call>,
}

impl Caller {
    pub(crate) fn new(app: Arc<App>, credentials: Credentials, call: Arc<Call>) -> Self {
        let name = credentials.common_name.filter(|_| app.authenticator.takes_certificates);
        Self { app, token: credentials.token, name, call }
    }

    /// Identifies the caller's connection in a fair queue.
    pub(super) fn flow(&self) -> Flow {
        self.call.connection_budget.flow()
    }

    /// Returns the authenticated user, or `None` if the request has no credentials. Using a simple
    /// token restarts the token's lifetime.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and the errors of a read barrier if this member does not know the token
    /// yet.
    async fn identify(&self) -> Result<Option<AuthInfo>, Error> {
        let reader = &self.app.reader;
        if let Some(token) = self.token.as_ref().filter(|_| reader.is_auth_enabled()) {
            let auth_info = self.app.authenticator.recognize(token).await?;
            self.call.notes().user.clone_from(&auth_info.user);
            self.call.connection_budget.has_login.store(true, Relaxed);
            return Ok(Some(auth_info));
        }
        if self.name.is_some() {
            self.call.connection_budget.has_login.store(true, Relaxed);
        }
        let auth_info =
            |name: &String| AuthInfo { user: name.clone(), auth_revision: reader.auth_revision() };
        Ok(self.name.as_ref().map(auth_info))
    }

    /// Returns whether the request has valid credentials for a user.
    pub(super) async fn has_login(&self) -> bool {
        matches!(self.identify().await, Ok(Some(_)))
    }

    /// Returns the user for a command or for a permission check in the store. The user is empty if
    /// the request has no credentials.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and the errors of a read barrier. The permission checks of [`Caller`]
    /// can return these errors too.
    pub(crate) async fn auth_info(&self) -> Result<AuthInfo, Error> {
        Ok(self.identify().await?.unwrap_or_default())
    }

    /// Checks that the request names a user, if auth is enabled.
    ///
    /// # Errors
    /// `InvalidAuthToken`, `UserEmpty`.
    pub(crate) async fn require_user(&self) -> Result<(), Error> {
        let is_enabled = self.app.reader.is_auth_enabled();
        match self.identify().await? {
            None if is_enabled => Err(Error::UserEmpty),
            _ => Ok(()),
        }
    }

    /// Checks that the user has the role root.
    ///
    /// # Errors
    /// `InvalidAuthToken`, `UserEmpty`, `UserNotFound`, `PermissionDenied`.
    pub(crate) async fn require_admin(&self) -> Result<(), Error> {
        self.app.reader.check_admin(&self.auth_info().await?)
    }

    /// Checks that the user may read a range.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and those of `Reader::check_range`.
    pub(crate) async fn authorize_range(
        &self,
        key: &[u8],
        range_end: &[u8],
    ) -> Result<ReadPermit, Error> {
        let auth_info = self.auth_info().await?;
        self.app.reader.check_range(&auth_info, key, range_end)?;
        Ok(self.read_permit(&auth_info))
    }

    /// Checks that the user may run a read-only transaction on this member.
    ///
    /// # Errors
    /// As [`Caller::authorize_range`].
    pub(crate) async fn authorize_txn(&self, request: &TxnRequest) -> Result<ReadPermit, Error> {
        let auth_info = self.auth_info().await?;
        self.app.reader.check_txn(&auth_info, request)?;
        Ok(self.read_permit(&auth_info))
    }

    fn read_permit(&self, auth_info: &AuthInfo) -> ReadPermit {
        let revision = auth_info.auth_revision;
        ReadPermit { granted: (revision != 0).then(|| (self.app.reader.clone(), revision)) }
    }
}

/// The permission for one read. The permission is valid as long as users and roles do not change.
pub(crate) struct ReadPermit {
    /// The store, and its auth revision at the time of the check. `None` if the request names no
    /// user.
    granted: Option<(Reader, u64)>,
}

impl ReadPermit {
    /// Checks that the permission is still valid once the response is ready, because users or roles
    /// may have changed during the read.
    ///
    /// # Errors
    /// `AuthOldRevision`.
    pub(crate) fn recheck(&self) -> Result<(), Error> {
        let Some((reader, revision)) = &self.granted else { return Ok(()) };
        let is_old = *revision != reader.auth_revision();
        if is_old && reader.is_auth_enabled() { Err(Error::AuthOldRevision) } else { Ok(()) }
    }
}
