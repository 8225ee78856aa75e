//! Converts validated settings into the types that the other crates use, such as request limits and
//! the cluster's member list.

use std::path::Path;
use std::time::Duration;

use super::invalid::InvalidValue;
use super::limits::{self, AutoCompaction, DEFAULT_QUOTA_BYTES, Limits};
use super::url::same_endpoints;
use super::value::{FlagValue, parse_duration};
use super::{Config, Url};

/// Parses `name=url,name=url`. Names keep the order of their first use, and a name may repeat.
///
/// # Errors
/// A part without a name, a URL that does not parse, or a URL that two names share.
pub fn parse_members(text: &str) -> Result<Vec<(String, Vec<String>)>, InvalidValue> {
    let texts = |urls: Vec<Url>| urls.iter().map(ToString::to_string).collect();
    let members = parse_cluster(text)?;
    Ok(members.into_iter().map(|(name, urls)| (name, texts(urls))).collect())
}

impl Config {
    /// The `--quota-backend-bytes` that an etcd with the same settings would get; 0 = none.
    #[must_use]
    pub fn quota_flag(&self) -> i64 {
        if self.chooses_quota { 0 } else { self.quota_backend_bytes }
    }

    /// Time between heartbeats.
    #[must_use]
    pub fn heartbeat(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// Time without a leader before an election.
    #[must_use]
    pub fn election(&self) -> Duration {
        Duration::from_millis(self.election_timeout_ms)
    }

    /// The members of a new cluster with their peer URLs, in the order given.
    ///
    /// # Errors
    /// None after [`super::load`], which has checked the text.
    pub fn cluster_members(&self) -> Result<Vec<(String, Vec<String>)>, InvalidValue> {
        parse_members(&self.initial_cluster)
    }

    /// Whether the data directory belongs to a member that has already joined a cluster.
    #[must_use]
    pub fn has_data(&self) -> bool {
        let member = Path::new(&self.data_dir).join("member");
        match std::fs::read_to_string(member.join("identity")) {
            // After a failed first start the directory exists but belongs to no cluster yet.
            Ok(identity) => identity.lines().any(|line| line.starts_with("cluster ")),
            Err(_) => member.exists(),
        }
    }

    /// Returns the peer URLs of this member in `members` if they match the advertised ones. Host
    /// names are resolved if the texts differ.
    ///
    /// # Errors
    /// An error if the URLs do not match, or if this member is not in the list.
    pub fn own_peer_urls(
        &self,
        members: &[(String, Vec<String>)],
    ) -> Result<Vec<String>, InvalidValue> {
        let name = &self.name;
        let own = members.iter().find(|(member, _)| member == name).map(|(_, urls)| urls);
        let own = own.ok_or_else(|| {
            format!("couldn't find local name \"{name}\" in the initial cluster configuration")
        })?;
        let parsed = own.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>()?;
        let advertised = &self.initial_advertise_peer_urls;
        if same_endpoints(&parsed, advertised) {
            return Ok(own.clone());
        }
        let show = |urls: &[Url]| {
            let texts: Vec<String> = urls.iter().map(|url| format!("{name}={url}")).collect();
            texts.join(",")
        };
        Err(format!(
            "--initial-cluster has {} but --initial-advertise-peer-urls has {}",
            show(&parsed),
            show(advertised),
        )
        .into())
    }

    /// The request limits.
    #[must_use]
    pub fn limits(&self) -> Limits {
        let or = |value: Duration, default| if value.is_zero() { default } else { value };
        let heartbeat = self.heartbeat();
        let election = self.election();
        Limits {
            max_request_bytes: self.max_request_bytes,
            max_txn_ops: self.max_txn_ops,
            bcrypt_cost: self.bcrypt_cost,
            quota_backend_bytes: match self.quota_backend_bytes {
                0 => DEFAULT_QUOTA_BYTES,
                bytes => bytes,
            },
            request_timeout: limits::request_timeout(election),
            heartbeat,
            election_timeout: election,
            min_lease_ttl: limits::min_lease_ttl(heartbeat, election),
            progress_notify_interval: or(
                self.watch_progress_notify_interval,
                Duration::from_secs(600),
            )
            .max(limits::PROGRESS_NOTIFY_MIN),
            max_concurrent_streams: self.max_concurrent_streams,
            max_learners: self.max_learners,
            strict_reconfig_check: self.strict_reconfig_check,
            auto_heal: self.auto_heal,
            warning_apply_duration: self.warning_apply_duration,
            warning_unary_request_duration: self.warning_unary_request_duration,
            fast_lease_keep_alive: self.feature_gates.enabled("FastLeaseKeepAlive"),
            lease_checkpoint: self
                .feature_gates
                .enabled("LeaseCheckpoint")
                .then_some(limits::LEASE_CHECKPOINT_INTERVAL),
            auto_compaction: auto_compaction(self).unwrap_or(AutoCompaction::Off),
            compaction_batch_limit: match self.compaction_batch_limit {
                0 => 1000,
                limit => limit,
            },
            compaction_sleep_interval: or(
                self.compaction_sleep_interval,
                Duration::from_millis(10),
            ),
        }
    }
}

/// Parses `name=url,name=url`. Names keep the order of their first use, and a name may repeat.
///
/// # Errors
/// A part without a name, a URL that does not parse, or a URL that two names share.
fn parse_cluster(text: &str) -> Result<Vec<(String, Vec<Url>)>, InvalidValue> {
    let mut members: Vec<(String, Vec<Url>)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, url) =
            part.split_once('=').ok_or(format!("incorrect format in \"{part}\": want name=url"))?;
        let name = name.trim();
        let url = Url::parse(url.trim())?;
        match members.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }
    for (name, urls) in &members {
        let repeated = members
            .iter()
            .any(|(other, others)| other != name && others.iter().any(|url| urls.contains(url)));
        if repeated {
            return Err(format!("initial cluster has duplicate URLs: {text}").into());
        }
    }
    Ok(members)
}

/// Interprets `--auto-compaction-mode` and `--auto-compaction-retention`.
///
/// # Errors
/// An unknown mode, or a retention that is neither a number nor a duration.
pub(super) fn auto_compaction(config: &Config) -> Result<AutoCompaction, InvalidValue> {
    let text = config.auto_compaction_retention.as_str();
    // Unlike other numbers, etcd reads this one as decimal: 010 is ten hours.
    let decimal = text.parse().ok().or_else(|| i64::parse(text).ok());
    let number = if text.is_empty() { Some(0) } else { decimal };
    let error = || format!("error parsing --auto-compaction-retention \"{text}\"").into();
    match (config.auto_compaction_mode.as_str(), number) {
        ("periodic" | "revision", Some(0)) => Ok(AutoCompaction::Off),
        ("periodic", Some(hours)) => {
            let hours = u64::try_from(hours).map_err(|_| error())?;
            Ok(AutoCompaction::Periodic(Duration::from_secs(hours.saturating_mul(3600))))
        }
        ("periodic", None) => {
            let period = parse_duration(text).ok_or_else(error)?;
            let is_off = period.is_zero();
            Ok(if is_off { AutoCompaction::Off } else { AutoCompaction::Periodic(period) })
        }
        ("revision", Some(revisions)) if revisions > 0 => Ok(AutoCompaction::Revision(revisions)),
        ("revision", _) => Err(error()),
        (mode, _) => Err(format!("unknown --auto-compaction-mode \"{mode}\"").into()),
    }
}
