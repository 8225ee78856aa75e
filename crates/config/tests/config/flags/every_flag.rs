//! Tests every flag in every syntax, with its default and its older names.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_config::{Config, FLAGS, OLD_NAMES, OldName, ValueKind};

use super::{config, parse};

/// Flag, value and further arguments for flags that need a specific value, or other flags, to be
/// valid.
const VALUES: &[(&str, &str, &[&str])] = &[
    ("name", "m1", &[]),
    ("heartbeat-interval", "50", &[]),
    ("election-timeout", "3000", &[]),
    ("listen-peer-urls", "http://127.0.0.1:1", &[]),
    ("listen-client-urls", "http://127.0.0.1:2", &["--advertise-client-urls=http://a:2"]),
    ("listen-client-http-urls", "http://127.0.0.1:3", &[]),
    ("listen-metrics-urls", "http://127.0.0.1:4", &[]),
    ("advertise-client-urls", "http://a:5", &[]),
    ("initial-advertise-peer-urls", "http://b:6", &[]),
    ("initial-cluster", "default=http://localhost:2380", &[]),
    ("initial-cluster-state", "existing", &[]),
    ("discovery-fallback", "exit", &[]),
    ("v2-deprecation", "gone", &[]),
    ("discovery-endpoints", "http://127.0.0.1:1", &["--discovery-token=t"]),
    ("discovery-token", "t", &["--discovery-endpoints=http://127.0.0.1:1"]),
    ("backend-bbolt-freelist-type", "array", &[]),
    ("auto-compaction-mode", "revision", &[]),
    ("auto-compaction-retention", "30m", &[]),
    ("watch-progress-notify-interval", "5s", &[]),
    ("feature-gates", "InitialCorruptCheck=true", &[]),
    ("cert-file", "c", &["--key-file=k"]),
    ("key-file", "k", &["--cert-file=c"]),
    ("client-cert-auth", "true", &["--trusted-ca-file=ca"]),
    ("peer-cert-file", "c", &["--peer-key-file=k"]),
    ("peer-key-file", "k", &["--peer-cert-file=c"]),
    ("peer-client-cert-auth", "true", &["--peer-trusted-ca-file=ca"]),
    ("cipher-suites", "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", &[]),
    ("tls-min-version", "TLS1.3", &[]),
    ("tls-max-version", "TLS1.3", &[]),
    ("bcrypt-cost", "12", &[]),
    ("backup-s3-endpoint", "http://127.0.0.1:7", &[]),
    ("memory-limit", "4GiB", &[]),
    ("audit-log-max-size", "1GiB", &[]),
    ("metrics", "extensive", &[]),
    ("logger", "zap", &[]),
    ("log-level", "debug", &[]),
    ("log-format", "console", &[]),
    ("config-file", "", &[]),
];

fn value_of(name: &str, kind: ValueKind) -> (&'static str, &'static [&'static str]) {
    if let Some((_, value, partners)) = VALUES.iter().find(|(known, ..)| *known == name) {
        return (value, partners);
    }
    let value = match kind {
        ValueKind::Text | ValueKind::List => "text",
        ValueKind::Bool => "true",
        ValueKind::Number => "7",
        ValueKind::Duration => "1m30s",
    };
    (value, &[])
}

#[test]
fn every_flag_parses_in_every_syntax() {
    for flag in FLAGS.iter() {
        let (value, partners) = value_of(flag.name, flag.kind);
        let mut forms =
            vec![vec![format!("--{}={value}", flag.name)], vec![format!("-{}={value}", flag.name)]];
        if flag.kind == ValueKind::Bool {
            forms.push(vec![format!("--{}", flag.name)]);
            forms.push(vec![format!("--{}=1", flag.name)]);
        } else {
            forms.push(vec![format!("--{}", flag.name), value.to_owned()]);
        }
        for form in forms {
            let mut arguments: Vec<&str> = form.iter().map(String::as_str).collect();
            arguments.extend(partners);
            let config = config(&arguments);
            assert_eq!((flag.show)(&config), value, "{form:?}");
        }
        if flag.kind == ValueKind::Bool {
            let off = format!("--{}=false", flag.name);
            assert_eq!((flag.show)(&config(&[&off])), "false", "{off}");
        }
    }
}

#[test]
fn every_flag_is_read_from_the_environment() {
    for flag in FLAGS.iter() {
        let (value, partners) = value_of(flag.name, flag.kind);
        let variable = format!("ETCD_{}", flag.name.to_uppercase().replace('-', "_"));
        let loaded = parse(partners, &[(&variable, value)]);
        let loaded = loaded.unwrap_or_else(|failure| panic!("{variable}: {failure:?}"));
        assert_eq!((flag.show)(&loaded.config), value, "{variable}");
    }
}

#[test]
fn the_documented_flags_exist_with_their_defaults() {
    let documented: BTreeMap<&str, &str> = BTreeMap::from([
        ("name", "default"),
        ("data-dir", ""),
        ("wal-dir", ""),
        ("snapshot-count", "10000"),
        ("snapshot-catchup-entries", "5000"),
        ("max-snapshots", "5"),
        ("max-wals", "5"),
        ("heartbeat-interval", "100"),
        ("election-timeout", "1000"),
        ("initial-election-tick-advance", "true"),
        ("listen-peer-urls", "http://localhost:2380"),
        ("listen-client-urls", "http://localhost:2379"),
        ("listen-client-http-urls", ""),
        ("listen-metrics-urls", ""),
        ("initial-advertise-peer-urls", "http://localhost:2380"),
        ("advertise-client-urls", "http://localhost:2379"),
        ("initial-cluster-state", "new"),
        ("initial-cluster-token", "etcd-cluster"),
        ("discovery-dial-timeout", "2s"),
        ("discovery-request-timeout", "5s"),
        ("discovery-keepalive-time", "2s"),
        ("discovery-keepalive-timeout", "6s"),
        ("discovery-insecure-transport", "true"),
        ("discovery-insecure-skip-tls-verify", "false"),
        ("discovery-fallback", "exit"),
        ("strict-reconfig-check", "true"),
        ("pre-vote", "true"),
        ("auto-compaction-mode", "periodic"),
        ("auto-compaction-retention", "0"),
        ("quota-backend-bytes", "0"),
        ("backend-bbolt-freelist-type", "map"),
        ("max-txn-ops", "128"),
        ("max-request-bytes", "1572864"),
        ("max-concurrent-streams", "4294967295"),
        ("grpc-keepalive-min-time", "5s"),
        ("grpc-keepalive-interval", "2h0m0s"),
        ("grpc-keepalive-timeout", "20s"),
        ("socket-reuse-port", "false"),
        ("socket-reuse-address", "false"),
        ("raft-read-timeout", "5s"),
        ("raft-write-timeout", "5s"),
        ("corrupt-check-time", "0s"),
        ("compact-hash-check-time", "1m0s"),
        ("downgrade-check-time", "5s"),
        ("warning-apply-duration", "100ms"),
        ("warning-unary-request-duration", "300ms"),
        ("memory-mlock", "false"),
        ("bootstrap-defrag-threshold-megabytes", "0"),
        ("memory-limit", "0"),
        ("backup-to", ""),
        ("backup-s3-endpoint", ""),
        ("backup-s3-region", ""),
        ("backup-s3-ca-file", ""),
        ("backup-s3-cloud-credentials", "false"),
        ("backup-key-file", ""),
        ("backup-interval", "1h0m0s"),
        ("backup-keep", "24"),
        ("backup-keep-for", "0s"),
        ("backup-keep-hourly", "0"),
        ("backup-keep-daily", "0"),
        ("backup-keep-weekly", "0"),
        ("backup-lag", "5s"),
        ("max-learners", "1"),
        ("unsafe-no-fsync", "false"),
        ("force-new-cluster", "false"),
        ("self-signed-cert-validity", "1"),
        ("tls-min-version", "TLS1.2"),
        ("tls-max-version", ""),
        ("cors", "*"),
        ("host-whitelist", "*"),
        ("auth-token", "simple"),
        ("bcrypt-cost", "10"),
        ("auth-token-ttl", "300"),
        ("enable-pprof", "false"),
        ("metrics", "basic"),
        ("enable-grpc-gateway", "true"),
        ("logger", "zap"),
        ("log-outputs", "default"),
        ("log-level", "info"),
        ("log-format", "json"),
        ("enable-log-rotation", "false"),
        ("enable-distributed-tracing", "false"),
        ("distributed-tracing-address", "localhost:4317"),
        ("distributed-tracing-service-name", "etcd"),
        ("distributed-tracing-sampling-rate", "0"),
    ]);
    let defaults = Config::default();
    for (name, default) in documented {
        let flag = FLAGS.iter().find(|flag| flag.name == name).expect(name);
        assert_eq!((flag.show)(&defaults), default, "{name}");
    }
    let others = [
        "client-cert-file",
        "client-key-file",
        "client-crl-file",
        "peer-crl-file",
        "client-cert-allowed-hostname",
        "auto-tls",
        "peer-auto-tls",
        "peer-client-cert-file",
        "peer-client-key-file",
        "peer-cert-allowed-cn",
        "peer-cert-allowed-hostname",
        "peer-skip-client-san-verification",
        "discovery-srv",
        "discovery-srv-name",
        "discovery-endpoints",
        "discovery-token",
        "discovery-cert",
        "discovery-key",
        "discovery-cacert",
        "discovery-user",
        "discovery-password",
        "backend-batch-interval",
        "backend-batch-limit",
        "compaction-batch-limit",
        "compaction-sleep-interval",
        "watch-progress-notify-interval",
        "v2-deprecation",
        "feature-gates",
        "config-file",
        "log-rotation-config-json",
        "distributed-tracing-instance-id",
        "initial-cluster",
    ];
    for name in others {
        assert!(FLAGS.iter().any(|flag| flag.name == name), "{name}");
    }
    let mut names: Vec<&str> = FLAGS.iter().map(|flag| flag.name).collect();
    names.extend(OLD_NAMES.iter().map(|(name, _)| *name));
    let count = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), count, "a name stands twice in the tables");
}

#[test]
fn every_old_name_is_accepted() {
    for (name, meaning) in OLD_NAMES {
        let argument = match meaning {
            OldName::Flag(new) => {
                let flag = FLAGS.iter().find(|flag| flag.name == *new).expect(new);
                format!("--{name}={}", value_of(new, flag.kind).0)
            }
            OldName::FeatureGate(_) => format!("--{name}=true"),
            OldName::OnlyValue(only) => format!("--{name}={only}"),
            OldName::Gone(_) => format!("--{name}=1"),
        };
        let mut arguments = vec![argument.as_str()];
        if *name == "experimental-enable-lease-checkpoint-persist" {
            arguments.push("--experimental-enable-lease-checkpoint");
        }
        let loaded = parse(&arguments, &[]).unwrap_or_else(|error| panic!("{name}: {error:?}"));
        let told = loaded.notices.iter().any(|notice| notice.message.contains(name));
        let is_silent = matches!(meaning, OldName::OnlyValue(_));
        assert!(told || is_silent, "nothing was said about --{name}");
    }
}

#[test]
fn old_names_set_what_the_new_ones_set() {
    let config = config(&[
        "--experimental-watch-progress-notify-interval=5s",
        "--experimental-initial-corrupt-check=true",
        "--experimental-snapshot-catch-up-entries=17",
    ]);
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(config.snapshot_catchup_entries, 17);
    assert!(config.feature_gates.enabled("InitialCorruptCheck"));
}
