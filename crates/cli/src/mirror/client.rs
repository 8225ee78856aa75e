//! A client of one of the two clusters: its endpoints, login, and the requests that both need. It
//! retries only requests that are safe to repeat; `replay` handles the transactions. The
//! connections are those of `ctl`.

use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::auth_client::AuthClient;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::lease_client::LeaseClient;
use kelson_api::etcdserverpb::maintenance_client::MaintenanceClient;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::{
    AuthStatusRequest, AuthenticateRequest, CompactionRequest, HashKvRequest, HashKvResponse,
    RangeRequest,
};
use kelson_client::{Address, AuthToken, AuthenticatedChannel, Connector, TlsOptions};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::args::ClusterOptions;

/// Longest wait for a response. It is long because HashKV reads the whole store.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long requests are retried before the mirror gives up.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Pause before a retry at another endpoint.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Largest response that is accepted. A response may hold all changes of a revision.
const MESSAGE_MAX: usize = 512 << 20;

/// A client of one cluster.
pub(super) struct MirrorClient {
    options: ClusterOptions,
    channels: Vec<Channel>,
    token: AuthToken,
    current: usize,
}

impl MirrorClient {
    /// Connects to a cluster, logs in if there is a user, and reads the revision.
    pub(super) async fn open(options: ClusterOptions) -> Result<MirrorClient, String> {
        let tls = TlsOptions {
            cert: options.cert.clone(),
            key: options.key.clone(),
            cacert: options.cacert.clone(),
            ..TlsOptions::default()
        };
        let connector =
            Connector::new(tls).map_err(|error| format!("{}: {error}", options.name))?;
        let channel = |url: &String| connector.channel(&Address::parse(url));
        let channels = options.endpoints.iter().map(channel).collect::<Result<_, _>>()?;
        let mut client =
            MirrorClient { options, channels, token: AuthToken::default(), current: 0 };
        client.log_in().await?;
        client.revision().await?;
        Ok(client)
    }

    fn channel(&self) -> AuthenticatedChannel {
        InterceptedService::new(self.channels[self.current].clone(), self.token.clone())
    }

    pub(super) fn kv(&self) -> KvClient<AuthenticatedChannel> {
        KvClient::new(self.channel()).max_decoding_message_size(MESSAGE_MAX)
    }

    pub(super) fn lease(&self) -> LeaseClient<AuthenticatedChannel> {
        LeaseClient::new(self.channel()).max_decoding_message_size(MESSAGE_MAX)
    }

    pub(super) fn watch(&self) -> WatchClient<AuthenticatedChannel> {
        WatchClient::new(self.channel()).max_decoding_message_size(MESSAGE_MAX)
    }

    fn maintenance(&self) -> MaintenanceClient<AuthenticatedChannel> {
        MaintenanceClient::new(self.channel())
    }

    /// Creates a request with a timeout.
    pub(super) fn with_timeout<T>(message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(RESPONSE_TIMEOUT);
        request
    }

    /// Gets an auth token if this cluster has a user. A wrong password is not retried.
    async fn log_in(&mut self) -> Result<(), String> {
        let Some((name, password)) = self.options.user.clone() else { return Ok(()) };
        let since = Instant::now();
        loop {
            let request = AuthenticateRequest { name: name.clone(), password: password.clone() };
            // This clears the old token.
            self.token.set("");
            let mut client = AuthClient::new(self.channel());
            match client.authenticate(Self::with_timeout(request)).await {
                Ok(reply) => {
                    return match self.token.set(&reply.into_inner().token) {
                        true => Ok(()),
                        false => Err(self.describe("sent a token that is no text")),
                    };
                }
                Err(status) => self.switch_endpoint(&status, since).await?,
            }
        }
    }

    /// Handles a failed request: switches to the next endpoint, or returns an error if a retry
    /// cannot help or takes too long.
    pub(super) async fn switch_endpoint(
        &mut self,
        status: &Status,
        since: Instant,
    ) -> Result<(), String> {
        let may_pass = [Code::Unavailable, Code::DeadlineExceeded, Code::Cancelled, Code::Unknown];
        if !may_pass.contains(&status.code()) || since.elapsed() > RETRY_TIMEOUT {
            return Err(self.describe(status.message()));
        }
        self.current = (self.current + 1) % self.channels.len();
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }

    /// Like [`MirrorClient::switch_endpoint`], but gets a new token first if the old one has
    /// expired.
    pub(super) async fn prepare_retry(
        &mut self,
        status: &Status,
        since: Instant,
    ) -> Result<(), String> {
        let expired = status.code() == Code::Unauthenticated && self.options.user.is_some();
        if expired && since.elapsed() < RETRY_TIMEOUT {
            return self.log_in().await;
        }
        self.switch_endpoint(status, since).await
    }

    /// Formats a message about this cluster, with its current endpoint.
    pub(super) fn describe(&self, what: &str) -> String {
        format!("{} ({}): {what}", self.options.name, self.options.endpoints[self.current])
    }

    /// Returns the latest revision by a linearizable read.
    pub(super) async fn revision(&mut self) -> Result<i64, String> {
        let since = Instant::now();
        loop {
            let request = RangeRequest { key: "\0".into(), limit: 1, ..RangeRequest::default() };
            match self.kv().range(Self::with_timeout(request)).await {
                Ok(reply) => {
                    let header = reply.into_inner().header;
                    return header
                        .map(|header| header.revision)
                        .ok_or_else(|| self.describe("answers without a header"));
                }
                Err(status) => self.prepare_retry(&status, since).await?,
            }
        }
    }

    /// Counts the keys of a range at the latest revision.
    pub(super) async fn count(&mut self, key: &[u8], range_end: &[u8]) -> Result<i64, String> {
        let since = Instant::now();
        loop {
            let request = RangeRequest {
                key: key.to_vec().into(),
                range_end: range_end.to_vec().into(),
                count_only: true,
                ..RangeRequest::default()
            };
            match self.kv().range(Self::with_timeout(request)).await {
                Ok(reply) => return Ok(reply.into_inner().count),
                Err(status) => self.prepare_retry(&status, since).await?,
            }
        }
    }

    /// Returns the hash of all keys up to a revision, calculated by the current endpoint.
    pub(super) async fn hash(&mut self, revision: i64) -> Result<HashKvResponse, String> {
        let since = Instant::now();
        loop {
            // A member that lags behind may not have the revision yet. After a linearizable read it
            // does.
            self.revision().await?;
            let request = HashKvRequest { revision };
            match self.maintenance().hash_kv(Self::with_timeout(request)).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => self.prepare_retry(&status, since).await?,
            }
        }
    }

    /// Compacts the cluster like the source.
    pub(super) async fn compact(&mut self, revision: i64) -> Result<(), String> {
        let since = Instant::now();
        loop {
            let request = CompactionRequest { revision, physical: true };
            match self.kv().compact(Self::with_timeout(request)).await {
                Ok(_) => return Ok(()),
                // An earlier attempt has succeeded although its response was lost.
                Err(status) if status.message().contains("has been compacted") => return Ok(()),
                Err(status) => self.prepare_retry(&status, since).await?,
            }
        }
    }

    /// Returns the revision of users and roles; `None` if the request fails.
    pub(super) async fn auth_revision(&mut self) -> Option<u64> {
        let mut client = AuthClient::new(self.channel());
        let reply = client.auth_status(Self::with_timeout(AuthStatusRequest {})).await;
        reply.ok().map(|reply| reply.into_inner().auth_revision)
    }
}
