//! Flag names from older versions of etcd and from other tools.

use crate::value::ValueKind;

/// What an old or obsolete flag name means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldName {
    /// Old name of this flag.
    Flag(&'static str),
    /// Boolean flag that this feature gate has replaced.
    FeatureGate(&'static str),
    /// Removed from etcd; any value is accepted and has no effect.
    Gone(ValueKind),
    /// Removed from etcd; only this value and the empty one are accepted, others are refused.
    OnlyValue(&'static str),
}

/// Names from older versions of etcd and from other tools, with their meaning.
pub const OLD_NAMES: &[(&str, OldName)] = &[
    (
        "experimental-bootstrap-defrag-threshold-megabytes",
        OldName::Flag("bootstrap-defrag-threshold-megabytes"),
    ),
    ("experimental-compact-hash-check-time", OldName::Flag("compact-hash-check-time")),
    ("experimental-compaction-batch-limit", OldName::Flag("compaction-batch-limit")),
    ("experimental-compaction-sleep-interval", OldName::Flag("compaction-sleep-interval")),
    ("experimental-corrupt-check-time", OldName::Flag("corrupt-check-time")),
    ("experimental-distributed-tracing-address", OldName::Flag("distributed-tracing-address")),
    (
        "experimental-distributed-tracing-instance-id",
        OldName::Flag("distributed-tracing-instance-id"),
    ),
    (
        "experimental-distributed-tracing-sampling-rate",
        OldName::Flag("distributed-tracing-sampling-rate"),
    ),
    (
        "experimental-distributed-tracing-service-name",
        OldName::Flag("distributed-tracing-service-name"),
    ),
    ("experimental-enable-distributed-tracing", OldName::Flag("enable-distributed-tracing")),
    ("experimental-downgrade-check-time", OldName::Flag("downgrade-check-time")),
    ("experimental-memory-mlock", OldName::Flag("memory-mlock")),
    (
        "experimental-peer-skip-client-san-verification",
        OldName::Flag("peer-skip-client-san-verification"),
    ),
    ("experimental-warning-apply-duration", OldName::Flag("warning-apply-duration")),
    (
        "experimental-warning-unary-request-duration",
        OldName::Flag("warning-unary-request-duration"),
    ),
    (
        "experimental-watch-progress-notify-interval",
        OldName::Flag("watch-progress-notify-interval"),
    ),
    ("experimental-snapshot-catchup-entries", OldName::Flag("snapshot-catchup-entries")),
    ("experimental-snapshot-catch-up-entries", OldName::Flag("snapshot-catchup-entries")),
    ("experimental-backend-bbolt-freelist-type", OldName::Flag("backend-bbolt-freelist-type")),
    ("log-output", OldName::Flag("log-outputs")),
    ("experimental-max-learners", OldName::Flag("max-learners")),
    ("experimental-stop-grpc-service-on-defrag", OldName::FeatureGate("StopGRPCServiceOnDefrag")),
    ("experimental-initial-corrupt-check", OldName::FeatureGate("InitialCorruptCheck")),
    ("experimental-compact-hash-check-enabled", OldName::FeatureGate("CompactHashCheck")),
    (
        "experimental-txn-mode-write-with-shared-buffer",
        OldName::FeatureGate("TxnModeWriteWithSharedBuffer"),
    ),
    ("experimental-enable-lease-checkpoint", OldName::FeatureGate("LeaseCheckpoint")),
    (
        "experimental-enable-lease-checkpoint-persist",
        OldName::FeatureGate("LeaseCheckpointPersist"),
    ),
    ("discovery", OldName::OnlyValue("")),
    ("discovery-proxy", OldName::OnlyValue("")),
    ("proxy", OldName::OnlyValue("off")),
    ("proxy-dial-timeout", OldName::Gone(ValueKind::Number)),
    ("proxy-failure-wait", OldName::Gone(ValueKind::Number)),
    ("proxy-read-timeout", OldName::Gone(ValueKind::Number)),
    ("proxy-refresh-interval", OldName::Gone(ValueKind::Number)),
    ("proxy-write-timeout", OldName::Gone(ValueKind::Number)),
    ("debug", OldName::Gone(ValueKind::Bool)),
    ("log-package-levels", OldName::Gone(ValueKind::Text)),
    ("enable-v2", OldName::Gone(ValueKind::Bool)),
    ("experimental-enable-v2v3", OldName::Gone(ValueKind::Text)),
    ("next-cluster-version-compatible", OldName::Gone(ValueKind::Bool)),
    // Without effect since etcd 2. As in etcd, they parse as booleans, so the next argument is not
    // their value.
    ("cluster-active-size", OldName::Gone(ValueKind::Bool)),
    ("cluster-remove-delay", OldName::Gone(ValueKind::Bool)),
    ("cluster-sync-interval", OldName::Gone(ValueKind::Bool)),
    ("config", OldName::Gone(ValueKind::Bool)),
    ("force", OldName::Gone(ValueKind::Bool)),
    ("max-result-buffer", OldName::Gone(ValueKind::Bool)),
    ("max-retry-attempts", OldName::Gone(ValueKind::Bool)),
    ("peer-heartbeat-interval", OldName::Gone(ValueKind::Bool)),
    ("peer-election-timeout", OldName::Gone(ValueKind::Bool)),
    ("retry-interval", OldName::Gone(ValueKind::Bool)),
    ("snapshot", OldName::Gone(ValueKind::Bool)),
    ("v", OldName::Gone(ValueKind::Bool)),
    ("vv", OldName::Gone(ValueKind::Bool)),
];
