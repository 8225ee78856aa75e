//! A client of one cluster. The client connects to the endpoint that answers first, logs in, and
//! retries requests where that is safe.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, select_ok};
use kelson_api::Error;
use kelson_api::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use kelson_api::unary::{AnyCodec, AnyMessage, decode, erase};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::calls::Call;
use crate::connect::{Address, AuthToken, AuthenticatedChannel, Connector, TlsOptions};
use crate::error::{self, CallError};

/// Most tries of a request that may be repeated. Source: etcd's Go client.
const ATTEMPTS_MAX: u32 = 100;
/// Pause before a request is repeated. Source: etcd's Go client.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);
/// Pause between two rounds of connecting to all endpoints; it doubles up to the second value.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
const CONNECT_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The client waits this long before it tries an endpoint that has failed, so that another one can
/// connect first.
const HANDICAP: Duration = Duration::from_millis(500);
/// A command prints a warning if no endpoint has answered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// A command with at most this time limit prints the warning only at its end.
const SHORT_LIMIT: Duration = Duration::from_secs(10);

/// The credentials of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    /// Name and password.
    Password(String, String),
    /// A signed token (JWT) from `--auth-jwt-token`.
    Token(String),
}

/// The settings of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The members to try, as URLs or HOST:PORT.
    pub endpoints: Vec<String>,
    /// Certificates, and when they are used.
    pub tls: TlsOptions,
    /// The user, if there is one.
    pub login: Option<Login>,
    /// Longest time for the login.
    pub dial_timeout: Duration,
    /// Silence after which a connection is tested.
    pub ping_interval: Duration,
    /// Longest wait for the answer to that test.
    pub ping_timeout: Duration,
    /// Largest request. Unit: bytes.
    pub send_max: usize,
    /// Largest response. Unit: bytes.
    pub receive_max: usize,
}

/// A client of one cluster. Clones share the connection.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    deadline: Option<Instant>,
}

struct Shared {
    options: ClientOptions,
    addresses: Vec<Address>,
    connector: Connector,
    token: AuthToken,
    connection: Mutex<Connection>,
}

#[derive(Default)]
struct Connection {
    /// The endpoint in use, by its index.
    current: Option<(usize, Channel)>,
    /// The endpoints that have failed since the last response, or the one before it; the latest last.
    failed: Vec<usize>,
    /// How often an endpoint was connected.
    count: u64,
    /// Why the endpoints refuse connections, until one accepts.
    refusals: Vec<String>,
    /// One of the calls that wait has printed them.
    is_told: bool,
    avoided: Vec<String>,
}

impl Connection {
    /// The later an endpoint has failed, the longer it waits. So each one gets its turn, even if those
    /// that fail are the quickest to connect.
    fn handicap(&self, index: usize, endpoints: usize) -> Duration {
        let Some(rank) = self.failed.iter().position(|failed| *failed == index) else {
            return Duration::ZERO;
        };
        HANDICAP * (rank as u32 + u32::from(self.failed.len() < endpoints))
    }
}

impl Client {
    /// Creates a client and logs in. It connects with the first request. If `deadline` is given,
    /// all requests fail after it.
    ///
    /// # Errors
    /// The server refuses the login, or does not answer in time.
    pub async fn open(
        options: ClientOptions,
        connector: Connector,
        deadline: Option<Instant>,
    ) -> Result<Client, CallError> {
        let connector = connector.with_pings(options.ping_interval, options.ping_timeout);
        let addresses = options.endpoints.iter().map(|text| Address::parse(text)).collect();
        let shared = Shared {
            options,
            addresses,
            connector,
            token: AuthToken::default(),
            connection: Mutex::new(Connection::default()),
        };
        let client = Client { shared: Arc::new(shared), deadline };
        let limit = client.shared.options.dial_timeout;
        match tokio::time::timeout(limit, client.log_in()).await {
            Ok(done) => done?,
            Err(_) => {
                client.warn_about_refusals();
                return Err(CallError::DeadlineExceeded);
            }
        }
        Ok(client)
    }

    /// Returns a client on the same connection whose requests have another time limit.
    pub fn until(&self, deadline: Option<Instant>) -> Client {
        Client { shared: Arc::clone(&self.shared), deadline }
    }

    /// Sends a request and returns the response. A failed request is repeated only if it certainly
    /// had no effect, or if it is safe to apply it twice.
    ///
    /// # Errors
    /// The server refuses the request, or the time is over.
    pub async fn call<C: Call>(&self, request: C) -> Result<C::Response, CallError> {
        self.check_size(request.encoded_len())?;
        Ok(decode(self.call_any(C::PATH, erase(request), C::IS_REPEATABLE).await?)?)
    }

    /// As [`Client::call`], for a request that is idempotent.
    ///
    /// # Errors
    /// As [`Client::call`].
    pub async fn call_idempotent<C: Call>(&self, request: C) -> Result<C::Response, CallError> {
        self.check_size(request.encoded_len())?;
        Ok(decode(self.call_any(C::PATH, erase(request), true).await?)?)
    }

    /// Not generic, and boxed, so that it is compiled once and not for each request type of each caller.
    #[inline(never)]
    fn call_any(
        &self,
        path: &'static str,
        request: AnyMessage,
        is_repeatable: bool,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.in_time(self.attempts(path, request, is_repeatable)))
    }

    /// Ends other work, such as a stream, with the time limit of this client.
    ///
    /// # Errors
    /// The work fails, or the time is over.
    pub async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let Some(deadline) = self.deadline else { return work.await };
        let done = tokio::time::timeout_at(deadline, work).await;
        // The server, which knows the time limit, may give up a little earlier.
        let is_late = || deadline.saturating_duration_since(Instant::now()) < RETRY_PAUSE;
        let done = match done {
            Ok(Err(CallError::Status(_))) if is_late() => Err(CallError::DeadlineExceeded),
            Ok(done) => done,
            Err(_) => {
                self.warn_about_refusals();
                Err(CallError::DeadlineExceeded)
            }
        };
        done.inspect_err(|error| match error {
            CallError::DeadlineExceeded => self.warn_about_silence(),
            CallError::Status(status) if status.code() == Code::DeadlineExceeded => {
                self.warn_about_silence();
            }
            CallError::Status(_) | CallError::Canceled => {}
        })
    }

    /// Names the endpoint that has used up the time, if there are others.
    fn warn_about_silence(&self) {
        let endpoints = &self.shared.options.endpoints;
        let connection = self.shared.connection.lock();
        let current = connection.current.as_ref().map(|(index, _)| index);
        if let Some(index) = current.or(connection.failed.last())
            && connection.refusals.is_empty()
            && endpoints.len() > 1
        {
            let endpoint = &endpoints[*index];
            eprintln!(
                "warning: {endpoint} has not answered in time; if it has no leader, remove it \
                 from the endpoints"
            );
        }
    }

    async fn attempts(
        &self,
        path: &'static str,
        request: AnyMessage,
        is_repeatable: bool,
    ) -> Result<Bytes, CallError> {
        let mut attempt = 1;
        loop {
            let status = match self.send(path, request.clone()).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let is_expired = self.is_expired(&status);
            let may_pass = is_expired
                || self.needs_a_voter(&status)
                || is_repeatable && error::may_pass(&status);
            if attempt == ATTEMPTS_MAX || !may_pass {
                return Err(status.into());
            }
            if is_expired {
                self.log_in().await?;
            }
            attempt += 1;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn send(&self, path: &'static str, message: AnyMessage) -> Result<Bytes, Status> {
        let (index, channel) = self.channel().await;
        let options = &self.shared.options;
        // etcd 3.4 refuses a login that carries an expired token.
        let is_login = path == AuthenticateRequest::PATH;
        let token = if is_login { AuthToken::default() } else { self.shared.token.clone() };
        let mut grpc = Grpc::new(InterceptedService::new(channel, token))
            .max_encoding_message_size(usize::MAX)
            .max_decoding_message_size(options.receive_max);
        let mut request = Request::new(message);
        if let Some(deadline) = self.deadline {
            request.set_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        let sent = async {
            let broken = |error: tonic::transport::Error| Status::from_error(Box::new(error));
            grpc.ready().await.map_err(broken)?;
            let path = PathAndQuery::from_static(path);
            grpc.unary(request, path, AnyCodec).await
        };
        let sent = sent.await.map(tonic::Response::into_inner);
        match &sent {
            Ok(_) => {
                let failed = &mut self.shared.connection.lock().failed;
                failed.drain(..failed.len().saturating_sub(1));
            }
            Err(status) if error::may_pass(status) || self.needs_a_voter(status) => {
                self.leave(index)
            }
            Err(_) => {}
        }
        sent
    }

    /// Source of the text: gRPC for Go.
    fn check_size(&self, size: usize) -> Result<(), Status> {
        let max = self.shared.options.send_max;
        if size <= max {
            return Ok(());
        }
        let text = format!("trying to send message larger than max ({size} vs. {max})");
        Err(Status::resource_exhausted(text))
    }

    pub(crate) fn is_expired(&self, status: &Status) -> bool {
        self.needs_login(status.message())
    }

    /// Whether a request that was refused with this text had no effect, and succeeds after
    /// [`Client::log_in`].
    pub fn needs_login(&self, text: &str) -> bool {
        is_expired(self.shared.options.login.as_ref(), text)
    }

    /// Whether a learner refused the request, which had no effect, and another endpoint may accept
    /// it.
    fn needs_a_voter(&self, status: &Status) -> bool {
        self.shared.addresses.len() > 1 && status.message() == Error::NotSupportedForLearner.text()
    }

    /// Gets an auth token if there is a user with a password.
    ///
    /// # Errors
    /// The server refuses the login.
    pub async fn log_in(&self) -> Result<(), CallError> {
        let (name, password) = match &self.shared.options.login {
            Some(Login::Password(name, password)) => (name.clone(), password.clone()),
            Some(Login::Token(token)) => return self.set_token(token),
            None => return Ok(()),
        };
        if name.is_empty() || password.is_empty() {
            return Ok(());
        }
        let mut attempt = 1;
        loop {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            let status = match self.send(AuthenticateRequest::PATH, erase(request)).await {
                Ok(response) => {
                    return self.set_token(&decode::<AuthenticateResponse>(response)?.token);
                }
                Err(status) => status,
            };
            if status.message() == Error::AuthNotEnabled.text() {
                return self.set_token("");
            }
            let may_pass = error::may_pass(&status) || self.needs_a_voter(&status);
            if attempt == ATTEMPTS_MAX || !may_pass {
                return Err(status.into());
            }
            attempt += 1;
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    fn set_token(&self, token: &str) -> Result<(), CallError> {
        match self.shared.token.set(token) {
            true => Ok(()),
            false => Err(Status::invalid_argument(
                "the auth token contains characters that are not valid in an HTTP header",
            )
            .into()),
        }
    }

    /// The auth token of the last login.
    pub fn token(&self) -> Option<String> {
        self.shared.token.get()
    }

    fn authenticated(&self, channel: Channel) -> AuthenticatedChannel {
        InterceptedService::new(channel, self.shared.token.clone())
    }

    /// Returns a connection for a stream, with the index of its endpoint for [`Client::leave`].
    pub(crate) async fn stream_channel(&self) -> (usize, AuthenticatedChannel) {
        let (index, channel) = self.channel().await;
        (index, self.authenticated(channel))
    }

    /// Returns a connection for the calls of a stream that is not resumed.
    pub async fn connected(&self) -> AuthenticatedChannel {
        self.stream_channel().await.1
    }

    /// Reads a page, such as `/metrics`, of the first endpoint.
    ///
    /// # Errors
    /// The endpoint does not answer.
    pub async fn page(&self, path: &str) -> std::io::Result<String> {
        self.shared.connector.page(&self.shared.addresses[0], path).await
    }

    /// Largest response. Unit: bytes.
    pub fn receive_max(&self) -> usize {
        self.shared.options.receive_max
    }

    /// Connects to the endpoint that answers first, and tries until one does.
    async fn channel(&self) -> (usize, Channel) {
        if let Some(current) = self.shared.connection.lock().current.clone() {
            return current;
        }
        let started = Instant::now();
        let mut pause = CONNECT_PAUSE;
        let is_short = self.deadline.is_some_and(|deadline| deadline <= started + SHORT_LIMIT);
        loop {
            match self.race().await {
                Ok(current) => {
                    let mut connection = self.shared.connection.lock();
                    connection.current = Some(current.clone());
                    connection.count += 1;
                    connection.refusals.clear();
                    connection.is_told = false;
                    return current;
                }
                Err(refusals) => self.shared.connection.lock().refusals = refusals,
            }
            let is_due = !is_short && started.elapsed() > SILENCE_MAX;
            if is_due && !std::mem::replace(&mut self.shared.connection.lock().is_told, true) {
                self.warn_about_refusals();
            }
            tokio::time::sleep(pause).await;
            pause = CONNECT_PAUSE_MAX.min(pause * 2);
        }
    }

    async fn race(&self) -> Result<(usize, Channel), Vec<String>> {
        let shared = &self.shared;
        let refusals = Mutex::new(Vec::new());
        let connections = shared.addresses.iter().enumerate().map(|(index, address)| {
            let refusals = &refusals;
            Box::pin(async move {
                if shared.connection.lock().avoided.contains(&shared.options.endpoints[index]) {
                    return Err(());
                }
                let handicap = shared.connection.lock().handicap(index, shared.addresses.len());
                if !handicap.is_zero() {
                    tokio::time::sleep(handicap).await;
                }
                shared.connector.connect(address).await.map(|channel| (index, channel)).map_err(
                    |why| {
                        refusals.lock().push(format!("{}: {why}", shared.options.endpoints[index]));
                    },
                )
            })
        });
        let connected = select_ok(connections).await;
        connected.map(|(connected, _others)| connected).map_err(|()| refusals.into_inner())
    }

    /// The endpoint in use, or else the one that has failed last.
    pub fn endpoint(&self) -> &str {
        let connection = self.shared.connection.lock();
        let index = connection
            .current
            .as_ref()
            .map(|(index, _)| *index)
            .or(connection.failed.last().copied());
        self.shared.options.endpoints.get(index.unwrap_or(0)).map_or("", String::as_str)
    }

    /// How often the client has connected. While this stays, the same member answers.
    pub fn connections(&self) -> u64 {
        self.shared.connection.lock().count
    }

    /// Makes no new connection to these endpoints, until the next call of this method.
    pub fn avoid(&self, endpoints: &[String]) {
        self.shared.connection.lock().avoided = endpoints.to_vec();
    }

    /// Stops using the present endpoint, so that the next request prefers another one.
    pub fn move_on(&self) {
        let current = self.shared.connection.lock().current.as_ref().map(|(index, _)| *index);
        current.into_iter().for_each(|index| self.leave(index));
    }

    /// Stops using an endpoint that has failed.
    pub(crate) fn leave(&self, index: usize) {
        let mut connection = self.shared.connection.lock();
        connection.failed.retain(|failed| *failed != index);
        connection.failed.push(index);
        if connection.current.as_ref().is_some_and(|(current, _)| *current == index) {
            connection.current = None;
        }
    }

    /// Why each endpoint refuses connections; empty once one accepts.
    pub fn refusals(&self) -> Vec<String> {
        self.shared.connection.lock().refusals.clone()
    }

    fn warn_about_refusals(&self) {
        for refusal in self.refusals() {
            // The name of the alert is that of rustls.
            let advice = if refusal.ends_with("CertificateRequired") {
                "; give --cert and --key"
            } else {
                ""
            };
            eprintln!("warning: no connection to {refusal}{advice}");
        }
    }
}

/// Whether the server refused a request only because users or roles changed meanwhile, or because
/// the login is too old. Such a request had no effect, and succeeds after a new login. A user who is
/// named by a certificate needs no login.
fn is_expired(login: Option<&Login>, message: &str) -> bool {
    let expired: &[Error] = match login {
        Some(Login::Password(..)) => {
            &[Error::InvalidAuthToken, Error::AuthOldRevision, Error::UserEmpty]
        }
        Some(Login::Token(_)) => &[],
        None => &[Error::AuthOldRevision],
    };
    expired.iter().any(|error| error.text() == message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_that_have_failed_wait_for_all_others() {
        let waits = |failed: &[usize], endpoints| {
            let connection = Connection { failed: failed.to_vec(), ..Connection::default() };
            Vec::from_iter((0..endpoints).map(|it| connection.handicap(it, endpoints).as_millis()))
        };
        assert_eq!(waits(&[1], 3), [0, 500, 0]);
        assert_eq!(waits(&[1, 0], 3), [1000, 500, 0]);
        assert_eq!(waits(&[1, 0, 2], 3), [500, 0, 1000]);
        assert_eq!(waits(&[0], 1), [0]);
    }

    /// A command with a certificate failed if another one changed a user at the same time.
    #[test]
    fn a_change_of_users_fails_no_request_with_a_certificate() {
        let changed = Error::AuthOldRevision.text();
        assert!(is_expired(None, changed));
        assert!(is_expired(Some(&Login::Password("u".to_owned(), "p".to_owned())), changed));
        assert!(!is_expired(Some(&Login::Token("t".to_owned())), changed));
        assert!(!is_expired(None, Error::UserEmpty.text()));
    }
}
