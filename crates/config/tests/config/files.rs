//! Tests config files in the forms in which people and editors save them. Each file must be read as
//! etcd reads it, or be refused with the line and the reason.

use std::time::Duration;

use kelson_config::{ConfigError, Invocation, LoadedConfig, load};

fn from_bytes(bytes: &[u8]) -> Result<LoadedConfig, String> {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("etcd.yml");
    std::fs::write(&path, bytes).expect("written");
    let arguments = [format!("--config-file={}", path.display())];
    match load(&arguments, []) {
        Ok(Invocation::Run(loaded)) => Ok(*loaded),
        Ok(other) => panic!("expected settings, got {other:?}"),
        Err(ConfigError::Invalid(notice)) => Err(notice.message),
        Err(ConfigError::Usage(text)) => panic!("a file is no command line: {text}"),
    }
}

fn from_text(text: &str) -> LoadedConfig {
    from_bytes(text.as_bytes()).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn warnings(loaded: &LoadedConfig) -> Vec<String> {
    let notices = loaded.notices.iter().filter(|notice| notice.is_warning);
    notices.map(|notice| format!("{}: {}", notice.value, notice.message)).collect()
}

const FILE: &str = "\
name: m1
heartbeat-interval: 50
strict-reconfig-check: false
peer-transport-security:
  cert-file: /p/c
  key-file: /p/k
initial-cluster-token: 'T 1'
";

#[test]
fn a_file_means_the_same_however_an_editor_saves_it() {
    let plain = from_text(FILE).config;
    assert_eq!((plain.name.as_str(), plain.heartbeat_interval_ms), ("m1", 50));
    assert_eq!(plain.peer_tls.cert_file, "/p/c");
    assert_eq!(plain.initial_cluster_token, "T 1");
    let utf16 = |text: &str, unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(unit).collect()
    };
    let windows = FILE.replace('\n', "\r\n");
    let forms = [
        ("byte-order mark", format!("\u{feff}{FILE}").into_bytes()),
        ("line ends of Windows", windows.clone().into_bytes()),
        ("UTF-16", utf16(&windows, u16::to_le_bytes)),
        ("UTF-16, big end first", utf16(FILE, u16::to_be_bytes)),
        ("no last line end", FILE.trim_end().as_bytes().to_vec()),
        ("comments and a marker", format!("# etcd\n---\n{FILE}...\n").into_bytes()),
        ("spaces at the ends of lines", FILE.replace('\n', "  \n").into_bytes()),
        ("keys in capitals", FILE.replace("name", "Name").replace("cert-file", "CERT-FILE").into()),
        ("quoted numbers", FILE.replace("50", "\"50\"").into_bytes()),
        ("other words for false", FILE.replace("false", "No").into_bytes()),
        ("quoted keys", FILE.replace("heartbeat-interval", "\"heartbeat-interval\"").into()),
    ];
    for (form, bytes) in forms {
        let read = from_bytes(&bytes).unwrap_or_else(|error| panic!("{form}: {error}")).config;
        let path = read.config_file.clone();
        assert_eq!(read, kelson_config::Config { config_file: path, ..plain.clone() }, "{form}");
    }
}

#[test]
fn words_and_numbers_without_quotes_are_those_of_yaml_1_1() {
    let loaded = from_text(
        "strict-reconfig-check: off\nenable-pprof: yes\nquota-backend-bytes: 8e9\nmax-wals: 010\n\
         initial-cluster-token: 0123\ncorrupt-check-time: 5000000000\ngrpc-keepalive-timeout: 20s\n",
    );
    let config = &loaded.config;
    assert!(!config.strict_reconfig_check && config.enable_pprof);
    assert_eq!((config.quota_backend_bytes, config.max_wals), (8_000_000_000, 8));
    assert_eq!(config.initial_cluster_token, "83");
    assert_eq!(config.corrupt_check_time, Duration::from_secs(5));
    assert_eq!(config.grpc_keepalive_timeout, Duration::from_secs(20));
    let said = warnings(&loaded);
    let surprise = "initial-cluster-token: 0123 without quotes means \"83\" in YAML";
    assert!(said.iter().any(|warning| warning.starts_with(surprise)), "{said:?}");

    let loaded = from_text("grpc-keepalive-interval: 10\n");
    assert_eq!(loaded.config.grpc_keepalive_interval, Duration::from_nanos(10));
    assert!(warnings(&loaded).iter().any(|text| text.contains("write 10s")), "{loaded:?}");
}

#[test]
fn repeated_keys_and_anchors_are_read_as_by_etcd() {
    let loaded = from_text(
        "name: a\nclient-transport-security: &tls\n  cert-file: /c\n  key-file: /k\nname: b\n\
         peer-transport-security:\n  <<: *tls\n  key-file: /other\n",
    );
    let config = &loaded.config;
    assert_eq!(config.name, "b");
    assert_eq!(
        (config.peer_tls.cert_file.as_str(), config.peer_tls.key_file.as_str()),
        ("/c", "/other")
    );
    let said = warnings(&loaded);
    assert!(said.iter().any(|text| text.starts_with("name: a key is repeated")), "{said:?}");
}

#[test]
fn discovery_is_read_as_etcd_nests_it_and_flat() {
    let nested = "discovery-config:\n  token: t\n  client:\n    endpoints: [http://127.0.0.1:1]\n    \
                  dial-timeout: 3000000000\n    secure: {cacert: /ca, insecure-transport: false}\n    \
                  auth: {username: u, password: p}\n";
    let config = from_text(nested).config;
    assert_eq!(config.discovery_endpoints, ["http://127.0.0.1:1"]);
    assert_eq!(config.discovery_token, "t");
    assert_eq!(config.discovery_dial_timeout, Duration::from_secs(3));
    assert_eq!(
        (config.discovery_cacert.as_str(), config.discovery_insecure_transport),
        ("/ca", false)
    );
    assert_eq!((config.discovery_user.as_str(), config.discovery_password.as_str()), ("u", "p"));
    let flat =
        from_text("discovery-config: {token: t, endpoints: ['http://127.0.0.1:1']}\n").config;
    assert_eq!(flat.discovery_endpoints, config.discovery_endpoints);
}

#[test]
fn a_tab_after_the_colon_is_a_space() {
    assert_eq!(from_text("name:\tm\n").config.name, "m");
}

#[test]
fn a_file_needs_no_urls_to_advertise() {
    let config = from_text("listen-client-urls: http://127.0.0.1:2379\n").config;
    assert_eq!(config.advertise_client_urls[0].to_string(), "http://localhost:2379");
    assert_eq!(from_text("v2-deprecation: not-yet\n").config.v2_deprecation, "not-yet");
}

#[test]
fn refused_files_name_the_line_and_the_way_out() {
    let cases: [(&[u8], &[&str]); 12] = [
        (b"name: m\npeer-transport-security:\n\tcert-file: c\n", &["line 3 begins with a tab"]),
        (b"name: m\n# f\xfcr\n", &["line 2 is not UTF-8"]),
        (
            b"name: m\nsnapshot-count: many\n",
            &["line 2", "snapshot-count", "\"many\"", "such as 10000"],
        ),
        (b"name: m\nenable-pprof: maybe\n", &["line 2", "enable-pprof", "true or false"]),
        (b"corrupt-check-time: 5 minutes\n", &["line 1", "corrupt-check-time", "1h"]),
        (b"listen-peer-urls: 10.0.0.1:2380\n", &["line 1", "listen-peer-urls", "http://"]),
        (b"cors: *\n", &["line 1", "write \"*\" with quotes"]),
        (b"ETCD_NAME=m\n", &["line 1 is not a setting"]),
        ("name: \u{201c}m\u{201d}\n".as_bytes(), &["line 1", "name", "typographic quotes"]),
        ("a: 1\n\u{a0}name: m\n".as_bytes(), &["line 2", "name", "U+00A0"]),
        (b"socket-options: 1\n", &["line 1", "socket-options is not a mapping"]),
        (b"initial-cluster: default=localhost:2380\n", &["URL scheme must be"]),
    ];
    for (bytes, parts) in cases {
        let text = String::from_utf8_lossy(bytes);
        let error = from_bytes(bytes).expect_err(&text);
        for part in parts {
            assert!(error.contains(part), "{text}: {error}");
        }
    }
    let large = vec![b'#'; 2 << 20];
    assert!(from_bytes(&large).expect_err("too large").contains("more than 1048576 bytes"));
}

#[test]
fn a_misspelled_key_is_named_with_the_right_one() {
    let loaded = from_text("name: m\nlisten-client-url: http://127.0.0.1:1\n");
    let said = warnings(&loaded);
    assert!(said.iter().any(|text| text.contains("did you mean listen-client-urls?")), "{said:?}");
}
