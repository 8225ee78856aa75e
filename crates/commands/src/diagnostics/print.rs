//! Prints tables and findings to a terminal. Their strings are already escaped.

use kelson_report::model::{Finding, Report};
use kelson_report::tables::{self, Cell, Table};
use kelson_report::text::columns;

pub(super) const RESTRICTED: &str = "Clients, and keys that you may not read, are hidden. To see them, \
    use --user root while the member is ready and has a leader: a login fails at other times.\n";

pub(super) fn json(content: &impl serde::Serialize) -> String {
    serde_json::to_string(content).expect("numbers and texts always serialize") + "\n"
}

/// One view of a report, or all if `view` is empty.
pub(super) fn report(report: &Report, view: &str, rows: usize) -> String {
    let mut text: String = report.findings.iter().map(|finding| heading(finding) + "\n").collect();
    if report.is_restricted {
        text += RESTRICTED;
    }
    let chosen =
        tables::of_report(report).into_iter().filter(|table| view.is_empty() || table.view == view);
    text.extend(
        chosen.map(|chosen| {
            table(&chosen, if chosen.view == "overview" { usize::MAX } else { rows })
        }),
    );
    text
}

fn heading(finding: &Finding) -> String {
    let weight = match finding {
        Finding { is_urgent: true, .. } => "URGENT",
        Finding { is_remark: true, .. } => "REMARK",
        _ => "WARNING",
    };
    format!("{weight}: {}", finding.title)
}

pub(super) fn findings(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "No problem found.\n".to_owned();
    }
    let each = findings.iter().map(|finding| {
        format!("{}\n  {}\n  Fix: {}\n", heading(finding), finding.evidence, finding.fix)
    });
    each.collect::<Vec<_>>().join("\n")
}

/// A line for each event. A long sentence must not push the names of all others out of sight.
pub(super) fn events(table: &Table) -> String {
    let line = |row: &Vec<Cell>| {
        let [time, kind, text, seen_by] = [0, 1, 2, 3].map(|at| &row[at].0);
        let seen_by = if seen_by.is_empty() { String::new() } else { format!(" [{seen_by}]") };
        format!("{time}Z  {kind:<15} {text}{seen_by}\n")
    };
    table.rows.iter().map(line).collect()
}

/// The first rows of a table; nothing if it has none.
pub(super) fn table(table: &Table, rows_max: usize) -> String {
    let rows = &table.rows[..table.rows.len().min(rows_max)];
    if rows.is_empty() {
        return String::new();
    }
    let is_number =
        |at: &usize| rows.iter().any(|row| row.get(*at).is_some_and(|it| it.1.is_some()));
    let right = Vec::from_iter((0..table.columns.len()).filter(is_number));
    let titles = Vec::from_iter(table.columns.iter().map(|name| name.to_uppercase()));
    let cells = rows.iter().map(|row| Vec::from_iter(row.iter().map(|cell| cell.0.clone())));
    let lines = columns(std::iter::once(titles).chain(cells), &right);
    let mut text = format!("\n{}", table.title);
    if rows.len() < table.rows.len() {
        text += &format!(" (first {})", rows.len());
    }
    text.extend(lines.lines().flat_map(|line| ["\n  ", line]));
    text + "\n"
}
