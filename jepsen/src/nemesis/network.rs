//! Network faults: rules of the simulated network. `Fabric::heal` undoes all of them at once.

use std::io;
use std::time::Duration;

use kelson_fabric::Service;
use kelson_fabric::{CONTROLLER, Fabric, Rule};

use super::{Fault, FaultTargets, InstalledFault, Repeat};
use crate::cluster::Target;
use crate::feature::Feature;
use crate::run::Run;

/// Interval at which a flapping link changes its state.
const FLAP: Duration = Duration::from_millis(700);

const CONNECT_TIME: Duration = Duration::from_secs(3);
pub(super) const SLOW_LOOKUP: Duration = Duration::from_secs(3);
const FAILOVER_TIME: Duration = Duration::from_secs(20);

const DEAD: Rule = Rule {
    cut: true,
    refuses: false,
    loss: 0.0,
    duplicate: 0.0,
    delay: Duration::ZERO,
    jitter: Duration::ZERO,
    rate: None,
};

pub(super) fn install(fault: Fault, run: &Run, targets: &FaultTargets) -> InstalledFault {
    let FaultTargets { leader, members, others, follower, .. } = targets;
    let leader = *leader;
    let follower = *follower;
    let fabric = &run.fabric;
    match fault {
        Fault::IsolateLeader => others.iter().for_each(|other| fabric.cut(leader, *other)),
        Fault::DeafLeader => others.iter().for_each(|other| fabric.set(*other, leader, DEAD)),
        Fault::MuteLeader => others.iter().for_each(|other| fabric.set(leader, *other, DEAD)),
        Fault::Ring => ring(fabric, targets),
        Fault::Bridge => bridge(fabric, targets),
        Fault::Star => {
            let rim: Vec<usize> = members.iter().copied().filter(|one| *one != follower).collect();
            pairs(rim.len()).for_each(|(a, b)| fabric.cut(rim[a], rim[b]));
        }
        Fault::LeaderOnALeaf => {
            let far = others.iter().filter(|other| **other != follower);
            far.for_each(|other| fabric.cut(leader, *other));
        }
        Fault::LeaderInMinority => {
            let with = ((members.len() - 1) / 2).saturating_sub(1);
            fabric.split(&[&[leader], &others[..with]].concat(), members);
        }
        Fault::FollowersInMinority => fabric.split(&others[..(members.len() - 1) / 2], members),
        Fault::AllApart => {
            pairs(members.len()).for_each(|(a, b)| fabric.cut(members[a], members[b]));
        }
        Fault::Loss => everywhere(fabric, members, Rule { loss: 0.1, ..Rule::default() }),
        Fault::Delay => everywhere(fabric, members, delayed(50, 10, 0.0)),
        Fault::Disorder => everywhere(fabric, members, delayed(0, 200, 0.05)),
        Fault::LeaderWithoutClients => fabric.cut(CONTROLLER, leader),
        Fault::ClientsOnlyLeader => {
            others.iter().for_each(|other| fabric.cut(CONTROLLER, *other));
        }
        Fault::AnswersLost => {
            members.iter().for_each(|member| fabric.set(*member, CONTROLLER, DEAD));
        }
        Fault::IsolateFollower => fabric.split(&[follower], members),
        Fault::ThinFollower => {
            let thin = Rule { rate: Some(20_000), ..Rule::default() };
            fabric.set_around(&[follower], members, thin);
        }
        Fault::Flap => return flap(fabric.clone(), leader, others.clone()),
        other => unreachable!("{} is no fault of the network", other.name()),
    }
    InstalledFault::new(&[])
}

/// Keeps the members from opening connections, and kills the leader.
pub(super) async fn bar_connections(
    fault: Fault,
    run: &Run,
    FaultTargets { leader, members, .. }: &FaultTargets,
) -> io::Result<InstalledFault> {
    // After the fault before, each member connects to the others within a second of their first answer.
    tokio::time::sleep(CONNECT_TIME).await;
    let refusing = Rule { refuses: true, ..Rule::default() };
    match (fault, run.fabric.names()) {
        (Fault::DnsDown, Some(names)) => names.set(Service::Down),
        (Fault::DnsSlow, Some(names)) => names.set(Service::Slow(SLOW_LOOKUP)),
        (Fault::RefusedConnections, _) => run.fabric.set_around(members, members, refusing),
        _ => return Ok(InstalledFault::skipped("the run has no name server")),
    }
    run.cluster.lock().kill(*leader)?;
    let survivor = members.iter().find(|member| *member != leader).expect("three members");
    // Calls to an etcd open connections, and so does the earlier version.
    let is_promised = run.plan.target == Target::Kelson
        && run.plan.etcd_members == 0
        && !run.plan.has(Feature::Upgrade);
    if is_promised && run.serves(*survivor, FAILOVER_TIME).await.is_none() {
        run.finding(format!("{}: no leader serves {FAILOVER_TIME:?} after the last", fault.name()));
    }
    Ok(InstalledFault::new(&[*leader]))
}

fn ring(fabric: &Fabric, targets: &FaultTargets) {
    let members = &targets.members;
    let count = members.len();
    if count == 3 {
        return fabric.cut(targets.leader, targets.follower);
    }
    let apart = |(a, b): &(usize, usize)| b - a != 1 && b - a != count - 1;
    pairs(count).filter(apart).for_each(|(a, b)| fabric.cut(members[a], members[b]));
}

/// Splits the other members into two halves, both of which reach the follower but not each other.
/// With three members this is a chain with the follower in the middle.
fn bridge(fabric: &Fabric, targets: &FaultTargets) {
    let rest: Vec<usize> =
        targets.members.iter().copied().filter(|member| *member != targets.follower).collect();
    let (one, other) = rest.split_at(rest.len() / 2);
    for a in one {
        other.iter().for_each(|b| fabric.cut(*a, *b));
    }
}

fn flap(fabric: Fabric, leader: usize, others: Vec<usize>) -> InstalledFault {
    let toggle = move |on: bool| {
        fabric.set_around(&[leader], &others, if on { DEAD } else { Rule::default() });
    };
    InstalledFault { repeat: Some(Repeat::start(FLAP, toggle)), ..InstalledFault::new(&[]) }
}

fn delayed(delay: u64, jitter: u64, duplicate: f64) -> Rule {
    let delay = Duration::from_millis(delay);
    let jitter = Duration::from_millis(jitter);
    Rule { delay, jitter, duplicate, ..Rule::default() }
}

/// Sets a rule on all links, including those to the clients.
fn everywhere(fabric: &Fabric, members: &[usize], rule: Rule) {
    fabric.set_around(members, &[&[CONTROLLER], members].concat(), rule);
}

fn pairs(count: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..count).flat_map(move |a| (a + 1..count).map(move |b| (a, b)))
}
