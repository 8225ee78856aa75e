//! Converts the settings for the raft crate, and finds the initial members of a new cluster.

use std::sync::Arc;
use std::time::Duration;

use kelson_config::{Config, Url};
use kelson_net::dns::Resolver;
use kelson_raft::NodeConfig;

use super::discovery::{self, DiscoveryError};
use super::{ServeError, again, memory, notify, texts};
use crate::net::dial::Dialer;
use crate::net::shutdown::signal_guard;

/// Number of heartbeats within which a leader on the same machine contacts a member that starts.
const NEAR_HEARTBEATS: u32 = 3;

/// Converts the settings for the raft crate.
pub(super) async fn node_config(
    config: &Config,
    dialer: &Dialer,
) -> Result<NodeConfig, ServeError> {
    let mut storage = kelson_storage::Options::new(&config.data_dir);
    let limits = config.limits();
    storage.compaction_batch_limit = limits.compaction_batch_limit;
    storage.compaction_sleep = limits.compaction_sleep_interval;
    storage.slow_apply = limits.warning_apply_duration;
    memory::divide(config.memory_limit.0, &mut storage);
    if !config.backend_batch_interval.is_zero() {
        storage.checkpoint_interval = config.backend_batch_interval;
    }
    let initial_cluster = initial_members(config).await?;
    let advertise_peer_urls = if config.has_data() {
        texts(&config.initial_advertise_peer_urls)
    } else {
        config.own_peer_urls(&initial_cluster).map_err(ServeError::Settings)?
    };
    // As in etcd, the discovery token replaces the cluster token, which makes the ids of the
    // cluster unique.
    let token = match config.discovery_token.as_str() {
        "" => &config.initial_cluster_token,
        token => token,
    };
    Ok(NodeConfig {
        name: config.name.clone(),
        data_dir: config.data_dir.clone().into(),
        initial_cluster,
        initial_cluster_token: token.to_owned(),
        advertise_peer_urls,
        initial_state_existing: config.initial_cluster_state == "existing",
        heartbeat_interval: config.heartbeat(),
        election_timeout: config.election(),
        sole_voter_wait: sole_voter_wait(config),
        unsafe_no_fsync: config.unsafe_no_fsync,
        max_request_bytes: config.max_request_bytes,
        snapshot_catchup_entries: config.snapshot_catchup_entries,
        force_new_cluster: config.force_new_cluster,
        is_restart: again::restarted().is_some(),
        auto_heal: config.auto_heal,
        wants_window: !config.rollback_window.is_zero(),
        quota_flag: config.quota_flag(),
        pins_data_dir: true,
        max_learners: config.max_learners,
        etcd_wal_dir: (!config.wal_dir.is_empty()).then(|| config.wal_dir.clone().into()),
        connect: dialer.connector(),
        start_report: Arc::new(notify::extend_start),
        before_restart: Arc::new(signal_guard().map_err(ServeError::Signals)?),
        storage,
        ..NodeConfig::with_defaults(&config.data_dir)
    })
}

/// Returns the initial members from the flags or discovery. A member that has data needs no
/// discovery.
async fn initial_members(config: &Config) -> Result<discovery::InitialMembers, ServeError> {
    if config.has_data() {
        // The initial members are ignored once the member has data, so the flags need not even be
        // valid.
        return Ok(config.cluster_members().unwrap_or_default());
    }
    if !config.discovery_endpoints.is_empty() {
        return Ok(discovery::service::discover(config).await?);
    }
    if !config.discovery_srv.is_empty() {
        let resolver =
            Resolver::from_system().map_err(|error| DiscoveryError(error.to_string()))?;
        return Ok(discovery::srv::discover(config, &resolver).await?);
    }
    config.cluster_members().map_err(ServeError::Settings)
}

/// How long a starting member waits for other members before it leads, if its own log names it as
/// the only voter (see the raft crate's `sole_voter` module). If other members exist and can be
/// reached, one of them contacts this member within this time, because the timeouts suit the
/// distance between the members.
pub(super) fn sole_voter_wait(config: &Config) -> Duration {
    let is_near = |url: &Url| {
        let ip = url.host().parse::<std::net::IpAddr>();
        url.is_unix() || url.host() == "localhost" || ip.is_ok_and(|ip| ip.is_loopback())
    };
    if config.initial_advertise_peer_urls.iter().all(is_near) {
        return config.election().min(NEAR_HEARTBEATS * config.heartbeat());
    }
    config.election()
}

/// Whether an advertised peer URL has a port or an address on which this member does not listen.
pub(super) fn is_behind_proxy(config: &Config) -> bool {
    let address = |url: &Url| url.host().parse::<std::net::IpAddr>().ok();
    let leads_to = |url: &Url, listener: &Url| {
        let addresses = address(url).zip(address(listener));
        url.port() == listener.port()
            && addresses.is_none_or(|(named, own)| named == own || own.is_unspecified())
    };
    let is_own = |url| config.listen_peer_urls.iter().any(|listener| leads_to(url, listener));
    !config.initial_advertise_peer_urls.iter().all(is_own)
}
