//! Tests values in the forms that people and tools write, and that each error names the wrong
//! setting and whether a flag, a variable or a file has set it.

use kelson_config::{ConfigError, LoadedConfig, Notice, usage_hint};

use super::parse;

fn accepted(arguments: &[&str]) -> LoadedConfig {
    parse(arguments, &[]).unwrap_or_else(|error| panic!("{arguments:?}: {error:?}"))
}

fn refusal(arguments: &[&str], environment: &[(&str, &str)]) -> Notice {
    match parse(arguments, environment).expect_err("the settings should be refused") {
        ConfigError::Invalid(notice) => notice,
        ConfigError::Usage(text) => panic!("{text}"),
    }
}

#[test]
fn log_levels_have_the_spellings_of_etcd() {
    for (written, level) in [("INFO", "info"), ("Warning", "warn"), ("warn", "warn"), ("", "info")]
    {
        let argument = format!("--log-level={written}");
        assert_eq!(accepted(&[&argument]).config.log_level, level, "{written}");
    }
    assert!(refusal(&["--log-level=loud"], &[]).message.contains("--log-level \"loud\""));
}

#[test]
fn repeated_feature_gates_add_up() {
    let gates = accepted(&[
        "--feature-gates=InitialCorruptCheck=true",
        "--feature-gates=CompactHashCheck=true,NonBlockingDefrag=true,RaftAsyncStorageWrites=true",
    ]);
    let gates = gates.config.feature_gates;
    assert!(gates.enabled("InitialCorruptCheck") && gates.enabled("CompactHashCheck"));
}

#[test]
fn phases_of_the_old_store_are_accepted() {
    accepted(&["--v2-deprecation=write-only-skip-check"]);
}

#[test]
fn client_certificates_need_no_file_of_authorities() {
    accepted(&["--client-cert-auth"]);
    accepted(&["--cert-file=c", "--key-file=k", "--client-cert-auth", "--peer-client-cert-auth"]);
}

#[test]
fn a_wrong_url_is_told_with_the_setting_and_its_source() {
    let quoted = "m=\"http://127.0.0.1:1\"";
    let from_variable = refusal(&["--name=m"], &[("ETCD_INITIAL_CLUSTER", quoted)]);
    assert_eq!(
        (from_variable.field, from_variable.value.as_str()),
        ("setting", "ETCD_INITIAL_CLUSTER")
    );
    assert!(from_variable.message.ends_with("(remove the quotes)"), "{from_variable:?}");
    let from_flag = refusal(&["--name=m", &format!("--initial-cluster={quoted}")], &[]);
    assert_eq!(from_flag.value, "--initial-cluster");
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("etcd.yml");
    std::fs::write(&path, "name: m\nlisten-peer-urls: http://example.com:1\n").expect("written");
    let from_file = refusal(&["--config-file", &path.display().to_string()], &[]);
    assert_eq!(from_file.value, format!("listen-peer-urls, line 2 of {}", path.display()));

    let variables = [("ETCD_ELECTION_TIMEOUT", "200"), ("ETCD_HEARTBEAT_INTERVAL", "100")];
    assert_eq!(refusal(&[], &variables).value, "ETCD_ELECTION_TIMEOUT");
    let wrong = refusal(&[], &[("ETCD_SNAPSHOT_COUNT", "many")]).message;
    assert!(wrong.contains("ETCD_SNAPSHOT_COUNT") && wrong.contains("such as 10000"), "{wrong}");
}

#[test]
fn a_refused_command_line_names_what_was_meant() {
    let usage = |argument: &str| match parse(&[argument], &[]).expect_err(argument) {
        ConfigError::Usage(text) => text,
        other => panic!("{other:?}"),
    };
    assert!(usage("--listen-client-url=x").ends_with("(did you mean --listen-client-urls?)"));
    assert_eq!(
        usage_hint(&usage("--listen-client-url=x")),
        "Run 'etcd --help' for the list of flags."
    );
    let cases = [
        ("--snapshot-count=many", "--snapshot-count takes a whole number, such as 10000."),
        ("--client-cert-auth=maybe", "--client-cert-auth takes true or false."),
        (
            "--corrupt-check-time=5",
            "--corrupt-check-time takes a time with its unit, such as 100ms, 5s or 1h.",
        ),
    ];
    for (argument, hint) in cases {
        assert_eq!(usage_hint(&usage(argument)), hint);
    }
}

#[test]
fn a_member_with_data_does_not_read_the_initial_cluster() {
    let directory = tempfile::tempdir().expect("a directory");
    let data = format!("--data-dir={}", directory.path().display());
    let malformed = "--initial-cluster=no url at all";
    refusal(&[&data, malformed], &[]);
    std::fs::create_dir(directory.path().join("member")).expect("a member");
    accepted(&[&data, malformed]);
}

#[test]
fn a_member_on_all_addresses_advertises_one_that_others_can_reach() {
    let config = accepted(&["--name=m1", "--listen-peer-urls=http://0.0.0.0:12380"]).config;
    let advertised = config.initial_advertise_peer_urls[0].to_string();
    // On a machine without a default route, the member advertises `localhost`.
    let is_reachable = advertised.ends_with(":12380") && !advertised.contains("0.0.0.0");
    assert!(is_reachable || advertised == "http://localhost:2380", "{advertised}");
    assert_eq!(config.initial_cluster, format!("m1={advertised}"));
    let listed = "--initial-cluster=default=http://localhost:2380";
    let config = accepted(&["--listen-peer-urls=http://0.0.0.0:2380", listed]).config;
    assert_eq!(config.initial_advertise_peer_urls[0].to_string(), "http://localhost:2380");
}

#[test]
fn retention_is_decimal() {
    use kelson_config::limits::AutoCompaction::Periodic;
    let limits = accepted(&["--auto-compaction-retention=010"]).config.limits();
    assert_eq!(limits.auto_compaction, Periodic(std::time::Duration::from_secs(36_000)));
}
