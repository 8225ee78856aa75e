//! Tests every way in which the members of a small cluster can reach each other: every set of
//! running members, and every set of links between them, with the former leader at any position. If
//! one member reaches a majority, a write must succeed within three election timeouts, and
//! leadership must stay stable from then on. Each seed stands for one case. The members can also be
//! far apart or have slow disks.

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::PutRequest;
use kelson_raft::Node;

use super::driver::Driver;
use super::machine;
use super::world::{Job, Task};
use super::{Report, Run, Slow};

/// Election timeout of the simulated members. Unit: milliseconds.
pub(super) const ELECTION: u64 = 500;
/// Longest time until a write succeeds. Unit: milliseconds.
const WRITE_WITHIN: u64 = 3 * ELECTION;
/// How many syncs a write may wait for after the loss of a leader: three votes, the first entry of
/// the new leader, the write itself, and twice a sync that was already in progress.
const SYNCS: u64 = 7;
/// How many round trips the write may wait for: two for each of two elections, and one for the
/// write.
const ROUND_TRIPS: u64 = 5;
/// How long leadership must stay stable afterwards. Unit: milliseconds.
const REST: u64 = 6 * ELECTION;
/// Longest time until a healthy cluster has a leader and all members have caught up. Unit:
/// milliseconds.
const TIMEOUT: u64 = 10_000;

/// Which members run, and which of them can reach each other. Member 0 was the leader before.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Shape {
    members: usize,
    running: BTreeSet<usize>,
    links: BTreeSet<(usize, usize)>,
}

impl Shape {
    fn reached(&self, member: usize) -> usize {
        self.links.iter().filter(|(a, b)| *a == member || *b == member).count()
    }

    /// Members that reach a majority, counting themselves.
    fn hubs(&self) -> Vec<usize> {
        let is_hub = |member: &usize| self.reached(*member) + 1 > self.members / 2;
        self.running.iter().copied().filter(is_hub).collect()
    }

    /// The same shape with the members renumbered.
    fn renamed(&self, names: &[usize]) -> Shape {
        let link = |(a, b): &(usize, usize)| {
            let a = names[*a];
            let b = names[*b];
            (a.min(b), a.max(b))
        };
        Shape {
            members: self.members,
            running: self.running.iter().map(|member| names[*member]).collect(),
            links: self.links.iter().map(link).collect(),
        }
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let links: Vec<String> = self.links.iter().map(|(a, b)| format!("{a}-{b}")).collect();
        write!(
            out,
            "of {}, {:?} run, m0 led, links {}",
            self.members,
            self.running,
            links.join(" ")
        )
    }
}

/// All shapes in which some member reaches a majority. Shapes that differ only in the numbers of
/// members other than the former leader count as one.
pub(super) fn shapes(members: usize) -> Vec<Shape> {
    let orders = orders(members);
    let mut found = BTreeSet::new();
    for set in 0..1_u32 << members {
        let running: BTreeSet<usize> = (0..members).filter(|at| set >> at & 1 == 1).collect();
        let pairs: Vec<(usize, usize)> =
            running.iter().flat_map(|a| running.range(a + 1..).map(|b| (*a, *b))).collect();
        for graph in 0..1_u32 << pairs.len() {
            let links = pairs.iter().enumerate().filter(|(at, _)| graph >> at & 1 == 1);
            let links = links.map(|(_, pair)| *pair).collect();
            let shape = Shape { members, running: running.clone(), links };
            let is_first = || orders.iter().all(|names| shape <= shape.renamed(names));
            if !shape.hubs().is_empty() && is_first() {
                found.insert(shape);
            }
        }
    }
    found.into_iter().collect()
}

/// All permutations of the members that keep member 0 in the first place.
fn orders(members: usize) -> Vec<Vec<usize>> {
    let mut orders = vec![vec![0]];
    for member in 1..members {
        let longer = |order: &Vec<usize>| {
            let order = order.clone();
            (1..=order.len()).map(move |at| {
                let mut longer = order.clone();
                longer.insert(at, member);
                longer
            })
        };
        orders = orders.iter().flat_map(longer).collect();
    }
    orders
}

/// Runs the case with the number `run.seed`, on the calling thread. The process must not do
/// anything else.
pub(super) fn simulate(run: Run, home: &Path) -> Report {
    machine::begin(run.seed);
    let shapes = shapes(run.members);
    let shape = shapes[run.seed as usize % shapes.len()].clone();
    let members = run.members;
    // With 0 seconds the random clients stop at once, so only this module writes.
    let slow = run.links.unwrap_or_default();
    let driver = Driver::new(Run { seconds: 0, ..run }, members, home);
    let mut case = Case { driver, shape, slow };
    case.play();
    case.driver.report()
}

struct Case {
    driver: Driver,
    shape: Shape,
    slow: Slow,
}

impl Case {
    fn play(&mut self) {
        self.driver.say(&self.shape.to_string());
        self.must("the cluster is whole", TIMEOUT, |case| case.driver.is_whole());
        self.must("the first member leads", TIMEOUT, Case::first_leads);
        let is_slow = self.slow != Slow::default();
        if is_slow {
            self.driver.slow_down(self.slow);
        }
        // Lets all members receive the last committed entries. A member that lacks one cannot be
        // elected, whatever members it reaches.
        self.pass(ELECTION / 5 + self.slow.round_trip + 2 * self.slow.sync);
        self.bend(true);
        let written = self.write_through_all();
        // The first write may be answered a moment before the leader's status shows its role.
        let is_written =
            |case: &mut Case| written.load(Ordering::SeqCst) > 0 && case.led().is_some();
        let within = WRITE_WITHIN + ROUND_TRIPS * self.slow.round_trip + SYNCS * self.slow.sync;
        self.must("a write succeeded", within, is_written);
        let led = self.led();
        self.pass(REST);
        let leads = self.led();
        if !self.driver.is_over() && (led != leads || leads.is_none()) {
            let text = format!("{}: leadership does not rest: {led:?}, {leads:?}", self.shape);
            self.driver.world.history.lock().violate(text);
        }
        self.bend(false);
        if is_slow {
            self.driver.slow_down(Slow::default());
        }
        self.must("the healed cluster is whole", TIMEOUT, |case| case.driver.is_whole());
        if !self.driver.is_over() {
            self.driver.compare_states();
            self.driver.world.count("links");
        }
    }

    /// Cuts the links and stops the members that the shape does not contain, or heals them.
    fn bend(&mut self, is_cut: bool) {
        let members = self.shape.members;
        for a in 0..members {
            for b in a + 1..members {
                if !self.shape.links.contains(&(a, b)) {
                    self.driver.cut_way(a, b, is_cut);
                    self.driver.cut_way(b, a, is_cut);
                }
            }
        }
        for member in (0..members).filter(|member| !self.shape.running.contains(member)) {
            if is_cut { self.driver.stop(member, false) } else { self.driver.start(member) }
        }
    }

    /// Moves leadership to the first member if another one leads. Returns whether the first member
    /// leads.
    fn first_leads(&mut self) -> bool {
        let leader = self.led().map(|(leader, _)| leader);
        let id = |case: &Case| {
            let slot = case.driver.world.slots[0].lock();
            slot.running.as_ref().map(|it| it.node.status().member_id)
        };
        match (leader, id(self)) {
            (Some(0), _) => return true,
            (Some(leader), Some(id)) if self.driver.now.is_multiple_of(ELECTION) => {
                let job = move |node: Node| async move {
                    // The result does not matter: the next check shows whether leadership moved.
                    let _ = node.move_leader(id).await;
                };
                self.give(leader, Box::new(move |node| Box::pin(job(node))));
            }
            _ => {}
        }
        false
    }

    /// Lets each member that reaches a majority retry a write until it succeeds. The returned
    /// counter tells how many have succeeded.
    fn write_through_all(&self) -> Arc<AtomicU64> {
        let written = Arc::new(AtomicU64::new(0));
        for member in self.shape.hubs() {
            let written = written.clone();
            let job = move |node: Node| async move {
                let put = PutRequest { key: "key".into(), ..PutRequest::default() };
                while node.propose(Op::Put(put.clone())).await.is_err() {
                    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                }
                written.fetch_add(1, Ordering::SeqCst);
            };
            self.give(member, Box::new(move |node| Box::pin(job(node))));
        }
        written
    }

    fn give(&self, member: usize, job: Job) {
        if let Some(running) = &self.driver.world.slots[member].lock().running {
            // Fails if the member has just stopped; then the job is dropped.
            let _ = running.tasks.send(Task::Do(job));
        }
    }

    /// The leader of the newest term and this term, if there is a leader.
    fn led(&self) -> Option<(usize, u64)> {
        let status = |member: usize| {
            let slot = self.driver.world.slots[member].lock();
            let status = slot.running.as_ref()?.node.status();
            status.is_leader.then_some((member, status.term))
        };
        (0..self.shape.members).filter_map(status).max_by_key(|(_, term)| *term)
    }

    fn pass(&mut self, milliseconds: u64) {
        let until = self.driver.now + milliseconds;
        while self.driver.now < until && !self.driver.is_over() {
            self.driver.step();
        }
    }

    fn must(&mut self, what: &str, within: u64, mut is_so: impl FnMut(&mut Case) -> bool) {
        let until = self.driver.now + within;
        while !self.driver.is_over() && !is_so(self) {
            if self.driver.now >= until {
                let text = format!("{}: not so after {within} ms: {what}", self.shape);
                return self.driver.world.history.lock().violate(text);
            }
            self.driver.step();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shape_comes_once() {
        for (members, known) in [(3, 7), (4, 21), (5, 114)] {
            let shapes = shapes(members);
            assert!(shapes.iter().all(|shape| !shape.hubs().is_empty()));
            let orders = orders(members);
            assert_eq!(orders.len(), (1..members).product::<usize>());
            assert!(orders.iter().all(|order| order[0] == 0));
            assert_eq!(shapes.len(), known, "of {members}");
        }
    }
}
