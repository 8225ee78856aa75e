//! Flags, environment variables and config files as the tools around etcd write them: every flag in
//! every syntax, and complete settings as kubeadm, kops, RKE2, druid and Debian use them.

mod every_flag;
mod installers;
mod refusals;
mod sources;

use std::time::Duration;

use kelson_config::limits::AutoCompaction;
use kelson_config::{Config, ConfigError, Invocation, LoadedConfig, Notice, load};

fn parse(arguments: &[&str], environment: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
    let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
    let environment = environment.iter().map(|(name, value)| (name.to_string(), value.to_string()));
    match load(&arguments, environment)? {
        Invocation::Run(loaded) => Ok(*loaded),
        other => panic!("expected settings, got {other:?}"),
    }
}

fn config(arguments: &[&str]) -> Config {
    parse(arguments, &[]).unwrap_or_else(|failure| panic!("{arguments:?}: {failure:?}")).config
}

fn failure(arguments: &[&str]) -> ConfigError {
    parse(arguments, &[]).expect_err("the settings should be refused")
}

fn message(failure: &ConfigError) -> String {
    match failure {
        ConfigError::Usage(text) => text.clone(),
        ConfigError::Invalid(notice) => notice.message.clone(),
    }
}

#[test]
fn a_flag_and_its_variable_together_are_refused() {
    let failure = parse(&["--name=a"], &[("ETCD_NAME", "a")]).expect_err("shadowed");
    let ConfigError::Invalid(notice) = &failure else { panic!("{failure:?}") };
    assert_eq!(failure.exit_code(), 1);
    assert_eq!(
        notice.message,
        "conflicting environment variable is shadowed by corresponding command-line flag (either \
         unset environment variable or disable flag))"
    );
    assert_eq!((notice.field, notice.value.as_str()), ("environment-variable", "ETCD_NAME"));
}

#[test]
fn foreign_and_empty_variables_do_no_harm() {
    let loaded = parse(
        &["--name=a"],
        &[
            ("ETCD_NAME", ""),
            ("ETCD_PORT_2379_TCP", "tcp://10.0.0.1:2379"),
            ("ETCD_VERSION", "v3.5.0"),
            ("ETCD_UNSUPPORTED_ARCH", "arm64"),
            ("HOME", "/root"),
        ],
    );
    let loaded = loaded.expect("accepted");
    assert_eq!(loaded.config.name, "a");
    let warned: Vec<&str> = loaded
        .notices
        .iter()
        .filter(|notice| notice.message == "unrecognized environment variable")
        .map(|notice| notice.value.as_str())
        .collect();
    assert_eq!(warned, ["ETCD_PORT_2379_TCP"]);
}

#[test]
fn a_variable_that_does_not_parse_ends_with_1() {
    let failure = parse(&[], &[("ETCD_SNAPSHOT_COUNT", "x")]).expect_err("refused");
    assert_eq!(failure.exit_code(), 1);
}

#[test]
fn flags_without_effect_are_told_with_their_reason_but_not_at_their_default() {
    let loaded = parse(&["--max-wals=3", "--backend-batch-limit=0"], &[]).expect("accepted");
    let told: Vec<&str> = loaded.notices.iter().map(|notice| notice.value.as_str()).collect();
    assert_eq!(told, ["max-wals"]);
    assert!(loaded.notices[0].message.contains("accepted without effect"));
}

#[test]
fn flags_that_etcd_will_drop_say_so() {
    let arguments = ["--max-snapshots=5", "--v2-deprecation=gone"];
    let loaded = parse(&arguments, &[]).expect("accepted");
    let told: Vec<&str> = loaded.notices.iter().map(|notice| notice.message.as_str()).collect();
    let max = "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";
    assert!(told.contains(&max), "{told:?}");
    let v2 = "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is \
              enforced, ignoring user input.";
    assert!(told.contains(&v2), "{told:?}");
    assert!(parse(&[], &[]).expect("accepted").notices.is_empty());
    let refused = failure(&["--v2-deprecation=never"]);
    assert_eq!(refused.exit_code(), 2);
    let text = "invalid value \"never\" for flag -v2-deprecation: invalid value \"never\"";
    assert_eq!(message(&refused), text);
}

#[test]
fn only_a_name_makes_a_cluster_of_that_name() {
    let config = config(&["--name=m1", "--initial-advertise-peer-urls=http://h:1,http://h:2"]);
    assert_eq!(config.data_dir, "m1.etcd");
    assert_eq!(config.initial_cluster, "m1=http://h:1,m1=http://h:2");
    assert_eq!(
        config.cluster_members(),
        Ok(vec![("m1".to_owned(), vec!["http://h:1".to_owned(), "http://h:2".to_owned()])])
    );
}

#[test]
fn limits_follow_the_flags() {
    let limits = config(&[
        "--quota-backend-bytes=-1",
        "--auto-compaction-retention=2",
        "--max-txn-ops=7",
        "--election-timeout=2000",
        "--watch-progress-notify-interval=3s",
    ])
    .limits();
    assert_eq!(limits.quota_backend_bytes, -1);
    assert_eq!(limits.auto_compaction, AutoCompaction::Periodic(Duration::from_secs(7200)));
    assert_eq!(limits.max_txn_ops, 7);
    assert_eq!(limits.request_timeout, Duration::from_secs(9));
    assert_eq!(limits.min_lease_ttl, 3);
    assert_eq!(limits.progress_notify_interval, Duration::from_secs(3));
    // etcd raises an interval that is too short and logs a warning.
    let short = parse(&["--watch-progress-notify-interval=10ms"], &[]).expect("it is accepted");
    assert_eq!(short.config.limits().progress_notify_interval, Duration::from_millis(100));
    let said = |notice: &Notice| notice.is_warning && notice.message.contains("raised to 100ms");
    assert!(short.notices.iter().any(said), "{:?}", short.notices);
    let revisions = ["--auto-compaction-mode=revision", "--auto-compaction-retention=1000"];
    assert_eq!(config(&revisions).limits().auto_compaction, AutoCompaction::Revision(1000));
    assert_eq!(config(&[]).limits(), kelson_config::limits::Limits::default());
}
