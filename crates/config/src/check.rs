//! Validates combinations of settings, with etcd's error texts where etcd has them. The validation
//! runs when all settings are known and before any socket or data file is opened. Its only I/O is
//! to check whether the member has data, and to resolve host names in order to compare two lists of
//! URLs.

use std::time::Duration;

use super::cipher_suites::check_cipher_suites;
use super::default_host::default_host;
use super::derive::{auto_compaction, parse_members};
use super::invalid::InvalidValue;
use super::settings::{ConfigError, Notice, Settings};
use super::{ByteSize, Config, Interval, TlsSettings, Url};

/// Longest election timeout. Source: etcd's `maxElectionMs`.
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;

/// Smallest memory limit: what a member needs without any data.
const MEMORY_MIN: ByteSize = ByteSize(32 << 20);

/// Accepted TLS versions.
const TLS_VERSIONS: [&str; 2] = ["TLS1.2", "TLS1.3"];

/// The flags that a client URL with TLS requires, for error messages.
const CERT_FLAGS: &str = "--cert-file, --key-file";

/// A rule that is broken.
struct Violation {
    /// The flag with the wrong value, if the message does not name it.
    flag: Option<&'static str>,
    message: String,
}

impl From<InvalidValue> for Violation {
    fn from(error: InvalidValue) -> Self {
        Self { flag: None, message: error.to_string() }
    }
}

impl From<String> for Violation {
    fn from(message: String) -> Self {
        Self { flag: None, message }
    }
}

/// Adds the flag to a message about its value.
fn in_flag<E: ToString>(flag: &'static str) -> impl Fn(E) -> Violation {
    move |error| Violation { flag: Some(flag), message: error.to_string() }
}

/// Fills in defaults that depend on other settings.
pub(super) fn fill_defaults(settings: &mut Settings) {
    settings.config.log_level = match settings.config.log_level.to_ascii_lowercase().as_str() {
        "" => "info".to_owned(),
        "warning" => "warn".to_owned(),
        level => level.to_owned(),
    };
    advertise_default_host(settings);
    settings.config.chooses_quota = !settings.is_set("quota-backend-bytes");
    let has_cluster = settings.is_set("initial-cluster");
    let config = &mut settings.config;
    if config.data_dir.is_empty() {
        config.data_dir = format!("{}.etcd", config.name);
    }
    let discovers = !config.discovery_endpoints.is_empty()
        || !config.discovery_token.is_empty()
        || !config.discovery_srv.is_empty();
    if !has_cluster && !discovers {
        let own = config.initial_advertise_peer_urls.iter();
        let own: Vec<String> = own.map(|url| format!("{}={url}", config.name)).collect();
        config.initial_cluster = own.join(",");
    }
}

/// As in etcd, a member that listens on all addresses and has no URL to advertise advertises the
/// address of its default route. Others could not reach it at `localhost`.
fn advertise_default_host(settings: &mut Settings) {
    let sets_peers = settings.is_set("initial-advertise-peer-urls");
    let sets_clients = settings.is_set("advertise-client-urls");
    let sets_cluster = settings.is_set("initial-cluster");
    let config = &mut settings.config;
    let advertised = |listen: &[Url]| {
        let url = listen.first().filter(|url| url.host() == "0.0.0.0")?;
        let scheme = if url.is_tls() { "https" } else { "http" };
        Url::parse(&format!("{scheme}://{}:{}", default_host()?, url.port())).ok()
    };
    // A list of members that names this one as localhost stays valid.
    if !sets_peers
        && let Some(url) = advertised(&config.listen_peer_urls)
        && (!sets_cluster || config.initial_cluster.contains(&url.to_string()))
    {
        config.initial_advertise_peer_urls = vec![url];
    }
    if !sets_clients && let Some(url) = advertised(&config.listen_client_urls) {
        config.advertise_client_urls = vec![url];
    }
}

/// A condition that the settings must meet.
type Rule = fn(&Config) -> Result<(), Violation>;

/// Applies all rules. The error says where the wrong setting comes from.
pub(super) fn check(settings: &Settings) -> Result<(), ConfigError> {
    let config = &settings.config;
    // As in etcd, this rule is for the command line and the environment only.
    if !settings.is_from_file
        && settings.is_set("listen-client-urls")
        && !settings.is_set("advertise-client-urls")
    {
        return Err(ConfigError::invalid(
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ));
    }
    let rules: [Rule; 9] = [
        check_urls,
        |config| Ok(check_times(config)?),
        |config| Ok(check_words(config)?),
        |config| Ok(check_backups(config)?),
        |config| Ok(check_memory(config)?),
        check_cluster,
        |config| check_client_tls(config).map_err(in_flag("cert-file")),
        |config| check_peer_tls(config).map_err(in_flag("peer-cert-file")),
        |config| Ok(check_tls_versions(config)?),
    ];
    rules.iter().try_for_each(|rule| rule(config)).map_err(|violation| {
        let mut origin = "";
        let mut first = usize::MAX;
        for (name, setter) in &settings.set {
            let position = match violation.flag {
                Some(flag) => (flag == *name).then_some(0),
                None => position_of_flag(&violation.message, name),
            };
            if let Some(position) = position.filter(|position| *position < first) {
                origin = &setter.origin;
                first = position;
            }
        }
        let field = if origin.is_empty() { "" } else { "setting" };
        ConfigError::Invalid(Notice::warning(violation.message, field, origin))
    })
}

/// Where a message names a flag, with one dash or two.
fn position_of_flag(message: &str, name: &str) -> Option<usize> {
    let is_part = |c: char| c.is_ascii_alphanumeric() || c == '-';
    message.match_indices(&format!("-{name}")).map(|(position, _)| position).find(|position| {
        let before = &message[..*position];
        let after = &message[position + name.len() + 1..];
        !after.starts_with(is_part) && !before.ends_with(|c: char| c.is_ascii_alphanumeric())
    })
}

fn check_urls(config: &Config) -> Result<(), Violation> {
    let listen = [
        ("listen-peer-urls", &config.listen_peer_urls),
        ("listen-client-urls", &config.listen_client_urls),
        ("listen-client-http-urls", &config.listen_client_http_urls),
        ("listen-metrics-urls", &config.listen_metrics_urls),
    ];
    for (flag, urls) in listen {
        urls.iter().try_for_each(Url::check_bindable).map_err(in_flag(flag))?;
    }
    if config.listen_peer_urls.is_empty() || config.listen_client_urls.is_empty() {
        return Err("--listen-peer-urls and --listen-client-urls must not be empty"
            .to_owned()
            .into());
    }
    for url in &config.listen_client_http_urls {
        if config.listen_client_urls.contains(url) {
            let text = format!("{url} is in --listen-client-urls and --listen-client-http-urls");
            return Err(text.into());
        }
    }
    let advertised = [
        ("advertise-client-urls", &config.advertise_client_urls),
        ("initial-advertise-peer-urls", &config.initial_advertise_peer_urls),
    ];
    for (flag, urls) in advertised {
        if let Some(url) = urls.iter().find(|url| url.host().is_empty()) {
            return Err(in_flag(flag)(format!("an advertised URL must name a host: {url}")));
        }
    }
    Ok(())
}

fn check_times(config: &Config) -> Result<(), String> {
    let heartbeat = config.heartbeat_interval_ms;
    let election = config.election_timeout_ms;
    if heartbeat == 0 {
        return Err("--heartbeat-interval must be >0 (set to 0ms)".to_owned());
    }
    if election == 0 {
        return Err("--election-timeout must be >0 (set to 0ms)".to_owned());
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > ELECTION_TIMEOUT_MS_MAX {
        return Err(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than \
             {ELECTION_TIMEOUT_MS_MAX}ms"
        ));
    }
    if config.compact_hash_check_time.is_zero() {
        return Err("--compact-hash-check-time must be >0 (set to 0s)".to_owned());
    }
    Ok(())
}

/// Limits of `--backup-lag`.
const LAG_MIN: Duration = Duration::from_secs(1);
const LAG_MAX: Duration = Duration::from_secs(300);
fn check_memory(config: &Config) -> Result<(), String> {
    let limit = config.memory_limit;
    if limit != ByteSize(0) && limit < MEMORY_MIN {
        return Err(format!("--memory-limit must be at least {MEMORY_MIN} (set to {limit})"));
    }
    Ok(())
}

fn check_backups(config: &Config) -> Result<(), String> {
    let to = &config.backup_to;
    let bucket = to.trim().strip_prefix("s3://").map(|name| name.trim_end_matches('/'));
    let is_bucket = bucket.is_some_and(|name| name.split('/').all(|part| !part.is_empty()));
    if to.contains("://") && !is_bucket {
        return Err(format!("--backup-to takes a directory or s3://BUCKET/PREFIX, not {to}"));
    }
    let endpoint = &config.backup_s3_endpoint;
    let is_url = ["http://", "https://"].iter().any(|scheme| endpoint.trim().starts_with(scheme));
    if !endpoint.is_empty() && !is_url {
        return Err(format!("--backup-s3-endpoint must be an http or https URL, not {endpoint}"));
    }
    if matches!(config.backup_interval, Interval::Every(interval) if interval.as_secs() == 0) {
        return Err("--backup-interval must be at least 1s".to_owned());
    }
    let lag = config.backup_lag;
    if !lag.is_zero() && !(LAG_MIN..=LAG_MAX).contains(&lag) {
        return Err("--backup-lag must be 0s, or between 1s and 5m".to_owned());
    }
    if config.backup_keep == 0 {
        return Err("--backup-keep must be >0 (set to 0)".to_owned());
    }
    Ok(())
}

/// Checks settings that accept a few words or a small range.
fn check_words(config: &Config) -> Result<(), String> {
    let one_of = |flag: &str, value: &str, words: &[&str]| {
        let texts = words.join(", ");
        let is_known = words.contains(&value);
        is_known.then_some(()).ok_or(format!("unknown --{flag} \"{value}\" (one of: {texts})"))
    };
    one_of("initial-cluster-state", &config.initial_cluster_state, &["new", "existing"]).map_err(
        |_| {
            format!(
                "invalid value \"{}\" for flag -initial-cluster-state: must be one \
                              of new, existing",
                config.initial_cluster_state
            )
        },
    )?;
    one_of("discovery-fallback", &config.discovery_fallback, &["exit", "proxy"])?;
    one_of("metrics", &config.metrics, &["basic", "extensive"])?;
    one_of("logger", &config.logger, &["zap", "capnslog"])?;
    one_of("log-format", &config.log_format, &["json", "console"])?;
    let levels = ["debug", "info", "warn", "error", "dpanic", "panic", "fatal"];
    one_of("log-level", &config.log_level, &levels)?;
    // The flag's default in etcd 3.4 is empty.
    if !config.backend_bbolt_freelist_type.is_empty() {
        one_of(
            "backend-bbolt-freelist-type",
            &config.backend_bbolt_freelist_type,
            &["map", "array"],
        )?;
    }
    if !(4..=31).contains(&config.bcrypt_cost) {
        return Err(format!("--bcrypt-cost must be 4 to 31 (set to {})", config.bcrypt_cost));
    }
    if config.log_outputs.is_empty() {
        return Err("--log-outputs must not be empty".to_owned());
    }
    if config.log_outputs.len() > 1 && config.log_outputs.iter().any(|output| output == "default") {
        return Err("multi logoutput for \"default\" is not supported yet".to_owned());
    }
    if config.feature_gates.enabled("LeaseCheckpointPersist")
        && !config.feature_gates.enabled("LeaseCheckpoint")
    {
        return Err("enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
                    LeaseCheckpoint"
            .to_owned());
    }
    if config.max_txn_ops == 0 || config.max_request_bytes == 0 {
        return Err("--max-txn-ops and --max-request-bytes must be >0".to_owned());
    }
    auto_compaction(config).map(drop).map_err(|error| error.to_string())
}

fn check_cluster(config: &Config) -> Result<(), Violation> {
    let sources = [
        !config.initial_cluster.is_empty(),
        !config.discovery_endpoints.is_empty() || !config.discovery_token.is_empty(),
        !config.discovery_srv.is_empty(),
    ];
    if sources.into_iter().filter(|given| *given).count() > 1 {
        return Err("multiple discovery or bootstrap flags are set. Choose one of \
                    \"initial-cluster\", \"discovery\", \"discovery-endpoints\" or \
                    \"discovery-srv\""
            .to_owned()
            .into());
    }
    if config.discovery_endpoints.is_empty() != config.discovery_token.is_empty() {
        let text = "both --discovery-endpoints and --discovery-token need to be set";
        return Err(text.to_owned().into());
    }
    if !sources[0] {
        return Ok(());
    }
    // A member with data reads the list of members from its data. As in etcd, the flag is then
    // ignored.
    if config.has_data() {
        return Ok(());
    }
    let members = parse_members(&config.initial_cluster).map_err(in_flag("initial-cluster"))?;
    config.own_peer_urls(&members).map(drop).map_err(in_flag("initial-cluster"))
}

fn check_client_tls(config: &Config) -> Result<(), String> {
    let mut urls = config.listen_client_urls.clone();
    urls.extend(config.listen_client_http_urls.iter().cloned());
    check_tls(&config.client_tls, &urls, "client")?;
    match without_certificate(&config.client_tls, &config.listen_metrics_urls) {
        None => Ok(()),
        Some(url) => Err(format!(
            "client TLS key/cert ({CERT_FLAGS}) must be provided for metrics secure url {url}"
        )),
    }
}

fn check_peer_tls(config: &Config) -> Result<(), String> {
    check_tls(&config.peer_tls, &config.listen_peer_urls, "peer")
}

fn check_tls(tls: &TlsSettings, urls: &[Url], side: &str) -> Result<(), String> {
    if tls.cert_file.is_empty() != tls.key_file.is_empty() {
        return Err(format!(
            "{side} certificate and key file must both be given or both be absent"
        ));
    }
    if !tls.allowed_cn.is_empty() && !tls.allowed_hostname.is_empty() {
        return Err(format!("{side} allowed common names and host names cannot both be given"));
    }
    // The automatic certificates are self-signed, so only a trusted CA file can verify them.
    // Without this file, etcd does not authenticate clients at all.
    let is_self_made = tls.auto_tls && tls.cert_file.is_empty();
    if is_self_made && tls.client_cert_auth && tls.trusted_ca_file.is_empty() {
        return Err(format!("{side} certificate authentication needs a trusted CA file"));
    }
    if let Some(url) = without_certificate(tls, urls) {
        let forms = if side == "peer" { "--peer-cert-file, --peer-key-file" } else { CERT_FLAGS };
        return Err(format!(
            "TLS key/cert ({forms}) must be provided for {side} url {url} with HTTPS scheme"
        ));
    }
    Ok(())
}

/// Returns the first URL that requires TLS if there is no certificate.
fn without_certificate<'a>(tls: &TlsSettings, urls: &'a [Url]) -> Option<&'a Url> {
    let has_certificate = !tls.cert_file.is_empty() || tls.auto_tls;
    urls.iter().find(|url| url.is_tls() && !has_certificate)
}

fn check_tls_versions(config: &Config) -> Result<(), String> {
    for version in [&config.tls_min_version, &config.tls_max_version] {
        if !version.is_empty() && !TLS_VERSIONS.contains(&version.as_str()) {
            return Err(format!(
                "unexpected TLS version \"{version}\" (must be one of: TLS1.2, TLS1.3)"
            ));
        }
    }
    if config.tls_max_version == "TLS1.2" && config.tls_min_version == "TLS1.3" {
        return Err("min version (TLS1.3) is greater than max version (TLS1.2)".to_owned());
    }
    if config.tls_min_version == "TLS1.3" && !config.cipher_suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    check_cipher_suites(&config.cipher_suites).map_err(|error| error.to_string())
}
