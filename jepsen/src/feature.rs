//! What a run can have besides its workload and its faults. `features/` carries it out.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use kelson_random::Rng;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Feature {
    /// As --tls
    Tls,
    /// As --real-sizes
    RealSizes,
    /// The load logs in as a user with few rights
    Users,
    /// Each member writes an audit log
    Audit,
    /// Backups go to an S3 gateway, and one moment is restored at the end
    Backups,
    /// The data exceed the memory limit
    Memory,
    /// The data reach the quota between two compactions
    Quota,
    /// The history is compacted in rounds, as Kubernetes does it
    Compactions,
    /// Some clients read slowly, and others greedily
    Readers,
    /// Members change between etcd and Kelson
    Migrations,
    /// The members begin with the last release
    Upgrade,
    /// The peer URLs have names, which a name server of the run knows
    Names,
    /// A proxy before each peer port repeats and delays calls
    Proxies,
}

/// etcd applies some writes that it refuses for the quota. The members begin as etcd or as the last release,
/// not as both. A proxy cannot read TLS, and the last release applies a repeated write twice.
const CONFLICTS: [[Feature; 2]; 4] = [
    [Feature::Proxies, Feature::Tls],
    [Feature::Proxies, Feature::Upgrade],
    [Feature::Migrations, Feature::Quota],
    [Feature::Migrations, Feature::Upgrade],
];

impl Feature {
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("none is skipped").get_name().to_owned()
    }

    /// Draws each one that is not `excluded` with a chance of a half. Of a conflict, either may stay.
    pub(crate) fn draw(seed: u64, excluded: &[Self]) -> BTreeSet<Self> {
        let mut rng = Rng::fork(seed, 79);
        let all = Self::value_variants().iter().copied();
        let mut drawn: BTreeSet<Self> =
            all.filter(|feature| rng.chance(0.5) && !excluded.contains(feature)).collect();
        while let Some(pair) = conflict(&drawn) {
            drawn.remove(rng.pick(&pair));
        }
        drawn
    }
}

/// Two features that a run cannot have together.
pub(crate) fn conflict(features: &BTreeSet<Feature>) -> Option<[Feature; 2]> {
    CONFLICTS.into_iter().find(|pair| pair.iter().all(|feature| features.contains(feature)))
}

/// Where `cargo xtask` builds a binary.
pub(crate) fn built(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../target").join(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forty_seeds_bring_each_two_features_together_unless_they_conflict() {
        let draws: Vec<_> = (1..=40).map(|seed| Feature::draw(seed, &[])).collect();
        let all = Feature::value_variants();
        for pair in
            all.iter().flat_map(|one| all.iter().map(|other| BTreeSet::from([*one, *other])))
        {
            let meet = draws.iter().any(|drawn| drawn.is_superset(&pair));
            assert_eq!(meet, conflict(&pair).is_none(), "{pair:?}");
        }
        assert!(Feature::draw(1, all).is_empty());
    }
}
