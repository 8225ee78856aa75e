//! The bad moments of a mixed cluster.

use kelson_raft::Node;

use super::stage::{Change, Stage, is_kelson};

pub(super) type Round = fn(&mut Stage) -> Result<(), String>;

/// The rounds that need all learners and all etcds, and `split`.
pub(super) const FIRST: [Round; 6] = [
    split,
    kill_after_two_changes,
    split,
    remove_beside_defragmentation,
    kill_after_removal,
    lose_leader_of_removal,
];

/// A change, a split as soon as one member has applied it, and the next change.
pub(super) fn split(stage: &mut Stage) -> Result<(), String> {
    let before = stage.ids(false);
    if stage.driver.rng.chance(0.4) {
        let target = *stage.driver.rng.pick(&before);
        stage.lead(target)?;
    }
    let Some(change @ (Change::Promote(subject) | Change::Remove(subject))) = draw_change(stage)
    else {
        return Ok(());
    };
    stage.make(change)?;
    let leader = stage.leader();
    // Half of the time, the old voters are on one side, and their leader and the newcomers on the other.
    let is_aimed = stage.driver.rng.chance(0.5);
    let ids: Vec<u64> = stage.hosts.keys().copied().collect();
    let is_old = |id: &u64| Some(*id) != leader && *id != subject && before.contains(id);
    let side =
        ids.iter().filter(|id| if is_aimed { is_old(id) } else { stage.driver.rng.chance(0.5) });
    let side: Vec<u64> = side.copied().collect();
    stage.split(&side);
    if let (Some(leader), Some(next)) = (leader, draw_change(stage)) {
        stage.propose(leader, next);
    }
    let time = 300 + stage.driver.rng.below(2_500);
    stage.wait(time / 2)?;
    if stage.driver.rng.chance(0.4) {
        let id = *stage.driver.rng.pick(&ids);
        stage.driver.world.count("restart");
        stage.kill(id);
        stage.start(id);
    }
    stage.wait(time / 2)?;
    stage.heal();
    Ok(())
}

/// One etcd always stays.
fn draw_change(stage: &mut Stage) -> Option<Change> {
    let learners = stage.ids(true);
    let mut voters = stage.ids(false);
    let may_shrink = voters.len() > 3;
    let etcds = kinds(stage).1.len();
    voters.retain(|id| may_shrink && (is_kelson(*id) || etcds > 1));
    let rng = &mut stage.driver.rng;
    match (learners.is_empty(), voters.is_empty()) {
        (true, true) => None,
        (false, is_fixed) if is_fixed || rng.chance(0.7) => {
            Some(Change::Promote(*rng.pick(&learners)))
        }
        _ => Some(Change::Remove(*rng.pick(&voters))),
    }
}

/// The voters that run Kelson, and those that run etcd.
fn kinds(stage: &Stage) -> (Vec<u64>, Vec<u64>) {
    stage.ids(false).into_iter().partition(|id| is_kelson(*id))
}

fn kill_all(stage: &mut Stage) -> Vec<u64> {
    let all: Vec<u64> = stage.hosts.keys().copied().collect();
    all.iter().for_each(|id| stage.kill(*id));
    all
}

/// An etcd misses two promotions, and all members are killed. A Kelson member then brings it up to date,
/// and the network splits before it hears more.
fn kill_after_two_changes(stage: &mut Stage) -> Result<(), String> {
    stage.driver.world.count("two-changes");
    let (_, etcds) = kinds(stage);
    let leader = etcds[0];
    let lagging = etcds[1];
    stage.lead(leader)?;
    stage.kill(lagging);
    for learner in stage.ids(true).into_iter().take(2) {
        stage.make_through(&[leader], Change::Promote(learner))?;
    }
    let time = stage.driver.rng.below(30);
    stage.wait(time)?;
    let term = stage.etcd(leader).lock().term;
    let (first, others): (Vec<u64>, Vec<u64>) =
        kill_all(stage).into_iter().partition(|id| is_kelson(*id) || *id == lagging);
    stage.etcd(lagging).lock().deaf_above = Some(term);
    first.iter().for_each(|id| stage.start(*id));
    // If the last promotion has reached too few of them, they need the other etcds.
    for _ in 0..3_000 {
        if stage.etcd(lagging).lock().is_deaf() {
            break;
        }
        stage.step()?;
    }
    stage.wait(100)?;
    stage.split(&etcds);
    stage.etcd(lagging).lock().deaf_above = None;
    others.iter().for_each(|id| stage.start(*id));
    stage.wait(2_000)?;
    // One member that knows of the last commit is enough for a majority to go on.
    let (kelsons, etcds) = kinds(stage);
    let nodes: Vec<_> = kelsons.iter().flat_map(|id| stage.node(*id)).collect();
    let learners =
        |node: &Node| node.reader().members().iter().filter(|row| row.is_learner).count();
    if kelsons.len() > etcds.len()
        && nodes.iter().any(|node| learners(node) == stage.ids(true).len())
    {
        stage.until("a majority commits after the kill", |_| {
            nodes.iter().any(|node| node.reader().applied().term > term)
        })?;
    }
    stage.heal();
    Ok(())
}

/// Kelson leads, and removes a dead etcd while the other ones defragment.
fn remove_beside_defragmentation(stage: &mut Stage) -> Result<(), String> {
    stage.driver.world.count("defragmentation");
    let (kelsons, etcds) = kinds(stage);
    stage.lead(kelsons[0])?;
    stage.kill(etcds[0]);
    etcds.iter().for_each(|id| stage.etcd(*id).lock().is_defragmenting = true);
    stage.make_through(&kelsons[..1], Change::Remove(etcds[0]))?;
    etcds.iter().for_each(|id| stage.etcd(*id).lock().is_defragmenting = false);
    Ok(())
}

/// Promotes learners until half of the voters run Kelson.
fn even_halves(stage: &mut Stage) -> Result<(Vec<u64>, Vec<u64>), String> {
    while kinds(stage).0.len() < kinds(stage).1.len() {
        stage.make(Change::Promote(stage.ids(true)[0]))?;
    }
    stage.until("the promotions have arrived", Stage::is_whole)?;
    Ok(kinds(stage))
}

/// All members are killed when a removal has reached them, and a bare majority comes back.
fn kill_after_removal(stage: &mut Stage) -> Result<(), String> {
    stage.driver.world.count("killed-removal");
    let (kelsons, etcds) = even_halves(stage)?;
    stage.lead(etcds[0])?;
    stage.make(Change::Remove(etcds[1]))?;
    stage.until("the removal has arrived", |stage| {
        let mut nodes = kelsons.iter().flat_map(|id| stage.node(*id));
        nodes.all(|node| node.reader().removed_members().contains(&etcds[1]))
    })?;
    let all = kill_all(stage);
    kelsons.iter().for_each(|id| stage.start(*id));
    stage.until("a majority elects after a removal", |stage| stage.leader().is_some())?;
    all.iter().filter(|id| !kelsons.contains(id)).for_each(|id| stage.start(*id));
    Ok(())
}

/// An even number of voters shrinks, and its leader dies before the commit. Only Kelson members have the
/// entry, and they need the voter that it removes.
fn lose_leader_of_removal(stage: &mut Stage) -> Result<(), String> {
    stage.driver.world.count("open-removal");
    let (_, etcds) = even_halves(stage)?;
    let leader = etcds[0];
    let leaving = etcds[1];
    stage.lead(leader)?;
    stage.wait(100)?;
    stage.split(&etcds[1..]);
    stage.etcd(leader).lock().deaf_above = Some(0);
    stage.propose(leader, Change::Remove(leaving));
    stage.wait(50)?;
    stage.kill(leader);
    stage.etcd(leader).lock().deaf_above = None;
    stage.heal();
    stage.until("the others elect during a removal", |stage| stage.leader().is_some())?;
    stage.start(leader);
    Ok(())
}
