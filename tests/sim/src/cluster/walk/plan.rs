//! Draws the walk of a seed before it runs: a sequence of matching transitions, and the faults
//! during their steps.

use std::fmt;

use kelson_random::Rng;

use super::table::{FaultKind, TABLE, Transition};

/// Fewest transitions in a random walk.
const LEGS: u64 = 3;

/// The transitions requested on the command line. If empty, the seed chooses them.
pub type Path = Vec<&'static Transition>;

/// One transition of a walk, with its faults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leg {
    /// The transition.
    pub transition: &'static Transition,
    /// The faults during its steps.
    pub injections: Vec<Injection>,
}

/// A fault during a step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Injection {
    /// The index of the step in the transition.
    pub step: usize,
    /// The kind of fault.
    pub fault: FaultKind,
    /// When the fault begins, relative to the start of the step. Unit: milliseconds.
    pub after: u64,
    /// How long the fault lasts. Unit: milliseconds.
    pub lasts: u64,
}

/// The plan of a walk: its first cluster and its transitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// Number of members in the first cluster.
    pub founders: usize,
    /// The transitions in order.
    pub legs: Vec<Leg>,
}

impl Plan {
    /// Draws the walk of a seed. If transitions were requested, the first cluster has as many
    /// members as the first of them needs.
    pub fn draw(seed: u64, path: &[&'static Transition], without: &[usize]) -> Plan {
        let mut rng = Rng::fork(seed, 401);
        let drawn = if rng.below(4) == 0 { 3 } else { 1 };
        let founders = path.first().map_or(drawn, |first| first.voters.0);
        let mut voters = founders;
        let mut legs = Vec::new();
        let count = if path.is_empty() { LEGS + rng.below(3) } else { path.len() as u64 };
        for number in 0..count as usize {
            let transition = path.get(number).copied().unwrap_or_else(|| next(&mut rng, voters));
            voters = transition.voters_after(voters);
            legs.push(Leg { transition, injections: injections(&mut rng, transition) });
        }
        Plan { founders, legs }.without(without)
    }

    /// Leaves out the parts with these numbers, counted as in [`Plan::parts`].
    fn without(mut self, without: &[usize]) -> Plan {
        let mut number = 0;
        let mut is_kept = || {
            number += 1;
            !without.contains(&(number - 1))
        };
        self.legs.retain_mut(|leg| {
            let is_leg_kept = is_kept();
            leg.injections.retain(|_| is_kept());
            is_leg_kept
        });
        self
    }

    /// Describes all parts that can be left out.
    pub fn parts(&self) -> Vec<String> {
        let mut parts = Vec::new();
        for Leg { transition, injections } in &self.legs {
            parts.push(transition.name.to_owned());
            parts.extend(injections.iter().map(|injection| format!("  {injection}")));
        }
        parts
    }
}

impl fmt::Display for Injection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Injection { step, fault, after, lasts } = self;
        write!(f, "step {step} after {after} ms for {lasts} ms: {fault:?}")
    }
}

/// A random transition that is possible with this number of voters.
fn next(rng: &mut Rng, voters: usize) -> &'static Transition {
    let fits = |row: &&Transition| (row.voters.0..=row.voters.1).contains(&voters);
    let fitting: Vec<&'static Transition> = TABLE.iter().filter(fits).collect();
    fitting[rng.below(fitting.len() as u64) as usize]
}

fn injections(rng: &mut Rng, transition: &'static Transition) -> Vec<Injection> {
    let mut injections = Vec::new();
    for step in 0..transition.steps.len() {
        // Half of all steps have no fault; a few have two.
        for chance in [2, 6] {
            if transition.faults.is_empty() || rng.below(chance) != 0 {
                break;
            }
            let fault = transition.faults[rng.below(transition.faults.len() as u64) as usize];
            // A membership change consists of two log entries, some milliseconds apart, or more if
            // messages are slow. The short ranges make it likely that a fault hits between them.
            let within = [12, 80, 400][rng.below(3) as usize];
            if within == 80 {
                injections.push(Injection { step, fault: FaultKind::Slow, after: 0, lasts: 300 });
            }
            let after = rng.below(within);
            let lasts = [20 + rng.below(200), 200 + rng.below(1_300)][rng.below(2) as usize];
            injections.push(Injection { step, fault, after, lasts });
        }
    }
    injections
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_seed_gives_one_walk_and_many_take_every_transition() {
        assert_eq!(Plan::draw(7, &[], &[]), Plan::draw(7, &[], &[]));
        let legs = (0..400).flat_map(|seed| Plan::draw(seed, &[], &[]).legs);
        let names: BTreeSet<_> = legs.map(|leg| leg.transition.name).collect();
        assert_eq!(names.len(), TABLE.len(), "{names:?}");
    }

    #[test]
    fn parts_can_be_left_out() {
        let whole = Plan::draw(3, &[], &[]).parts();
        let all: Vec<usize> = (0..whole.len()).collect();
        assert!(Plan::draw(3, &[], &all).parts().is_empty());
        let rest = Plan::draw(3, &[], &[whole.len() - 1]).parts();
        assert_eq!(rest, whole[..whole.len() - 1]);
    }
}
