//! Builds this member's own state for a report.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use kelson_config::version::KELSON_VERSION;
use kelson_config::{Config, FLAGS};
use kelson_etcd_files::Note;
use kelson_report::model::{Certificate, Sample, State};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::Reporter;
use super::history::memory_bytes;
use super::load::{load, ms};
use crate::events::unix_ms;
use crate::migration::rollback;
use crate::scrape::{self, Sources};
use crate::{backups, logging};

/// Collects the state of this member. This reads files, so it may block.
pub(super) fn state(reporter: &Reporter) -> State {
    let Reporter { sources, restore, config, history, .. } = reporter;
    let Sources { app, probes, migration } = sources;
    let status = app.node.status();
    let now = unix_ms();
    let history = Vec::from(history.samples.lock().clone());
    let round_trips = probes.round_trips().into_iter();
    let refusals = probes.refusals().into_iter();
    let only_calling = probes.only_calling(std::time::Instant::now()).into_iter();
    let sizes = app.reader.sizes();
    let (certificates, unreadable_certificates) = certificates(config, now / 1000);
    State {
        version: KELSON_VERSION.to_owned(),
        rollback: rollback::report(migration, config),
        unix_ms: now,
        is_leader: status.is_leader,
        has_leader: status.leader.is_some(),
        revision: app.reader.revision(),
        committed: status.committed_index,
        applied: status.applied_index,
        matched: app
            .node
            .matched()
            .iter()
            .map(|(id, index)| (format!("{:x}", id.0), index.0))
            .collect(),
        round_trips_ms: round_trips.map(|(id, time)| (format!("{id:x}"), ms(time))).collect(),
        refused_by: refusals.map(|(id, reason)| (format!("{id:x}"), reason)).collect(),
        only_calling: only_calling.map(|id| format!("{id:x}")).collect(),
        http1_proxies: migration.http1_proxies.lock().values().cloned().collect(),
        keys_memory_percent: Some(app.reader.keys_fill()),
        sync_ms: usual_sync_ms(&history),
        disk_stall_ms: ms(app.node.failover_state().disk_stall),
        waits_for_disk: app.node.failover_state().refuses_requests,
        disk_free_bytes: app.reader.disk_space().map(|space| space.free_bytes),
        is_disk_full: app.node.is_short_of_disk(),
        damaged_states: app.damaged_states(),
        database_bytes: sizes.total,
        unpacked_bytes: Some(sizes.in_use),
        quota_bytes: app.limits.quota_backend_bytes,
        is_quota_full: crate::space::quota::is_full(app),
        quota_flag: Some(config.quota_flag()),
        memory_bytes: memory_bytes(),
        watch_streams: app.metrics.mvcc_watch_stream.get(),
        watchers: app.metrics.mvcc_watcher.get(),
        refusals: app.activity.budget.refusals.load(Relaxed),
        audit_lost_lines: app.activity.audit.as_ref().map_or(0, |audit| audit.lost()),
        certificates,
        unreadable_certificates,
        expects_backups: app.reader.expects_backups(),
        lacks_confirmation: restore.lacks_confirmation.load(Relaxed),
        not_raised: Note::NotRaised.read(&app.reader).ok().flatten(),
        backups: backups::report(&reporter.backups, config, now),
        history,
        load: load(app),
        events: crate::events::all(),
        term: status.term,
        ..State::default()
    }
}

/// Returns the median disk sync time in milliseconds, over the five most recent seconds that had
/// syncs. The median keeps a single slow sync from being reported as a problem.
fn usual_sync_ms(history: &[Sample]) -> f64 {
    let mut times: Vec<f64> = history.iter().filter_map(|sample| sample.sync_ms).take(5).collect();
    times.sort_by(f64::total_cmp);
    times.get(times.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

/// Returns the remaining validity of each readable certificate file, and the flags whose files
/// cannot be read.
fn certificates(config: &Config, now: i64) -> (Vec<Certificate>, Vec<String>) {
    let is_certificate =
        |name: &str| name.ends_with("cert-file") || name.ends_with("trusted-ca-file");
    let mut readable = Vec::new();
    let mut unreadable = Vec::new();
    for setting in FLAGS.iter().filter(|flag| is_certificate(flag.name)) {
        let flag = format!("--{}", setting.name);
        let path = (setting.show)(config);
        let all = CertificateDer::pem_file_iter(&path).into_iter().flatten().map_while(Result::ok);
        let ends = all.filter_map(|der| {
            Some(x509_parser::parse_x509_certificate(&der).ok()?.1.validity().not_after.timestamp())
        });
        // A chain expires with its earliest-expiring certificate. A list of CAs expires with its
        // latest-expiring one, because it may still contain a CA that was replaced.
        match if flag.ends_with("ca-file") { ends.max() } else { ends.min() } {
            Some(end) => readable.push(Certificate { flag, seconds_left: end - now }),
            None if path.is_empty() => {}
            None => unreadable.push(flag),
        }
    }
    (readable, unreadable)
}

/// The settings that are not the default, the metrics and the end of the log, without secrets.
pub(super) fn support_files(sources: &Sources, config: &Config) -> BTreeMap<String, String> {
    let defaults = Config::default();
    let changed = FLAGS.iter().filter(|flag| (flag.show)(config) != (flag.show)(&defaults));
    let settings = changed.map(|flag| {
        let is_secret = matches!(
            flag.name,
            "discovery-user" | "discovery-password" | "discovery-token" | "initial-cluster-token"
        );
        (flag.name, (flag.show)(config), is_secret)
    });
    let mut flags = String::new();
    let mut log = logging::recent();
    for (name, mut value, is_secret) in settings {
        let logins =
            value.split("://").skip(1).filter_map(|url| Some(url.rsplit_once('@')?.0.to_owned()));
        let secrets = if is_secret { vec![value.clone()] } else { logins.collect() };
        for secret in secrets.iter().filter(|secret| !secret.is_empty()) {
            value = value.replace(secret, "REMOVED");
            log = log.replace(secret, "REMOVED");
        }
        flags += &format!("--{name}={value}\n");
    }
    let metrics =
        scrape::page(&sources.app.metrics, Some(sources), false, &config.feature_gates, true);
    let metrics = String::from_utf8_lossy(&metrics).into_owned();
    [("flags.txt", flags), ("log.txt", log), ("metrics.txt", metrics)]
        .map(|(name, text)| (name.to_owned(), text))
        .into()
}
