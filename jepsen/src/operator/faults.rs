//! Kills, splits and hung disks. Each fault ends by itself.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kelson_testkit::page::{Count, Order};
use rustix::process::Signal;

use super::checks::{a_majority_serves, nothing_is_lost};
use super::journal::{FAULTS, count, say};
use super::site::{MACHINES, Site, TIMEOUT};

pub(super) fn sleep(rng: &mut Rng, millis: std::ops::Range<u64>) {
    std::thread::sleep(Duration::from_millis(rng.u64(millis)));
}

/// Plays the faults of a round. The kinds overlap.
pub(super) fn play(site: &Site, rng: &mut Rng) {
    let kinds: [fn(&Site, &mut Rng); 4] = [kill, crash_loop, split, hang];
    let certain = rng.usize(..kinds.len());
    std::thread::scope(|scope| {
        for (kind, fault) in kinds.into_iter().enumerate() {
            let mut rng = rng.fork();
            let times = usize::from(kind == certain) + usize::from(rng.u8(..3) == 0);
            scope.spawn(move || {
                for _ in 0..times {
                    wait_for_moment(site, &mut rng);
                    if !site.is_broken() {
                        fault(site, &mut rng);
                    }
                }
            });
        }
    });
}

/// Waits for any moment, or for the one in which a command has just succeeded.
fn wait_for_moment(site: &Site, rng: &mut Rng) {
    if rng.bool() {
        return sleep(rng, 0..2500);
    }
    let before = site.commands.load(Ordering::Relaxed);
    let deadline = Instant::now() + Duration::from_secs(6);
    while site.commands.load(Ordering::Relaxed) == before && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    sleep(rng, 0..300);
}

/// Kills all members, and lets only a bare majority of the voters return until it serves. Whatever the
/// round has changed must have reached their disks.
pub(super) fn blackout(site: &Site, rng: &mut Rng) -> Option<()> {
    let mut voters = site.voters();
    let listed = site.roster.lock().iter().filter(|row| !row.is_learner).count();
    if voters.len() != listed {
        return Some(());
    }
    let hands = site.all_hands();
    let machines = site.wanted();
    for &machine in &machines {
        site.set(machine, |it| it.down_until = Some(Instant::now() + 2 * TIMEOUT));
        site.signal(machine, Signal::KILL);
    }
    machines.iter().for_each(|machine| _ = site.kill(*machine));
    rng.shuffle(&mut voters);
    voters.truncate(listed / 2 + 1);
    say(format!("  fault: kill all, and only {voters:?} return"));
    voters.iter().for_each(|machine| site.start(*machine));
    drop(hands);
    count(FAULTS, "kill of all, after which a bare majority returns", 1);
    a_majority_serves(site)?;
    machines.iter().for_each(|machine| site.set(*machine, |it| it.down_until = None));
    nothing_is_lost(site)
}

/// One member, the leader, or some members. `most` limits their number.
fn victims(site: &Site, rng: &mut Rng, most: usize) -> (Vec<usize>, &'static str) {
    let mut machines = site.wanted();
    rng.shuffle(&mut machines);
    let all = machines.len();
    let kind = rng.u8(..5);
    if kind < 2
        && let Some(leader) = machines.iter().find(|machine| site.leads(**machine))
    {
        return (vec![*leader], "the leader");
    }
    machines.truncate(if kind == 2 { 1 } else { rng.usize(1..=most.max(1)) });
    let name = match machines.len() {
        1 => "one member",
        number if number == all => "all members",
        _ => "several members",
    };
    (machines, name)
}

/// Kills those of the members on which the operator does not work. Returns whether any has run.
pub(super) fn kill_for(site: &Site, machines: &[usize], time: Duration) -> bool {
    let hands: Vec<_> = machines.iter().filter_map(|at| Some((*at, site.try_hand(*at)?))).collect();
    let mut killed = Vec::new();
    for (machine, _) in &hands {
        site.set(*machine, |it| it.down_until = Some(Instant::now() + time));
        if site.signal(*machine, Signal::KILL) {
            killed.push(*machine);
        }
    }
    say(format!("  fault: kill {killed:?}"));
    for machine in &killed {
        site.kill(*machine);
    }
    !killed.is_empty()
}

fn kill(site: &Site, rng: &mut Rng) {
    let (machines, name) = victims(site, rng, site.wanted().len());
    let time = Duration::from_millis(rng.u64(200..4000));
    if kill_for(site, &machines, time) {
        count(FAULTS, format!("kill of {name}"), 1);
    }
    std::thread::sleep(time);
}

/// Kills one member again and again while it starts.
fn crash_loop(site: &Site, rng: &mut Rng) {
    let damaged = site.wanted().into_iter().find(|at| site.state(*at).is_damaged);
    let machines = damaged.map_or_else(|| victims(site, rng, 1).0, |at| vec![at]);
    let kills = (0..4).filter(|_| {
        sleep(rng, 200..1200);
        kill_for(site, &machines, Duration::ZERO)
    });
    if kills.count() > 1 {
        count(FAULTS, "repeated restarts", 1);
    }
}

fn split(site: &Site, rng: &mut Rng) {
    let (machines, name) = victims(site, rng, site.wanted().len() / 2);
    say(format!("  fault: split {machines:?} from the others"));
    let (_, dropped) = site.fabric.counts();
    // Members that start meanwhile are on the other side.
    site.fabric.split(&machines, &Vec::from_iter(1..=MACHINES));
    sleep(rng, 1500..6000);
    site.fabric.heal();
    if site.fabric.counts().1 > dropped {
        count(FAULTS, format!("split around {name}"), 1);
    }
    say("  fault ends: split");
}

/// The preloaded library cannot hold the syncs of an etcd, so its whole process is paused.
fn hang(site: &Site, rng: &mut Rng) {
    let (machines, name) = victims(site, rng, site.wanted().len());
    say(format!("  fault: the disks of {machines:?} hang"));
    let hold = |is_held: bool| {
        let cluster = site.cluster.lock();
        let mut pages = machines.iter().filter_map(|at| cluster.page(*at));
        pages.try_for_each(|page| page.set(Order::HoldSyncs, is_held.into())).expect("an order");
    };
    let affected = || {
        let cluster = site.cluster.lock();
        let pages = machines.iter().filter_map(|at| cluster.page(*at));
        pages.map(|page| page.count(Count::SyncsInjected).expect("a word")).sum::<u64>()
    };
    let before = affected();
    hold(true);
    let pause = |at: &&usize| site.is_etcd(**at) && site.signal(**at, Signal::STOP);
    let paused: Vec<&usize> = machines.iter().filter(pause).collect();
    sleep(rng, 1500..6000);
    hold(false);
    for machine in paused {
        site.signal(*machine, Signal::CONT);
        count(FAULTS, "pause of an etcd", 1);
    }
    if affected() > before {
        count(FAULTS, format!("hung disk of {name}"), 1);
    }
    say("  fault ends: disks");
}
