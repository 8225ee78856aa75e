//! The flags of the member itself: its data, timing, addresses and limits.

use super::{Effect, Flag, kind_of};
use crate::value::{FlagValue, parse_long_duration};

const NO_BBOLT: Effect =
    Effect::None("Kelson does not use bbolt, and writes its state in checkpoints");

pub(super) fn member_flags() -> Vec<Flag> {
    use Effect::{Full, Later, None as Never};
    vec![
        flag!("name", name, Full, "Human-readable name of this member."),
        flag!("data-dir", data_dir, Full, "Directory of the data; empty means <name>.etcd."),
        flag!(
            "wal-dir",
            wal_dir,
            Later(
                "Kelson's log is always in the data directory; keep the flag so that a migration \
                 finds etcd's log"
            ),
            "Directory of the log."
        ),
        flag!(
            "snapshot-count",
            snapshot_count,
            Never("the log is purged after each checkpoint of the state"),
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
            Never("snapshots are created on demand, and are not kept in files"),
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
            Never("a starting member waits for at most one election timeout"),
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
            "Store size that raises the NOSPACE alarm; 0 means 2 GiB, and a negative value means \
             no quota. Without the flag, the quota depends on disk and memory."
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
            "Maximum operations before a commit of the backend."
        ),
        flag!("max-txn-ops", max_txn_ops, Full, "Maximum operations in a transaction."),
        flag!("max-request-bytes", max_request_bytes, Full, "Largest request in bytes."),
        flag!(
            "max-concurrent-streams",
            max_concurrent_streams,
            Full,
            "Maximum concurrent streams per connection."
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
            "Time between pings to idle clients; 0 disables pings."
        ),
        flag!(
            "grpc-keepalive-timeout",
            grpc_keepalive_timeout,
            Full,
            "Close a connection if a ping is not answered within this time; 0 disables the \
             timeout."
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
            Never("keepalive pings monitor idle peer connections"),
            "Read timeout of peer connections."
        ),
        flag!(
            "raft-write-timeout",
            raft_write_timeout,
            Never("keepalive pings monitor idle peer connections"),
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
            "Defragment at startup if that frees at least this many megabytes; 0 means never."
        ),
        flag!(
            "memory-limit",
            memory_limit,
            Full,
            "Memory to use, such as 4GiB; 0 means three quarters of the memory of the machine or \
             its cgroup."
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
            "URL of the S3 service, if it is not AWS."
        ),
        flag!("backup-s3-region", backup_s3_region, Full, "Region of the bucket."),
        flag!(
            "backup-s3-ca-file",
            backup_s3_ca_file,
            Full,
            "CA certificates for verifying the S3 service, in addition to the system's."
        ),
        flag!(
            "backup-s3-cloud-credentials",
            backup_s3_cloud_credentials,
            Full,
            "Get S3 credentials from the cloud provider that runs this machine."
        ),
        flag!(
            "backup-key-file",
            backup_key_file,
            Full,
            "Encrypt backups for the first key in this age key file, and for every public key in \
             the file."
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
            "Also keep the last backup of each of this many hours."
        ),
        flag!(
            "backup-keep-daily",
            backup_keep_daily,
            Full,
            "Also keep the last backup of each of this many days (UTC)."
        ),
        flag!(
            "backup-keep-weekly",
            backup_keep_weekly,
            Full,
            "Also keep the last backup of each of this many weeks."
        ),
        flag!(
            "backup-lag",
            backup_lag,
            Full,
            "Save each change to the change log within this time; 0 disables the change log."
        ),
        flag!("max-learners", max_learners, Full, "Maximum number of learners in the cluster."),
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
            "Remove all other members, and start as a one-member cluster with the existing data."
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
