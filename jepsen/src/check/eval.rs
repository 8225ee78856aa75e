//! Computes the correct answers to ranges and transactions from the log. Only the revision-order
//! check uses this module, so that the other checks stay independent of it.

use std::collections::BTreeMap;

use super::Log;
use super::log::show;
use crate::call::{Compare, Field, Is, Operand, Part, Range, Txn, TxnOp, covers};
use crate::history::{Event, Row};

/// A transaction during its evaluation.
pub(super) struct Eval<'a> {
    log: &'a Log,
    /// The revision on which the transaction operates.
    base: i64,
    changed: BTreeMap<String, Option<Row>>,
    /// Keys changed so far; none for deleted ones.
    pub(super) events: Vec<Event>,
}

impl<'a> Eval<'a> {
    pub(super) fn on(log: &'a Log, base: i64) -> Self {
        Self { log, base, changed: BTreeMap::new(), events: Vec::new() }
    }

    /// Evaluates a transaction. Returns whether its compares succeeded, and the answer of each
    /// operation. Ranges are returned in full and in key order; `wrong_parts` applies their
    /// options.
    pub(super) fn run(&mut self, txn: &Txn) -> (bool, Vec<Part>) {
        let held = txn.compare.iter().all(|compare| self.holds(compare));
        let branch = if held { &txn.success } else { &txn.failure };
        (held, branch.iter().map(|step| self.step(step)).collect())
    }

    fn step(&mut self, step: &TxnOp) -> Part {
        match step {
            TxnOp::Put { key, value, lease } => {
                let before = self.at(key);
                let row = Row {
                    key: key.clone(),
                    value: value.clone(),
                    create: before.as_ref().map_or(self.base + 1, |row| row.create),
                    modified: self.base + 1,
                    version: before.map_or(0, |row| row.version) + 1,
                    lease: *lease,
                };
                self.change(key, Some(row));
                Part::Put
            }
            TxnOp::Delete { key, end } => {
                let rows = self.rows(key, end);
                rows.iter().for_each(|row| self.change(&row.key, None));
                Part::Delete { rows }
            }
            TxnOp::Range(range) => {
                let rows = self.rows(&range.key, &range.end);
                Part::Range { count: rows.len() as i64, rows, more: false }
            }
            TxnOp::Txn(inner) => {
                let (succeeded, parts) = self.run(inner);
                Part::Txn { succeeded, parts }
            }
        }
    }

    fn change(&mut self, key: &str, put: Option<Row>) {
        let revision = self.base + 1;
        let before = self.log.at(key, self.base).cloned();
        self.events.push(Event { revision, key: key.to_owned(), put: put.clone(), before });
        self.changed.insert(key.to_owned(), put);
    }

    fn at(&self, key: &str) -> Option<Row> {
        let changed = self.changed.get(key).cloned();
        changed.unwrap_or_else(|| self.log.at(key, self.base).cloned())
    }

    /// The keys of a range, including changes of this transaction, in key order.
    fn rows(&self, key: &str, end: &str) -> Vec<Row> {
        let old = self.log.range_at(key, end, self.base);
        let mut rows: BTreeMap<&str, &Row> =
            old.into_iter().map(|row| (row.key.as_str(), row)).collect();
        for (changed, row) in self.changed.iter().filter(|(other, _)| covers(key, end, other)) {
            match row {
                Some(row) => rows.insert(changed, row),
                None => rows.remove(changed.as_str()),
            };
        }
        rows.into_values().cloned().collect()
    }

    /// All compares, including those of nested transactions, see the state before the outermost
    /// transaction, as in etcd.
    fn holds(&self, compare: &Compare) -> bool {
        let rows = self.log.range_at(&compare.key, &compare.end, self.base);
        let absent = Row::default();
        let fits = |row: &Row, exists: bool| {
            let order = match &compare.to {
                Operand::Version(number) => row.version.cmp(number),
                Operand::Create(number) => row.create.cmp(number),
                Operand::Mod(number) => row.modified.cmp(number),
                Operand::Lease(number) => row.lease.cmp(number),
                // etcd treats a value compare with a missing key as failed.
                Operand::Value(_) if !exists => return false,
                Operand::Value(text) => row.value.cmp(text),
            };
            match compare.is {
                Is::Equal => order.is_eq(),
                Is::Unequal => order.is_ne(),
                Is::Greater => order.is_gt(),
                Is::Less => order.is_lt(),
            }
        };
        if rows.is_empty() { fits(&absent, false) } else { rows.iter().all(|row| fits(row, true)) }
    }
}

/// The answer to a range request.
pub(super) struct RangeAnswer<'a> {
    pub(super) rows: &'a [Row],
    pub(super) count: i64,
    pub(super) more: bool,
}

/// Returns the first error in the answer to a range request. `all` contains every key in the range.
pub(super) fn wrong_range(asked: &Range, answer: &RangeAnswer<'_>, all: &[&Row]) -> Option<String> {
    if answer.count != all.len() as i64 {
        return Some(format!("counted {}, the log has {}", answer.count, all.len()));
    }
    let inside = |(from, to): (i64, i64), revision: i64| {
        (from == 0 || revision >= from) && (to == 0 || revision <= to)
    };
    let fits =
        |row: &&&Row| inside(asked.modified, row.modified) && inside(asked.created, row.create);
    let mut rows: Vec<&Row> = all.iter().filter(fits).copied().collect();
    if let Some((field, down)) = asked.sort {
        rows.sort_by(|a, b| if down { rank(field, b, a) } else { rank(field, a, b) });
    }
    let cut = if asked.limit > 0 { asked.limit as usize } else { usize::MAX };
    let more = !asked.count_only && rows.len() > cut;
    rows.truncate(if asked.count_only { 0 } else { cut });
    if answer.more != more {
        return Some(format!("more is {}, should be {more}", answer.more));
    }
    // Keys that are equal in the sort order may appear in any order, so the limit may also cut off
    // any of them.
    let loose = asked.sort.filter(|(field, _)| *field != Field::Key);
    for index in 0..answer.rows.len().max(rows.len()) {
        let got = answer.rows.get(index);
        let want = rows.get(index).copied();
        let want = match (got, want, loose) {
            (Some(row), Some(place), Some((field, _))) => {
                let known = all.iter().copied().find(|known| known.key == row.key);
                known.filter(|known| fits(&known) && rank(field, known, place).is_eq()).or(want)
            }
            _ => want,
        };
        if !same_row(asked, got, want) {
            return Some(format!("answered {}, the log has {}", show(got), show(want)));
        }
    }
    let mut keys: Vec<&str> = answer.rows.iter().map(|row| row.key.as_str()).collect();
    keys.sort_unstable();
    let twice = keys.windows(2).find(|pair| pair[0] == pair[1]);
    twice.map(|pair| format!("answered {} twice", pair[0]))
}

fn rank(field: Field, a: &Row, b: &Row) -> std::cmp::Ordering {
    match field {
        Field::Key => a.key.cmp(&b.key),
        Field::Version => a.version.cmp(&b.version),
        Field::Create => a.create.cmp(&b.create),
        Field::Mod => a.modified.cmp(&b.modified),
        Field::Value => a.value.cmp(&b.value),
    }
}

fn same_row(asked: &Range, got: Option<&Row>, want: Option<&Row>) -> bool {
    match (got, want) {
        (Some(got), Some(want)) if asked.keys_only => {
            // With `keys_only`, a member may also omit the lease.
            let lease = if got.lease == 0 { 0 } else { want.lease };
            *got == Row { value: String::new(), lease, ..want.clone() }
        }
        (got, want) => got == want,
    }
}

/// Returns the first error in the answers to the operations of a transaction.
pub(super) fn wrong_parts(txn: &Txn, held: bool, got: &[Part], want: &[Part]) -> Option<String> {
    if got.len() != want.len() {
        return Some(format!("{} answers for {} steps", got.len(), want.len()));
    }
    let branch = if held { &txn.success } else { &txn.failure };
    branch.iter().zip(got.iter().zip(want)).find_map(|(step, (got, want))| {
        match (step, got, want) {
            (
                TxnOp::Range(asked),
                Part::Range { rows, count, more },
                Part::Range { rows: all, .. },
            ) => {
                let all: Vec<&Row> = all.iter().collect();
                wrong_range(asked, &RangeAnswer { rows, count: *count, more: *more }, &all)
            }
            (
                TxnOp::Txn(inner),
                Part::Txn { succeeded, parts },
                Part::Txn { succeeded: held, parts: want },
            ) => {
                if succeeded != held {
                    return Some(format!("an inner compare held: {succeeded}, should be {held}"));
                }
                wrong_parts(inner, *held, parts, want)
            }
            (_, got, want) => {
                (got != want).then(|| format!("answered {got:?}, should be {want:?}"))
            }
        }
    })
}
