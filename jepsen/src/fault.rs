//! What a run records about each fault.

use serde::{Deserialize, Serialize};

/// The kind of a fault. Two faults at the same time are always of different classes.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    clap::ValueEnum,
    strum::IntoStaticStr,
)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "lowercase")]
pub(crate) enum Class {
    Network,
    Process,
    Disk,
    Corruption,
    Clock,
    Member,
    Admin,
    /// Steps of a directed scenario. No fault belongs to this class.
    #[value(skip)]
    Scenario,
}

impl Class {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }
}

/// What happened to a planned fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub(crate) enum Outcome {
    Installed,
    /// The fault was not installed.
    Skipped {
        reason: String,
    },
    /// The fault may have been installed, fully or in part.
    Indeterminate {
        reason: String,
    },
}

/// A fault with its times and outcome.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct FaultRecord {
    /// Index of the attack in the schedule.
    pub(crate) entry: usize,
    pub(crate) fault: String,
    pub(crate) class: Class,
    /// Seconds since the run began.
    pub(crate) from: f64,
    pub(crate) to: f64,
    pub(crate) leader: usize,
    pub(crate) members: Vec<usize>,
    #[serde(flatten)]
    pub(crate) outcome: Outcome,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) note: String,
}
