//! Randomized operations: rounds of two actions at a time under faults, each followed by the checks.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use kelson_fabric::Fabric;

use super::checks::{a_majority_serves, nothing_is_lost};
use super::job::{Halt, Job, Outcome};
use super::journal::{count, say};
use super::members::{self, calmly};
use super::site::{Binary, Setup, Site};
use super::{faults, whole};
use crate::plan::Plan;

/// Rounds on one cluster. The checks read its whole history, which must therefore stay short.
const ROUNDS: usize = 8;

/// How long the operator goes on trying after the faults have ended.
const PERSISTENCE: Duration = Duration::from_secs(40);

const ACTIONS: &str = "actions that took effect";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Migrate,
    HandBack,
    Export,
    Add,
    Promote,
    Remove,
    Replace,
    Defragment,
    Update,
    Readdress,
    Restore,
    Recover,
    Heal,
}

use Action::*;

/// Each action with its share of the draws. Those that are rarely possible have a larger one.
const WEIGHTS: [(Action, usize); 13] = [
    (Migrate, 7),
    (HandBack, 3),
    (Export, 3),
    (Add, 2),
    (Promote, 3),
    (Remove, 3),
    (Replace, 2),
    (Defragment, 2),
    (Update, 2),
    (Readdress, 3),
    (Restore, 2),
    (Recover, 2),
    (Heal, 3),
];

impl Action {
    fn is_possible(self, site: &Site) -> bool {
        let kelsons = site.voters().len() - site.etcd_voters();
        match self {
            Migrate => site.has_etcd(),
            HandBack | Readdress | Recover => kelsons >= 1,
            // Another Kelson has to answer the damaged one.
            Heal => kelsons >= 2,
            Export => !site.has_etcd(),
            _ => true,
        }
    }

    /// Whether it begins with a voter that is gone for good.
    fn is_loss(self) -> bool {
        matches!(self, Replace | Heal)
    }

    fn costs_a_voter(self) -> bool {
        self.is_loss() || self == Remove
    }

    /// Whether the docs allow both at once, and etcd would keep its quorum.
    fn goes_with(self, other: Action, site: &Site) -> bool {
        match (self, other) {
            (Update, Update) => false,
            (Migrate, Migrate) => site.etcd_voters() > 1,
            (Promote, Promote) => site.setup.max_learners() > 1,
            _ if self.is_loss() && other.costs_a_voter() => site.voters().len() >= 5,
            _ => true,
        }
    }

    fn play(self, job: &mut Job, other: Action) -> Outcome {
        let site = job.site;
        // The other action may leave no etcd, for which the operator would need an announcement.
        let etcd_stays = site.etcd_voters() > usize::from(other != Defragment)
            && !matches!(other, Restore | Recover);
        match self {
            Migrate => {
                let row = job.claim(|row| site.is_etcd(row.machine))?;
                members::migrate(job, row.machine, Binary::Kelson)
            }
            HandBack => {
                // A single etcd loses its quorum when `recover --rejoin` adds a voter.
                job.retry(|_| match site.voters().len() {
                    0 | 1 => site.list().and(Err("too few voters".to_owned())),
                    _ => Ok(()),
                })?;
                let row = job.claim(|row| !site.is_etcd(row.machine))?;
                let announces = !etcd_stays || job.rng.bool();
                members::hand_back(job, row.machine, announces)
            }
            Add => {
                let is_etcd = etcd_stays && job.rng.bool();
                let binary = if is_etcd { Binary::Etcd } else { Binary::Kelson };
                // A voter that has not started counts against the quorum.
                if other.is_loss() || other == Recover || job.rng.bool() {
                    members::grow(job, binary).map(drop)
                } else {
                    members::add(job, binary, false).map(drop)
                }
            }
            Promote => {
                let row = job.claim(|row| row.is_learner)?;
                members::promote(job, row.machine)
            }
            Remove => {
                let row = job.claim(|row| !row.is_learner || other != Promote)?;
                members::remove(job, &row)
            }
            Replace => {
                let row = job.claim(|row| !row.is_learner)?;
                members::replace(job, &row)
            }
            Defragment => {
                let row = job.claim(|row| !row.is_learner)?;
                members::defragment(job, row.machine)
            }
            Update => {
                let row = job.claim(|row| !row.is_learner || other != Promote)?;
                members::update(job, &row)
            }
            Heal => {
                let row = job.claim(|row| !row.is_learner && !site.is_etcd(row.machine))?;
                members::heal(job, &row)
            }
            Export => whole::export(job),
            Readdress => whole::readdress(job),
            Restore => whole::restore(job),
            Recover => whole::recover(job),
        }
    }
}

/// Plays on one cluster after the other, each with the next seed. Returns the violations.
pub(super) fn run(plan: &Plan, fabric: &Fabric, time: Duration) -> Vec<String> {
    let size = plan.members;
    let end = Instant::now() + time;
    WEIGHTS.iter().for_each(|(action, _)| count(ACTIONS, format!("{action:?}"), 0));
    let mut violations = Vec::new();
    for seed in (0..).map(|number| plan.seed.wrapping_add(number)) {
        let mut rng = Rng::with_seed(seed);
        let release = ["3.5", "3.6", "3.7"][rng.usize(..3)];
        let has_short_log = rng.bool();
        let is_strict = rng.bool();
        say(format!(
            "seed {seed}: {size} members, etcd {release}, short log {has_short_log}, strict \
             {is_strict}"
        ));
        let setup = Setup { release, size, has_short_log, is_strict };
        let played =
            Site::run(plan, fabric, &seed.to_string(), setup, |site| _ = play(site, &mut rng, end));
        violations.extend(played.err().map(|violation| format!("seed {seed}: {violation}")));
        count("in all", "clusters", 1);
        if Instant::now() >= end {
            break;
        }
    }
    violations
}

fn play(site: &Site, rng: &mut Rng, end: Instant) -> Option<()> {
    if rng.u8(..3) == 0 {
        members::found(site, Binary::Kelson)?;
    } else {
        members::found(site, Binary::Etcd)?;
        for machine in 1..=rng.usize(..site.setup.size) {
            calmly(site, "prepare", rng, |job| members::migrate(job, machine, Binary::Kelson))?;
        }
    }
    for number in 1..=ROUNDS {
        // What one round draws does not depend on how often the round before has tried.
        let rng = &mut rng.fork();
        calmly(site, "tidy", rng, tidy)?;
        let pair = draw(site, rng);
        let promotions = pair.iter().filter(|action| **action == Promote).count();
        let idle = usize::from(site.setup.max_learners() > 1 && rng.u8(..4) == 0);
        calmly(site, "prepare", rng, |job| have_learners(job, promotions.max(idle)))?;
        let members = site.settled().into_iter().map(|row| {
            let role = if row.is_learner { " learner" } else { "" };
            format!("m{} {:?}{role}", row.machine, site.state(row.machine).binary)
        });
        say(format!("round {number}: {pair:?} on {}", members.collect::<Vec<_>>().join(", ")));
        round(site, rng, pair);
        a_majority_serves(site)?;
        nothing_is_lost(site)?;
        if rng.u8(..3) == 0 {
            faults::blackout(site, rng)?;
        }
        if rng.u8(..3) == 0 {
            calmly(site, "tidy", rng, tidy)?;
            calmly(site, "revert", rng, members::revert)?;
            nothing_is_lost(site)?;
        }
        count("in all", "rounds", 1);
        if Instant::now() >= end {
            break;
        }
    }
    Some(())
}

fn draw(site: &Site, rng: &mut Rng) -> [Action; 2] {
    let possible = WEIGHTS.iter().filter(|(action, _)| action.is_possible(site));
    let lots: Vec<Action> = possible.flat_map(|&(action, weight)| vec![action; weight]).collect();
    loop {
        let [one, other] = [(); 2].map(|()| lots[rng.usize(..lots.len())]);
        if one.goes_with(other, site) && other.goes_with(one, site) {
            return [one, other];
        }
    }
}

/// Plays two actions and the faults. When those end, the operator waits until a majority serves.
fn round(site: &Site, rng: &mut Rng, pair: [Action; 2]) {
    let deadline = OnceLock::new();
    let is_over = [AtomicBool::new(false), AtomicBool::new(false)];
    let times = std::thread::scope(|scope| {
        let threads = [0, 1].map(|own| {
            let mut rng = rng.fork();
            let deadline = &deadline;
            let is_over = &is_over;
            scope.spawn(move || {
                let other = 1 - own;
                let time = act(site, &mut rng, deadline, pair[own], pair[other], &is_over[other]);
                is_over[own].store(true, Ordering::SeqCst);
                time
            })
        });
        faults::play(site, rng);
        let floor = site.floor.write();
        site.machines().for_each(|machine| site.set(machine, |it| it.down_until = None));
        say("  the faults have ended");
        if a_majority_serves(site).is_some() {
            say("  a majority serves");
        }
        deadline.get_or_init(|| Instant::now() + PERSISTENCE);
        drop(floor);
        threads.map(|thread| thread.join().expect("an action does not panic"))
    });
    if let [Some(one), Some(other)] = times
        && one.start < other.end
        && other.start < one.end
    {
        let first = pair[0].min(pair[1]);
        let second = pair[0].max(pair[1]);
        count("pairs that overlapped and took effect", format!("{first:?} + {second:?}"), 1);
    }
}

/// Plays one action of a round. Returns its time if it has reached its goal.
fn act(
    site: &Site,
    rng: &mut Rng,
    deadline: &OnceLock<Instant>,
    action: Action,
    other: Action,
    other_is_over: &AtomicBool,
) -> Option<std::ops::Range<Instant>> {
    let name = format!("{action:?}");
    let mut job = Job::new(site, &name, rng.fork(), deadline);
    // An action that needs a certain kind of member chooses first.
    let is_choosy = matches!(action, Migrate | HandBack | Promote | Heal);
    faults::sleep(rng, if is_choosy { 800..900 } else { 900..1100 });
    let start = Instant::now();
    let mut outcome = action.play(&mut job, other);
    // The operator begins again on the new cluster, once that can spare a voter if it must.
    while matches!(outcome, Err(Halt::Superseded)) && !site.is_broken() {
        // Two such actions would otherwise replace each other's clusters for ever.
        if job.has_replaced {
            outcome = Ok(());
            break;
        }
        drop(job);
        job = Job::new(site, &name, rng.fork(), deadline);
        job.say("begins again");
        let is_ready = job.retry(|_| {
            let has_to_wait = action.costs_a_voter() && !other_is_over.load(Ordering::SeqCst);
            if has_to_wait { Err("the other action goes on".to_owned()) } else { site.list() }
        });
        outcome = is_ready.and_then(|_| match action.costs_a_voter() && site.voters().len() < 3 {
            true => Err(Halt::Refused("too few voters".to_owned())),
            false => action.play(&mut job, other),
        });
    }
    if let Err(halt) = outcome {
        job.say(format!("gives up: {halt}"));
        count("actions that were given up", name, 1);
        return None;
    }
    job.say("done");
    count(ACTIONS, name, 1);
    Some(start..Instant::now())
}

/// Removes what a round has left unfinished, and brings the number of voters near the planned one.
fn tidy(job: &mut Job) -> Outcome {
    let site = job.site;
    for machine in site.wanted() {
        let state = site.state(machine);
        let _hand = site.hand(machine);
        if state.is_damaged {
            site.retire(machine);
        }
    }
    for row in job.retry(|_| site.list())? {
        let state = site.state(row.machine);
        if !state.is_wanted || state.is_leaving {
            members::remove(job, &row)?;
        }
    }
    for machine in site.wanted().into_iter().filter(|at| site.state(*at).is_leaving) {
        let _hand = site.hand(machine);
        site.retire(machine);
    }
    let size = site.setup.size;
    while site.voters().len() < (size - 1).max(3) {
        match site.settled().iter().find(|row| row.is_learner) {
            Some(learner) => members::promote(job, learner.machine)?,
            None => members::grow(job, Binary::Kelson).map(drop)?,
        }
    }
    while site.voters().len() > size + usize::from(job.rng.bool()) {
        let row = job.claim(|row| !row.is_learner)?;
        members::remove(job, &row)?;
    }
    Ok(())
}

fn have_learners(job: &mut Job, number: usize) -> Outcome {
    let site = job.site;
    let learners: Vec<_> = site.settled().into_iter().filter(|row| row.is_learner).collect();
    learners.iter().skip(number).try_for_each(|row| members::remove(job, row))?;
    (learners.len()..number).try_for_each(|_| {
        let is_etcd = site.etcd_voters() > 0 && job.rng.bool();
        members::add(job, if is_etcd { Binary::Etcd } else { Binary::Kelson }, true).map(drop)
    })
}
