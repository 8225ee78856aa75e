//! `--discovery-token` and `--discovery-endpoints`: the members of a new cluster find each other
//! through a running etcd. An operator stores the size of the cluster under
//! `/_etcd/registry/<token>/`. Each member registers its URLs there and waits until enough members
//! have done so. The first ones, in order of registration, form the cluster. Keys and values are
//! those of etcd's v3 discovery.

use std::time::Duration;

use http::uri::PathAndQuery;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use kelson_api::mvccpb::KeyValue;
use kelson_api::prefix_end;
use kelson_config::{Config, TlsSettings};
use kelson_raft::bootstrap_member_id;
use kelson_raft::{PeerConnector, lazy_channel};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use super::{DiscoveryError, InitialMembers};
use crate::net::dial::Dialer;

/// Prefix of all discovery keys.
const ROOT: &str = "/_etcd/registry";

/// Shortest and longest pause before a failed step is retried.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(32);

/// The maximum number of registrations that are read. It is far above the size of any cluster.
const REGISTERED_MAX: i64 = 1000;

/// Registers this member and waits until the cluster is complete.
///
/// # Errors
/// The token is not registered at the service, the cluster is full, or a registration is invalid.
/// If the service does not answer, the member retries forever, as in etcd.
///
/// # Cancel safety
/// If dropped, a registration that was already written remains.
pub(crate) async fn discover(config: &Config) -> Result<InitialMembers, DiscoveryError> {
    let session = DiscoverySession::new(config)?;
    let size = session.retry(|| session.size()).await?;
    let found = session.retry(|| session.registered()).await?;
    let position = found.iter().position(|registered| registered.id == session.id);
    if position.unwrap_or(found.len()) >= size {
        return Err(DiscoveryError("discovery: cluster is full".to_owned()));
    }
    if position.is_none() {
        session.retry(|| session.register()).await?;
    }
    tracing::info!(size, "registered at the discovery service; waiting for the other members");
    let found = session.retry(|| session.complete(size)).await?;
    if !found.iter().take(size).any(|registered| registered.id == session.id) {
        return Err(DiscoveryError("discovery: cluster is full".to_owned()));
    }
    let texts: Vec<&str> = found.iter().take(size).map(|found| found.text.as_str()).collect();
    tracing::info!(members = texts.join(","), "discovered the members of the cluster");
    parse(&texts.join(","))
}

/// One registered member.
struct Registration {
    id: String,
    /// The member's peer URLs, in the form `name=url,name=url`.
    text: String,
    at: i64,
}

/// `etcdserverpb.AuthenticateRequest`.
#[derive(Clone, PartialEq, prost::Message)]
struct LoginRequest {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    password: String,
}

/// `etcdserverpb.AuthenticateResponse` without its header.
#[derive(Clone, PartialEq, prost::Message)]
struct LoginResponse {
    #[prost(string, tag = "2")]
    token: String,
}

/// Why a step failed.
enum StepError {
    /// The step may succeed later.
    Retry(String),
    Final(DiscoveryError),
}

impl From<Status> for StepError {
    fn from(status: Status) -> Self {
        let text = format!("{:?}: {}", status.code(), status.message());
        match status.code() {
            Code::InvalidArgument | Code::PermissionDenied | Code::Unauthenticated => {
                Self::Final(DiscoveryError(format!("discovery: {text}")))
            }
            _ => Self::Retry(text),
        }
    }
}

struct DiscoverySession<'a> {
    config: &'a Config,
    channel: Channel,
    /// This member's id, in hexadecimal.
    id: String,
    text: String,
}

impl<'a> DiscoverySession<'a> {
    fn new(config: &'a Config) -> Result<Self, DiscoveryError> {
        let failed = |error: &dyn std::fmt::Display| DiscoveryError(format!("discovery: {error}"));
        let urls: Vec<String> =
            config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
        let id = format!("{:x}", bootstrap_member_id(&urls, &config.discovery_token));
        let texts: Vec<String> = urls.iter().map(|url| format!("{}={url}", config.name)).collect();
        let skips_verification = config.discovery_insecure_skip_tls_verify;
        let trusted_ca_file =
            if skips_verification { String::new() } else { config.discovery_cacert.clone() };
        let settings = TlsSettings {
            cert_file: config.discovery_cert.clone(),
            key_file: config.discovery_key.clone(),
            trusted_ca_file,
            // Without a CA file, `auto_tls` makes the dialer accept any certificate.
            auto_tls: skips_verification,
            ..TlsSettings::default()
        };
        let dialer = Dialer::new(config, &settings).map_err(|error| failed(&error))?;
        let channel = channel(config, &dialer).map_err(|error| failed(&error))?;
        Ok(Self { config, channel, id, text: texts.join(",") })
    }

    /// Repeats a step until it succeeds or fails permanently.
    async fn retry<T, F>(&self, step: impl Fn() -> F) -> Result<T, DiscoveryError>
    where
        F: Future<Output = Result<T, StepError>>,
    {
        let mut pause = PAUSE_MIN;
        loop {
            match step().await {
                Ok(value) => return Ok(value),
                Err(StepError::Final(error)) => return Err(error),
                Err(StepError::Retry(text)) => {
                    tracing::warn!(error = text, "the discovery service fails; trying again");
                    tokio::time::sleep(pause).await;
                    pause = PAUSE_MAX.min(2 * pause);
                }
            }
        }
    }

    async fn request<T>(&self, message: T) -> Result<Request<T>, StepError> {
        let mut request = Request::new(message);
        request.set_timeout(self.config.discovery_request_timeout);
        if self.config.discovery_user.is_empty() {
            return Ok(request);
        }
        // As in etcd, the user flag may also hold `user:password`.
        let (user, inline) = match self.config.discovery_user.split_once(':') {
            Some((user, password)) => (user, password),
            None => (self.config.discovery_user.as_str(), ""),
        };
        let given = self.config.discovery_password.as_str();
        let password = if given.is_empty() { inline } else { given };
        let login = LoginRequest { name: user.to_owned(), password: password.to_owned() };
        let token: Result<MetadataValue<Ascii>, _> = self.log_in(login).await?.parse();
        let unsuited = |_| {
            StepError::Final(DiscoveryError("discovery: the auth token is not text".to_owned()))
        };
        request.metadata_mut().insert("token", token.map_err(unsuited)?);
        Ok(request)
    }

    async fn log_in(&self, login: LoginRequest) -> Result<String, StepError> {
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        let ready = client.ready().await;
        ready.map_err(|error| StepError::Retry(error.to_string()))?;
        let path = PathAndQuery::from_static("/etcdserverpb.Auth/Authenticate");
        let codec = tonic_prost::ProstCodec::<LoginRequest, LoginResponse>::default();
        let answer = client.unary(Request::new(login), path, codec).await?;
        Ok(answer.into_inner().token)
    }

    fn key(&self, tail: &str) -> String {
        format!("{ROOT}/{}/{tail}", self.config.discovery_token)
    }

    async fn size(&self) -> Result<usize, StepError> {
        let refuse = |text: &str| StepError::Final(DiscoveryError(format!("discovery: {text}")));
        let range = RangeRequest { key: self.key("_config/size").into(), ..Default::default() };
        let request = self.request(range).await?;
        let answer = KvClient::new(self.channel.clone()).range(request).await?.into_inner();
        let stored = answer.kvs.first().ok_or_else(|| refuse("size key not found"))?;
        let size = std::str::from_utf8(&stored.value).ok().and_then(|text| text.parse().ok());
        size.filter(|size| *size > 0).ok_or_else(|| refuse("size key is bad"))
    }

    /// Returns the registered members in order of registration, and the revision of the read.
    async fn registered_at(&self) -> Result<(Vec<Registration>, i64), StepError> {
        let prefix = self.key("members/");
        let range = RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.clone().into(),
            limit: REGISTERED_MAX,
            ..Default::default()
        };
        let request = self.request(range).await?;
        let answer = KvClient::new(self.channel.clone()).range(request).await?.into_inner();
        let revision = answer.header.map_or(0, |header| header.revision);
        let mut found = Vec::new();
        for kv in &answer.kvs {
            found.push(registration(&prefix, kv).map_err(StepError::Final)?);
        }
        found.sort_by_key(|registered| registered.at);
        Ok((found, revision))
    }

    async fn registered(&self) -> Result<Vec<Registration>, StepError> {
        Ok(self.registered_at().await?.0)
    }

    async fn register(&self) -> Result<(), StepError> {
        let put = PutRequest {
            key: self.key(&format!("members/{}", self.id)).into(),
            value: self.text.clone().into(),
            ..Default::default()
        };
        let request = self.request(put).await?;
        KvClient::new(self.channel.clone()).put(request).await?;
        Ok(())
    }

    /// Waits until at least `size` members are registered.
    async fn complete(&self, size: usize) -> Result<Vec<Registration>, StepError> {
        loop {
            let (found, revision) = self.registered_at().await?;
            if found.len() >= size {
                return Ok(found);
            }
            tracing::info!(found = found.len(), size, "waiting for members to register");
            self.change_after(revision).await?;
        }
    }

    /// Returns when a member registers after this revision.
    async fn change_after(&self, revision: i64) -> Result<(), StepError> {
        let prefix = self.key("members/");
        let create = WatchCreateRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            start_revision: revision + 1,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        // The request stream stays open: if the client ended it, the server could end the watch.
        let requests = tokio_stream::StreamExt::chain(
            tokio_stream::once(create),
            tokio_stream::pending::<WatchRequest>(),
        );
        let mut request = self.request(requests).await?;
        // The other members may register at any time, so this request has no timeout.
        request.metadata_mut().remove("grpc-timeout");
        let mut events = WatchClient::new(self.channel.clone()).watch(request).await?.into_inner();
        while let Some(message) = events.message().await? {
            if message.canceled {
                return Err(StepError::Retry(message.cancel_reason));
            }
            if !message.events.is_empty() {
                return Ok(());
            }
        }
        Err(StepError::Retry("the watch ended".to_owned()))
    }
}

/// Creates a channel that tries the endpoints in turn.
fn channel(config: &Config, dialer: &Dialer) -> Result<Channel, tonic::transport::Error> {
    let endpoints: Vec<String> =
        config.discovery_endpoints.iter().map(with_scheme(config)).collect();
    let dialer = dialer.clone();
    let connector: PeerConnector = std::sync::Arc::new(move |_| {
        let dialer = dialer.clone();
        let endpoints = endpoints.clone();
        Box::pin(async move {
            let mut failure = std::io::Error::other("no endpoint");
            for endpoint in &endpoints {
                match dialer.open(endpoint).await {
                    Ok(stream) => return Ok(stream),
                    Err(error) => failure = error,
                }
            }
            Err(failure)
        })
    });
    let endpoint = Endpoint::from_static("http://discovery")
        .connect_timeout(config.discovery_dial_timeout)
        .http2_keep_alive_interval(config.discovery_keepalive_time.max(Duration::from_secs(1)))
        .keep_alive_timeout(config.discovery_keepalive_timeout.max(Duration::from_secs(1)));
    Ok(lazy_channel(&endpoint, connector, String::new()))
}

/// Adds a scheme to an endpoint that has none, as `--discovery-insecure-transport` says.
fn with_scheme(config: &Config) -> impl Fn(&String) -> String {
    let scheme = if config.discovery_insecure_transport { "http" } else { "https" };
    move |text| {
        if text.contains("://") { text.clone() } else { format!("{scheme}://{text}") }
    }
}

fn registration(prefix: &str, kv: &KeyValue) -> Result<Registration, DiscoveryError> {
    let bad = || DiscoveryError("discovery: a registration is not text".to_owned());
    let key = std::str::from_utf8(&kv.key).map_err(|_| bad())?;
    let text = std::str::from_utf8(&kv.value).map_err(|_| bad())?;
    let id = key.strip_prefix(prefix).ok_or_else(bad)?;
    Ok(Registration { id: id.to_owned(), text: text.to_owned(), at: kv.create_revision })
}

fn parse(text: &str) -> Result<InitialMembers, DiscoveryError> {
    kelson_config::parse_members(text).map_err(|error| {
        DiscoveryError(format!("discovery: the registrations do not form a valid cluster: {error}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registrations_become_members() {
        let members = parse("a=http://h1:1,b=http://h2:1,a=http://h1:2").expect("a cluster");
        let urls = |list: &[&str]| list.iter().map(ToString::to_string).collect::<Vec<_>>();
        let expected = [
            ("a".to_owned(), urls(&["http://h1:1", "http://h1:2"])),
            ("b".to_owned(), urls(&["http://h2:1"])),
        ];
        assert_eq!(members, expected);
        assert!(parse("a=http://h1:1,b=http://h1:1").is_err(), "two members at one URL");
        let kv = |key: &'static str, value: &'static [u8]| KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: 9,
            ..Default::default()
        };
        let found = registration("/r/t/members/", &kv("/r/t/members/8e", b"a=http://h:1"));
        let found = found.expect("a registration");
        assert_eq!((found.id.as_str(), found.text.as_str(), found.at), ("8e", "a=http://h:1", 9));
        assert!(registration("/r/t/members/", &kv("/r/t/members/8e", b"\xff")).is_err());
        assert!(registration("/r/t/members/", &kv("/r/x", b"a=http://h:1")).is_err());
    }
}
