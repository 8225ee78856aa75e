//! The linearizability check. It examines each key separately and uses only values and times.
//! Because it ignores revisions and watch events, it is independent of the revision-order check. It
//! finds no anomalies that span keys, and gives up on a key if the search grows too large.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use kelson_random::Rng;

use super::{Findings, Rule};
use crate::call::{Part, Txn, TxnOp, covers};
use crate::history::{Call, Op, Outcome};

/// The search for one key is given up after this many states, which take about 200 MB.
const STATES: usize = 3_000_000;
/// The search for one key is given up after this many steps, which take some seconds.
const MOVES: usize = 30_000_000;
/// If more operations than this overlap on one key, acknowledged writes that no client read are
/// ignored too. This hides some violations, but never reports a false one.
const CROWD: usize = 12;

/// The end of a delete without an answer, which may take effect at any later time, or never.
const NEVER: u64 = u64::MAX;

/// Number that stands for a value; 0 means that the key does not exist.
type Value = u32;

/// The effect of an operation on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Act {
    Read(Value),
    /// Also used for deletes. Whether a delete found the key is ignored, because the key could come
    /// from a write that this check leaves out.
    Write(Value),
}

/// An operation on one key.
#[derive(Clone, Copy, Debug)]
struct Step {
    start: u64,
    end: u64,
    act: Act,
    /// Index of the operation in the history.
    op: usize,
}

enum Verdict {
    Linearizable,
    /// No valid order exists. Contains the index of the operation at which the longest attempt
    /// failed.
    Stuck(usize),
    Undecided,
}

pub(super) fn check(ops: &[Op], findings: &mut Findings) -> usize {
    let mut undecided = 0;
    for (key, mut steps) in by_key(ops) {
        remove_unread_writes(&mut steps);
        match search(&steps) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided += 1,
            Verdict::Stuck(op) => {
                let op = &ops[op];
                let start = op.start as f64 / 1e9;
                let end = op.end as f64 / 1e9;
                let process = op.process;
                let member = op.member;
                let saw = op.rows.iter().find(|row| row.key == key).map(|row| &row.value);
                let proof = format!(
                    "{key}: no order of its operations fits \
                     [{start:.4}-{end:.4} process {process} member {member}] {} ({saw:?})",
                    op.call.kind()
                );
                findings.add(Rule::NotLinearizable, proof);
            }
        }
    }
    undecided
}

/// Assigns a number to each value.
#[derive(Default)]
struct Values(HashMap<String, Value>);

impl Values {
    fn number(&mut self, value: &str) -> Value {
        let next = self.0.len() as Value + 1;
        *self.0.entry(value.to_owned()).or_insert(next)
    }
}

/// Splits a history by key. Leaves out writes with an unknown outcome whose value no client read:
/// values are unique, so these writes cannot contribute to a contradiction.
fn by_key(ops: &[Op]) -> BTreeMap<String, Vec<Step>> {
    let mut values = Values::default();
    let keys = keys(ops);
    let first_reads = first_reads(ops);
    let mut split: BTreeMap<String, Vec<Step>> = BTreeMap::new();
    for (index, op) in ops.iter().enumerate() {
        let mut add = |key: &str, end: u64, act: Act| {
            let step = Step { start: op.start, end, act, op: index };
            split.entry(key.to_owned()).or_default().push(step);
        };
        match op.outcome {
            Outcome::Fail => {}
            Outcome::Unknown => {
                for (key, value) in op.call.puts() {
                    if let Some(seen) = first_reads.get(value) {
                        // The write took effect before the first read of its value ended.
                        add(key, (*seen).max(op.start + 1), Act::Write(values.number(value)));
                    }
                }
                for (from, end) in op.call.deletes() {
                    let all = keys.iter().filter(|key| covers(from, end, key));
                    all.for_each(|key| add(key, NEVER, Act::Write(0)));
                }
            }
            Outcome::Ok if op.call.is_serializable() => {}
            Outcome::Ok => {
                for (key, value, wrote) in touched(op, &keys) {
                    let value = value.map_or(0, |value| values.number(value));
                    add(key, op.end, if wrote { Act::Write(value) } else { Act::Read(value) });
                }
            }
        }
    }
    // Keys with a lease can disappear without an operation.
    for key in ops.iter().flat_map(leased) {
        split.remove(key);
    }
    split
}

/// Keys that the operation may have attached to a lease.
fn leased(op: &Op) -> Vec<&str> {
    match &op.call {
        Call::Txn(txn) => {
            txn.puts().into_iter().filter(|(_, _, lease)| *lease != 0).map(|put| put.0).collect()
        }
        _ => Vec::new(),
    }
}

type Touch<'a> = (&'a str, Option<&'a str>, bool);

/// The keys about which an answer gives information, each with its value and whether the operation
/// wrote it.
fn touched<'a>(op: &'a Op, all: &'a BTreeSet<String>) -> Vec<Touch<'a>> {
    let shown = |key: &str| op.rows.iter().find(|row| row.key == key).map(|row| &row.value[..]);
    match &op.call {
        Call::Delete { key } => vec![(key, None, op.succeeded)],
        Call::Cas { key, .. } if !op.succeeded => vec![(key, shown(key), false)],
        Call::Txn(txn) => last_touches(txn, op.succeeded, &op.detail.parts),
        call => match call.range() {
            Some(range) if range.is_whole() => {
                let keys = all.iter().filter(|key| range.covers(key));
                keys.map(|key| (key.as_str(), shown(key), false)).collect()
            }
            // An incomplete range says nothing about keys that are missing from it.
            Some(range) if range.revision == 0 && !range.keys_only => {
                op.rows.iter().map(|row| (row.key.as_str(), Some(&row.value[..]), false)).collect()
            }
            Some(_) => Vec::new(),
            None => call.puts().into_iter().map(|(key, v)| (key, Some(v), true)).collect(),
        },
    }
}

/// The same for a transaction: the last write to each key, or the value read if the transaction did
/// not write the key.
fn last_touches<'a>(txn: &'a Txn, succeeded: bool, parts: &'a [Part]) -> Vec<Touch<'a>> {
    let mut touches: BTreeMap<&str, (Option<&str>, bool)> = BTreeMap::new();
    for (key, value, wrote) in all_touches(txn, succeeded, parts) {
        let known = touches.entry(key).or_insert((value, wrote));
        if wrote || !known.1 {
            *known = (value, wrote);
        }
    }
    touches.into_iter().map(|(key, (value, wrote))| (key, value, wrote)).collect()
}

fn all_touches<'a>(txn: &'a Txn, succeeded: bool, parts: &'a [Part]) -> Vec<Touch<'a>> {
    let mut touches: Vec<Touch<'_>> = Vec::new();
    let steps = if succeeded { &txn.success } else { &txn.failure };
    for (step, part) in steps.iter().zip(parts) {
        match (step, part) {
            (TxnOp::Put { key, value, .. }, _) => touches.push((key, Some(value), true)),
            (TxnOp::Delete { .. }, Part::Delete { rows }) => {
                touches.extend(rows.iter().map(|row| (row.key.as_str(), None, true)));
            }
            (TxnOp::Range(range), Part::Range { rows, .. }) if range.end.is_empty() => {
                let value = rows.first().map(|row| &row.value[..]);
                touches.push((&range.key, value, false));
            }
            (TxnOp::Txn(inner), Part::Txn { succeeded, parts }) => {
                touches.extend(all_touches(inner, *succeeded, parts));
            }
            _ => {}
        }
    }
    touches
}

/// If too many steps overlap, removes writes whose value no step read. Fewer writes only make a
/// valid order easier to find, so this cannot cause a false violation. Deletes without an answer do
/// not count, because they cost the search little.
fn remove_unread_writes(steps: &mut Vec<Step>) {
    let mut moments: Vec<(u64, i64)> = Vec::new();
    for step in steps.iter().filter(|step| step.end != NEVER) {
        moments.extend([(step.start, 1), (step.end, -1)]);
    }
    moments.sort_unstable();
    let mut now = 0;
    let mut most = 0;
    for (_, change) in moments {
        now += change;
        most = now.max(most);
    }
    if most as usize <= CROWD {
        return;
    }
    let mut read = HashSet::new();
    read.extend(steps.iter().filter_map(|step| match step.act {
        Act::Read(value) => Some(value),
        Act::Write(_) => None,
    }));
    steps.retain(|step| !matches!(step.act, Act::Write(value) if !read.contains(&value)));
}

fn keys(ops: &[Op]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for op in ops {
        keys.extend(op.call.puts().iter().map(|(key, _)| (*key).to_owned()));
        keys.extend(op.shown().into_iter().map(|row| row.key.clone()));
    }
    keys
}

/// The time at which each value was first read by a linearizable operation.
fn first_reads(ops: &[Op]) -> HashMap<&str, u64> {
    let mut seen: HashMap<&str, u64> = HashMap::new();
    let answers = ops.iter().filter(|op| op.outcome == Outcome::Ok && !op.call.is_serializable());
    for op in answers {
        for row in op.shown() {
            let first = seen.entry(&row.value).or_insert(op.end);
            *first = op.end.min(*first);
        }
    }
    seen
}

/// The value after a step, or none if the step is impossible in this state.
fn apply(state: Value, act: Act) -> Option<Value> {
    match act {
        Act::Read(value) => (state == value).then_some(state),
        Act::Write(value) => Some(value),
    }
}

/// The start and end events of all steps in order of time, as a doubly linked list. Steps can be
/// removed, and must be restored in reverse order.
struct Timeline {
    next: Vec<usize>,
    before: Vec<usize>,
    /// Positions of the start and end event of each step.
    places: Vec<(usize, usize)>,
    /// Step and kind of the event at each position. Position 0 is the head of the list.
    entries: Vec<(usize, bool)>,
}

impl Timeline {
    fn new(steps: &[Step]) -> Self {
        let mut times: Vec<(u64, bool, usize)> = Vec::new();
        for (number, step) in steps.iter().enumerate() {
            times.push((step.start, false, number));
            times.push((step.end, true, number));
        }
        // At equal times, starts come before ends, so such steps count as concurrent.
        times.sort_unstable();
        let mut places = vec![(0, 0); steps.len()];
        let mut entries = vec![(usize::MAX, false)];
        for (_, is_return, step) in times {
            let place = entries.len();
            if is_return {
                places[step].1 = place
            } else {
                places[step].0 = place
            }
            entries.push((step, is_return));
        }
        let count = entries.len();
        let next = (1..=count).collect();
        let before = (0..count).map(|place| place.saturating_sub(1)).collect();
        Self { next, before, places, entries }
    }

    fn first(&self) -> usize {
        self.next[0]
    }

    fn at(&self, place: usize) -> Option<(usize, bool)> {
        self.entries.get(place).copied()
    }

    fn unlink(&mut self, place: usize) {
        let before = self.before[place];
        let next = self.next[place];
        self.next[before] = next;
        if next < self.before.len() {
            self.before[next] = before;
        }
    }

    fn relink(&mut self, place: usize) {
        let before = self.before[place];
        let next = self.next[place];
        self.next[before] = place;
        if next < self.before.len() {
            self.before[next] = place;
        }
    }

    fn take(&mut self, step: usize) {
        let (call, back) = self.places[step];
        self.unlink(call);
        self.unlink(back);
    }

    fn put_back(&mut self, step: usize) {
        let (call, back) = self.places[step];
        self.relink(back);
        self.relink(call);
    }
}

/// Searches for an order in which every step is possible and no step comes before one that had
/// already ended when it started. This is the algorithm of Wing and Gong with Lowe's cache of
/// visited states.
///
/// A delete without an answer is needed only directly before a read that finds the key missing. Any
/// of these deletes will do if it started early enough. So the search does not try each delete at
/// each place: it uses them in order of their start, and only where no other step is possible.
fn search(steps: &[Step]) -> Verdict {
    let (unanswered, steps): (Vec<Step>, Vec<Step>) =
        steps.iter().copied().partition(|step| step.end == NEVER);
    let mut deletes: Vec<u64> = unanswered.iter().map(|step| step.start).collect();
    deletes.sort_unstable();
    let mut timeline = Timeline::new(&steps);
    // A set of steps is identified by the XOR of one random number per step. If two sets collided,
    // the search could miss a valid order and report a false violation, but with 128 bits that is
    // practically impossible.
    let mut rng = Rng::fork(0, steps.len() as u64);
    let names: Vec<u128> =
        steps.iter().map(|_| u128::from(rng.draw()) << 64 | u128::from(rng.draw())).collect();
    let mut seen: HashSet<(u128, Value, usize)> = HashSet::new();
    let mut done: Vec<(usize, Value, bool)> = Vec::new();
    let mut state = 0;
    let mut name = 0_u128;
    // The number of deletes used up, and whether the next step uses one.
    let mut used = 0;
    let mut deletes_first = false;
    let mut deepest = 0;
    let mut stuck = 0;
    let mut place = timeline.first();
    let mut moves = 0;
    while let Some((step, is_return)) = timeline.at(place) {
        moves += 1;
        if seen.len() > STATES || moves > MOVES {
            return Verdict::Undecided;
        }
        if !is_return {
            let act = steps[step].act;
            let after = match deletes_first {
                true => (state != 0 && act == Act::Read(0)).then_some(0),
                false => apply(state, act),
            };
            let uses = used + usize::from(deletes_first);
            match after.filter(|after| seen.insert((name ^ names[step], *after, uses))) {
                Some(after) => {
                    done.push((step, state, deletes_first));
                    state = after;
                    name ^= names[step];
                    used = uses;
                    deletes_first = false;
                    timeline.take(step);
                    place = timeline.first();
                }
                None => place = timeline.next[place],
            }
            continue;
        }
        // No remaining step ends earlier than this one, so a delete that began by then is possible.
        if !deletes_first && deletes.get(used).is_some_and(|start| *start <= steps[step].end) {
            deletes_first = true;
            place = timeline.first();
            continue;
        }
        if done.len() >= deepest {
            deepest = done.len();
            stuck = steps[step].op;
        }
        // This step must have taken effect by now, so an earlier choice was wrong: undo the last
        // one.
        let Some((last, was, deleted)) = done.pop() else { return Verdict::Stuck(stuck) };
        state = was;
        name ^= names[last];
        used -= usize::from(deleted);
        deletes_first = deleted;
        timeline.put_back(last);
        place = timeline.next[timeline.places[last].0];
    }
    Verdict::Linearizable
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Detail, Row};

    /// Tries every order.
    fn possible(steps: &[Step], state: Value) -> bool {
        if steps.is_empty() {
            return true;
        }
        (0..steps.len()).any(|first| {
            let rest: Vec<Step> = (0..steps.len())
                .filter(|other| *other != first)
                .map(|other| steps[other])
                .collect();
            let in_time = rest.iter().all(|other| other.end >= steps[first].start);
            let after = apply(state, steps[first].act);
            in_time && after.is_some_and(|after| possible(&rest, after))
        })
    }

    #[test]
    fn the_search_agrees_with_trying_every_order() {
        let mut rng = Rng::fork(5, 5);
        let mut good = 0;
        let mut bad = 0;
        for _ in 0..3000 {
            let count = 2 + rng.below(5) as usize;
            let steps: Vec<Step> = (0..count)
                .map(|op| {
                    let start = rng.below(12);
                    let act = match rng.below(5) {
                        0 | 1 => Act::Write(1 + op as Value),
                        2 | 3 => Act::Read(rng.below(count as u64 + 1) as Value),
                        _ => Act::Write(0),
                    };
                    let end = start + 1 + rng.below(6);
                    let is_unanswered = act == Act::Write(0) && rng.chance(0.5);
                    Step { start, end: if is_unanswered { NEVER } else { end }, act, op }
                })
                .collect();
            let found = matches!(search(&steps), Verdict::Linearizable);
            assert_eq!(found, possible(&steps, 0), "{steps:?}");
            if found { good += 1 } else { bad += 1 }
        }
        assert!(good > 300 && bad > 300, "{good} good and {bad} bad ones prove little");
    }

    #[test]
    fn deletes_without_an_answer_do_not_hide_a_stale_read() {
        let op = |start: u64, call: Call, outcome: Outcome, rows: Vec<Row>| Op {
            process: start,
            member: 1,
            call,
            start,
            end: start + 1,
            outcome,
            error: None,
            revision: 0,
            succeeded: true,
            rows,
            detail: Detail::default(),
        };
        let key = || "k/1".to_owned();
        let put = |value: &str| Call::Put { key: key(), value: value.to_owned() };
        let mut ops = vec![op(1, put("old"), Outcome::Ok, Vec::new())];
        for number in 0..5 * CROWD as u64 {
            ops.push(op(10 + number, Call::Delete { key: key() }, Outcome::Unknown, Vec::new()));
        }
        ops.push(op(100, put("new"), Outcome::Ok, Vec::new()));
        let row = Row { key: key(), value: "old".to_owned(), ..Row::default() };
        let get = Call::Get { key: key(), serializable: false };
        ops.push(op(200, get, Outcome::Ok, vec![row]));
        let mut findings = Findings::default();
        assert_eq!(check(&ops, &mut findings), 0, "a key is undecided");
        assert_eq!(findings.all.len(), 1, "{:?}", findings.all);
    }
}
