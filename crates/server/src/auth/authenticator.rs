//! Identifies the user who makes a request, from its auth token or from the client's certificate.
//! Services ask for the user only where etcd does, and the store decides what the user may do. This
//! module also issues tokens, but it does not check passwords.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kelson_api::Error;
use kelson_api::command::{AuthInfo, Login, command::Op};
use kelson_api::etcdserverpb::TxnRequest;
use kelson_config::{Config, InvalidValue};
use kelson_raft::{MemberChange, Node, ProposeError};
use kelson_storage::{Outcome, Reader, Reply, Upkeep};

use crate::activity::call::Call;
use crate::audit::Audit;
use crate::auth::jwt::Jwt;

/// How often expired tokens are removed. Source: etcd.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// Number of letters in a simple token, before the dot. Source: etcd.
const SIMPLE_LEN: usize = 16;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// The kind of auth tokens, set by `--auth-token`.
#[derive(Debug)]
pub enum TokenProvider {
    /// No tokens: every login fails and every token is rejected.
    Disabled,
    /// Random tokens, which every member learns from the log.
    Simple,
    /// Signed tokens that name the user.
    Jwt(Box<Jwt>),
}

impl TokenProvider {
    /// Parses `--auth-token` and reads the key files that it names.
    ///
    /// # Errors
    /// What is wrong with the setting or with a key file.
    pub fn from_flag(setting: &str) -> Result<Self, InvalidValue> {
        let mut parts = setting.split(',');
        let kind = parts.next().unwrap_or_default();
        let wrong =
            |reason: String| InvalidValue::from(format!("--auth-token={setting}: {reason}"));
        let mut options = Vec::new();
        for part in parts {
            let (name, value) = part
                .split_once('=')
                .filter(|(_, value)| !value.contains('='))
                .ok_or_else(|| wrong(format!("\"{part}\" is not name=value")))?;
            if options.iter().any(|(known, _)| *known == name) {
                return Err(wrong(format!("{name} is given twice")));
            }
            options.push((name, value));
        }
        match kind {
            "" => Ok(Self::Disabled),
            "simple" => Ok(Self::Simple),
            "jwt" => match Jwt::new(&options) {
                Ok(jwt) => Ok(Self::Jwt(Box::new(jwt))),
                Err(reason) => Err(wrong(reason.to_string())),
            },
            other => Err(wrong(format!("unknown kind \"{other}\": use simple or jwt"))),
        }
    }
}

/// Identifies the clients of one member.
pub struct Authenticator {
    node: Node,
    reader: Reader,
    token_provider: TokenProvider,
    /// How long an unused simple token stays valid. Unit: milliseconds.
    ttl: u64,
    /// Whether a verified client certificate identifies a user, as a token does.
    takes_certificates: bool,
    started: Instant,
    /// Where the changes of callers are logged.
    pub(crate) audit: Option<Audit>,
}

impl Authenticator {
    /// Uses the defaults of the flags: simple tokens that last five minutes, and no certificates.
    #[must_use]
    pub fn new(node: Node, reader: Reader) -> Self {
        Self {
            node,
            reader,
            token_provider: TokenProvider::Simple,
            ttl: 300_000,
            takes_certificates: false,
            started: Instant::now(),
            audit: None,
        }
    }

    /// Applies the flags.
    #[must_use]
    pub fn with_flags(mut self, token_provider: TokenProvider, config: &Config) -> Self {
        self.token_provider = token_provider;
        // As in etcd, 0 means the default.
        if config.auth_token_ttl > 0 {
            self.ttl = u64::from(config.auth_token_ttl) * 1000;
        }
        self.takes_certificates = config.client_tls.client_cert_auth;
        self
    }

    /// Removes expired tokens periodically, until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut every = tokio::time::interval(EXPIRE_EVERY);
        loop {
            every.tick().await;
            Upkeep::of(&self.reader).expire_tokens(self.now(), self.ttl);
        }
    }

    /// Milliseconds since this value was created; never goes back.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// The caller of a request with these credentials.
    pub(crate) fn caller(self: &Arc<Self>, credentials: Credentials, call: Arc<Call>) -> Caller {
        let Credentials { token, common_name } = credentials;
        let name = common_name.filter(|_| self.takes_certificates);
        Caller { authenticator: Arc::clone(self), token, name, call }
    }

    async fn recognize(&self, token: &str) -> Result<AuthInfo, Error> {
        let user = match &self.token_provider {
            TokenProvider::Disabled => None,
            TokenProvider::Simple => self.recognize_simple(token).await?,
            TokenProvider::Jwt(jwt) => return jwt.verify(token, now_unix()),
        };
        let user = user.ok_or(Error::InvalidAuthToken)?;
        Ok(AuthInfo { user, auth_revision: self.reader.auth_revision() })
    }

    /// The user of a simple token; `None` if the token is not valid.
    ///
    /// # Errors
    /// Those of a read barrier: without one, this member cannot tell whether the token is valid.
    async fn recognize_simple(&self, token: &str) -> Result<Option<String>, Error> {
        let Some(index) = index_in(token) else { return Ok(None) };
        // Read this before the lookup, which would otherwise miss a login applied in between.
        let applied = self.reader.applied().index;
        let user = Upkeep::of(&self.reader).use_token(token, self.now());
        if user.is_some() || index <= applied {
            return Ok(user);
        }
        // Another member may have issued the token a moment ago. After a read barrier this member
        // has applied every login that was answered before, whatever index the token claims.
        self.node.read_barrier().await?;
        Ok(Upkeep::of(&self.reader).use_token(token, self.now()))
    }

    /// Issues a token for a user whose password was correct at auth revision `revision`.
    ///
    /// # Errors
    /// `VerifyOnlyKey`, `AuthFailed`, `AuthNotEnabled`, and the errors of a proposal.
    pub(crate) async fn log_in(&self, user: &str, revision: u64) -> Result<String, Error> {
        match &self.token_provider {
            TokenProvider::Disabled => Err(Error::AuthFailed),
            TokenProvider::Jwt(jwt) => jwt.sign(user, revision, now_unix()),
            TokenProvider::Simple => {
                let login = Login { user: user.to_owned(), token: random_word()? };
                let outcome = self.node.propose_for(AuthInfo::default(), Op::Login(login)).await?;
                match outcome.result? {
                    Reply::Login(token) => Ok(token),
                    _ => Err(Error::AuthFailed),
                }
            }
        }
    }
}

/// How a request identifies its user.
#[derive(Debug, Default)]
pub(crate) struct Credentials {
    /// The token, whatever its kind.
    pub(crate) token: Option<String>,
    /// The common name in the certificate.
    common_name: Option<String>,
}

impl Credentials {
    /// Takes the header with a given name from `header`.
    pub(crate) fn read<'a>(
        header: impl Fn(&str) -> Option<&'a [u8]>,
        common_name: Option<&str>,
    ) -> Self {
        let token = header("token").or_else(|| header("authorization")).map(|value| {
            let token = String::from_utf8_lossy(value);
            token.strip_prefix("Bearer ").unwrap_or(&token).to_owned()
        });
        // As in etcd, a certificate does not identify the user of a request that came through the
        // gateway.
        let common_name = common_name.filter(|_| header("grpcgateway-accept").is_none());
        Self { token, common_name: common_name.map(str::to_owned) }
    }
}

/// The log index in a simple token. A member that has applied the log up to it knows the token.
pub(crate) fn index_in(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    let is_number = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| index.parse().ok())?
}

/// Unit: seconds since 1970.
fn now_unix() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// The random part of a simple token.
fn random_word() -> Result<String, Error> {
    let mut word = String::with_capacity(SIMPLE_LEN);
    let mut bytes = [0; 2 * SIMPLE_LEN];
    while word.len() < SIMPLE_LEN {
        getrandom::fill(&mut bytes).map_err(|error| {
            tracing::error!(%error, "the system has no random numbers for a token");
            Error::AuthFailed
        })?;
        // 208 is the largest multiple of 52 in a byte. Larger values would make some letters more
        // likely.
        let fair = bytes.iter().filter(|byte| **byte < 208);
        let letters = fair.map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()]));
        word.extend(letters.take(SIMPLE_LEN - word.len()));
    }
    Ok(word)
}

/// The caller of one request. A service must check it before it answers.
#[must_use = "check the caller, or ignore it explicitly"]
pub struct Caller {
    authenticator: Arc<Authenticator>,
    token: Option<String>,
    name: Option<String>,
    pub(crate) call: Arc<Call>,
}

impl Caller {
    /// The user, or `None` if the request names none. For a simple token this restarts its
    /// lifetime.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and those of a read barrier if this member does not know the token yet.
    async fn identify(&self) -> Result<Option<AuthInfo>, Error> {
        let reader = &self.authenticator.reader;
        if let Some(token) = self.token.as_ref().filter(|_| reader.is_auth_enabled()) {
            let auth_info = self.authenticator.recognize(token).await?;
            self.call.notes().user.clone_from(&auth_info.user);
            return Ok(Some(auth_info));
        }
        let auth_info =
            |name: &String| AuthInfo { user: name.clone(), auth_revision: reader.auth_revision() };
        Ok(self.name.as_ref().map(auth_info))
    }

    /// The user for a command or for a permission check of the store. Empty if the request names
    /// none.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and those of a read barrier. The methods below return them, too.
    pub(crate) async fn auth_info(&self) -> Result<AuthInfo, Error> {
        Ok(self.identify().await?.unwrap_or_default())
    }

    /// Checks that the request names a user, if auth is enabled.
    ///
    /// # Errors
    /// `InvalidAuthToken`, `UserEmpty`.
    pub(crate) async fn require_user(&self) -> Result<(), Error> {
        let is_enabled = self.authenticator.reader.is_auth_enabled();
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
        self.authenticator.reader.check_admin(&self.auth_info().await?)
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
        self.authenticator.reader.check_range(&auth_info, key, range_end)?;
        Ok(self.read_permit(&auth_info))
    }

    /// Checks that the user may run a read-only transaction on this member.
    ///
    /// # Errors
    /// As [`Caller::authorize_range`].
    pub(crate) async fn authorize_txn(&self, request: &TxnRequest) -> Result<ReadPermit, Error> {
        let auth_info = self.auth_info().await?;
        self.authenticator.reader.check_txn(&auth_info, request)?;
        Ok(self.read_permit(&auth_info))
    }

    fn read_permit(&self, auth_info: &AuthInfo) -> ReadPermit {
        ReadPermit {
            reader: self.authenticator.reader.clone(),
            auth_revision: auth_info.auth_revision,
        }
    }

    /// Proposes a command on behalf of the caller.
    ///
    /// # Errors
    /// `InvalidAuthToken`, and those of `Node::propose_for`.
    pub(crate) async fn propose(&self, op: Op) -> Result<Outcome, Error> {
        self.replicate(op, false).await
    }

    /// As [`Caller::propose`], for commands that free resources: they go ahead of others.
    ///
    /// # Errors
    /// As [`Caller::propose`].
    pub(crate) async fn propose_urgent(&self, op: Op) -> Result<Outcome, Error> {
        self.replicate(op, true).await
    }

    /// Changes the members on behalf of the caller, whose permission the service has checked.
    pub(crate) async fn change_members(&self, change: MemberChange) -> Result<u64, ProposeError> {
        let pending =
            self.authenticator.audit.as_ref().map(|audit| audit.members(&self.call, &change));
        let result = self.authenticator.node.change_members(change).await;
        if let Some(pending) = pending {
            pending.finish(result.as_ref().map(|_| None));
        }
        result
    }

    async fn replicate(&self, op: Op, is_urgent: bool) -> Result<Outcome, Error> {
        let auth_info = self.auth_info().await?;
        let pending = self.authenticator.audit.as_ref().map(|audit| audit.command(&self.call, &op));
        let result = self.authenticator.node.propose_timed(auth_info, op, is_urgent).await;
        if let Some(pending) = pending {
            pending.finish(result.as_ref().map(|(outcome, _)| Some(outcome)));
        }
        let (outcome, times) = result?;
        let mut notes = self.call.notes();
        (notes.replication, notes.apply) = (times.replication, times.apply);
        Ok(outcome)
    }
}

/// A read that was allowed. The permission holds as long as users and roles do not change.
pub(crate) struct ReadPermit {
    reader: Reader,
    /// 0 = the request names no user.
    auth_revision: u64,
}

impl ReadPermit {
    /// Checks the permission again once the answer is ready: it may have changed during the read.
    ///
    /// # Errors
    /// `AuthOldRevision`.
    pub(crate) fn recheck(&self) -> Result<(), Error> {
        let is_old = self.auth_revision != 0 && self.auth_revision != self.reader.auth_revision();
        if is_old && self.reader.is_auth_enabled() { Err(Error::AuthOldRevision) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use kelson_raft::{NodeConfig, PeerIo};

    use super::*;

    /// Without a read barrier, this member cannot know whether another one has issued the token.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_token_that_cannot_be_looked_up_is_not_called_invalid() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = NodeConfig::with_defaults(dir.path());
        // This member is never reached, so there is no quorum.
        config.initial_cluster.push(("other".to_owned(), vec!["http://other:2380".to_owned()]));
        config.connect = Arc::new(|_: String| {
            let refused: std::io::Result<Box<dyn PeerIo>> =
                Err(std::io::ErrorKind::ConnectionRefused.into());
            Box::pin(std::future::ready(refused))
        });
        let (node, reader) = Node::start(config).await.expect("the member starts");
        let authenticator = Authenticator::new(node.clone(), reader);
        // After this, a read barrier fails at once instead of after its timeout.
        node.shutdown().await;
        assert_eq!(authenticator.recognize("word.1000").await, Err(Error::Stopped));
        assert_eq!(authenticator.recognize("word").await, Err(Error::InvalidAuthToken));
    }

    #[test]
    fn the_flag_names_a_kind_and_its_options() {
        assert!(matches!(TokenProvider::from_flag("simple"), Ok(TokenProvider::Simple)));
        assert!(matches!(TokenProvider::from_flag(""), Ok(TokenProvider::Disabled)));
        for wrong in ["x", "jwt", "jwt,sign-method", "jwt,ttl=1m,ttl=2m", "jwt,a=b=c"] {
            let reason = TokenProvider::from_flag(wrong).expect_err(wrong).to_string();
            assert!(reason.starts_with(&format!("--auth-token={wrong}: ")), "{reason}");
        }
    }

    #[test]
    fn words_are_sixteen_letters_and_never_the_same() {
        let words: std::collections::BTreeSet<String> =
            (0..200).map(|_| random_word().expect("random numbers")).collect();
        assert_eq!(words.len(), 200);
        let is_word = |word: &String| word.len() == 16 && word.chars().all(|c| c.is_alphabetic());
        assert!(words.iter().all(is_word));
    }
}
