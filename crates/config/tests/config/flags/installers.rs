//! Tests the complete settings that installers of etcd generate, and config files.

use std::time::Duration;

use kelson_config::limits::AutoCompaction;
use kelson_config::{ConfigError, LoadedConfig};

use super::{config, failure, parse};

/// The arguments of a kubeadm static pod. `rest` differs between kubeadm versions.
fn kubeadm(rest: &[&'static str]) -> Vec<&'static str> {
    let mut arguments = vec![
        "--advertise-client-urls=https://10.0.0.1:2379",
        "--cert-file=/etc/kubernetes/pki/etcd/server.crt",
        "--client-cert-auth=true",
        "--data-dir=/var/lib/etcd-of-no-one",
        "--initial-advertise-peer-urls=https://10.0.0.1:2380",
        "--initial-cluster=cp1=https://10.0.0.1:2380",
        "--key-file=/etc/kubernetes/pki/etcd/server.key",
        "--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        "--listen-peer-urls=https://10.0.0.1:2380",
        "--name=cp1",
        "--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt",
        "--peer-client-cert-auth=true",
        "--peer-key-file=/etc/kubernetes/pki/etcd/peer.key",
        "--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
        "--snapshot-count=10000",
        "--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt",
    ];
    arguments.extend(rest);
    arguments
}

#[test]
fn kubeadm_argument_lists_are_accepted() {
    let old = kubeadm(&[
        "--experimental-initial-corrupt-check=true",
        "--experimental-watch-progress-notify-interval=5s",
    ]);
    let new = kubeadm(&[
        "--feature-gates=InitialCorruptCheck=true",
        "--watch-progress-notify-interval=5s",
    ]);
    let old = config(&old);
    let new = config(&new);
    assert_eq!(old, new);
    assert_eq!(new.listen_client_urls.len(), 2);
    assert!(new.client_tls.client_cert_auth && new.peer_tls.client_cert_auth);
    assert_eq!(new.watch_progress_notify_interval, Duration::from_secs(5));
    assert!(new.feature_gates.enabled("InitialCorruptCheck"));

    let joining = [
        "--initial-cluster-state=existing",
        "--initial-advertise-peer-urls=https://[fd00::2]:2380",
        "--initial-cluster=cp1=https://[fd00::1]:2380,cp2=https://[fd00::2]:2380",
        "--listen-client-urls=https://[::1]:2379,https://[fd00::2]:2379",
        "--advertise-client-urls=https://[fd00::2]:2379",
        "--listen-metrics-urls=http://[::1]:2381",
        "--cert-file=c",
        "--key-file=k",
        "--name=cp2",
    ];
    assert_eq!(config(&joining).initial_cluster_state, "existing");
}

#[test]
fn kops_environment_is_accepted() {
    let environment = [
        ("ETCD_DATA_DIR", "/rootfs/mnt/of-no-one/data"),
        ("ETCD_LOGGER", "zap"),
        ("ETCD_LOG_OUTPUTS", "stdout"),
        ("ETCD_LISTEN_PEER_URLS", "https://0.0.0.0:2380"),
        ("ETCD_LISTEN_CLIENT_URLS", "https://0.0.0.0:4001"),
        ("ETCD_ADVERTISE_CLIENT_URLS", "https://etcd-a.internal.example:4001"),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", "https://etcd-a.internal.example:2380"),
        ("ETCD_LISTEN_METRICS_URLS", "http://0.0.0.0:8081"),
        ("ETCD_INITIAL_CLUSTER_STATE", "new"),
        ("ETCD_NAME", "etcd-a"),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "token"),
        ("ETCD_INITIAL_CLUSTER", "etcd-a=https://etcd-a.internal.example:2380"),
        ("ETCD_STRICT_RECONFIG_CHECK", "true"),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "true"),
        ("ETCD_PEER_TRUSTED_CA_FILE", "/p/ca.crt"),
        ("ETCD_PEER_CERT_FILE", "/p/me.crt"),
        ("ETCD_PEER_KEY_FILE", "/p/me.key"),
        ("ETCD_CLIENT_CERT_AUTH", "true"),
        ("ETCD_TRUSTED_CA_FILE", "/c/ca.crt"),
        ("ETCD_CERT_FILE", "/c/server.crt"),
        ("ETCD_KEY_FILE", "/c/server.key"),
        ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
    ];
    let loaded = parse(&["--force-new-cluster"], &environment).expect("accepted");
    assert_eq!(loaded.config.name, "etcd-a");
    assert_eq!(loaded.config.log_outputs, ["stdout"]);
    assert!(loaded.config.feature_gates.enabled("InitialCorruptCheck"));
    assert!(loaded.config.force_new_cluster);
}

#[test]
fn operator_and_debian_lists_are_accepted() {
    let arguments = [
        "--name=sample-0",
        "--listen-peer-urls=http://0.0.0.0:2380",
        "--listen-client-urls=http://0.0.0.0:2379",
        "--initial-advertise-peer-urls=http://sample-0.sample.default.svc:2380",
        "--advertise-client-urls=http://sample-0.sample.default.svc:2379",
    ];
    let environment = [
        ("ETCD_INITIAL_CLUSTER_STATE", "new"),
        ("ETCD_INITIAL_CLUSTER", "sample-0=http://sample-0.sample.default.svc:2380"),
        ("ETCD_DATA_DIR", "/var/lib/etcd-of-no-one"),
    ];
    let loaded = parse(&arguments, &environment).expect("accepted");
    assert_eq!(loaded.config.cluster_members().map(|members| members.len()), Ok(1));

    let debian = [("ETCD_NAME", "host"), ("ETCD_DATA_DIR", "/var/lib/etcd-of-no-one/default")];
    let loaded = parse(&[], &debian).expect("accepted");
    assert_eq!(loaded.config.initial_cluster, "host=http://localhost:2380");
}

fn from_file(text: &str) -> Result<LoadedConfig, ConfigError> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("config");
    std::fs::write(&path, text).expect("written");
    let path = path.display().to_string();
    // With a config file, flags and variables are ignored, even if they conflict.
    parse(&["--config-file", &path, "--name=flag"], &[("ETCD_NAME", "variable")])
}

#[test]
fn rke2_config_file_is_accepted() {
    let text = "\
advertise-client-urls: https://10.0.0.1:2379
client-transport-security:
  cert-file: /s/server-client.crt
  client-cert-auth: true
  key-file: /s/server-client.key
  trusted-ca-file: /s/server-ca.crt
data-dir: /var/lib/rancher/rke2/server/db/etcd-of-no-one
election-timeout: 5000
experimental-initial-corrupt-check: true
experimental-watch-progress-notify-interval: 5000000000
heartbeat-interval: 500
initial-advertise-peer-urls: https://10.0.0.1:2380
initial-cluster: node-1=https://10.0.0.1:2380
initial-cluster-state: new
listen-client-http-urls: https://127.0.0.1:2382
listen-client-urls: https://127.0.0.1:2379,https://10.0.0.1:2379
listen-metrics-urls: http://127.0.0.1:2381
listen-peer-urls: https://127.0.0.1:2380,https://10.0.0.1:2380
log-outputs:
- stderr
logger: zap
name: node-1
peer-transport-security:
  cert-file: /s/peer.crt
  client-cert-auth: true
  key-file: /s/peer.key
  trusted-ca-file: /s/peer-ca.crt
snapshot-count: 10000
socket-options:
  reuse-address: true
  reuse-port: true
";
    let config = from_file(text).expect("accepted").config;
    assert_eq!(config.name, "node-1");
    assert_eq!(config.heartbeat_interval_ms, 500);
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(5));
    assert_eq!(config.log_outputs, ["stderr"]);
    assert_eq!(config.client_tls.cert_file, "/s/server-client.crt");
    assert_eq!(config.peer_tls.trusted_ca_file, "/s/peer-ca.crt");
    assert!(config.peer_tls.client_cert_auth && config.client_tls.client_cert_auth);
    assert!(config.socket_reuse_port && config.socket_reuse_address);
    assert!(config.feature_gates.enabled("InitialCorruptCheck"));
}

#[test]
fn druid_config_file_is_accepted() {
    let text = "\
name: etcd-main-0
data-dir: /var/etcd/data/of-no-one
metrics: basic
snapshot-count: 10000
quota-backend-bytes: 8589934592
enable-grpc-gateway: true
next-cluster-version-compatible: false
initial-cluster-token: etcd-cluster
initial-cluster-state: new
initial-cluster: etcd-main-0=https://etcd-main-0.etcd-main-peer.ns.svc:2380
auto-compaction-mode: periodic
auto-compaction-retention: 30m
backend-bbolt-freelist-type: array
listen-client-urls: https://0.0.0.0:2379
advertise-client-urls: https://etcd-main-0.etcd-main-peer.ns.svc:2379
listen-peer-urls: https://0.0.0.0:2380
initial-advertise-peer-urls: https://etcd-main-0.etcd-main-peer.ns.svc:2380
client-transport-security:
  cert-file: /s/tls.crt
  key-file: /s/tls.key
  client-cert-auth: true
  trusted-ca-file: /s/bundle.crt
  auto-tls: false
peer-transport-security:
  cert-file: /p/tls.crt
  key-file: /p/tls.key
  client-cert-auth: true
  trusted-ca-file: /p/bundle.crt
  auto-tls: false
  skip-client-san-verification: true
";
    let config = from_file(text).expect("accepted").config;
    assert_eq!(config.quota_backend_bytes, 8 << 30);
    assert_eq!(
        config.limits().auto_compaction,
        AutoCompaction::Periodic(Duration::from_secs(1800))
    );
    assert!(config.peer_tls.skip_client_san_verification);
}

#[test]
fn config_files_may_be_json_and_hold_unknown_keys() {
    let loaded = from_file(
        r#"{"name": "j", "corrupt-check-time": "5s", "nope": {"a": 1}, "cipher-suites":
            ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"],
            "peer-transport-security": {"allowed-cn": ["a", "b"]}}"#,
    );
    let loaded = loaded.expect("accepted");
    assert_eq!(loaded.config.corrupt_check_time, Duration::from_secs(5));
    assert_eq!(loaded.config.cipher_suites.len(), 2);
    assert_eq!(loaded.config.peer_tls.allowed_cn, ["a", "b"]);
    assert!(loaded.notices.iter().any(|notice| notice.value == "nope"));
    assert_eq!(from_file("").expect("an empty file").config.name, "default");
}

#[test]
fn a_sample_file_of_etcd_may_name_the_proxy_that_is_gone() {
    let loaded = from_file("name: m1\ndiscovery-fallback: 'proxy'\n").expect("accepted");
    assert_eq!(loaded.config.name, "m1");
    assert!(loaded.notices.iter().any(|notice| notice.value == "discovery-fallback"));
}

/// Installers spell out the defaults of the release that they were written for.
#[test]
fn the_defaults_of_etcd_3_4_and_3_5_are_accepted_from_each_source() {
    for (name, value) in [
        ("discovery-fallback", "proxy"),
        ("v2-deprecation", "not-yet"),
        ("logger", "capnslog"),
        ("debug", "false"),
        ("log-package-levels", ""),
        ("log-output", "default"),
        ("experimental-backend-bbolt-freelist-type", "array"),
        ("experimental-backend-bbolt-freelist-type", ""),
    ] {
        parse(&[&format!("--{name}={value}")], &[]).expect(name);
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        parse(&[], &[(&variable, value)]).expect(name);
        from_file(&format!("{name}: '{value}'\n")).expect(name);
    }
}

#[test]
fn bad_config_files_end_with_1() {
    for text in ["name: [", "- a", "heartbeat-interval: soon", "client-transport-security: 1"] {
        assert_eq!(from_file(text).expect_err("refused").exit_code(), 1, "{text}");
    }
    let absent = failure(&["--config-file=/nonexistent/config"]);
    assert_eq!(absent.exit_code(), 1);
}
