//! Feature gates: etcd's switches for experimental behavior. All of etcd's gate names are accepted,
//! so that existing manifests parse. If a gate has no effect in Kelson, its row in `GATES` gives
//! the reason, and the server logs that reason once at startup.

use std::collections::BTreeMap;

use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind};

/// Maturity of a feature. `AllAlpha` and `AllBeta` switch all features of one stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FeatureStage {
    /// Off by default.
    Alpha,
    /// On by default.
    Beta,
}

/// One feature gate.
pub(super) struct FeatureGate {
    /// Name as etcd spells it.
    pub name: &'static str,
    /// Maturity of the feature.
    pub stage: FeatureStage,
    /// Whether it is on by default.
    pub default: bool,
    /// `None` if the gate works as in etcd, otherwise the reason why it has no effect.
    pub without_effect: Option<&'static str>,
}

const fn gate(
    name: &'static str,
    stage: FeatureStage,
    default: bool,
    without_effect: Option<&'static str>,
) -> FeatureGate {
    FeatureGate { name, stage, default, without_effect }
}

/// All gates: etcd's in the order of its list, then Kelson's own.
pub(super) const GATES: &[FeatureGate] = &[
    gate(
        "StopGRPCServiceOnDefrag",
        FeatureStage::Alpha,
        false,
        Some("defragmentation does not block requests here"),
    ),
    gate("InitialCorruptCheck", FeatureStage::Alpha, false, None),
    gate("CompactHashCheck", FeatureStage::Alpha, false, None),
    gate(
        "TxnModeWriteWithSharedBuffer",
        FeatureStage::Beta,
        true,
        Some("transactions read from memory and have no write buffer to share"),
    ),
    gate("LeaseCheckpoint", FeatureStage::Alpha, false, None),
    gate(
        "LeaseCheckpointPersist",
        FeatureStage::Alpha,
        false,
        Some("remaining times of leases are always kept once they are checkpointed"),
    ),
    gate("SetMemberLocalAddr", FeatureStage::Alpha, false, None),
    gate("FastLeaseKeepAlive", FeatureStage::Beta, true, None),
    gate(
        "PriorityRequest",
        FeatureStage::Alpha,
        false,
        Some("lease revocations and compactions always go first here"),
    ),
    gate(
        "NonBlockingDefrag",
        FeatureStage::Alpha,
        false,
        Some("defragmentation never blocks requests here"),
    ),
    gate(
        "RaftAsyncStorageWrites",
        FeatureStage::Alpha,
        false,
        Some("the log is always written beside the other work of Raft"),
    ),
    gate("CompareWithEtcd", FeatureStage::Beta, true, None),
    gate("ProgressAfterReads", FeatureStage::Beta, true, None),
];

/// The gates that were set explicitly, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FeatureGates {
    set: BTreeMap<&'static str, bool>,
    all_alpha: Option<bool>,
    all_beta: Option<bool>,
}

impl FeatureGates {
    /// Sets one gate.
    ///
    /// # Errors
    /// `unrecognized feature gate: X` for an unknown name.
    pub fn set(&mut self, name: &str, enabled: bool) -> Result<(), InvalidValue> {
        match name {
            "AllAlpha" => self.all_alpha = Some(enabled),
            "AllBeta" => self.all_beta = Some(enabled),
            _ => {
                let gate = find(name).ok_or(format!("unrecognized feature gate: {name}"))?;
                self.set.insert(gate.name, enabled);
            }
        }
        Ok(())
    }

    /// Adds the gates of a later setting, which take precedence.
    pub(super) fn merge(&mut self, later: Self) {
        self.set.extend(later.set);
        self.all_alpha = later.all_alpha.or(self.all_alpha);
        self.all_beta = later.all_beta.or(self.all_beta);
    }

    /// Whether a gate was set by its own name, rather than by its stage.
    #[must_use]
    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.set.contains_key(name)
    }

    /// Whether a gate is on. Its own setting takes precedence over that of its stage, and both over
    /// the default.
    #[must_use]
    pub fn enabled(&self, name: &str) -> bool {
        let Some(gate) = find(name) else { return false };
        let stage = match gate.stage {
            FeatureStage::Alpha => self.all_alpha,
            FeatureStage::Beta => self.all_beta,
        };
        self.set.get(gate.name).copied().or(stage).unwrap_or(gate.default)
    }

    /// Every gate with its stage (`ALPHA` or `BETA`) and whether it is on.
    pub fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        GATES.iter().map(|gate| {
            let stage = match gate.stage {
                FeatureStage::Alpha => "ALPHA",
                FeatureStage::Beta => "BETA",
            };
            (gate.name, stage, self.enabled(gate.name))
        })
    }

    /// Gates that have no effect here but differ from their default, each with the reason.
    pub(crate) fn without_effect(&self) -> impl Iterator<Item = (&'static str, &'static str)> {
        GATES.iter().filter_map(|gate| {
            let reason = gate.without_effect?;
            (self.enabled(gate.name) != gate.default).then_some((gate.name, reason))
        })
    }
}

impl FlagValue for FeatureGates {
    const KIND: ValueKind = ValueKind::Text;

    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let mut gates = Self::default();
        for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
            let (name, value) = part
                .split_once('=')
                .ok_or(format!("missing bool value for feature gate: {part}"))?;
            let name = name.trim();
            let value = value.trim();
            let enabled = bool::parse(value)
                .map_err(|_| format!("invalid value of {name}={value}: not a bool"))?;
            gates.set(name, enabled)?;
        }
        Ok(gates)
    }

    fn show(&self) -> String {
        let stages = [("AllAlpha", self.all_alpha), ("AllBeta", self.all_beta)];
        let stages = stages.into_iter().filter_map(|(name, on)| Some((name, on?)));
        let all = stages.chain(self.set.iter().map(|(name, on)| (*name, *on)));
        all.map(|(name, on)| format!("{name}={on}")).collect::<Vec<_>>().join(",")
    }
}

fn find(name: &str) -> Option<&'static FeatureGate> {
    GATES.iter().find(|gate| gate.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_setting_beats_the_stage_and_the_stage_beats_the_default() {
        let gates = FeatureGates::parse("AllAlpha=true,LeaseCheckpoint=false").expect("valid");
        assert!(gates.enabled("InitialCorruptCheck"));
        assert!(!gates.enabled("LeaseCheckpoint"));
        assert!(gates.enabled("FastLeaseKeepAlive"));
        assert_eq!(gates.show(), "AllAlpha=true,LeaseCheckpoint=false");
    }

    #[test]
    fn a_later_setting_adds_to_an_earlier_one() {
        let mut gates =
            FeatureGates::parse("InitialCorruptCheck=true,AllBeta=false").expect("valid");
        gates.merge(FeatureGates::parse("CompactHashCheck=true,AllBeta=true").expect("valid"));
        let on = ["InitialCorruptCheck", "CompactHashCheck", "FastLeaseKeepAlive"];
        assert!(on.iter().all(|gate| gates.enabled(gate)), "{gates:?}");
        gates.merge(FeatureGates::parse("InitialCorruptCheck=false").expect("valid"));
        assert!(!gates.enabled("InitialCorruptCheck"));
    }

    #[test]
    fn unknown_and_malformed_gates_are_refused() {
        assert_eq!(FeatureGates::parse("Nope=true"), Err("unrecognized feature gate: Nope".into()));
        assert!(FeatureGates::parse("LeaseCheckpoint").is_err());
        assert!(FeatureGates::parse("LeaseCheckpoint=maybe").is_err());
        assert_eq!(FeatureGates::parse(""), Ok(FeatureGates::default()));
    }
}
