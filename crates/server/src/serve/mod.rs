//! Runs the server process: binds the listeners, starts the member, connects the services to the
//! sockets, waits for a signal, and shuts everything down in order. It handles no requests itself.
//!
//! `server` has the listeners and the order of the start, `features` creates the state of each
//! feature, and `tasks` starts their tasks.

mod again;
mod consensus_thread;
pub(crate) mod discovery;
pub(crate) mod features;
mod member_query;
mod memory;
mod node_config;
mod notify;
mod publish;
mod repair;
mod server;
pub(crate) mod tasks;

use std::path::Path;
use std::time::Duration;

use futures::future::BoxFuture;
use kelson_config::version::{ETCD_VERSION, KELSON_VERSION};
use kelson_config::{ByteSize, Config, InvalidValue, Url};
use kelson_net::tls::{TlsError, ensure_self_signed};
use kelson_net::token::TokenProvider;
use kelson_raft::{Ending, Node, StartError};
use kelson_storage::OpenError;

use crate::events::STOP;
use crate::metrics::peers::TrafficByUrl;
use crate::migration::etcd_hashes::DiffersFromEtcd;
use crate::net::dial::Dialer;
use crate::net::shutdown::{Signals, StopSignal};
use crate::peers::corruption::Inconsistent;
use crate::restore::{CheckError, OtherRevision};
use again::Reason;
pub use again::failure_code;
use discovery::DiscoveryError;
pub use memory::memory_limit;
use server::Server;

/// How often a member checks that its data directory is still in place.
const DISPLACED_CHECK: Duration = Duration::from_millis(250);

/// Why the process could not start serving.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A listen address cannot be bound.
    #[error("cannot listen on {url}: {source}")]
    Listen {
        /// The URL that cannot be bound.
        url: String,
        /// The error from binding the URL.
        source: std::io::Error,
    },
    /// The settings are invalid for the first start of a member.
    #[error(transparent)]
    Settings(InvalidValue),
    /// `--auth-token` cannot be used.
    #[error(transparent)]
    AuthToken(InvalidValue),
    /// The member cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Discovery did not find the members of the new cluster.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    /// This member's data differ from those of the other members.
    #[error(transparent)]
    Inconsistent(#[from] Inconsistent),
    /// This member's keys differ from those of a majority, in a cluster with etcd members or after
    /// a migration.
    #[error(transparent)]
    DiffersFromEtcd(#[from] DiffersFromEtcd),
    /// This member was restored or migrated from different data than the other members.
    #[error(transparent)]
    OtherRevision(#[from] OtherRevision),
    /// `--data-dir` no longer names the directory that the member opened at startup.
    #[error(transparent)]
    Displaced(OpenError),
    /// The defragmentation at startup failed.
    #[error("defragmentation at the start failed: {0}")]
    Defragment(String),
    /// The audit log cannot be written.
    #[error("cannot open --audit-log={0}: {1}")]
    Audit(String, #[source] std::io::Error),
    /// A signal handler cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(std::io::Error),
}

impl ServeError {
    /// Whether another start would fail in the same way, or serve wrong data, until an operator has
    /// acted.
    pub fn needs_operator(&self, auto_heal: bool) -> bool {
        match self {
            Self::Start(StartError::Removed(_) | StartError::Diverged(_))
            | Self::Inconsistent(_)
            | Self::DiffersFromEtcd(_)
            | Self::OtherRevision(_)
            | Self::Displaced(_) => true,
            Self::Start(error) => error.is_data_loss() && !auto_heal,
            _ => false,
        }
    }
}

/// Why the process ends without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitReason {
    /// A signal requested the shutdown.
    Signal(StopSignal),
    /// The member was removed from the cluster.
    Removed,
}

impl From<CheckError> for ServeError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Revision(error) => error.into(),
            CheckError::Keys(error) => error.into(),
            CheckError::Mark(error) => StartError::from(error).into(),
        }
    }
}

/// Runs the member until a signal arrives or the cluster removes it. When this returns, all
/// services have stopped and all data are on disk.
///
/// # Errors
/// The member could not start, or must not serve clients. Nothing is left running.
#[inline(never)]
pub fn run(config: Config) -> BoxFuture<'static, Result<ExitReason, ServeError>> {
    // Return a boxed future, because the body of an `async fn` and everything that it awaits would
    // be compiled in the caller's crate.
    Box::pin(serve(config))
}

async fn serve(mut config: Config) -> Result<ExitReason, ServeError> {
    let mut signals = Signals::new().map_err(ServeError::Signals)?;
    again::restore_name();
    config.memory_limit = ByteSize(memory_limit(&config));
    if config.chooses_quota {
        config.quota_backend_bytes =
            memory::default_quota(Path::new(&config.data_dir), config.memory_limit.0);
    }
    log_startup(&config);
    make_self_signed(&mut config)?;
    warn_of_plain_urls(&config);
    let token_provider =
        TokenProvider::from_flag(&config.auth_token).map_err(ServeError::AuthToken)?;
    let traffic = TrafficByUrl::default();
    let dialer = Dialer::of_member(&config)?.counting(traffic.clone());
    let set_aside = repair::restart_at_damage(Path::new(&config.data_dir));
    let server = Server::start(&config)?;
    let started = tokio::select! {
        started = server.start_member(&config, &dialer, traffic, token_provider) => Ok(started?),
        signal = signals.received() => Err(signal),
    };
    let mut member = match started {
        Ok(member) => member,
        Err(signal) => {
            let end = Ok(ExitReason::Signal(signal));
            log_exit_reason(&config.name, &end);
            server.stop(None).await;
            return end;
        }
    };
    let node = member.features.app.node.clone();
    repair::note_start(&node, Path::new(&config.data_dir), &set_aside);
    let served = tokio::select! {
        error = server.serve_member(&mut member, &config) => Err(error),
        signal = signals.received() => Ok(ExitReason::Signal(signal)),
        error = until_displaced(&node, &config) => Err(error),
        never = repair::note_members(&node) => match never {},
        ending = node.ended() => match ending {
            Ending::Removed => Ok(ExitReason::Removed),
            Ending::Outdated => Err(node.outdated_error().into()),
            Ending::Restart => again::restart_process(Reason::Other, "this member takes part in its cluster; starting again with the data of etcd"),
        },
    };
    log_exit_reason(&config.name, &served);
    server.stop(Some(member)).await;
    if config.auto_heal && matches!(&served, Err(ServeError::Start(error)) if error.is_data_loss())
    {
        again::restart_process(
            Reason::Other,
            "this member has lost data; starting again to have it replaced",
        );
    }
    served
}

/// Waits until `--data-dir` no longer names the directory that this member uses. After a restart,
/// the member would lack every write that it acknowledges from that point on.
async fn until_displaced(node: &Node, config: &Config) -> ServeError {
    let mut ticker = node.ticker(DISPLACED_CHECK);
    loop {
        ticker.tick_or_idle(true).await;
        let dir = node.data_dir();
        let check = tokio::task::spawn_blocking(|| dir.is_some_and(|dir| dir.is_displaced()));
        if check.await.unwrap_or(false) {
            let path = Path::new(&config.data_dir).join("member");
            let source =
                std::io::Error::other("it was moved, replaced or removed while this member ran");
            return ServeError::Displaced(OpenError::Io { doing: "use", path, source });
        }
    }
}

/// Logs why the member shuts down.
fn log_exit_reason(name: &str, end: &Result<ExitReason, ServeError>) {
    match end {
        Ok(ExitReason::Signal(signal)) => {
            let signal = signal.name();
            let event = STOP;
            let detail = format!("{name} is shutting down (signal: {signal})");
            tracing::info!(signal, event, detail, "received signal; shutting down");
        }
        Ok(ExitReason::Removed) => {
            let error = "the member has been permanently removed from the cluster";
            let detail = format!("{name} stops, because it was removed");
            tracing::warn!(error, event = STOP, detail, "server error");
            tracing::warn!("data-dir used by this member must be removed");
        }
        Err(error) => {
            let detail = format!("{name} stops at an error, which its log has");
            tracing::warn!(%error, event = STOP, detail, "server error; shutting down");
        }
    }
}

/// Logs the versions, and the settings that explain most problem reports.
fn log_startup(config: &Config) {
    tracing::info!(
        "etcd-version" = ETCD_VERSION,
        "kelson-version" = KELSON_VERSION,
        name = config.name,
        "data-dir" = config.data_dir,
        "listen-peer-urls" = texts(&config.listen_peer_urls).join(","),
        "listen-client-urls" = texts(&config.listen_client_urls).join(","),
        "listen-metrics-urls" = texts(&config.listen_metrics_urls).join(","),
        "advertise-client-urls" = texts(&config.advertise_client_urls).join(","),
        "initial-cluster" = config.initial_cluster,
        "initial-cluster-state" = config.initial_cluster_state,
        "snapshot-catchup-entries" = config.snapshot_catchup_entries,
        "memory-limit" = %config.memory_limit,
        "quota-backend-bytes" = config.limits().quota_backend_bytes,
        "starting an etcd server"
    );
}

/// Warns, as etcd does, about client and peer URLs that use no TLS although a certificate or
/// `client-cert-auth` is configured.
fn warn_of_plain_urls(config: &Config) {
    let clients = config.listen_client_urls.iter().chain(&config.listen_client_http_urls);
    for url in clients.filter(|url| !url.is_tls()) {
        if !config.client_tls.cert_file.is_empty() {
            tracing::warn!(
                "client-url" = %url,
                "scheme is http or unix while cert and key files are present; ignoring them"
            );
        }
        if config.client_tls.client_cert_auth {
            tracing::warn!(
                "client-url" = %url,
                "scheme is http or unix while --client-cert-auth is enabled; ignoring client cert auth \
                 for this url"
            );
        }
    }
    for url in config.listen_peer_urls.iter().filter(|url| !url.is_tls()) {
        if !config.peer_tls.cert_file.is_empty() {
            tracing::warn!(
                "peer-url" = %url,
                "scheme is HTTP while key and cert files are present; ignoring key and cert files"
            );
        }
        if config.peer_tls.client_cert_auth {
            tracing::warn!(
                "peer-url" = %url,
                "scheme is HTTP while --peer-client-cert-auth is enabled; ignoring client cert auth for \
                 this URL"
            );
        }
    }
}

fn make_self_signed(config: &mut Config) -> Result<(), TlsError> {
    let data_dir = Path::new(&config.data_dir);
    let years = config.self_signed_cert_validity;
    let ports = [
        ("client", &mut config.client_tls, &config.listen_client_urls),
        ("peer", &mut config.peer_tls, &config.listen_peer_urls),
    ];
    for (port, tls, urls) in ports.into_iter().filter(|(_, tls, _)| tls.auto_tls) {
        if tls.cert_file.is_empty() {
            ensure_self_signed(tls, data_dir, port, urls, years)?;
        } else {
            tracing::warn!("ignoring {port} auto TLS since certs given");
        }
    }
    Ok(())
}

fn texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(ToString::to_string).collect()
}
