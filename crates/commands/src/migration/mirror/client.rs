//! The connection to one of the two clusters, with the requests that are sent to both. The mirror
//! retries for minutes during an outage, where another command would give up. Transactions are
//! retried by `replay` instead, because retrying them is not always safe.

use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, HashKvRequest, HashKvResponse, RangeRequest,
    ResponseHeader,
};
use kelson_client::{
    Address, AuthenticatedChannel, Call, CallError, Client, ClientOptions, Connector, Login,
    TlsOptions,
};
use tonic::{Code, Status};

use super::args::ClusterOptions;

/// Longest wait for a response. It is long because HashKV reads the whole store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long requests are retried before the mirror gives up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause before a retry at another endpoint.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Silence after which a connection is tested, and the time for the answer.
const PING: Duration = Duration::from_secs(10);
/// Largest response that is accepted. A response may hold all changes of a revision.
pub(super) const MESSAGE_MAX: usize = 512 << 20;

/// A client of one cluster.
#[derive(Clone)]
pub(super) struct MirrorClient {
    name: &'static str,
    client: Client,
}

impl MirrorClient {
    /// Connects to a cluster, logs in if there is a user, and reads the revision.
    pub(super) async fn open(options: ClusterOptions) -> Result<MirrorClient, String> {
        let ClusterOptions { name, endpoints, cacert, cert, key, user } = options;
        let tls = TlsOptions { cert, key, cacert, ..TlsOptions::default() };
        let connector = Connector::new(tls.clone()).map_err(|error| format!("{name}: {error}"))?;
        for url in &endpoints {
            connector.channel(&Address::parse(url))?;
        }
        let all = endpoints.join(",");
        let options = ClientOptions {
            endpoints,
            tls,
            login: user.clone().map(|(name, password)| Login::Password(name, password)),
            dial_timeout: RETRY_TIMEOUT,
            ping_interval: PING,
            ping_timeout: PING,
            send_max: usize::MAX,
            receive_max: MESSAGE_MAX,
        };
        let client = Client::open(options, connector, None).await;
        let client = client.map_err(|error| format!("{name} ({all}): {}", reason(&error)))?;
        let opened = MirrorClient { name, client };
        if let (Some((name, password)), None) = (user, opened.client.token()) {
            // The client goes on without a token if the cluster has no users. This may be the wrong
            // cluster, so the mirror ends with the server's reason.
            opened.call_or(AuthenticateRequest { name, password }, None).await?;
        }
        opened.revision().await?;
        Ok(opened)
    }

    /// Makes no new connection to these endpoints.
    pub(super) fn avoid(&self, endpoints: &[String]) {
        self.client.avoid(endpoints);
    }

    pub(super) fn endpoint(&self) -> &str {
        self.client.endpoint()
    }

    /// A connection for a stream.
    pub(super) async fn channel(&self) -> Result<AuthenticatedChannel, Status> {
        let connected = tokio::time::timeout(RESPONSE_TIMEOUT, self.client.connected()).await;
        connected.map_err(|_| Status::unavailable("no endpoint answers"))
    }

    /// Sends a request, within the time for one response.
    pub(super) async fn attempt<C: Call>(&self, request: C) -> Result<C::Response, CallError> {
        self.client.until(Some((Instant::now() + RESPONSE_TIMEOUT).into())).call(request).await
    }

    /// Repeats a request until it is answered. Returns `None` if the answer is the error `expected`.
    pub(super) async fn call_or<C: Call>(
        &self,
        request: C,
        expected: Option<Error>,
    ) -> Result<Option<C::Response>, String> {
        let since = Instant::now();
        loop {
            match self.attempt(request.clone()).await {
                Ok(response) => return Ok(Some(response)),
                Err(error) if expected.is_some_and(|expected| error.is(expected)) => {
                    return Ok(None);
                }
                Err(error) => self.prepare_retry(error, since).await?,
            }
        }
    }

    /// Handles a failed request: logs in again or turns to another endpoint. Returns an error if a retry
    /// cannot help or takes too long.
    pub(super) async fn prepare_retry(
        &self,
        error: impl Into<CallError>,
        since: Instant,
    ) -> Result<(), String> {
        let error = error.into();
        let code =
            if let CallError::Status(status) = &error { status.code() } else { Code::Unknown };
        let may_pass = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown];
        if since.elapsed() > RETRY_TIMEOUT {
            let cause = self.client.refusals().pop().unwrap_or_else(|| reason(&error));
            return Err(self.describe(&cause));
        }
        if code == Code::Unauthenticated && self.client.token().is_some() {
            let login = tokio::time::timeout(RETRY_TIMEOUT, self.client.log_in()).await;
            let login = login.unwrap_or(Err(CallError::DeadlineExceeded));
            return login.map_err(|error| self.describe(&reason(&error)));
        }
        if !may_pass.contains(&code) {
            return Err(self.describe(&reason(&error)));
        }
        self.client.move_on();
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Formats a message about this cluster, with its current endpoint.
    pub(super) fn describe(&self, what: &str) -> String {
        format!("{} ({}): {what}", self.name, self.client.endpoint())
    }

    /// Returns the latest revision by a linearizable read.
    pub(super) async fn revision(&self) -> Result<i64, String> {
        Ok(self.header().await?.revision)
    }

    /// Returns the header of a linearizable read.
    pub(super) async fn header(&self) -> Result<ResponseHeader, String> {
        let request = RangeRequest { key: "\0".into(), limit: 1, ..RangeRequest::default() };
        let header = self.call_or(request, None).await?.and_then(|reply| reply.header);
        header.ok_or_else(|| self.describe("answers without a header"))
    }

    /// Counts the keys of a range at the latest revision.
    pub(super) async fn count(&self, key: &[u8], range_end: &[u8]) -> Result<i64, String> {
        let key = key.to_vec().into();
        let range_end = range_end.to_vec().into();
        let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        Ok(self.call_or(request, None).await?.unwrap_or_default().count)
    }

    /// Asks a member that has just answered a linearizable read, for a request that makes none itself: a
    /// member that lags behind would answer from an older state.
    pub(super) async fn call_current<C: Call>(
        &self,
        request: C,
        expected: Option<Error>,
    ) -> Result<Option<C::Response>, String> {
        let since = Instant::now();
        loop {
            self.revision().await?;
            let connections = self.client.connections();
            let answer = self.attempt(request.clone()).await;
            match answer {
                _ if self.client.connections() != connections => {
                    self.prepare_retry(Status::unavailable("its connections end"), since).await?;
                }
                Ok(response) => return Ok(Some(response)),
                Err(error) if expected.is_some_and(|expected| error.is(expected)) => {
                    return Ok(None);
                }
                Err(error) => self.prepare_retry(error, since).await?,
            }
        }
    }

    /// Returns the hash of all keys up to a revision; `None` if that is compacted.
    pub(super) async fn hash(&self, revision: i64) -> Result<Option<HashKvResponse>, String> {
        self.call_current(HashKvRequest { revision }, Some(Error::Compacted)).await
    }

    /// Compacts the cluster like the source.
    pub(super) async fn compact(&self, revision: i64) -> Result<(), String> {
        // An earlier attempt may have succeeded although its response was lost.
        let request = CompactionRequest { revision, physical: true };
        self.call_or(request, Some(Error::Compacted)).await.map(drop)
    }
}

/// The server's own words, without the code around them, and the advice if there is one.
pub(super) fn reason(error: &CallError) -> String {
    let words = match error {
        CallError::Status(status) => status.message().to_owned(),
        _ => error.to_string(),
    };
    advice(error).map_or_else(|| words.clone(), |advice| format!("{words}; {advice}"))
}

/// Advice for the operator if a limit of the target was exceeded.
pub(super) fn advice(error: &CallError) -> Option<&'static str> {
    let limits = [
        (Error::TooManyOps, "start its members with a larger --max-txn-ops"),
        (Error::RequestTooLarge, "start its members with a larger --max-request-bytes"),
        (
            Error::NoSpace,
            "make room, such as by a larger --quota-backend-bytes, and disarm the alarm",
        ),
    ];
    limits.iter().find(|(limit, _)| error.is(*limit)).map(|(_, advice)| *advice)
}
