//! Builds the part of a report that describes the load from this member's clients.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kelson_report::model::{Client, Cut, Limited, Load, Requests, SlowRequest, Stall, Writer};
use kelson_report::text::shortened;

use crate::app::App;
use crate::clients::limited::Row;
use crate::clients::window::{Period, SlowCall, Subject};

/// The maximum number of clients in a report.
const CLIENTS_MAX: usize = 1000;
/// The maximum length of each list in a report, other than the list of clients.
const TOP: usize = 25;

pub(super) fn load(app: &App) -> Load {
    let [recent, all] = app.activity.window.read();
    let clients = app.activity.clients().into_iter().map(|client| Client {
        name: client.name.to_string(),
        streams: client.share.streams(),
        is_slowed: client.share.is_greedy() && app.activity.is_written.load(Relaxed),
    });
    let mut clients: Vec<_> = clients.collect();
    clients.sort_by_cached_key(|it| (Reverse((it.is_slowed, it.streams)), it.name.clone()));
    clients.truncate(CLIENTS_MAX);
    let cuts = app.activity.window.cuts().into_iter().map(|cut| Cut {
        client: cut.client.name.to_string(),
        seconds_ago: cut.end.elapsed().as_secs(),
        idle_seconds: cut.idle.as_secs_f64().round() as u64,
    });
    Load {
        requests: requests(&recent, &all),
        slowest: all.slowest.iter().map(slow_request).collect(),
        stalls: stalls(app),
        clients,
        cuts: cuts.collect(),
        writers: writers(&all),
        limited: app.activity.budget.limited.rows().into_iter().map(limited).collect(),
    }
}

fn writers(calls: &Period) -> Vec<Writer> {
    let mut sums = BTreeMap::<_, u64>::new();
    for (subject, sum) in calls.sums.values().filter(|(_, sum)| sum.written > 0) {
        *sums.entry((who(subject), subject.key.clone())).or_default() += sum.written;
    }
    let rows = sums.into_iter().map(|((client, prefix), bytes)| Writer { client, prefix, bytes });
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|row| Reverse(row.bytes));
    rows.truncate(TOP);
    rows
}

fn limited(row: Row) -> Limited {
    let (outcome, resource) = row.limit.names();
    Limited {
        client: row.client.name.to_string(),
        prefix: row.prefix,
        outcome: outcome.to_owned(),
        resource: resource.to_owned(),
        calls: row.calls,
        seconds_ago: row.last_call.elapsed().as_secs(),
    }
}

pub(super) fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn who(subject: &Subject) -> String {
    match subject.user.as_str() {
        "" => subject.client.name.to_string(),
        user => format!("{user}, {}", subject.client.name),
    }
}

/// Returns the most frequent calls, followed by the calls with the most response bytes in the
/// recent period.
fn requests(recent: &Period, all: &Period) -> Vec<Requests> {
    let rows = all.sums.iter().map(|(hash, (subject, sum))| {
        let lately = recent.sums.get(hash).map(|(_, sum)| *sum).unwrap_or_default();
        Requests {
            client: who(subject),
            method: subject.method.clone(),
            prefix: subject.key.clone(),
            calls: sum.calls,
            failed: sum.failed,
            bytes: sum.bytes,
            mean_ms: ms(sum.time) / sum.calls as f64,
            recent_seconds: recent.ticks,
            recent_calls: lately.calls,
            recent_bytes: lately.bytes,
        }
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by_key(|row| Reverse(row.calls));
    if let Some(rare) = rows.get_mut(TOP..) {
        rare.sort_by_key(|row| Reverse((row.recent_bytes, row.bytes)));
    }
    rows.truncate(2 * TOP);
    rows
}

/// Describes a slow call. The whole wait for a quorum is attributed to the network here, because
/// the disks' share can be computed only from the states of all members.
fn slow_request(call: &SlowCall) -> SlowRequest {
    SlowRequest {
        client: who(&call.subject),
        method: call.subject.method.clone(),
        key: call.subject.key.clone(),
        seconds_ago: call.end.elapsed().as_secs(),
        ms: ms(call.time),
        queue_ms: ms(call.time.saturating_sub(call.replication + call.apply)),
        network_ms: ms(call.replication),
        apply_ms: ms(call.apply),
        ..SlowRequest::default()
    }
}

fn stalls(app: &App) -> Vec<Stall> {
    let mut by_client = BTreeMap::new();
    for stall in app.activity.stalls.list() {
        let notes = stall.call.notes();
        let row =
            by_client.entry(stall.call.client.name.to_string()).or_insert_with_key(|client| {
                Stall { client: client.clone(), key: shortened(&notes.key), ..Stall::default() }
            });
        row.streams += 1;
        row.bytes += stall.bytes;
        row.seconds = row.seconds.max(stall.ticks);
        if let Some(watch) = &notes.watch {
            row.watchers += watch.watchers.load(Relaxed);
            let behind = app.reader.revision() - watch.revision.load(Relaxed);
            row.revisions_behind = row.revisions_behind.max(behind);
        }
    }
    let mut rows: Vec<_> = by_client.into_values().collect();
    rows.sort_by_key(|row| Reverse(row.bytes));
    rows.truncate(TOP);
    rows
}
