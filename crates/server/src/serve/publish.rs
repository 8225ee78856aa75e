//! Publishes this member's name and client URLs to its cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::command::{MemberPublish, command::Op};
use kelson_config::Config;

use super::texts;
use crate::app::App;
use crate::peers::probes::Probes;

/// Pause between two attempts to publish this member's name and client URLs.
const PUBLISH_RETRY: Duration = Duration::from_millis(500);

/// Publishes this member's name and client URLs through Raft. Retries until it succeeds.
pub(super) async fn publish(app: &App, probes: &Probes, config: &Config) {
    let id = app.node.status().member_id;
    let client_urls = texts(&config.advertise_client_urls);
    // The storage UUID is left empty while the rollback window is open. Members of all versions
    // then expect that this member may run etcd, and write the log in a format that etcd can apply.
    let storage_uuid = match app.rollback.window().is_some_and(|window| window.is_open()) {
        true => Bytes::new(),
        false => Bytes::copy_from_slice(&app.node.storage_uuid()),
    };
    loop {
        let message = MemberPublish {
            id,
            name: config.name.clone(),
            client_urls: client_urls.clone(),
            storage_uuid: storage_uuid.clone(),
        };
        match app.node.propose(Op::MemberPublish(message)).await {
            Ok(outcome) if outcome.result.is_ok() => break,
            Ok(outcome) => tracing::warn!(result = ?outcome.result, "cannot publish the member"),
            Err(error) => tracing::warn!(%error, "cannot publish the member; trying again"),
        }
        tokio::time::sleep(PUBLISH_RETRY).await;
    }
    probes.has_published.store(true, Ordering::Relaxed);
    tracing::info!(
        "local-member-id" = format!("{id:x}"),
        "local-member-name" = config.name,
        "client-urls" = client_urls.join(","),
        "published local member to cluster through raft"
    );
}
