//! Turns the usage statistics by key prefix into the section of a report that shows which keys fill
//! the store.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::prefix_end;
use kelson_storage::{Figures, Usage, kind_and_group};

use crate::model::{Fill, Prefix};
use crate::text::shown;

/// Most kinds and groups in a report.
const PREFIXES_MAX: usize = 200;
/// Length of its other lists.
const TOP: usize = 20;

/// By prefix, the earlier and the current figures.
type Pairs<'a> = BTreeMap<&'a [u8], [Figures; 2]>;

/// Describes the keys that `may_read` allows, which gets ranges as a request has them. Rates need
/// the figures of an `earlier` moment, with their age.
pub fn fill(
    usage: &Usage,
    earlier: Option<(&Usage, Duration)>,
    may_read: impl Fn(&[u8], &[u8]) -> bool,
) -> Fill {
    let (before, age) = earlier.unwrap_or((usage, Duration::ZERO));
    let mut kinds = Pairs::new();
    let mut groups = Pairs::new();
    for (sample, usage) in [before, usage].into_iter().enumerate() {
        for (prefix, figures) in usage.groups() {
            let (key, end) = range_of(prefix);
            if may_read(&key, &end) {
                groups.entry(prefix).or_default()[sample] += figures;
                kinds.entry(kind_and_group(prefix).0).or_default()[sample] += figures;
            }
        }
    }
    let rate = |change: i64| change as f64 / age.as_secs_f64().max(1.0);
    let row = |(prefix, [old, new]): (&[u8], [Figures; 2])| Prefix {
        prefix: shown(prefix),
        keys: new.keys,
        bytes: new.bytes,
        revisions: new.revisions,
        history_bytes: new.history_bytes,
        writes_per_second: rate((new.writes - old.writes).max(0)),
        new_keys_per_second: rate(new.keys - old.keys),
        new_bytes_per_second: rate(new.bytes - old.bytes),
    };
    let largest_of = |pairs| {
        top(pairs, PREFIXES_MAX, |[_, new]| new.history_bytes).into_iter().map(row).collect()
    };
    let mut busiest = top(&groups, TOP, |[old, new]| new.bytes - old.bytes);
    let mut written = top(&groups, TOP, |[old, new]| new.writes - old.writes);
    written.retain(|group| !busiest.contains(group));
    busiest.extend(written);
    let largest = usage.largest().into_iter().filter(|(key, _)| may_read(key, b""));
    Fill {
        kinds: largest_of(&kinds),
        groups: largest_of(&groups),
        busiest: busiest.into_iter().map(row).collect(),
        largest: largest.take(TOP).map(|(key, size)| (shown(key), size)).collect(),
    }
}

/// The range of a prefix, as a request has it.
#[must_use]
pub fn range_of(prefix: &[u8]) -> (Bytes, Bytes) {
    (Bytes::copy_from_slice(if prefix.is_empty() { b"\0" } else { prefix }), prefix_end(prefix))
}

/// The prefixes with the highest weights above zero.
fn top<'a>(
    pairs: &Pairs<'a>,
    count: usize,
    weight: fn(&[Figures; 2]) -> i64,
) -> Vec<(&'a [u8], [Figures; 2])> {
    let mut all: Vec<_> = pairs.iter().filter(|(_, pair)| weight(pair) > 0).collect();
    all.sort_by_key(|(_, pair)| -weight(pair));
    all.into_iter().take(count).map(|(prefix, pair)| (*prefix, *pair)).collect()
}
