//! Metrics of the store's usage by key prefix, and of the memory budget of clients.

use std::sync::atomic::Ordering::Relaxed;

use kelson_report::text::shown;
use kelson_storage::Figures;

use super::{MetricFamilies, labels};
use crate::app::App;

/// The number of key prefixes that are exported as metrics. The largest prefixes are chosen.
const KINDS_MAX: usize = 64;

pub(super) fn kinds(families: &mut MetricFamilies, app: &App) {
    let usage = app.reader.usage();
    let kinds = usage.kinds();
    let mut add = |name, help, value: fn(&Figures) -> i64| {
        let rows = kinds.iter().take(KINDS_MAX);
        let rows = rows
            .map(|(kind, figures)| (labels(&[("prefix", &shown(kind))]), value(figures) as f64));
        if !kinds.is_empty() {
            families.gauges(name, help, rows.collect());
        }
    };
    add("kelson_prefix_keys", "Keys that exist.", |figures| figures.keys);
    add("kelson_prefix_bytes", "Size of their newest revisions.", |figures| figures.bytes);
    add("kelson_prefix_revisions", "Revisions that are kept.", |figures| figures.revisions);
    add("kelson_prefix_history_bytes", "Size of these revisions.", |figures| figures.history_bytes);
}

/// Adds the counts of delayed and refused calls. The labels contain clients and prefixes, so only
/// the scrapers that may see [`kinds`] get this metric.
pub(super) fn limited_calls(families: &mut MetricFamilies, app: &App) {
    let series = app.activity.budget.limited.rows().into_iter().map(|row| {
        let (outcome, resource) = row.limit.names();
        let client = row.client.name.to_string();
        let pairs = [
            ("client", &*client),
            ("outcome", outcome),
            ("prefix", &row.prefix),
            ("resource", resource),
        ];
        (labels(&pairs), row.calls as f64)
    });
    let series = Vec::from_iter(series);
    if !series.is_empty() {
        let help = "Calls that were delayed or refused, by client and prefix.";
        families.counters("kelson_limited_calls_total", help, series);
    }
}

pub(super) fn budget(families: &mut MetricFamilies, app: &App) {
    let budget = &app.activity.budget;
    let help = "Memory of the requests, streams, queues and responses of clients.";
    families.gauge("kelson_clients_memory_bytes", help, budget.held() as f64);
    families.gauge(
        "kelson_responses_reserved_bytes",
        "Memory of large responses.",
        budget.reserved() as f64,
    );
    families.gauge(
        "kelson_responses_waiting",
        "Calls that wait for such memory.",
        budget.waiting() as f64,
    );
    let help = "Calls that were refused or ended to protect other clients.";
    families.counter("kelson_overload_refusals_total", help, budget.refusals.load(Relaxed));
    if let Some(audit) = &app.activity.audit {
        families.counter(
            "kelson_audit_lost_lines_total",
            "Lines that the audit log lacks.",
            audit.lost(),
        );
    }
}
