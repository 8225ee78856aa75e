//! Which crashes are tried at each position of a trace, and their names on the command line and in
//! reports.

use kelson_random::Rng;
use serde::{Deserialize, Serialize};

use crate::disk::Cut;

/// A filter for the kinds of crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, clap::ValueEnum)]
pub enum Only {
    /// Kills and power cuts.
    All,
    /// Only kills of the process.
    Kill,
    /// Only power cuts.
    Power,
}

/// The crashes to try at each position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// Which kinds of crash.
    pub only: Only,
    /// Number of random power cuts at each position; each keeps another random part of the unsynced
    /// data.
    pub subsets: u64,
    /// If set, only the crash with this name.
    pub one: Option<String>,
}

impl Choice {
    /// Names and kinds of the crashes to try after the first `place` calls.
    pub fn at(&self, seed: u64, place: usize) -> Vec<(String, Cut)> {
        let mut cuts = Vec::new();
        if self.only != Only::Power {
            cuts.push(("kill".to_owned(), Cut::Kill));
            cuts.push(("kill-within".to_owned(), Cut::KillWithin));
        }
        if self.only != Only::Kill {
            cuts.push(("power-none".to_owned(), Cut::PowerNone));
            cuts.push(("power-all".to_owned(), Cut::PowerAll));
            for subset in 0..self.subsets {
                let draw = Rng::fork(seed ^ subset.rotate_left(32), place as u64).draw();
                cuts.push((format!("power-some-{subset}"), Cut::PowerSome(draw)));
            }
        }
        cuts.retain(|(name, _)| self.one.as_ref().is_none_or(|one| one == name));
        cuts
    }
}
