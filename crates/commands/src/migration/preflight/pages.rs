//! Reads HTTP endpoints of the members. The endpoints on the peer port need a member's certificate,
//! but no login.

use std::net::IpAddr;
use std::time::Duration;

use kelson_client::ask_for_page;
use kelson_config::Url;
use kelson_net::dial::Dialer;
use kelson_raft::authority_of;
use kelson_report::text::shortened;
use serde::de::DeserializeOwned;

/// Longest wait for a page that its member has at hand.
pub(super) const ANSWER_TIME: Duration = Duration::from_secs(10);

/// An HTTP response.
pub(super) struct Page {
    head: String,
    pub(super) body: String,
}

impl Page {
    /// Waits for the text of a response.
    pub(super) async fn of(
        limit: Duration,
        text: impl Future<Output = std::io::Result<String>>,
    ) -> Result<Self, String> {
        let text = tokio::time::timeout(limit, text).await;
        let text = text.map_err(|_| format!("no answer within {limit:?}"))?;
        let text = text.map_err(|error| error.to_string())?;
        let parts = text.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/"));
        let (head, body) = parts
            .ok_or("it closes the connection, which can mean that it rejects the certificate")?;
        Ok(Self { head: head.to_ascii_lowercase(), body: body.to_owned() })
    }

    /// Asks a peer port as Kelson will.
    pub(super) async fn of_peer(
        dialer: &Dialer,
        url: &str,
        path: &str,
        body: &str,
        limit: Duration,
    ) -> Result<Self, String> {
        let host = authority_of(url);
        Self::of(limit, async {
            ask_for_page(dialer.open(url).await?, host.as_str(), path, body).await
        })
        .await
    }

    pub(super) fn is_ok(&self) -> bool {
        self.has_status("200")
    }

    pub(super) fn has_status(&self, code: &str) -> bool {
        self.head.split(' ').nth(1) == Some(code)
    }

    /// `name` is in lower case.
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| Some(line.strip_prefix(name)?.strip_prefix(':')?.trim()))
    }

    /// The error is the beginning of the text.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, String> {
        let parsed = serde_json::from_str(&self.body).ok().filter(|_| self.is_ok());
        parsed.ok_or_else(|| format!("it answers {}", self.beginning()))
    }

    pub(super) fn beginning(&self) -> String {
        shortened(self.body.trim().as_bytes())
    }
}

/// Whether a host stands for all addresses.
pub(super) fn is_any(host: &str) -> bool {
    host.is_empty() || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified())
}

/// Where this machine reaches a listen URL.
pub(super) fn reachable(url: &Url) -> String {
    if url.is_unix() || !is_any(url.host()) {
        return url.to_string();
    }
    format!("{}://127.0.0.1:{}", if url.is_tls() { "https" } else { "http" }, url.port())
}

/// The page `/metrics` of an etcd.
pub(super) struct Metrics(pub(super) String);

impl Metrics {
    /// The value of a metric without labels.
    pub(super) fn get(&self, name: &str) -> Option<u64> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        value.trim().parse::<f64>().ok().map(|value| value as u64)
    }
}
