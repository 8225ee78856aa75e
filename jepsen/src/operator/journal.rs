//! Prints the steps of a run, and counts what has taken effect.

use std::collections::BTreeMap;

use parking_lot::Mutex;

static COUNTS: Mutex<BTreeMap<&str, BTreeMap<String, usize>>> = Mutex::new(BTreeMap::new());

pub(super) const FAULTS: &str = "faults that took effect";

/// The steps since the last call of [`take_steps`].
static STEPS: Mutex<String> = Mutex::new(String::new());

/// Prints a step with the time of day in UTC, as the logs of the members have it.
pub(super) fn say(text: impl AsRef<str>) {
    let now = jiff::Timestamp::now();
    let line = format!("{} {}\n", now.strftime("%T%.3f"), text.as_ref());
    print!("{line}");
    STEPS.lock().push_str(&line);
}

pub(super) fn take_steps() -> String {
    std::mem::take(&mut STEPS.lock())
}

pub(super) fn count(table: &'static str, row: impl Into<String>, number: usize) {
    *COUNTS.lock().entry(table).or_default().entry(row.into()).or_default() += number;
}

pub(super) fn print_counts() {
    for (table, rows) in COUNTS.lock().iter() {
        println!("\n{table}");
        rows.iter().for_each(|(row, number)| println!("{number:8}  {row}"));
    }
}

/// The end of a binary's output, on one line.
pub(super) fn last_line(text: &str) -> String {
    format!("{:.400}", text.trim().lines().last().unwrap_or_default())
}
