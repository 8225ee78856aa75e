//! Limits on requests, which the services check before they propose anything. They are created once
//! from the flags and do not change while the process runs. Limits on connections are in `net`,
//! those on queues in the raft crate.

use std::time::Duration;

/// By how many bytes a gRPC message may exceed [`Limits::max_request_bytes`] before the transport
/// refuses it. The extra bytes are for the envelope around a request. Source: etcd's
/// `grpcOverheadBytes`.
pub(crate) const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;

/// The quota in effect when `--quota-backend-bytes` is 0, and the lowest one without the flag.
pub const DEFAULT_QUOTA_BYTES: i64 = 2 * 1024 * 1024 * 1024;

/// [`Limits::lease_checkpoint`] if the feature gate is on. Source: etcd.
pub(crate) const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// The shortest [`Limits::progress_notify_interval`]. As in etcd, shorter settings are raised to
/// it.
pub(crate) const PROGRESS_NOTIFY_MIN: Duration = Duration::from_millis(100);

/// Limits of requests, from the flags of the same names.
#[derive(Clone, Debug, PartialEq)]
pub struct Limits {
    /// Largest command in bytes; a larger one fails with `request is too large`.
    pub max_request_bytes: usize,
    /// Most comparisons, or operations in either branch, of a transaction. Nested ones count too.
    pub max_txn_ops: usize,
    /// Size on disk at which writes fail with `database space exceeded`; 0 or less means no quota.
    /// Unit: bytes. The flag's 0 is already replaced by [`DEFAULT_QUOTA_BYTES`] here.
    pub quota_backend_bytes: i64,
    /// How long a proposal or linearizable read may take before it fails with `request timed out`.
    pub request_timeout: Duration,
    /// Time between two heartbeats of the leader.
    pub heartbeat: Duration,
    /// Time without a leader before an election. Streams that require a leader end after three of
    /// these.
    pub election_timeout: Duration,
    /// Shortest TTL of a lease; shorter requests are raised to it. Unit: seconds.
    pub min_lease_ttl: i64,
    /// How often an idle watcher with `progress_notify` receives the store revision.
    pub progress_notify_interval: Duration,
    /// Most HTTP/2 streams on one connection.
    pub max_concurrent_streams: u32,
    /// Most learners in a cluster; adding another fails with `too many learner members`.
    pub max_learners: usize,
    /// Refuse member changes that could lose the quorum of started members.
    pub strict_reconfig_check: bool,
    /// Replace a member with damaged data when it asks for that.
    pub auto_heal: bool,
    /// Requests slower than this are logged as `apply request took too long`.
    pub warning_apply_duration: Duration,
    /// Unary requests slower than this are logged as `request stats`.
    pub warning_unary_request_duration: Duration,
    /// Renew leases without asking a quorum whether this member still leads (feature gate of etcd
    /// 3.7).
    pub fast_lease_keep_alive: bool,
    /// How often the log records the remaining TTL of leases that have more than this time left
    /// (feature gate LeaseCheckpoint); `None` = never.
    pub lease_checkpoint: Option<Duration>,
    /// How much history automatic compaction keeps.
    pub auto_compaction: AutoCompaction,
    /// Cost of bcrypt, the logarithm of its number of rounds: 4 to 31.
    pub bcrypt_cost: u32,
    /// Most keys that one physical compaction step removes.
    pub compaction_batch_limit: usize,
    /// Pause between two physical compaction steps.
    pub compaction_sleep_interval: Duration,
}

/// The rule of `--auto-compaction-mode` and `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Retention 0: history stays until a client compacts.
    Off,
    /// Keep revisions that are younger than this.
    Periodic(Duration),
    /// Keep this many revisions.
    Revision(i64),
}

impl Limits {
    /// Largest gRPC message that is decoded. The transport refuses larger ones with
    /// `ResourceExhausted`. Unit: bytes.
    #[must_use]
    pub fn max_decoding_bytes(&self) -> usize {
        self.max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES)
    }
}

impl Default for Limits {
    /// The limits if no flag is set.
    fn default() -> Self {
        Self {
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            quota_backend_bytes: DEFAULT_QUOTA_BYTES,
            request_timeout: request_timeout(Duration::from_millis(1000)),
            heartbeat: Duration::from_millis(100),
            election_timeout: Duration::from_millis(1000),
            min_lease_ttl: min_lease_ttl(Duration::from_millis(100), Duration::from_millis(1000)),
            progress_notify_interval: Duration::from_secs(600),
            max_concurrent_streams: u32::MAX,
            max_learners: 1,
            strict_reconfig_check: true,
            auto_heal: false,
            warning_apply_duration: Duration::from_millis(100),
            warning_unary_request_duration: Duration::from_millis(300),
            fast_lease_keep_alive: true,
            lease_checkpoint: None,
            auto_compaction: AutoCompaction::Off,
            bcrypt_cost: 10,
            compaction_batch_limit: 1000,
            compaction_sleep_interval: Duration::from_millis(10),
        }
    }
}

/// Five seconds for queue, disk and apply, plus two election timeouts for a leader change.
#[must_use]
pub(crate) fn request_timeout(election: Duration) -> Duration {
    Duration::from_secs(5) + 2 * election
}

/// One and a half election timeouts (counted in whole heartbeats), in seconds, rounded up: a
/// shorter lease could end before a new leader was able to renew it.
#[must_use]
pub(crate) fn min_lease_ttl(heartbeat: Duration, election: Duration) -> i64 {
    let heartbeat_ms = heartbeat.as_millis().max(1);
    let ticks = election.as_millis() / heartbeat_ms;
    let ttl_ms = (3 * ticks / 2) * heartbeat_ms;
    i64::try_from(ttl_ms.div_ceil(1000)).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_times_match_etcd_at_its_defaults() {
        let limits = Limits::default();
        assert_eq!(limits.request_timeout, Duration::from_secs(7));
        assert_eq!(limits.min_lease_ttl, 2);
        assert_eq!(limits.max_decoding_bytes(), 2_097_152);
    }

    #[test]
    fn slow_elections_raise_the_shortest_lease() {
        assert_eq!(min_lease_ttl(Duration::from_millis(500), Duration::from_millis(5000)), 8);
    }
}
