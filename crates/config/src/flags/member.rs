//! The flags of the member itself: its data, timing, addresses and limits.

use super::{Effect, Flag, kind_of};
use crate::value::{FlagValue, parse_long_duration};

const NO_BBOLT: Effect = Effect::None("the store is not bbolt and writes in its own checkpoints");

pub(super) fn member_flags() -> Vec<Flag> {
    use Effect::{Full, Later, None as Never};
    vec![
        flag!("name", name, Full, "Human-readable name of this member."),
        flag!("data-dir", data_dir, Full, "Directory of the data; empty means <name>.etcd."),
        flag!(
            "wal-dir",
            wal_dir,
            Later(
                "Kelson's log is always in the data directory; keep the flag to convert that of etcd"
            ),
            "Directory of the log."
        ),
        flag!(
            "snapshot-count",
            snapshot_count,
            Never("the log is purged behind each checkpoint of the store"),
            "Log entries between two purges of the log."
        ),
        flag!(
            "snapshot-catchup-entries",
            snapshot_catchup_entries,
            Full,
            "Log entries kept for slow followers after a purge."
        ),
        flag!(
            "max-snapshots",
            max_snapshots,
            Never("snapshots are made when they are needed and not kept in files"),
            "Snapshot files to keep."
        ),
        flag!(
            "max-wals",
            max_wals,
            Never("log files are recycled as soon as their entries are stored"),
            "Log files to keep."
        ),
        flag!(
            "heartbeat-interval",
            heartbeat_interval_ms,
            Full,
            "Time between heartbeats, in milliseconds."
        ),
        flag!(
            "election-timeout",
            election_timeout_ms,
            Full,
            "Time without a leader before an election, in milliseconds."
        ),
        flag!(
            "initial-election-tick-advance",
            initial_election_tick_advance,
            Never("a member that starts waits for one election timeout at most"),
            "Shorten the first election."
        ),
        flag!("listen-peer-urls", listen_peer_urls, Full, "URLs to listen on for other members."),
        flag!(
            "listen-client-urls",
            listen_client_urls,
            Full,
            "URLs to listen on for clients (gRPC and HTTP)."
        ),
        flag!(
            "listen-client-http-urls",
            listen_client_http_urls,
            Full,
            "URLs for HTTP clients only; then listen-client-urls serves gRPC only."
        ),
        flag!(
            "listen-metrics-urls",
            listen_metrics_urls,
            Full,
            "Further URLs that answer /metrics, /health, /livez and /readyz."
        ),
        flag!(
            "quota-backend-bytes",
            quota_backend_bytes,
            Full,
            "Size that raises the NOSPACE alarm; 0 means 2 GiB, less than 0 none. Without the flag, \
             it follows disk and memory."
        ),
        flag!(
            "backend-bbolt-freelist-type",
            backend_bbolt_freelist_type,
            NO_BBOLT,
            "Kind of bbolt's free list, array or map."
        ),
        flag!(
            "backend-batch-interval",
            backend_batch_interval,
            Full,
            "Longest time before a checkpoint of the state; 0 means 1 s."
        ),
        flag!(
            "backend-batch-limit",
            backend_batch_limit,
            NO_BBOLT,
            "Most operations before a commit of the backend."
        ),
        flag!("max-txn-ops", max_txn_ops, Full, "Most operations in a transaction."),
        flag!("max-request-bytes", max_request_bytes, Full, "Largest request in bytes."),
        flag!(
            "max-concurrent-streams",
            max_concurrent_streams,
            Full,
            "Most streams a connection may have open."
        ),
        flag!(
            "grpc-keepalive-min-time",
            grpc_keepalive_min_time,
            Full,
            "Shortest time between a client's pings."
        ),
        flag!(
            "grpc-keepalive-interval",
            grpc_keepalive_interval,
            Full,
            "Time between pings to quiet clients; 0 means none."
        ),
        flag!(
            "grpc-keepalive-timeout",
            grpc_keepalive_timeout,
            Full,
            "Time without an answer to a ping before closing; 0 means none."
        ),
        flag!(
            "socket-reuse-port",
            socket_reuse_port,
            Full,
            "Set SO_REUSEPORT on listening sockets."
        ),
        flag!(
            "socket-reuse-address",
            socket_reuse_address,
            Full,
            "Set SO_REUSEADDR on listening sockets."
        ),
        flag!(
            "raft-read-timeout",
            raft_read_timeout,
            Never("a quiet peer connection is watched by its own keepalive"),
            "Read timeout of peer connections."
        ),
        flag!(
            "raft-write-timeout",
            raft_write_timeout,
            Never("a quiet peer connection is watched by its own keepalive"),
            "Write timeout of peer connections."
        ),
        flag!(
            "memory-mlock",
            memory_mlock,
            Later("memory is not locked yet"),
            "Keep memory from being swapped out."
        ),
        flag!(
            "bootstrap-defrag-threshold-megabytes",
            bootstrap_defrag_threshold_megabytes,
            Full,
            "Defragment at start if that frees so much; 0 means never."
        ),
        flag!(
            "memory-limit",
            memory_limit,
            Full,
            "Memory to use, such as 4GiB; 0 means three quarters of the machine's."
        ),
        flag!(
            "backup-to",
            backup_to,
            Full,
            "Repository of the backups, a directory or s3://BUCKET/PREFIX; empty means none."
        ),
        flag!(
            "backup-s3-endpoint",
            backup_s3_endpoint,
            Full,
            "URL of the store with the bucket, if it is not AWS."
        ),
        flag!("backup-s3-region", backup_s3_region, Full, "Region of the bucket."),
        flag!(
            "backup-s3-ca-file",
            backup_s3_ca_file,
            Full,
            "CAs that may sign the store's certificate, besides those of the system."
        ),
        flag!(
            "backup-s3-cloud-credentials",
            backup_s3_cloud_credentials,
            Full,
            "Ask the cloud that runs this machine for credentials."
        ),
        flag!(
            "backup-key-file",
            backup_key_file,
            Full,
            "Encrypt backups for the first key in this age key file, and for its public keys."
        ),
        flag!(
            "backup-interval",
            backup_interval,
            Full,
            "Time between two scheduled backups, or a cron line in UTC."
        ),
        flag!(
            "backup-keep",
            backup_keep,
            Full,
            "Verified backups to keep; older ones are removed."
        ),
        Flag {
            parse: |config, text| {
                config.backup_keep_for = parse_long_duration(text)?;
                Ok(())
            },
            ..flag!(
                "backup-keep-for",
                backup_keep_for,
                Full,
                "Keep backups at least for this time, however many there are."
            )
        },
        flag!(
            "backup-keep-hourly",
            backup_keep_hourly,
            Full,
            "Also keep the last backup of so many hours."
        ),
        flag!(
            "backup-keep-daily",
            backup_keep_daily,
            Full,
            "Also keep the last backup of so many days in UTC."
        ),
        flag!(
            "backup-keep-weekly",
            backup_keep_weekly,
            Full,
            "Also keep the last backup of so many weeks."
        ),
        flag!(
            "backup-lag",
            backup_lag,
            Full,
            "Save each change between two backups within this time; 0 saves none."
        ),
        flag!("max-learners", max_learners, Full, "Most learners in the cluster."),
        flag!(
            "unsafe-no-fsync",
            unsafe_no_fsync,
            Full,
            "Do not sync files: unsafe, loses data at power loss."
        ),
        flag!(
            "force-new-cluster",
            force_new_cluster,
            Full,
            "Make a one-member cluster of the data."
        ),
        flag!(
            "v2-deprecation",
            v2_deprecation,
            Never("the v2 store does not exist here"),
            "Phase of v2's removal."
        ),
        Flag {
            // A flag that is given again adds to the gates of the first one.
            parse: |config, text| {
                config.feature_gates.merge(FlagValue::parse(text)?);
                Ok(())
            },
            ..flag!("feature-gates", feature_gates, Full, "Feature gates, as A=true,B=false.")
        },
        flag!(
            "config-file",
            config_file,
            Full,
            "Read all settings from this YAML file; other flags and ETCD_* are ignored."
        ),
    ]
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use crate::flags::FLAGS;

    #[test]
    fn backups_are_kept_for_days() {
        let keep_for = FLAGS.iter().find(|flag| flag.name == "backup-keep-for");
        let parse = keep_for.expect("a flag").parse;
        let mut config = Config::default();
        assert!(parse(&mut config, "1mo").is_err() && parse(&mut config, "30d").is_ok());
        assert_eq!(config.backup_keep_for.as_secs(), 30 * 24 * 3600);
    }
}
