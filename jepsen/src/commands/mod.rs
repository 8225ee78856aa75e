//! The commands of `jepsen`.

pub(crate) mod doctor;
mod episodes;
pub(crate) mod known_bad;
pub(crate) mod migrate;
pub(crate) mod mixes;
pub(crate) mod mutants;
pub(crate) mod presets;
pub(crate) mod report;
pub(crate) mod run;
pub(crate) mod scenario;
pub(crate) mod shrink;
pub(crate) mod soak;
pub(crate) mod wiped;
