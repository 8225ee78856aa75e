//! The table with the ratios, their spread, and the targets.

use std::collections::BTreeMap;

use super::target::Target::{self, AtLeast, AtMost};
use super::work::Sample;

/// What a row shows of a work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Value {
    Cpu,
    PerSecond,
    P99,
    Restart,
    RestartAfterKill,
    Memory,
    MemoryAfterRestart,
    Disk,
}

use Value::{Cpu, P99, PerSecond};

/// The name of the rows that `million` measures.
pub(super) const MILLION: &str = "million";

/// Work, value, title, and target.
type Row = (&'static str, Value, &'static str, Target);

const ROWS: [Row; 31] = [
    ("range-s", Cpu, "Range, serializable: server CPU, us per call", AtMost(0.077)),
    ("range", Cpu, "Range, linearizable", AtMost(0.077)),
    ("put", Cpu, "Put of 256 B", AtMost(0.198)),
    ("txn", Cpu, "Txn that compares and puts", AtMost(0.2)),
    ("put-3", Cpu, "Put, three members", AtMost(0.3)),
    ("txn-3", Cpu, "Txn, three members", AtMost(0.3)),
    ("lease", Cpu, "lease keepalive", AtMost(0.2)),
    ("watch", Cpu, "watch event", AtMost(0.25)),
    ("put-1000", Cpu, "Put at 1000 a second, 100 clients", AtMost(0.35)),
    ("range-s", PerSecond, "calls per second: Range, serializable", AtLeast(9.0)),
    ("range", PerSecond, "Range, linearizable", AtLeast(9.0)),
    ("put", PerSecond, "Put", AtLeast(5.0)),
    ("txn", PerSecond, "Txn", AtLeast(6.0)),
    ("put-3", PerSecond, "Put, three members", AtLeast(4.0)),
    ("one-3", PerSecond, "Put, three members, one client", AtLeast(1.5)),
    ("range-s", P99, "p99, ms: Range, serializable", AtMost(0.2)),
    ("range", P99, "Range, linearizable", AtMost(0.2)),
    ("put", P99, "Put", AtMost(0.2)),
    ("txn", P99, "Txn", AtMost(0.2)),
    ("put-3", P99, "Put, three members", AtMost(0.2)),
    (MILLION, Value::Restart, "a million keys of 256 B: restart, s", AtMost(0.25)),
    (MILLION, Value::RestartAfterKill, "restart after `kill -9`, s", Target::None),
    (MILLION, Value::Memory, "memory, MiB", AtMost(0.6)),
    (MILLION, Value::MemoryAfterRestart, "memory after a restart, MiB", Target::None),
    (MILLION, Value::Disk, "disk, MiB", Target::None),
    ("official-put", PerSecond, "etcd's `benchmark`: Put, calls per second", Target::None),
    ("official-put", P99, "p99, ms", Target::None),
    ("official-put", Cpu, "server CPU, us per call", Target::None),
    ("official-range", PerSecond, "etcd's `benchmark`: Range, calls per second", Target::None),
    ("official-range", P99, "p99, ms", Target::None),
    ("official-range", Cpu, "server CPU, us per call", Target::None),
];

/// The figures of all rounds.
#[derive(Default)]
pub(super) struct Table {
    /// Those of etcd and of Kelson, in the order of the rounds.
    values: BTreeMap<(&'static str, Value), [Vec<f64>; 2]>,
    failed: BTreeMap<(&'static str, &'static str), u64>,
}

impl Table {
    pub(super) fn add(&mut self, work: &'static str, peer: &'static str, sample: &Sample) {
        self.add_value(work, peer, Cpu, sample.cpu);
        self.add_value(work, peer, PerSecond, sample.per_second);
        self.add_value(work, peer, P99, sample.p99_ms);
        if sample.failed > 0 {
            *self.failed.entry((work, peer)).or_default() += sample.failed;
        }
    }

    pub(super) fn add_value(
        &mut self,
        work: &'static str,
        peer: &'static str,
        value: Value,
        figure: f64,
    ) {
        let both = self.values.entry((work, value)).or_default();
        both[usize::from(peer != "etcd")].push(figure);
    }

    pub(super) fn print(&self) {
        print!("{}", self.text());
    }

    fn text(&self) -> String {
        let mut text = "\n| | etcd | Kelson | ratio | lowest to highest | target | |\n\
                        |---|---|---|---|---|---|---|\n"
            .to_owned();
        let mut rounds = 0;
        for (work, value, title, target) in ROWS {
            let Some([etcd, kelson]) = self.values.get(&(work, value)) else { continue };
            rounds = etcd.len();
            let mut ratios: Vec<f64> =
                etcd.iter().zip(kelson).map(|(etcd, kelson)| kelson / etcd).collect();
            let etcd = median(&mut etcd.clone());
            let kelson = median(&mut kelson.clone());
            let ratio = median(&mut ratios);
            let lowest = ratios[0];
            let highest = ratios[ratios.len() - 1];
            let (target, verdict) = target.check(ratio).unwrap_or_default();
            text += &format!(
                "| {title} | {} | {} | **{ratio:.3}** | {lowest:.2} to {highest:.2} | {target} | \
                 {verdict} |\n",
                figure(etcd),
                figure(kelson)
            );
        }
        text += &format!("\nMedians of {rounds} rounds.\n");
        for ((work, peer), count) in &self.failed {
            text += &format!("{work}, {peer}: {count} calls failed or found nothing.\n");
        }
        text
    }
}

/// Sorts the figures, and returns the one in the middle, or the mean of the two there.
pub(super) fn median(figures: &mut [f64]) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[(figures.len() - 1) / 2].midpoint(figures[figures.len() / 2])
}

fn figure(value: f64) -> String {
    match value {
        100.0.. => format!("{value:.0}"),
        10.0.. => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::work::WORKS;
    use super::*;

    #[test]
    fn a_row_has_the_median_of_the_ratios() {
        let mut table = Table::default();
        for (etcd, kelson) in [(100.0, 10.0), (50.0, 10.0), (80.0, 12.0)] {
            for (peer, cpu) in [("Kelson", kelson), ("etcd", etcd)] {
                let failed = u64::from(peer == "etcd" && cpu < 100.0);
                let sample = Sample { cpu, per_second: 1.0, p99_ms: 1.0, failed };
                table.add("put", peer, &sample);
            }
        }
        let text = table.text();
        let row = "| Put of 256 B | 80.0 | 10.0 | **0.150** | 0.10 to 0.20 | at most 0.198 | met |";
        assert!(text.contains(row), "{text}");
        assert!(text.contains("at least 5 | missed"), "{text}");
        assert!(text.contains("put, etcd: 2 calls failed"), "{text}");
    }

    #[test]
    fn the_median_of_an_even_number_of_rounds_takes_no_side() {
        assert_eq!(figure(median(&mut [9.5, 8.0, 8.5, 9.0])), "8.75");
    }

    #[test]
    fn every_work_has_a_row() {
        let mut works = WORKS.iter().map(|work| work.name);
        assert!(works.all(|name| ROWS.iter().any(|row| row.0 == name)));
    }
}
