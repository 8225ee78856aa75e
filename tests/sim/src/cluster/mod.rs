//! Simulated clusters: several whole members in one process, with a network, disks and a clock that
//! follow a seed. There are four kinds of runs: random faults in a cluster of fixed size, walks
//! that change the cluster step by step (`walk`), clusters with members of etcd (`mixed`), and all ways in which the members of a small
//! cluster can reach each other (`links`).
//!
//! - `schedule`: draws the faults
//! - `driver`, `faults`: run the cluster and carry out the faults
//! - `world`: the members
//! - `clients`: the load
//! - `history`: the rules
//! - `disk`, `net`, `machine`: the disk, network, clock and random numbers of the members
//! - `panics`, `endings`: notice panics and members that end themselves
//! - `command`: runs many seeds, each in its own process

mod clients;
pub mod command;
mod disk;
mod driver;
mod endings;
mod faults;
mod history;
mod links;
mod machine;
mod mixed;
mod net;
mod panics;
pub mod schedule;
mod throttle;
pub mod walk;
mod world;

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use self::schedule::Step;
use self::walk::Plan;

/// The file to which a run regularly writes its simulated time.
const TIME_FILE: &str = "time";

/// A deliberate error, to test that the simulation finds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Flaw {
    /// Syncs of the log do nothing.
    NoSync,
    /// The log acknowledges writes before they are on disk.
    EarlyAck,
    /// Linearizable reads skip the read barrier.
    LocalReads,
    /// A background task of each member panics, and no other task waits for its result.
    Panic,
}

/// How slow the members' network and disks are. Unit: milliseconds; 0 = as fast as usual.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slow {
    /// Round trip between any two members.
    pub round_trip: u64,
    /// Duration of a sync.
    pub sync: u64,
}

/// The parameters of a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Determines everything that happens in the run.
    pub seed: u64,
    /// Number of founding members. The schedule may add one more.
    pub members: usize,
    /// Simulated time before the cluster is healed.
    pub seconds: u64,
    /// The transitions, if this is a walk. `members` and `seconds` are ignored then.
    pub walk: Option<walk::Path>,
    /// If present, the seed is the number of a shape of links, and only `members` matters besides
    /// it.
    pub links: Option<Slow>,
    /// Some members follow the rules of etcd.
    pub is_mixed: bool,
    /// Numbers of the schedule's steps to leave out.
    pub without: Vec<usize>,
    /// The flaw to plant.
    pub flaw: Option<Flaw>,
}

impl Run {
    /// Describes the steps of the run, one line for each step that can be left out.
    pub fn steps(&self) -> Vec<String> {
        if self.links.is_some() || self.is_mixed {
            return Vec::new();
        }
        match &self.walk {
            Some(path) => Plan::draw(self.seed, path, &self.without).parts(),
            None => self.faults().iter().map(ToString::to_string).collect(),
        }
    }

    /// The faults of the run, if it is not a walk.
    fn faults(&self) -> Vec<Step> {
        let all = schedule::draw(self.seed, self.members, self.seconds).into_iter().enumerate();
        all.filter(|(at, _)| !self.without.contains(at)).map(|(_, step)| step).collect()
    }
}

/// The result of a run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The first broken rule.
    pub violation: Option<String>,
    /// The last lines of the trace.
    pub lines: Vec<String>,
    /// Number of requests by clients.
    pub operations: u64,
    /// Number of writes with an unknown outcome.
    pub unknown: u64,
    /// Number of answered linearizable reads.
    pub reads: u64,
    /// Number of faults that happened, by kind.
    pub counts: BTreeMap<String, u64>,
    /// Simulated duration. Unit: milliseconds.
    pub simulated: u64,
    /// Everything that was recorded, one event per line.
    pub trace: String,
}

/// Runs one seed in this process, which must not do anything else before or after.
///
/// # Errors
/// The simulation panicked.
pub fn simulate(run: &Run, home: &Path) -> Result<Report, String> {
    // A new thread, because it has not used any random numbers yet.
    std::thread::scope(|scope| {
        let running = scope.spawn(|| match &run.walk {
            Some(path) => walk::simulate(run.clone(), path, home),
            None if run.is_mixed => mixed::simulate(run.clone(), home),
            None if run.links.is_some() => links::simulate(run.clone(), home),
            None => driver::simulate(run.clone(), &run.faults(), home),
        });
        running.join().map_err(|_| "the simulation panicked".to_owned())
    })
}
