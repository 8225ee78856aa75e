//! The flags of logs, metrics and tracing.

use super::{Effect, Flag, kind_of};
use crate::value::FlagValue;

pub(super) fn observability_flags() -> Vec<Flag> {
    use Effect::{Full, None as Never};
    vec![
        flag!(
            "enable-pprof",
            enable_pprof,
            Never("there is no Go runtime to profile"),
            "Serve /debug/pprof/."
        ),
        flag!(
            "metrics",
            metrics,
            Full,
            "basic, or extensive to add latency histograms for every gRPC method."
        ),
        flag!("enable-grpc-gateway", enable_grpc_gateway, Full, "Serve JSON under /v3/."),
        flag!(
            "audit-log",
            audit_log,
            Full,
            "File to which one line of JSON is written for each change."
        ),
        flag!(
            "audit-log-include",
            audit_log_include,
            Full,
            "Log changes to keys only if the keys have one of these prefixes."
        ),
        flag!("audit-log-exclude", audit_log_exclude, Full, "Do not log keys with these prefixes."),
        flag!(
            "audit-log-max-size",
            audit_log_max_size,
            Full,
            "Start a new audit log file at this size; 0 means never."
        ),
        flag!("audit-log-keep", audit_log_keep, Full, "Number of rotated audit log files to keep."),
        flag!(
            "status-on-client-urls",
            status_on_client_urls,
            Full,
            "Serve the page /status on the client URLs, too."
        ),
        flag!(
            "status-public",
            status_public,
            Full,
            "Show names of keys, members and clients on --listen-metrics-urls without login or certificate."
        ),
        flag!("status-page", status_page, Full, "Serve the page /status."),
        flag!(
            "status-plain-login",
            status_plain_login,
            Full,
            "Let other machines log in to /status without TLS."
        ),
        flag!(
            "logger",
            logger,
            Never("--log-format selects the format of the log"),
            "zap, or capnslog of etcd 3.4."
        ),
        flag!("log-outputs", log_outputs, Full, "stdout, stderr, default or file names."),
        flag!("log-level", log_level, Full, "debug, info, warn, error, panic or fatal."),
        flag!("log-format", log_format, Full, "json or console."),
        flag!("enable-log-rotation", enable_log_rotation, Full, "Rotate log files."),
        flag!(
            "log-rotation-config-json",
            log_rotation_config_json,
            Full,
            "Log rotation settings, as JSON."
        ),
        flag!(
            "enable-distributed-tracing",
            enable_distributed_tracing,
            Full,
            "Send traces by OpenTelemetry."
        ),
        flag!(
            "distributed-tracing-address",
            distributed_tracing_address,
            Full,
            "Address of the collector."
        ),
        flag!(
            "distributed-tracing-service-name",
            distributed_tracing_service_name,
            Full,
            "Service name in traces."
        ),
        flag!(
            "distributed-tracing-instance-id",
            distributed_tracing_instance_id,
            Full,
            "Instance id in traces."
        ),
        flag!(
            "distributed-tracing-sampling-rate",
            distributed_tracing_sampling_rate,
            Full,
            "Traces kept per million."
        ),
    ]
}
