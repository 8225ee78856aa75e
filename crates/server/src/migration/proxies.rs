//! Detects peer URLs behind a proxy that does not forward HTTP/2, including this member's own URL.
//! etcd members work through such a proxy, but Kelson members do not. The first migrated member
//! therefore has to report it while the etcd members still form a quorum.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kelson_raft::{Http2Answer, probe_http2};

use super::Migration;
use crate::peers::probes::Probes;

/// The time between two probes of a URL that is not known to support HTTP/2.
const ROUND: Duration = Duration::from_secs(3);

/// Probes the peer URLs until the future is dropped.
pub(crate) async fn run(migration: Arc<Migration>, connections: Arc<Probes>) {
    let app = &migration.app;
    let (_, own) = app.node.ids();
    let mut ticker = app.node.ticker(ROUND);
    let mut passing = BTreeSet::new();
    loop {
        ticker.tick().await;
        let mut urls = app.node.peer_urls();
        // The peer URL of a single member is never used, so it is not probed.
        if urls.iter().all(|(id, _)| *id == own) {
            urls.clear();
        }
        migration.http1_proxies.lock().retain(|url, _| urls.iter().any(|(_, it)| it == url));
        let answers = |id: u64| id == own || connections.active_since(id).is_some();
        passing.retain(|url: &(u64, String)| urls.contains(url) && answers(url.0));
        urls.retain(|url| !passing.contains(url));
        let probes = urls.iter().map(|(_, url)| probe_http2(app.node.connector(), url));
        let probed = join_all(probes).await;
        for ((id, url), answer) in urls.into_iter().zip(probed) {
            match answer {
                Ok((Http2Answer::Proxy(how), _)) => note_proxy(&migration, id, url, how),
                Ok((Http2Answer::Refused, _)) if id == own => {
                    note_proxy(&migration, id, url, "it refuses HTTP/2".to_owned());
                }
                // A closed connection proves nothing here: a TCP proxy also closes it while it
                // considers its member down.
                Ok((Http2Answer::Closed, _)) if !app.node.runs_etcd(id) => {}
                Ok(_) => {
                    migration.http1_proxies.lock().remove(&url);
                    passing.insert((id, url));
                }
                Err(_) => {}
            }
        }
    }
}

fn note_proxy(migration: &Migration, member: u64, url: String, how: String) {
    let text = format!("{url}: {how}");
    if migration.http1_proxies.lock().insert(url, text.clone()).is_none() {
        let words = "a peer URL leads through a proxy that does not pass HTTP/2, which Kelson \
            needs between members: let the proxy pass TCP or speak HTTP/2 to its member, and \
            migrate no other member until then";
        let detail = format!("A proxy passes no HTTP/2 at {text}");
        // The text is also logged in the field `error`, so that it appears beside the errors of the
        // failed RPCs, which name only the symptom.
        tracing::warn!(
            event = "http1-proxy",
            "member-id" = format!("{member:x}"),
            detail,
            error = detail,
            "{words}"
        );
    }
}
