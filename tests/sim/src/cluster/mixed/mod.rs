//! Clusters in which some members follow etcd's rules (`etcd`, `host`). Two or three of them found the
//! cluster, and Kelson members join as learners. Then voters come and go, and the network splits just
//! when a change is committed and the next one begins. Besides the rules of `history`, no two members may
//! commit different entries at one index.

mod etcd;
mod host;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use kelson_api::Message as _;
use kelson_api::etcdserverpb::Member;
use kelson_random::Rng;
use kelson_storage::etcd::{ConfChange, ConfChangeKind, RaftEntry};
use parking_lot::Mutex;

use self::etcd::{Etcd, Role};
use self::host::Shared;
use super::driver::Driver;
use super::world::name;
use super::{Report, Run, machine};

/// Number of Kelson members. Their ids count from 1, and those of the etcds follow.
pub(super) const KELSONS: usize = 4;
/// Splits per run.
const ROUNDS: usize = 3;
/// Longest wait for something that must happen. Unit: milliseconds.
const PATIENCE: u64 = 30_000;

struct Mixed {
    driver: Driver,
    etcds: Vec<Shared>,
    /// The host of each member that has not been removed.
    hosts: BTreeMap<u64, String>,
    /// The term of each committed entry, and who has shown it first.
    committed: BTreeMap<u64, (u64, String)>,
}

pub(super) fn simulate(run: Run, home: &Path) -> Report {
    machine::begin(run.seed);
    let mut mixed = Mixed::new(Driver::new(Run { members: KELSONS, ..run }, KELSONS + 1, home));
    if let Err(text) = mixed.play() {
        mixed.driver.world.history.lock().violate(text);
    }
    mixed.driver.report()
}

fn change(kind: ConfChangeKind, id: u64, host: &str, is_promote: bool) -> RaftEntry {
    let (peer_ur_ls, is_learner) =
        (vec![format!("http://{host}:2380")], kind == ConfChangeKind::AddLearner);
    let member = Some(Member { id, peer_ur_ls, is_learner, ..Member::default() });
    ConfChange { kind, member_id: id, member, is_promote }.entry()
}

/// The request by which an etcd publishes its client URL: field 1301 of its union.
fn publication(id: u64) -> RaftEntry {
    let mut member = id.encode_to_vec();
    member.extend([0x12, 3, 0x12, 1, b'u']);
    let data = [&[0xaa, 0x51, member.len() as u8][..], &member].concat();
    RaftEntry { data, ..RaftEntry::default() }
}

impl Mixed {
    fn new(mut driver: Driver) -> Self {
        let founders =
            (0..2 + driver.rng.below(4) / 3).map(|at| (KELSONS as u64 + 1 + at, format!("e{at}")));
        let founders: Vec<_> = founders.collect();
        let mut hosts: BTreeMap<_, _> = (1..).zip((0..KELSONS).map(name)).collect();
        hosts.extend(founders.clone());
        let joins =
            founders.iter().map(|(id, host)| change(ConfChangeKind::AddVoter, *id, host, false));
        let learners = (1..)
            .zip(0..KELSONS)
            .map(|(id, at)| change(ConfChangeKind::AddLearner, id, &name(at), false));
        let published = founders.iter().map(|(id, _)| publication(*id));
        let first: Vec<_> = joins.chain(published).chain(learners).collect();
        let cluster: Vec<_> = hosts
            .values()
            .map(|host| (host.clone(), vec![format!("http://{host}:2380")]))
            .collect();
        for slot in &driver.world.slots[..KELSONS] {
            let mut slot = slot.lock();
            (slot.cluster, slot.is_joining) = (cluster.clone(), true);
        }
        let mut etcds = Vec::new();
        for (id, host) in founders {
            let etcd = Arc::new(Mutex::new(Etcd::new(id, &first)));
            let (shared, hosts, seed) = (etcd.clone(), hosts.clone(), driver.rng.draw());
            driver
                .sim
                .host(host, move || host::live(shared.clone(), hosts.clone(), Rng::fork(seed, 0)));
            etcds.push(etcd);
        }
        Self { driver, etcds, hosts, committed: BTreeMap::new() }
    }

    fn play(&mut self) -> Result<(), String> {
        self.until("the learners have joined", Self::is_whole)?;
        // One or two more voters make an odd or an even number before the first split.
        for id in 1..=1 + self.driver.rng.below(4) / 3 {
            self.make(&change(ConfChangeKind::AddVoter, id, "", true))?;
        }
        for _ in 0..ROUNDS {
            self.round()?;
        }
        self.driver.say("the end");
        // The clients stop at this time.
        let end = self.driver.world.run.seconds * 1_000;
        self.wait(end.saturating_sub(self.driver.now))?;
        self.until("all members have the same log", Self::is_whole)?;
        if !self.driver.finish_everywhere() {
            return Err("the clients do not finish".to_owned());
        }
        self.until("all members have the same log", Self::is_whole)?;
        (0..KELSONS).for_each(|member| self.driver.look(member));
        self.driver.compare_states();
        self.driver.world.history.lock().judge();
        Ok(())
    }

    /// A change, a split as soon as its leader has committed it, and the next change.
    fn round(&mut self) -> Result<(), String> {
        let Some((entry, subject)) = self.draw_change() else { return Ok(()) };
        let before = self.members();
        let leader = self.make(&entry)?;
        let leader_id = leader.lock().id;
        // Half of the time, the old voters are on one side, and their leader and the newcomers on the other.
        let is_aimed = self.driver.rng.chance(0.5);
        let mut sides = [Vec::new(), Vec::new()];
        for (id, host) in &self.hosts {
            let is_old = *id != leader_id
                && *id != subject
                && before.get(id).is_some_and(|row| !row.is_learner);
            let side = if is_aimed { is_old } else { self.driver.rng.chance(0.5) };
            sides[usize::from(side)].push(host.clone());
        }
        let pairs: Vec<_> = sides[0]
            .iter()
            .flat_map(|one| sides[1].iter().map(move |other| (one, other)))
            .collect();
        pairs
            .iter()
            .for_each(|(one, other)| self.driver.sim.partition(one.as_str(), other.as_str()));
        self.driver.say(&format!("split {sides:?}"));
        self.driver.world.count("split");
        if let Some((next, _)) = self.draw_change() {
            leader.lock().propose(next);
        }
        let time = 300 + self.driver.rng.below(2_500);
        self.wait(time / 2)?;
        self.restart_one();
        self.wait(time / 2)?;
        pairs.iter().for_each(|(one, other)| self.driver.sim.repair(one.as_str(), other.as_str()));
        self.driver.say("heal");
        self.until("the cluster has healed", Self::is_whole)
    }

    fn restart_one(&mut self) {
        let hosts: Vec<_> =
            self.hosts.iter().map(|(id, host)| (*id as usize, host.clone())).collect();
        let (id, host) = self.driver.rng.pick(&hosts).clone();
        if self.driver.rng.chance(0.6) {
            return;
        }
        self.driver.world.count("restart");
        if id <= KELSONS {
            self.driver.stop(id - 1, false);
            self.driver.start(id - 1);
        } else {
            self.driver.sim.bounce(host);
        }
    }

    /// The members as the most advanced etcd has applied them.
    fn members(&self) -> BTreeMap<u64, Member> {
        let ahead = self.etcds.iter().max_by_key(|etcd| etcd.lock().commit);
        ahead.map(|etcd| etcd.lock().members.clone()).unwrap_or_default()
    }

    /// A change and its member. One etcd always stays, because the changes go through it.
    fn draw_change(&mut self) -> Option<(RaftEntry, u64)> {
        let members = self.members();
        let etcds = members.keys().filter(|id| **id > KELSONS as u64).count();
        let (learners, mut voters): (Vec<_>, Vec<_>) =
            members.values().partition(|row| row.is_learner);
        let may_shrink = voters.len() > 3;
        voters.retain(|row| may_shrink && (row.id <= KELSONS as u64 || etcds > 1));
        let rng = &mut self.driver.rng;
        let (kind, id) = match (learners.is_empty(), voters.is_empty()) {
            (true, true) => return None,
            (false, is_fixed) if is_fixed || rng.chance(0.7) => {
                (ConfChangeKind::AddVoter, rng.pick(&learners).id)
            }
            _ => (ConfChangeKind::Remove, rng.pick(&voters).id),
        };
        Some((change(kind, id, "", kind == ConfChangeKind::AddVoter), id))
    }

    /// Proposes a change through the etcds until one has applied it, and returns that one.
    fn make(&mut self, entry: &RaftEntry) -> Result<Shared, String> {
        let (before, begun) = (self.members(), self.driver.now);
        self.driver.world.count("change");
        while self.driver.now < begun + PATIENCE {
            if (self.driver.now - begun).is_multiple_of(300) {
                let staying: Vec<_> =
                    self.etcds.iter().filter(|etcd| before.contains_key(&etcd.lock().id)).collect();
                self.driver.rng.pick(&staying).lock().propose(entry.clone());
            }
            self.step()?;
            if self.members() != before {
                self.driver.say(&format!("members {:?}", self.members().keys()));
                return Ok(self
                    .etcds
                    .iter()
                    .max_by_key(|etcd| etcd.lock().commit)
                    .expect("an etcd")
                    .clone());
            }
        }
        Err(format!("a change of members is not made: {}", self.positions()))
    }

    fn step(&mut self) -> Result<(), String> {
        self.driver.step();
        let mut shown = Vec::new();
        for etcd in &self.etcds {
            let etcd = etcd.lock();
            // A step commits few entries, and the last one vouches for all before it.
            let recent = etcd.commit.saturating_sub(8) + 1..=etcd.commit;
            shown.extend(recent.map(|index| (index, etcd.term_at(index), etcd.id)));
        }
        for (slot, id) in self.driver.world.slots.iter().zip(1..) {
            let applied = slot.lock().running.as_ref().map(|running| running.reader.applied());
            shown.extend(applied.map(|applied| (applied.index, applied.term, id)));
        }
        for (index, term, id) in shown {
            let (known, first) =
                self.committed.entry(index).or_insert_with(|| (term, format!("member {id}")));
            if *known != term {
                return Err(format!(
                    "two leaders have committed entry {index}: {first} in term {known}, member {id} in term {term}"
                ));
            }
        }
        if self.driver.is_over() { Err(String::new()) } else { Ok(()) }
    }

    fn wait(&mut self, time: u64) -> Result<(), String> {
        (0..time).try_for_each(|_| self.step())
    }

    fn until(&mut self, goal: &str, holds: fn(&mut Self) -> bool) -> Result<(), String> {
        for _ in 0..PATIENCE / 10 {
            self.wait(10)?;
            if holds(self) {
                return Ok(());
            }
        }
        Err(format!("not true in time: {goal}: {}", self.positions()))
    }

    /// Whether one member leads, and all have applied an entry of its term and everything that was
    /// committed a moment ago, and no change is under way. Stops the members that were removed.
    fn is_whole(&mut self) -> bool {
        let members = self.members();
        let mut stands = Vec::new();
        for etcd in &self.etcds {
            let etcd = etcd.lock();
            if members.contains_key(&etcd.id) && etcd.has_open_change() {
                return false;
            }
            let stand = (
                etcd.role == Role::Leader,
                etcd.term,
                etcd.term_at(etcd.commit),
                etcd.commit,
                etcd.members.len(),
            );
            stands.extend(members.contains_key(&etcd.id).then_some(stand));
        }
        for id in members.keys().filter(|id| **id <= KELSONS as u64) {
            let slot = self.driver.world.slots[*id as usize - 1].lock();
            let Some(running) = &slot.running else { return false };
            let (status, applied) = (running.node.status(), running.reader.applied());
            stands.push((
                status.is_leader,
                status.term,
                applied.term,
                applied.index,
                running.reader.members().len(),
            ));
        }
        let Some(leader) = stands.iter().find(|stand| stand.0) else { return false };
        let slack = if self.driver.now < self.driver.world.run.seconds * 1_000 { 5 } else { 0 };
        if !stands.iter().all(|it| {
            (it.1, it.2, it.4) == (leader.1, leader.1, members.len()) && it.3 + slack >= leader.3
        }) {
            return false;
        }
        let (staying, gone) =
            self.hosts.clone().into_iter().partition(|(id, _)| members.contains_key(id));
        let gone: BTreeMap<_, _> = gone;
        self.hosts = staying;
        for (id, host) in gone {
            if id <= KELSONS as u64 {
                self.driver.world.slots[id as usize - 1].lock().is_wanted = false;
                self.driver.stop(id as usize - 1, false);
            } else {
                self.driver.sim.crash(host);
            }
        }
        true
    }

    fn positions(&self) -> String {
        let etcds = self.etcds.iter().map(|etcd| {
            let etcd = etcd.lock();
            format!(
                "{}: {:?} in term {}, {} of {}; ",
                etcd.id,
                etcd.role,
                etcd.term,
                etcd.commit,
                etcd.log.len()
            )
        });
        etcds.collect::<String>() + &self.driver.positions()
    }
}
