//! Prints the result of a run: as etcd's `benchmark` does, because scripts read that text, or as a
//! line of JSON.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use super::engine::Outcome;
use super::histogram::Histogram;

/// Shares of the calls whose slowest one is shown. Source: etcd's `benchmark`.
const PERCENTILES: [f64; 8] = [10.0, 25.0, 50.0, 75.0, 90.0, 95.0, 99.0, 99.9];

/// Number of bars, and the length of the longest one. Source: etcd's `benchmark`.
const BARS: usize = 10;
const BAR_LEN: u64 = 40;

/// The calls of each kind, with the events of watchers at the end.
fn kinds(outcome: &Outcome) -> Vec<(&'static str, &Histogram)> {
    let groups = outcome.run.plan.groups.iter().zip(&outcome.tally.groups);
    let calls = groups.flat_map(|(group, all)| group.work.kinds().iter().copied().zip(all));
    let events = [("event", &outcome.tally.events)];
    calls.chain(events).filter(|(name, all)| *name != "event" || all.count() > 0).collect()
}

fn calls(outcome: &Outcome) -> u64 {
    outcome.tally.groups.iter().flatten().map(Histogram::count).sum()
}

fn microseconds(seconds: f64, calls: u64) -> f64 {
    seconds * 1e6 / calls.max(1) as f64
}

/// The text for people.
pub(super) fn text(outcome: &Outcome) -> String {
    let mut out = String::new();
    // Writing to a string cannot fail.
    let mut add = |text: std::fmt::Arguments<'_>| {
        let _ = out.write_fmt(text);
    };
    let kinds = kinds(outcome);
    for (name, histogram) in &kinds {
        if kinds.len() > 1 {
            add(format_args!("\nCalls: {name}\n"));
        }
        if histogram.count() > 0 {
            add(format_args!("{}", summary(histogram, outcome.seconds)));
        }
    }
    let tally = &outcome.tally;
    for (count, what) in
        [(tally.missing, "reads found no key"), (tally.conflicts, "updates found another revision")]
    {
        if count > 0 {
            add(format_args!("\n{count} {what}.\n"));
        }
    }
    if !tally.errors.is_empty() {
        add(format_args!("\nError distribution:\n"));
        tally.errors.iter().for_each(|(error, count)| add(format_args!("  [{count}]\t{error}\n")));
    }
    let calls = calls(outcome);
    let client = microseconds(outcome.client_cpu, calls);
    add(format_args!("\nProcessor time per request:\n  This client:\t{client:.1} us.\n"));
    if let Some(cpu) = outcome.server_cpu {
        add(format_args!("  Servers:\t{:.1} us.\n", microseconds(cpu, calls)));
    }
    if outcome.is_interrupted {
        add(format_args!("\nInterrupted after {:.1} s.\n", outcome.seconds));
    }
    out
}

/// The text of etcd's `benchmark` for calls of one kind.
fn summary(histogram: &Histogram, total: f64) -> String {
    let mut text = format!(
        "\nSummary:\n  Total:\t{total:.4} secs.\n  Slowest:\t{:.4} secs.\n  Fastest:\t{:.4} secs.\n  \
         Average:\t{:.4} secs.\n  Stddev:\t{:.4} secs.\n  Requests/sec:\t{:.4}\n\n\
         Response time histogram:\n",
        histogram.slowest(),
        histogram.fastest(),
        histogram.average(),
        histogram.deviation(),
        histogram.count() as f64 / total.max(1e-9),
    );
    let step = (histogram.slowest() - histogram.fastest()) / BARS as f64;
    let mut bars = [0; BARS + 1];
    for (seconds, count) in histogram.buckets() {
        let bucket = ((seconds - histogram.fastest()) / step.max(1e-12)).ceil();
        bars[(bucket as usize).min(BARS)] += count;
    }
    let most = bars.into_iter().max().unwrap_or(0).max(1);
    for (at, count) in bars.into_iter().enumerate() {
        let end = histogram.fastest() + step * at as f64;
        let bar = count * BAR_LEN / most;
        let _ = writeln!(text, "  {end:.4} [{count}]\t|{}", "∎".repeat(bar as usize));
    }
    text += "\nLatency distribution:\n";
    for percent in PERCENTILES {
        let _ = writeln!(text, "  {percent}% in {:.4} secs.", histogram.quantile(percent / 100.0));
    }
    text
}

/// The durations of each kind of call in a run of so many seconds.
pub(super) fn times<'a>(
    kinds: impl IntoIterator<Item = (&'a str, &'a Histogram)>,
    seconds: f64,
) -> Value {
    let kinds = kinds.into_iter().map(|(name, histogram)| {
        let ms = |share| histogram.quantile(share) * 1e3;
        let buckets: Vec<_> =
            histogram.buckets().map(|(seconds, count)| json!([seconds * 1e3, count])).collect();
        let kind = json!({
            "count": histogram.count(),
            "per_second": histogram.count() as f64 / seconds.max(1e-9),
            "average_ms": histogram.average() * 1e3,
            "p50_ms": ms(0.5),
            "p90_ms": ms(0.9),
            "p99_ms": ms(0.99),
            "p999_ms": ms(0.999),
            "slowest_ms": histogram.slowest() * 1e3,
            "histogram_ms": buckets,
        });
        (name.to_owned(), kind)
    });
    Value::Object(kinds.collect())
}

/// One line of JSON. `head` says what was run.
pub(super) fn json(mut head: Map<String, Value>, outcome: &Outcome) -> Value {
    let calls = calls(outcome);
    let tally = &outcome.tally;
    let body = json!({
        "seconds": outcome.seconds,
        "calls": calls,
        "per_second": calls as f64 / outcome.seconds.max(1e-9),
        "errors": tally.errors,
        "missing": tally.missing,
        "conflicts": tally.conflicts,
        "interrupted": outcome.is_interrupted,
        "client_cpu_us": microseconds(outcome.client_cpu, calls),
        "server_cpu_us": outcome.server_cpu.map(|cpu| microseconds(cpu, calls)),
        "rates": outcome.rates,
        "kinds": times(kinds(outcome), outcome.seconds),
    });
    if let Value::Object(body) = body {
        head.extend(body);
    }
    Value::Object(head)
}
