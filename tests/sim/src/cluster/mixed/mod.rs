//! Clusters in which some members follow etcd's rules (`etcd`, `host`). Two or three of them found the
//! cluster, and Kelson members join as learners (`stage`). Then voters come and go at bad moments (`rounds`).

mod etcd;
mod host;
mod rounds;
mod stage;

use std::path::Path;

use self::stage::{Change, KELSONS, Stage};
use super::driver::Driver;
use super::{Report, Run, machine};

pub(super) fn simulate(run: Run, home: &Path) -> Report {
    machine::begin(run.seed);
    let mut stage = Stage::new(Driver::new(Run { members: KELSONS, ..run }, KELSONS + 1, home));
    if let Err(text) = play(&mut stage) {
        stage.driver.world.history.lock().violate(text);
    }
    stage.driver.report()
}

fn play(stage: &mut Stage) -> Result<(), String> {
    stage.until("the learners have joined", Stage::is_whole)?;
    // One or two more voters make an odd or an even number before the first round.
    for id in 1..=1 + stage.driver.rng.below(4) / 3 {
        stage.make(Change::Promote(id))?;
    }
    let first = rounds::FIRST[stage.driver.world.run.seed as usize % rounds::FIRST.len()];
    for round in [first, rounds::split, rounds::split] {
        round(stage)?;
        stage.until("the cluster has healed", Stage::is_whole)?;
    }
    stage.finish()
}
