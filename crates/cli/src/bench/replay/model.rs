//! A model of the objects that a Kubernetes cluster with a given number of nodes stores, and of its
//! write rates.

use super::values::{self, SIBLINGS, Shape, Values, mix};

/// Number of apiservers, and of kinds. Each apiserver has a connection for each kind.
pub(super) const APISERVERS: usize = 3;
const KINDS: usize = 80;

/// Positions among the kinds. All later ones are written only at the beginning.
pub(super) const PODS: usize = 0;
pub(super) const NODES: usize = 1;
pub(super) const LEASES: usize = 2;
pub(super) const EVENTS: usize = 3;
pub(super) const QUIET: usize = 4;

/// Each node renews its lease and reports its status after these times. Unit: seconds.
pub(super) const RENEWAL: f64 = 10.0;
pub(super) const REPORT: f64 = 300.0;
/// A pod is created, bound, updated five times and deleted, and has five events.
pub(super) const POD_UPDATES: u32 = 6;
pub(super) const POD_EVENTS: f64 = 5.0;
/// Lifetime of an event. Unit: seconds.
pub(super) const EVENT_TTL: i64 = 3600;

/// Nodes, pods, other objects, and pods replaced per second. Sizes in between lie on straight lines.
const SIZES: [[f64; 4]; 4] = [
    [0.0, 0.0, 0.0, 0.0],
    [5000.0, 150_000.0, 50_000.0, 50.0],
    [30_000.0, 300_000.0, 150_000.0, 150.0],
    [100_000.0, 900_000.0, 500_000.0, 500.0],
];

pub(super) struct Model {
    pub(super) kinds: Vec<Kind>,
    /// Unit: pods per second.
    pub(super) replaced: f64,
}

pub(super) struct Kind {
    /// Ends with a slash.
    pub(super) prefix: String,
    /// Number of objects at the beginning.
    pub(super) count: u64,
    pub(super) values: Values,
}

impl Model {
    pub(super) fn new(nodes: u64, prefix: &str, is_random: bool) -> Model {
        let size = nodes as f64;
        let above = SIZES.iter().position(|row| row[0] >= size).unwrap_or(SIZES.len() - 1).max(1);
        let low = SIZES[above - 1];
        let high = SIZES[above];
        let part = (size - low[0]) / (high[0] - low[0]);
        let [_, pods, others, replaced] =
            [0, 1, 2, 3].map(|at| low[at] + part * (high[at] - low[at]));
        let busy: [(&str, f64, Shape); QUIET] = [
            ("pods", pods, values::POD),
            ("minions", size, values::NODE),
            ("leases", size, values::LEASE),
            ("events", replaced * POD_EVENTS * EVENT_TTL as f64, values::EVENT),
        ];
        let each = others / (KINDS - QUIET) as f64;
        let quiet = (QUIET..KINDS).map(|number| (format!("kind{number}"), each, values::OTHER));
        let all = busy.into_iter().map(|(name, count, shape)| (name.to_owned(), count, shape));
        let kinds = (0..).zip(all.chain(quiet)).map(|(seed, (name, count, shape))| Kind {
            prefix: format!("{prefix}{name}/"),
            count: count.round() as u64,
            values: Values::new(shape, seed, is_random),
        });
        Model { kinds: kinds.collect(), replaced }
    }

    /// Number of writes per second.
    pub(super) fn write_rate(&self) -> f64 {
        let nodes = self.kinds[NODES].count as f64;
        nodes / RENEWAL
            + nodes / REPORT
            + self.replaced * (f64::from(POD_UPDATES) + 2.0 + POD_EVENTS)
    }
}

impl Kind {
    /// Siblings are neighbors. Otherwise the order of the keys is not that of their creation.
    pub(super) fn key(&self, object: u64) -> String {
        let group = mix([object / SIBLINGS]);
        format!("{}team-{:03}/app-{:08x}-{object}", self.prefix, group % 500, group >> 32)
    }

    /// The first key after all objects.
    pub(super) fn end(&self) -> String {
        format!("{}0", &self.prefix[..self.prefix.len() - 1])
    }
}

/// The number of the object with this key.
pub(super) fn object_of(key: &[u8]) -> Option<u64> {
    str::from_utf8(key).ok()?.rsplit_once('-')?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_those_of_the_published_model() {
        for (nodes, pods, events, rate) in [
            (5000, 150_000, 900_000, 1167.0),
            (30_000, 300_000, 2_700_000, 5050.0),
            (100_000, 900_000, 9_000_000, 16_833.0),
        ] {
            let model = Model::new(nodes, "/", false);
            let counts = (model.kinds[PODS].count, model.kinds[EVENTS].count);
            assert_eq!((counts, model.write_rate().round()), ((pods, events), rate));
        }
    }
}
