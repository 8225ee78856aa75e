//! Limits and timeouts of the connections of a listener.

use std::time::Duration;

use kelson_config::Config;
use kelson_http2::Limits;
use kelson_raft::Standby;
use tokio::sync::watch;

use super::http2::FREQUENT_FIELDS;

/// HTTP/2 flow control windows for received data. A stream's window holds several requests of the
/// default size limit, and a connection's window holds the windows of two streams.
const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;

/// Maximum number of response bytes that a connection queues for a client that does not read them.
/// The limit is far more than many concurrent lists of a large cluster need.
const QUEUED_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// Maximum total size of a request's headers, which leaves room for large tokens. Source: Go.
const HEADERS_BYTES_MAX: u32 = 1024 * 1024;

/// Shortest time between pings if the flag is 0. Source: grpc-go's default.
const PING_MIN_TIME_DEFAULT: Duration = Duration::from_secs(300);

/// Settings of the connections of a listener.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionRules {
    max_concurrent_streams: u32,
    keepalive_interval: Option<Duration>,
    keepalive_timeout: Duration,
    /// Shortest time between two pings of a client; `None` means no limit.
    ping_min_time: Option<Duration>,
    /// Whether connections with TLS are exempt from `ping_min_time`.
    takes_pings_over_tls: bool,
    /// Whether to refuse a client certificate that is not valid for the connection's remote
    /// address.
    pub(super) checks_addresses: bool,
    /// Kind of the listener (`client` or `peer`), for the log.
    pub(super) endpoint: &'static str,
    /// The reason why the starting member cannot take part in its cluster yet, if any. While there
    /// is a reason, HTTP/2 connections are closed.
    standby: Option<watch::Receiver<Option<Standby>>>,
}

impl ConnectionRules {
    /// Takes the settings from the flags.
    #[must_use]
    pub(crate) fn new(config: &Config) -> Self {
        let interval = config.grpc_keepalive_interval;
        let timeout = config.grpc_keepalive_timeout;
        let is_on = !interval.is_zero() && !timeout.is_zero();
        let min_time = config.grpc_keepalive_min_time;
        let min_time = if min_time.is_zero() { PING_MIN_TIME_DEFAULT } else { min_time };
        Self {
            max_concurrent_streams: match config.max_concurrent_streams {
                0 => u32::MAX,
                most => most,
            },
            keepalive_interval: is_on.then_some(interval),
            keepalive_timeout: timeout,
            ping_min_time: Some(min_time),
            takes_pings_over_tls: false,
            checks_addresses: false,
            endpoint: "client",
            standby: None,
        }
    }

    /// Returns these rules for a listener that serves both gRPC and HTTP, where TLS connections
    /// have no ping limit. On such a listener, etcd passes TLS connections to a server that does
    /// not count pings, and clients such as jetcd ping idle connections.
    #[must_use]
    pub(crate) fn serving_http(&self) -> Self {
        Self { takes_pings_over_tls: true, ..self.clone() }
    }

    /// Returns these rules without a limit on pings, for listeners that do not serve gRPC to
    /// clients.
    #[must_use]
    pub(crate) fn without_ping_limit(&self) -> Self {
        Self { ping_min_time: None, ..self.clone() }
    }

    /// Returns these rules for connections from other members, without limits on pings and streams.
    /// The stream limit is meant for clients; between members it would delay heartbeats and votes.
    #[must_use]
    pub(crate) fn of_peers(&self) -> Self {
        let max_concurrent_streams = u32::MAX;
        let rules = self.without_ping_limit();
        Self { endpoint: "peer", max_concurrent_streams, ..rules }
    }

    /// Returns these rules with the added requirement that a client certificate is valid for the
    /// connection's remote address.
    #[must_use]
    pub(crate) fn checking_addresses(&self) -> Self {
        Self { checks_addresses: true, ..self.clone() }
    }

    /// Returns these rules, changed to refuse HTTP/2 while the member is on standby (waiting to
    /// take part in its cluster). A client sends calls to every endpoint that has completed the
    /// HTTP/2 handshake, and does not retry a write that fails there. Health probes still work,
    /// because they use HTTP/1.
    #[must_use]
    pub(crate) fn refusing_grpc_during(&self, standby: watch::Receiver<Option<Standby>>) -> Self {
        Self { standby: Some(standby), ..self.clone() }
    }

    pub(super) fn refuses_http2(&self) -> bool {
        self.standby.as_ref().is_some_and(|standby| standby.borrow().is_some())
    }

    /// Waits until [`Self::refuses_http2`] is true.
    pub(super) async fn until_http2_is_refused(&self) {
        if let Some(mut standby) = self.standby.clone()
            && standby.wait_for(Option::is_some).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// The rules of an HTTP/2 connection.
    pub(super) fn http2_limits(&self, is_tls: bool) -> Limits {
        let ping_min_time = self.ping_min_time.filter(|_| !(is_tls && self.takes_pings_over_tls));
        Limits {
            streams_max: self.max_concurrent_streams,
            stream_window: STREAM_WINDOW_BYTES,
            connection_window: CONNECTION_WINDOW_BYTES,
            headers_max: HEADERS_BYTES_MAX,
            queued_max: QUEUED_BYTES_MAX,
            ping_min_time,
            keepalive: self.keepalive_interval.map(|interval| (interval, self.keepalive_timeout)),
            frequent_fields: FREQUENT_FIELDS,
        }
    }
}
