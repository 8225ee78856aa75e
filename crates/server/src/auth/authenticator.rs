//! Identifies the user who makes a request, from its auth token or from the client's certificate.
//! Services ask for the user only where etcd does, and the store decides what the user may do. This
//! module also issues tokens, but it does not check passwords.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kelson_api::Error;
use kelson_api::command::{AuthInfo, Login};
use kelson_api::peer::tokens_server::TokensServer;
use kelson_config::Config;
use kelson_net::token::TokenProvider;
use kelson_raft::Node;
use kelson_storage::{Reader, StoreMaintenance};

use crate::auth::peer_tokens::{self, TokenService};

/// How often expired tokens are removed. Source: etcd.
const EXPIRE_EVERY: Duration = Duration::from_secs(1);

/// Number of letters in a simple token, before the dot. Source: etcd.
const SIMPLE_LEN: usize = 16;

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Identifies the clients of one member.
pub(crate) struct Authenticator {
    node: Node,
    reader: Reader,
    token_provider: TokenProvider,
    /// How long an unused simple token stays valid. Unit: milliseconds.
    ttl: u64,
    /// Whether a verified client certificate identifies a user, as a token does.
    pub(crate) takes_certificates: bool,
    started: Instant,
}

impl Authenticator {
    /// Uses the defaults of the flags: simple tokens that last five minutes, and no certificates.
    #[must_use]
    pub(crate) fn new(node: Node, reader: Reader) -> Self {
        Self {
            node,
            reader,
            token_provider: TokenProvider::Simple,
            ttl: 300_000,
            takes_certificates: false,
            started: Instant::now(),
        }
    }

    /// Applies the flags.
    #[must_use]
    pub(crate) fn with_flags(mut self, token_provider: TokenProvider, config: &Config) -> Self {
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
        let mut ticker = self.node.ticker(EXPIRE_EVERY);
        loop {
            ticker.tick().await;
            StoreMaintenance::of(&self.reader).expire_tokens(self.now(), self.ttl);
        }
    }

    /// Returns the peer service through which other members look up tokens.
    pub(crate) fn peer_service(self: &Arc<Self>) -> TokensServer<TokenService> {
        let this = Arc::clone(self);
        peer_tokens::server(&self.node, &self.reader, Arc::new(move || this.now()))
    }

    /// Returns the milliseconds since this authenticator was created. The value never decreases.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns the user to whom a token belongs, or an error if the token is not valid.
    pub(crate) async fn recognize(&self, token: &str) -> Result<AuthInfo, Error> {
        let user = match &self.token_provider {
            TokenProvider::Disabled => None,
            TokenProvider::Simple => self.recognize_simple(token).await?,
            TokenProvider::Jwt(jwt) => {
                let auth_info = jwt.verify(token, now_unix())?;
                // A member that is behind may not have applied the user or the user's permissions
                // yet.
                if auth_info.auth_revision > self.reader.auth_revision() {
                    self.node.read_barrier().await?;
                }
                return Ok(auth_info);
            }
        };
        let user = user.ok_or(Error::InvalidAuthToken)?;
        Ok(AuthInfo { user, auth_revision: self.reader.auth_revision() })
    }

    /// The user of a simple token; `None` if the token is not valid.
    ///
    /// # Errors
    /// The errors of a read barrier, without which this member cannot determine whether the token
    /// is valid.
    async fn recognize_simple(&self, token: &str) -> Result<Option<String>, Error> {
        let Some(index) = index_in(token) else { return Ok(None) };
        // The applied index is read before the lookup. In the other order, a login that is applied
        // between the two steps would be missed.
        let applied = self.reader.applied().index;
        let look_up = || StoreMaintenance::of(&self.reader).use_token(token, self.now());
        let mut user = look_up();
        // Another member may have issued the token a moment ago. After a read barrier this member
        // has applied every login that was answered before this call, whatever index the token
        // claims.
        if user.is_none() && index > applied {
            self.node.read_barrier().await?;
            user = look_up();
        }
        if user.is_none() && index <= self.reader.installed().index {
            Box::pin(peer_tokens::fetch(&self.node, &self.reader, token)).await?;
            user = look_up();
        }
        Ok(user)
    }

    /// Makes a token for a user whose password was correct at auth revision `revision`.
    ///
    /// # Errors
    /// `VerifyOnlyKey`, `AuthFailed`.
    pub(crate) fn issue(&self, user: &str, revision: u64) -> Result<NewToken, Error> {
        match &self.token_provider {
            TokenProvider::Disabled => Err(Error::AuthFailed),
            TokenProvider::Jwt(jwt) => jwt.sign(user, revision, now_unix()).map(NewToken::Signed),
            TokenProvider::Simple => {
                Ok(NewToken::Simple(Login { user: user.to_owned(), token: random_word()? }))
            }
        }
    }
}

/// A token that was just created and has not been returned to a client yet.
pub(crate) enum NewToken {
    Signed(String),
    /// A simple token, which becomes valid once this login command is applied.
    Simple(Login),
}

/// How a request identifies its user.
#[derive(Debug, Default)]
pub(crate) struct Credentials {
    /// The auth token of the request, which may be a simple token or a JWT.
    pub(crate) token: Option<String>,
    /// The common name in the client's certificate.
    pub(crate) common_name: Option<String>,
}

impl Credentials {
    /// Reads the credentials of a request. `header` looks up a request header by name.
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

/// Returns the log index in a simple token. A member that has applied the log up to that index has
/// the token.
pub(crate) fn index_in(token: &str) -> Option<u64> {
    let (_, index) = token.split_once('.')?;
    let is_number = !index.is_empty() && index.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| index.parse().ok())?
}

/// Returns the current Unix time in seconds.
fn now_unix() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns random letters for a token.
pub(crate) fn random_word() -> Result<String, Error> {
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

#[cfg(test)]
mod tests {
    use kelson_raft::{NodeConfig, PeerIo};

    use super::*;

    /// Without a read barrier, a member cannot determine whether another member has issued the
    /// token.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_token_that_cannot_be_looked_up_is_not_called_invalid() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut config = NodeConfig::with_defaults(dir.path());
        // The second member is unreachable, so there is no quorum.
        config.initial_cluster.push(("other".to_owned(), vec!["http://other:2380".to_owned()]));
        config.connect = Arc::new(|_: String| {
            let refused: std::io::Result<Box<dyn PeerIo>> =
                Err(std::io::ErrorKind::ConnectionRefused.into());
            Box::pin(std::future::ready(refused))
        });
        let (node, reader, _) = kelson_member::start(config).await.expect("the member starts");
        let authenticator = Authenticator::new(node.clone(), reader);
        // After the shutdown, a read barrier fails immediately instead of after its timeout.
        node.shutdown().await;
        assert_eq!(authenticator.recognize("word.1000").await, Err(Error::Stopped));
        assert_eq!(authenticator.recognize("word").await, Err(Error::InvalidAuthToken));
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
