//! Formats a report as tables, so that the status page and the terminal show the same content.

use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use crate::model::{Event, Fill, Load, Member, Prefix, Report, State};
use crate::text::{human, timestamp};
use crate::timeline;

/// A table.
#[derive(Serialize)]
pub struct Table {
    /// The part of the page that has it: `overview`, `events`, `fill`, `load`, `keys` or `leases`.
    pub view: &'static str,
    /// Its heading.
    pub title: &'static str,
    /// The name of each column. Scripts parse them, so only the status page may show another.
    pub columns: &'static [&'static str],
    /// A row may lack its last cells.
    pub rows: Vec<Vec<Cell>>,
}

/// The text of a cell, and the number that it stands for.
#[derive(Serialize)]
pub struct Cell(pub String, pub Option<f64>);

pub(crate) fn size(bytes: f64) -> String {
    format!("{}{}", if bytes <= -1.0 { "-" } else { "" }, human(bytes.abs() as u64))
}

pub(crate) fn duration(ms: f64) -> String {
    let units = [("days", 86_400e3), ("h", 3600e3), ("min", 60e3), ("s", 1e3)];
    let (unit, length) =
        units.into_iter().find(|(_, length)| ms.abs() >= 2.0 * length).unwrap_or(("ms", 1.0));
    format!("{} {unit}", rounded(ms / length))
}

fn rounded(value: f64) -> String {
    let scale = if value.abs() < 10.0 { 10.0 } else { 1.0 };
    // The addition turns -0 into 0.
    ((value * scale).round() / scale + 0.0).to_string()
}

/// A cell without a number.
#[must_use]
pub fn text(text: &str) -> Cell {
    Cell(text.to_owned(), None)
}

/// A cell with a number, rounded for people.
#[must_use]
pub fn number(value: f64) -> Cell {
    Cell(rounded(value), Some(value))
}

fn bytes(value: f64) -> Cell {
    Cell(size(value), Some(value))
}

fn time(ms: f64) -> Cell {
    Cell(duration(ms), Some(ms))
}

/// All tables of a report.
#[must_use]
pub fn of_report(report: &Report) -> Vec<Table> {
    let members = Table {
        view: "overview",
        title: "Members",
        columns: &[
            "Member",
            "Role",
            "Lag",
            "Sync",
            "Disk free",
            "Database",
            "Quota",
            "Memory",
            "Clock",
            "Watchers",
            "Version",
            "Unpacked",
        ],
        rows: report.members.iter().map(member).collect(),
    };
    let mut events = of_events(&timeline(&report.members));
    events.rows.reverse();
    [members, cluster(report), addresses(report), events]
        .into_iter()
        .chain(of_fill(&report.fill, true))
        .chain(load(report))
        .collect()
}

fn member(member: &Member) -> Vec<Cell> {
    let role = match &member.state {
        None if member.etcd_version.is_empty() => "no answer",
        None if member.is_followed => "leader",
        None if member.is_learner => "learner",
        None => "follower",
        Some(state) if state.is_leader => "leader",
        Some(state) if !state.has_leader => "no leader",
        Some(_) if member.is_learner => "learner",
        Some(_) => "follower",
    };
    // In an idle cluster, a member that is down would otherwise have a lag of 0.
    let is_lag_unknown = member.is_lag_unknown || member.is_silent();
    let lag = if is_lag_unknown { text("unknown") } else { number(member.lag_entries as f64) };
    let mut row = vec![text(&member.name), text(role), lag];
    if let Some(state) = &member.state {
        row.extend([
            time(state.sync_ms),
            state.disk_free_bytes.map_or(text("unknown"), |free| bytes(free as f64)),
            bytes(state.database_bytes as f64),
            if state.quota_bytes > 0 { bytes(state.quota_bytes as f64) } else { text("none") },
            bytes(state.memory_bytes as f64),
            time(member.clock_offset_ms as f64),
            number(state.watchers as f64),
            text(&state.version),
            state.unpacked_bytes.map_or(text("unknown"), |size| bytes(size as f64)),
        ]);
    } else if !member.etcd_version.is_empty() {
        row.extend(std::iter::repeat_with(|| text("")).take(7));
        row.push(text(&format!("etcd {}", member.etcd_version)));
    }
    row
}

fn addresses(report: &Report) -> Table {
    let row = |member: &Member| {
        let running = member.state.as_ref().and_then(|state| {
            let start = state.events.iter().rfind(|event| event.is_start())?;
            Some(time(state.unix_ms.saturating_sub(start.unix_ms) as f64))
        });
        let term = member.state.as_ref().map(|state| state.term).filter(|term| *term > 0);
        vec![
            text(&member.name),
            text(&member.id),
            text(&member.client_urls.join(",")),
            text(&member.peer_urls.join(",")),
            term.map_or(text("unknown"), |term| Cell(term.to_string(), Some(term as f64))),
            running.unwrap_or(text("unknown")),
        ]
    };
    Table {
        view: "overview",
        title: "Ids and addresses",
        columns: &["Member", "Id", "Client URLs", "Peer URLs", "Term", "Runs for"],
        rows: report.members.iter().map(row).collect(),
    }
}

/// A row for each event, in the same order.
#[must_use]
pub fn of_events(events: &[Event]) -> Table {
    let row = |event: &Event| {
        // Up to the year 9999, where the calendar ends.
        let since = Duration::from_millis(event.unix_ms.clamp(0, 253_402_300_799_000) as u64);
        let time = timestamp(UNIX_EPOCH + since)[..23].replace('T', " ");
        vec![text(&time), text(&event.code), text(&event.text), text(&event.seen_by.join(", "))]
    };
    Table {
        view: "events",
        title: "Events",
        columns: &["Time (UTC)", "Kind", "What has happened", "Seen by"],
        rows: events.iter().map(row).collect(),
    }
}

fn cluster(report: &Report) -> Table {
    let each = |value: fn(&State) -> i64| report.states().map(move |(_, state)| value(state));
    let backups = || report.states().filter_map(|(_, state)| state.backups.as_ref());
    let no_backup = match backups().next() {
        None => "no --backup-to",
        Some(_) if backups().any(|backups| backups.on_duty) => "none yet",
        Some(_) => "unknown",
    };
    let alarms: Vec<_> = report.alarms.iter().map(|(alarm, _)| &alarm[..]).collect();
    let row = vec![
        text(&report.cluster_id),
        number(each(|state| state.revision).max().unwrap_or(0) as f64),
        number(report.leases as f64),
        number(each(|state| state.watch_streams).sum::<i64>() as f64),
        number(each(|state| state.refusals as i64).sum::<i64>() as f64),
        if alarms.is_empty() { text("none") } else { text(&alarms.join(", ")) },
        backups()
            .filter_map(|backups| backups.age_seconds)
            .min()
            .map_or(text(no_backup), |age| time(age as f64 * 1e3)),
    ];
    let columns =
        &["Id", "Revision", "Leases", "Watch streams", "Refused calls", "Alarms", "Age of backup"];
    Table { view: "overview", title: "Cluster", columns, rows: vec![row] }
}

/// The tables about what fills a store. A file has no rates.
#[must_use]
pub fn of_fill(fill: &Fill, has_rates: bool) -> Vec<Table> {
    const COLUMNS: &[&str] =
        &["Prefix", "Keys", "Size", "Revisions", "With history", "Writes/s", "Growth/s"];
    let columns = if has_rates { COLUMNS } else { &COLUMNS[..5] };
    let row = |row: &Prefix| {
        let cells = [
            text(if row.prefix.is_empty() { "(other keys)" } else { &row.prefix }),
            number(row.keys as f64),
            bytes(row.bytes as f64),
            number(row.revisions as f64),
            bytes(row.history_bytes as f64),
            number(row.writes_per_second),
            bytes(row.new_bytes_per_second),
        ];
        cells.into_iter().take(columns.len()).collect()
    };
    let table = |title, rows: &[Prefix]| Table {
        view: "fill",
        title,
        columns,
        rows: rows.iter().map(row).collect(),
    };
    let largest = fill.largest.iter().map(|(key, size)| vec![text(key), bytes(f64::from(*size))]);
    vec![
        table("By kind", &fill.kinds),
        table("By namespace or folder", &fill.groups),
        table("Growing fastest", &fill.busiest),
        Table {
            view: "fill",
            title: "Largest keys",
            columns: &["Key", "Size"],
            rows: largest.collect(),
        },
    ]
}

/// A table with the rows of all members, sorted by its first number. Its last column is the member.
fn of_members<T>(
    report: &Report,
    title: &'static str,
    columns: &'static [&'static str],
    list: fn(&Load) -> &Vec<T>,
    cells: fn(&T) -> Vec<Cell>,
) -> Table {
    let mut rows: Vec<Vec<Cell>> = Vec::new();
    for (name, state) in report.states() {
        rows.extend(
            list(&state.load)
                .iter()
                .map(|row| cells(row).into_iter().chain([text(name)]).collect()),
        );
    }
    let weight = |row: &[Cell]| row.iter().find_map(|cell| cell.1).unwrap_or(0.0);
    rows.sort_by(|one, other| weight(other).total_cmp(&weight(one)));
    Table { view: "load", title, columns, rows }
}

fn load(report: &Report) -> [Table; 6] {
    let columns = &["Request", "Calls", "Now/s", "Failed", "Mean", "Sent", "Client", "Member"];
    let frequent = of_members(
        report,
        "Requests of the last five minutes",
        columns,
        |load| &load.requests,
        |row| {
            vec![
                text(&format!("{} {}", row.method, row.prefix)),
                number(row.calls as f64),
                number(row.recent_calls as f64 / f64::from(row.recent_seconds.max(1))),
                number(row.failed as f64),
                time(row.mean_ms),
                bytes(row.bytes as f64),
                text(&row.client),
            ]
        },
    );
    let columns = &[
        "Request", "Time", "Queue", "Disk", "Disk of", "Network", "Apply", "Ago", "Client",
        "Member",
    ];
    let slowest = of_members(
        report,
        "Slowest requests",
        columns,
        |load| &load.slowest,
        |row| {
            vec![
                text(&format!("{} {}", row.method, row.key)),
                time(row.ms),
                time(row.queue_ms),
                time(row.disk_ms),
                text(&row.disk_of),
                time(row.network_ms),
                time(row.apply_ms),
                time(row.seconds_ago as f64 * 1e3),
                text(&row.client),
            ]
        },
    );
    let columns =
        &["Key", "Holds", "Streams", "Watchers", "Revisions behind", "For", "Client", "Member"];
    let stalls = of_members(
        report,
        "Watchers and readers that lag",
        columns,
        |load| &load.stalls,
        |row| {
            vec![
                text(&row.key),
                bytes(row.bytes as f64),
                number(row.streams as f64),
                number(row.watchers as f64),
                number(row.revisions_behind as f64),
                time(f64::from(row.seconds) * 1e3),
                text(&row.client),
            ]
        },
    );
    let columns = &["Client", "Open streams", "Lists", "Member"];
    let clients = of_members(
        report,
        "Clients",
        columns,
        |load| &load.clients,
        |row| {
            vec![
                text(&row.name),
                number(row.streams as f64),
                text(if row.is_slowed { "slowed" } else { "full speed" }),
            ]
        },
    );
    let writers = of_members(
        report,
        "Largest writers of the last five minutes",
        &["Prefix", "Written", "Client", "Member"],
        |load| &load.writers,
        |row| vec![text(&row.prefix), bytes(row.bytes as f64), text(&row.client)],
    );
    let limited = of_members(
        report,
        "Delayed and refused requests",
        &["Prefix", "Calls", "Outcome", "Lack of", "Ago", "Client", "Member"],
        |load| &load.limited,
        |row| {
            vec![
                text(&row.prefix),
                number(row.calls as f64),
                text(&row.outcome),
                text(&row.resource),
                time(row.seconds_ago as f64 * 1e3),
                text(&row.client),
            ]
        },
    );
    [frequent, slowest, stalls, clients, writers, limited]
}
