//! The flags for the formation of the cluster, automatic compaction and checks of its health.

use std::time::Duration;

use super::{Effect, Flag, kind_of};
use crate::value::FlagValue;
use crate::value::parse_long_duration;

pub(super) fn cluster_flags() -> Vec<Flag> {
    use Effect::{Full, Later, None as Never};
    vec![
        flag!(
            "initial-advertise-peer-urls",
            initial_advertise_peer_urls,
            Full,
            "Peer URLs to advertise to the other members."
        ),
        flag!(
            "advertise-client-urls",
            advertise_client_urls,
            Full,
            "Client URLs to advertise to the other members and to clients."
        ),
        flag!(
            "initial-cluster",
            initial_cluster,
            Full,
            "Members of a new cluster, as name=url,name=url."
        ),
        flag!("initial-cluster-state", initial_cluster_state, Full, "new or existing."),
        flag!(
            "initial-cluster-token",
            initial_cluster_token,
            Full,
            "Token that makes the ids of a new cluster and its members unique."
        ),
        flag!(
            "discovery-endpoints",
            discovery_endpoints,
            Full,
            "Endpoints of the discovery service."
        ),
        flag!("discovery-token", discovery_token, Full, "Token of the discovery service."),
        flag!(
            "discovery-dial-timeout",
            discovery_dial_timeout,
            Full,
            "Timeout for connecting to the discovery service."
        ),
        flag!(
            "discovery-request-timeout",
            discovery_request_timeout,
            Full,
            "Timeout for requests to the discovery service."
        ),
        flag!(
            "discovery-keepalive-time",
            discovery_keepalive_time,
            Full,
            "Time between keepalive pings to the discovery service."
        ),
        flag!(
            "discovery-keepalive-timeout",
            discovery_keepalive_timeout,
            Full,
            "Timeout for keepalive pings to the discovery service."
        ),
        flag!(
            "discovery-insecure-transport",
            discovery_insecure_transport,
            Full,
            "Connect to the discovery service without TLS."
        ),
        flag!(
            "discovery-insecure-skip-tls-verify",
            discovery_insecure_skip_tls_verify,
            Full,
            "Do not verify the certificate of the discovery service."
        ),
        flag!(
            "discovery-cert",
            discovery_cert,
            Full,
            "Client certificate for the discovery service."
        ),
        flag!("discovery-key", discovery_key, Full, "Private key of --discovery-cert."),
        flag!(
            "discovery-cacert",
            discovery_cacert,
            Full,
            "CA certificates for verifying the discovery service."
        ),
        flag!("discovery-user", discovery_user, Full, "User name for the discovery service."),
        flag!(
            "discovery-password",
            discovery_password,
            Full,
            "Password for the discovery service."
        ),
        flag!("discovery-srv", discovery_srv, Full, "DNS domain to find members by."),
        flag!("discovery-srv-name", discovery_srv_name, Full, "Suffix of the DNS service name."),
        flag!(
            "discovery-fallback",
            discovery_fallback,
            Never("a member whose discovery fails exits, because etcd 2's proxy is gone"),
            "What to do when discovery fails: exit or proxy."
        ),
        flag!(
            "strict-reconfig-check",
            strict_reconfig_check,
            Full,
            "Refuse member changes that would lose the quorum."
        ),
        flag!(
            "auto-heal",
            auto_heal,
            Full,
            "Replace this member automatically if its data is damaged or lost. Set the flag on \
             all members."
        ),
        flag!(
            "avoid-leadership",
            avoid_leadership,
            Full,
            "Let this member lead only while no other member can."
        ),
        Flag {
            parse: |config, text| {
                config.rollback_window = match text {
                    "0" | "off" => Duration::ZERO,
                    time => parse_long_duration(time)?,
                };
                Ok(())
            },
            ..flag!(
                "rollback-window",
                rollback_window,
                Full,
                "How long etcd can still start on this member's files after the last member was \
                 migrated, or off."
            )
        },
        flag!(
            "pre-vote",
            pre_vote,
            Never("Kelson always uses pre-vote"),
            "Hold a pre-vote before each election."
        ),
        flag!("auto-compaction-mode", auto_compaction_mode, Full, "periodic or revision."),
        flag!(
            "auto-compaction-retention",
            auto_compaction_retention,
            Full,
            "History to keep: hours or a duration in periodic mode, a number of revisions in \
             revision mode; 0 keeps all."
        ),
        flag!(
            "compaction-batch-limit",
            compaction_batch_limit,
            Full,
            "Maximum revisions removed per compaction batch; 0 means 1000."
        ),
        flag!(
            "compaction-sleep-interval",
            compaction_sleep_interval,
            Full,
            "Pause between compaction batches; 0 means 10ms."
        ),
        flag!(
            "watch-progress-notify-interval",
            watch_progress_notify_interval,
            Full,
            "Time between progress notices to idle watchers; 0 means 10m."
        ),
        flag!(
            "corrupt-check-time",
            corrupt_check_time,
            Full,
            "Time between comparisons of the members' data; 0 means never."
        ),
        flag!(
            "compact-hash-check-time",
            compact_hash_check_time,
            Full,
            "Time between comparisons of compaction hashes."
        ),
        flag!(
            "downgrade-check-time",
            downgrade_check_time,
            Later("downgrades are not offered yet"),
            "Time between checks of a downgrade."
        ),
        flag!(
            "warning-apply-duration",
            warning_apply_duration,
            Full,
            "Log a warning if applying a request takes longer than this."
        ),
        flag!(
            "warning-unary-request-duration",
            warning_unary_request_duration,
            Full,
            "Log a warning if a unary request takes longer than this."
        ),
    ]
}
