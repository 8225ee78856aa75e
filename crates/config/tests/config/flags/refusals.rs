//! Tests the settings that are refused, with the exit code and the message of each.

use super::{failure, message};

#[test]
fn both_spellings_of_one_setting_are_refused() {
    let cases: [&[&str]; 3] = [
        &["--corrupt-check-time=1s", "--experimental-corrupt-check-time=1s"],
        &["--experimental-initial-corrupt-check", "--feature-gates=InitialCorruptCheck=true"],
        &["--feature-gates=LeaseCheckpoint=true", "--experimental-enable-lease-checkpoint"],
    ];
    for arguments in cases {
        let failure = failure(arguments);
        assert_eq!(failure.exit_code(), 1, "{arguments:?}");
        assert!(message(&failure).starts_with("cannot specify both flags: "), "{failure:?}");
    }
}

#[test]
fn a_command_line_that_does_not_parse_ends_with_2() {
    let cases: [(&[&str], &str); 10] = [
        (&["--nope"], "flag provided but not defined: -nope"),
        (&["--nope=1"], "flag provided but not defined: -nope"),
        (&["---name=x"], "bad flag syntax: ---name=x"),
        (&["--=x"], "bad flag syntax: --=x"),
        (&["--name"], "flag needs an argument: -name"),
        (&["--snapshot-count=ten"], "invalid value \"ten\" for flag -snapshot-count: parse error"),
        (
            &["--client-cert-auth=maybe"],
            "invalid boolean value \"maybe\" for -client-cert-auth: parse error",
        ),
        (
            &["--corrupt-check-time=5"],
            "invalid value \"5\" for flag -corrupt-check-time: parse error",
        ),
        (
            &["--feature-gates=Nope=true"],
            "invalid value \"Nope=true\" for flag -feature-gates: unrecognized feature gate: Nope",
        ),
        (
            &["--listen-peer-urls=localhost:1"],
            "invalid value \"localhost:1\" for flag -listen-peer-urls: URL scheme must be http, \
          https, unix, or unixs: localhost:1",
        ),
    ];
    for (arguments, text) in cases {
        let failure = failure(arguments);
        assert_eq!(failure.exit_code(), 2, "{arguments:?}");
        assert_eq!(message(&failure), text);
    }
}

#[test]
fn settings_that_do_not_fit_together_end_with_1() {
    let cases: [(&[&str], &str); 31] = [
        (&["stray"], "\"stray\" is not a valid flag"),
        (&["--client-cert-auth", "true"], "\"true\" is not a valid flag"),
        (&["--", "--name=x"], "\"--name=x\" is not a valid flag"),
        (
            &["--listen-client-urls=http://0.0.0.0:2379"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--election-timeout=200"],
            "--election-timeout[200ms] should be at least as 5 times as --heartbeat-interval[100ms]",
        ),
        (
            &["--election-timeout=50001"],
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        (
            &["--listen-peer-urls=http://example.com:1"],
            "expected IP in URL for binding (http://example.com:1)",
        ),
        (
            &["--tls-min-version=TLS1.1"],
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (
            &["--backup-to=ftp://host"],
            "--backup-to takes a directory or s3://BUCKET/PREFIX, not ftp://host",
        ),
        (&["--backup-to=s3://"], "--backup-to takes a directory or s3://BUCKET/PREFIX, not s3://"),
        (
            &["--backup-s3-endpoint=host:9000"],
            "--backup-s3-endpoint must be an http or https URL, not host:9000",
        ),
        (&["--backup-interval=500ms"], "--backup-interval must be at least 1s"),
        (&["--backup-lag=500ms"], "--backup-lag must be 0s, or between 1s and 5m"),
        (&["--backup-keep=0"], "--backup-keep must be >0 (set to 0)"),
        (&["--cipher-suites=TLS_NONE"], "unexpected TLS cipher suite \"TLS_NONE\""),
        (
            &["--listen-peer-urls=https://127.0.0.1:1"],
            "TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url \
             https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            &[
                "--listen-client-urls=https://127.0.0.1:1",
                "--advertise-client-urls=https://127.0.0.1:1",
            ],
            "TLS key/cert (--cert-file, --key-file) must be provided for client url \
             https://127.0.0.1:1 with HTTPS scheme",
        ),
        (
            &["--listen-metrics-urls=https://127.0.0.1:1"],
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url \
             https://127.0.0.1:1",
        ),
        (
            &["--initial-cluster=a=http://localhost:2380"],
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        (
            &["--initial-cluster=default=http://127.0.0.1:1"],
            "--initial-cluster has default=http://127.0.0.1:1 but --initial-advertise-peer-urls has \
          default=http://localhost:2380",
        ),
        (
            &["--initial-cluster=default=http://localhost:2380,b=http://localhost:2380"],
            "initial cluster has duplicate URLs: default=http://localhost:2380,\
          b=http://localhost:2380",
        ),
        (
            &["--initial-cluster-state=old"],
            "invalid value \"old\" for flag -initial-cluster-state: must be one of new, existing",
        ),
        (
            &["--discovery-token=t"],
            "both --discovery-endpoints and --discovery-token need to be set",
        ),
        (
            &["--discovery-token=t", "--discovery-endpoints=http://e:1", "--discovery-srv=d"],
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
          \"discovery\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (&["--proxy=on"], "--proxy=on is not supported: this part of etcd 2 no longer exists"),
        (&["--auto-compaction-mode=daily"], "unknown --auto-compaction-mode \"daily\""),
        (
            &["--feature-gates=LeaseCheckpointPersist=true"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
          LeaseCheckpoint",
        ),
        (
            &["--cert-file=only"],
            "client certificate and key file must both be given or both be absent",
        ),
        (
            &["--auto-tls", "--client-cert-auth"],
            "client certificate authentication needs a trusted CA file",
        ),
        (
            &["--peer-auto-tls", "--peer-client-cert-auth"],
            "peer certificate authentication needs a trusted CA file",
        ),
    ];
    for (arguments, text) in cases {
        let failure = failure(arguments);
        assert_eq!(message(&failure), text, "{arguments:?}");
        assert_eq!(failure.exit_code(), 1, "{arguments:?}");
    }
}

#[test]
fn only_one_way_to_find_members_may_be_given() {
    let failure = failure(&[
        "--initial-cluster=default=http://localhost:2380",
        "--discovery-srv=example.com",
    ]);
    assert!(message(&failure).starts_with("multiple discovery or bootstrap flags are set."));
}
