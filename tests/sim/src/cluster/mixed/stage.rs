//! The members of a mixed cluster, and what an operator or a fault can do to them. No two of them may commit
//! different entries at one index.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kelson_api::Message as _;
use kelson_api::etcdserverpb::Member;
use kelson_etcd_files::{ConfChangeKind, RaftEntry};
use kelson_raft::{MemberChange, Node};
use kelson_random::Rng;
use parking_lot::Mutex;

use super::etcd::{Etcd, Role, change};
use super::host::{self, Shared};
use crate::cluster::driver::Driver;
use crate::cluster::world::{Task, name};

/// Number of Kelson members. Their ids count from 1, and those of the etcds follow.
pub(super) const KELSONS: usize = 4;
/// Longest wait for something that must happen. Unit: milliseconds.
const TIMEOUT: u64 = 30_000;
/// Pause before a request is repeated. Unit: milliseconds.
const REPEAT: u64 = 300;

pub(super) struct Stage {
    pub(super) driver: Driver,
    etcds: Vec<Shared>,
    /// The host of each member that has not been removed.
    pub(super) hosts: BTreeMap<u64, String>,
    /// Whether each member is a learner, as the most advanced member has applied it.
    pub(super) members: BTreeMap<u64, bool>,
    /// The index that this member had applied.
    members_at: u64,
    /// The term of each committed entry, and who has shown it first.
    committed: BTreeMap<u64, (u64, u64)>,
    /// The pairs of hosts that cannot reach each other.
    cut: Vec<(String, String)>,
}

/// A change of the voters.
#[derive(Clone, Copy, Debug)]
pub(super) enum Change {
    Promote(u64),
    Remove(u64),
}

pub(super) fn is_kelson(id: u64) -> bool {
    id <= KELSONS as u64
}

/// The request by which an etcd publishes its client URL: field 1301 of its union.
fn publication(id: u64) -> RaftEntry {
    let mut member = id.encode_to_vec();
    member.extend([0x12, 3, 0x12, 1, b'u']);
    let data = [&[0xaa, 0x51, member.len() as u8][..], &member].concat();
    RaftEntry { data, ..RaftEntry::default() }
}

impl Stage {
    pub(super) fn new(mut driver: Driver) -> Self {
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
            slot.cluster = cluster.clone();
            slot.is_joining = true;
        }
        let mut etcds = Vec::new();
        for (id, host) in founders {
            let etcd = Arc::new(Mutex::new(Etcd::new(id, &first)));
            let shared = etcd.clone();
            let hosts = hosts.clone();
            let seed = driver.rng.draw();
            driver
                .sim
                .host(host, move || host::live(shared.clone(), hosts.clone(), Rng::fork(seed, 0)));
            etcds.push(etcd);
        }

        Self {
            driver,
            etcds,
            hosts,
            members: Default::default(),
            members_at: 0,
            committed: Default::default(),
            cut: Vec::new(),
        }
    }

    pub(super) fn etcd(&self, id: u64) -> &Shared {
        &self.etcds[id as usize - KELSONS - 1]
    }

    /// The node of a Kelson member that runs.
    pub(super) fn node(&self, id: u64) -> Option<Node> {
        let slot = self.driver.world.slots.get(id as usize - 1).filter(|_| is_kelson(id))?;
        Some(slot.lock().running.as_ref()?.node.clone())
    }

    /// Runs a job on a Kelson member, until the next attempt is due.
    fn ask<F: Future + Send + 'static>(
        &self,
        id: u64,
        job: impl FnOnce(Node) -> F + Send + 'static,
    ) {
        let limited = |node| async {
            drop(tokio::time::timeout(Duration::from_millis(REPEAT), job(node)).await);
        };
        if let Some(running) = &self.driver.world.slots[id as usize - 1].lock().running {
            drop(running.tasks.send(Task::Do(Box::new(|node| Box::pin(limited(node))))));
        }
    }

    /// The ids of the voters, or of the learners.
    pub(super) fn ids(&self, is_learner: bool) -> Vec<u64> {
        self.members.iter().filter(|(_, it)| **it == is_learner).map(|(id, _)| *id).collect()
    }

    /// The member that leads the highest term.
    pub(super) fn leader(&self) -> Option<u64> {
        let led_term = |id: u64| match is_kelson(id) {
            true => {
                self.node(id).map(|node| node.status()).filter(|it| it.is_leader).map(|it| it.term)
            }
            false => {
                Some(self.etcd(id).lock()).filter(|it| it.role == Role::Leader).map(|it| it.term)
            }
        };
        self.hosts.keys().filter_map(|id| Some((led_term(*id)?, *id))).max().map(|(_, id)| id)
    }

    pub(super) fn lead(&mut self, target: u64) -> Result<(), String> {
        self.until("leadership has moved", |stage| {
            match stage.leader() {
                Some(leader) if leader == target => return true,
                Some(leader) if !is_kelson(leader) => stage.etcd(leader).lock().hand_over(target),
                Some(leader) if stage.driver.now % REPEAT < 10 => {
                    stage.ask(leader, move |node| async move { node.move_leader(target).await });
                }
                _ => {}
            }
            false
        })
    }

    /// Asks one member once.
    pub(super) fn propose(&self, through: u64, wanted: Change) {
        let (entry, request) = match wanted {
            Change::Promote(id) => {
                (change(ConfChangeKind::AddVoter, id, "", true), MemberChange::Promote(id))
            }
            Change::Remove(id) => {
                (change(ConfChangeKind::Remove, id, "", false), MemberChange::Remove(id))
            }
        };
        match is_kelson(through) {
            true => self.ask(through, |node| async move { node.change_members(request).await }),
            false => self.etcd(through).lock().propose(entry),
        }
    }

    /// Asks random members for a change until the first one has applied it.
    pub(super) fn make(&mut self, wanted: Change) -> Result<(), String> {
        self.make_through(&self.ids(false), wanted)
    }

    /// Like [`Stage::make`], but asks only these members.
    pub(super) fn make_through(&mut self, asked: &[u64], wanted: Change) -> Result<(), String> {
        self.driver.world.count("change");
        for time in 0..TIMEOUT {
            if time.is_multiple_of(REPEAT) {
                let through = *self.driver.rng.pick(asked);
                self.propose(through, wanted);
            }
            self.step()?;
            let is_made = match wanted {
                Change::Promote(id) => self.members.get(&id) != Some(&true),
                Change::Remove(id) => !self.members.contains_key(&id),
            };
            if is_made {
                self.driver.say(&format!("{wanted:?} is made"));
                return Ok(());
            }
        }
        Err(format!("a change of members is not made: {wanted:?}: {}", self.positions()))
    }

    pub(super) fn kill(&mut self, id: u64) {
        if is_kelson(id) {
            return self.driver.stop(id as usize - 1, false);
        }
        self.driver.sim.crash(self.hosts[&id].as_str());
        self.etcd(id).lock().restart();
    }

    pub(super) fn start(&mut self, id: u64) {
        match is_kelson(id) {
            true => self.driver.start(id as usize - 1),
            false => self.driver.sim.bounce(self.hosts[&id].as_str()),
        }
    }

    /// Cuts these members off from the others.
    pub(super) fn split(&mut self, side: &[u64]) {
        for one in side.iter().map(|id| &self.hosts[id]) {
            for (_, other) in self.hosts.iter().filter(|(id, _)| !side.contains(id)) {
                self.driver.sim.partition(one.as_str(), other.as_str());
                self.cut.push((one.clone(), other.clone()));
            }
        }
        self.driver.say(&format!("split {side:?}"));
        self.driver.world.count("split");
    }

    pub(super) fn heal(&mut self) {
        for (one, other) in self.cut.drain(..) {
            self.driver.sim.repair(one, other);
        }
        self.driver.say("heal");
    }

    /// Lets the clients finish, and checks what they have seen.
    pub(super) fn finish(&mut self) -> Result<(), String> {
        self.driver.say("the end");
        // The clients stop at this time.
        let end = self.driver.world.run.seconds * 1_000;
        self.wait(end.saturating_sub(self.driver.now))?;
        self.until("all members have the same log", Self::is_whole)?;
        if !self.driver.finish_everywhere() {
            return Err("the clients do not finish".to_owned());
        }
        self.until("all members have the same log", Self::is_whole)?;
        (0..KELSONS).for_each(|member| self.driver.poll(member));
        self.driver.compare_states();
        self.driver.world.history.lock().check();
        Ok(())
    }

    fn note_members(&mut self) {
        let roles = |rows: Vec<Member>| rows.iter().map(|row| (row.id, row.is_learner)).collect();
        for etcd in self.etcds.iter().map(|etcd| etcd.lock()) {
            if etcd.commit > self.members_at {
                self.members_at = etcd.commit;
                self.members = roles(etcd.members.values().cloned().collect());
            }
        }
        for slot in &self.driver.world.slots {
            if let Some(reader) = slot.lock().running.as_ref().map(|running| &running.reader)
                && reader.applied().index > self.members_at
            {
                self.members_at = reader.applied().index;
                self.members = roles(reader.members());
            }
        }
    }

    pub(super) fn step(&mut self) -> Result<(), String> {
        self.driver.step();
        self.note_members();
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
            // Terms never decrease along one log. A Kelson member shows only its last entry.
            let before = self.committed.range(..=index).next_back().filter(|(_, it)| it.0 > term);
            let after = self.committed.range(index..).next().filter(|(_, it)| it.0 < term);
            if let Some((other, (known, first))) = before.or(after) {
                return Err(format!(
                    "two leaders have committed entry {}: member {first} has entry {other} in term {known}, member {id} entry {index} in term {term}",
                    index.min(*other)
                ));
            }
            self.committed.entry(index).or_insert((term, id));
        }
        if self.driver.is_over() { Err(String::new()) } else { Ok(()) }
    }

    pub(super) fn wait(&mut self, time: u64) -> Result<(), String> {
        (0..time).try_for_each(|_| self.step())
    }

    pub(super) fn until(
        &mut self,
        goal: &str,
        mut holds: impl FnMut(&mut Self) -> bool,
    ) -> Result<(), String> {
        for _ in 0..TIMEOUT / 10 {
            self.wait(10)?;
            if holds(self) {
                return Ok(());
            }
        }
        Err(format!("not true in time: {goal}: {}", self.positions()))
    }

    /// Whether one member leads, and all have applied an entry of its term and everything that was
    /// committed a moment ago, and no change is under way. Stops the members that were removed.
    pub(super) fn is_whole(&mut self) -> bool {
        let members = self.members.clone();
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
            let status = running.node.status();
            let applied = running.reader.applied();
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
