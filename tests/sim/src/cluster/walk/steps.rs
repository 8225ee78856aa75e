//! Carries out the steps of the transitions. Most steps request something and wait until it has
//! happened.

use std::fs;

use kelson_raft::MemberChange;
use kelson_storage::log::SimDisk;

use super::super::disk::LogDisk;
use super::super::driver::lies;
use super::super::net::MOVED_PORT;
use super::super::world::{name, url};
use super::table::{Loss, Step, Who};
use super::{Role, SEATS, Seat, Walk};

impl Walk {
    pub(super) fn carry_out(&mut self, step: Step) {
        match step {
            Step::AddVoter => self.add(false),
            Step::AddLearner => self.add(true),
            Step::AddLate => {
                self.request_late(MemberChange::Add {
                    peer_urls: vec![url(self.newest)],
                    is_learner: true,
                });
            }
            Step::Join => self.join(),
            Step::Vote => {
                self.must("each that is to have a vote has it", |walk| {
                    walk.present().all(|member| walk.is_whole(member, 0))
                });
            }
            Step::Promote => self.promote(),
            Step::Readdress => self.readdress(),
            Step::Remove(who) => {
                for member in self.resolve(who) {
                    self.remove(member);
                }
            }
            Step::Lead => self.move_leader(),
            Step::Restart(who) => {
                for member in self.resolve(who) {
                    let pause = 20 + self.rng.below(900);
                    self.take_down(member, false, pause);
                    self.acting = member;
                    self.pass(pause);
                    self.must("it runs again", |walk| walk.runs(member));
                }
            }
            Step::FallBehind(who) => {
                for member in self.resolve(who) {
                    self.fall_behind(member);
                }
            }
            Step::Keep(who) => {
                for member in self.resolve(who) {
                    let place = self.home.join("kept");
                    let log = self.driver.copy(member, false, &place);
                    self.subject = Some(member);
                    self.copy = Some((place, log));
                }
            }
            Step::Work => {
                let time = 200 + self.rng.below(600);
                self.pass(time);
            }
            Step::Lose(loss) => self.lose(loss),
            Step::LoseLast(loss) => self.lose_last(loss),
            Step::Replace => self.replace(),
            Step::Force(who) => {
                for member in self.resolve(who) {
                    self.force(member);
                }
            }
        }
    }

    /// The members that a step refers to. Waits for a leader if the answer depends on it.
    pub(super) fn resolve(&mut self, who: Who) -> Vec<usize> {
        let voters = self.voters();
        if matches!(who, Who::Leader | Who::Follower) {
            self.must("there is a leader", |walk| walk.leader().is_some());
        }
        let leader = self.leader();
        let one = match who {
            Who::Any => self.pick(&voters),
            Who::Leader => leader,
            Who::Follower => {
                let others: Vec<usize> =
                    voters.into_iter().filter(|member| Some(*member) != leader).collect();
                self.pick(&others)
            }
            Who::Newest => Some(self.newest),
            Who::Each => return voters,
        };
        one.into_iter().collect()
    }

    fn add(&mut self, is_learner: bool) {
        let Some(member) = (0..SEATS).find(|member| self.seats[*member].role == Role::Free) else {
            return self.driver.say("there is no room for another member");
        };
        self.clear(member);
        let urls = vec![url(member)];
        let add = MemberChange::Add { peer_urls: urls.clone(), is_learner };
        let rows = self.change(&add, |rows| rows.iter().any(|row| row.peer_ur_ls == urls));
        let rows = rows.unwrap_or_default();
        let Some(own) = rows.iter().find(|row| row.peer_ur_ls == urls) else { return };
        let role = if is_learner { Role::Learner } else { Role::Voter };
        self.seats[member] = Seat { role, id: own.id, urls };
        self.newest = member;
        let called = |id: u64, known: &str| match id == own.id {
            true => name(member),
            false => known.to_owned(),
        };
        let cluster = rows.iter().map(|row| (called(row.id, &row.name), row.peer_ur_ls.clone()));
        self.driver.world.slots[member].lock().cluster = cluster.collect();
    }

    fn join(&mut self) {
        let member = self.newest;
        self.acting = member;
        self.driver.world.slots[member].lock().is_wanted = true;
        self.driver.start(member);
        self.must("the new member runs", |walk| walk.runs(member));
    }

    fn promote(&mut self) {
        let member = self.newest;
        let id = self.seats[member].id;
        let has_vote = |row: &kelson_api::etcdserverpb::Member| row.id == id && !row.is_learner;
        if self.change(&MemberChange::Promote(id), |rows| rows.iter().any(has_vote)).is_some() {
            self.seats[member].role = Role::Voter;
        }
    }

    fn readdress(&mut self) {
        let member = self.newest;
        let id = self.seats[member].id;
        let peer_urls = vec![format!("http://{}:{MOVED_PORT}", name(member))];
        let update = MemberChange::Update { id, peer_urls: peer_urls.clone() };
        let is_made = |row: &kelson_api::etcdserverpb::Member| row.peer_ur_ls == peer_urls;
        if self.change(&update, |rows| rows.iter().any(is_made)).is_some() {
            self.seats[member].urls = peer_urls.clone();
        }
    }

    pub(super) fn remove(&mut self, member: usize) {
        let id = self.seats[member].id;
        self.seats[member].role = Role::Leaving;
        self.change(&MemberChange::Remove(id), |rows| rows.iter().all(|row| row.id != id));
        // The member stops when it learns of its removal. A learner that is cut off never learns of
        // it, so the operator stops it after a while.
        self.until(1_000, |walk| !walk.runs(member));
        self.discard(member);
    }

    /// Stops a removed member and deletes its data.
    pub(super) fn discard(&mut self, member: usize) {
        self.driver.world.slots[member].lock().is_wanted = false;
        if self.driver.world.slots[member].lock().is_up {
            self.driver.stop(member, false);
        }
        self.seats[member] = Seat::default();
        self.clear(member);
    }

    /// Gives a member an empty directory and an empty log disk.
    fn clear(&mut self, member: usize) {
        let lies = lies(self.driver.world.run.flaw);
        let mut slot = self.driver.world.slots[member].lock();
        // The directory may not exist.
        drop(fs::remove_dir_all(&slot.dir));
        slot.disk = LogDisk::new(SimDisk::new(), lies);
        slot.is_joining = true;
        slot.has_lost = false;
        slot.refusal = None;
        drop(slot);
        self.driver.world.history.lock().forget(member);
    }

    fn move_leader(&mut self) {
        self.must("there is a leader", |walk| walk.leader().is_some());
        let Some(leader) = self.leader() else { return };
        let others: Vec<usize> =
            self.voters().into_iter().filter(|member| *member != leader).collect();
        let Some(target) = self.pick(&others) else { return };
        let id = self.seats[target].id;
        self.acting = leader;
        let told = self.ask(leader, 3_000, move |node| async move { node.move_leader(id).await });
        self.driver.say(&format!("m{leader} hands over to m{target}: {told:?}"));
    }

    /// Keeps a member down until it needs a whole state transfer.
    fn fall_behind(&mut self, member: usize) {
        let stood = {
            let slot = self.driver.world.slots[member].lock();
            slot.running.as_ref().map_or(0, |it| it.reader.applied().index)
        };
        if self.driver.world.slots[member].lock().is_up {
            self.driver.stop(member, false);
        }
        self.subject = Some(member);
        self.must("the log moves on", |walk| {
            let Some(leader) = walk.leader() else { return false };
            let slot = walk.driver.world.slots[leader].lock();
            slot.running.as_ref().is_some_and(|it| it.node.log().first_index() > stood + 1)
        });
        self.driver.start(member);
        self.acting = member;
        let known = self.leader().map_or(0, |leader| self.committed(leader));
        self.must("it has caught up", |walk| walk.is_whole(member, known));
    }

    /// Removes all members but one for good, and starts that one as a new cluster. Clients pause
    /// during the removal, because writes that reach only the removed members would be lost.
    fn force(&mut self, survivor: usize) {
        self.driver.world.history.lock().is_hushed = true;
        self.must("all stand together", |walk| walk.driver.is_whole());
        if self.driver.is_over() {
            return;
        }
        // A member applies what a quorum has on disk, perhaps a moment before its own disk has it.
        self.must("the survivor has it on disk", |walk| {
            walk.driver.world.slots[survivor].lock().disk.is_idle()
        });
        let others: Vec<usize> = self.present().filter(|member| *member != survivor).collect();
        for member in others {
            self.discard(member);
        }
        self.driver.stop(survivor, false);
        self.driver.world.history.lock().is_hushed = false;
        self.seats[survivor].role = Role::Voter;
        self.driver.world.slots[survivor].lock().is_forced = true;
        self.driver.start(survivor);
        self.acting = survivor;
        self.must("it leads alone", |walk| walk.is_whole(survivor, 0) && walk.leads(survivor));
        self.driver.world.slots[survivor].lock().is_forced = false;
    }

    fn lose(&mut self, loss: Loss) {
        let member = self.subject.or_else(|| self.resolve(Who::Any).first().copied());
        let Some(member) = member else { return };
        self.subject = Some(member);
        if self.driver.world.slots[member].lock().is_up {
            self.driver.stop(member, false);
        }
        // Wait until both others have every committed entry. Until then an entry may exist only on
        // this member and one other, which would have the only copy after the loss.
        self.must("the others go on", |walk| {
            let Some(leader) = walk.leader() else { return false };
            let committed = walk.committed(leader);
            let others = walk.present().filter(|other| *other != member);
            committed > 0 && others.into_iter().all(|other| walk.is_whole(other, committed))
        });
        self.lose_data(member, loss);
        self.driver.start(member);
        self.acting = member;
    }

    /// Stops one follower while the others acknowledge more writes, then stops these two and
    /// damages the data of the second follower. Both followers start again without the leader. They
    /// may lack the last acknowledged writes, so they must not go on without them before the leader
    /// is back.
    fn lose_last(&mut self, loss: Loss) {
        self.must("there is a leader", |walk| walk.leader().is_some());
        let Some(leader) = self.leader() else { return };
        let followers: Vec<usize> =
            self.voters().into_iter().filter(|member| *member != leader).collect();
        let member = self.subject.filter(|member| *member != leader);
        let Some(member) = member.or_else(|| self.pick(&followers)) else { return };
        self.subject = Some(member);
        let Some(away) = followers.into_iter().find(|other| *other != member) else { return };
        for down in [away, leader, member] {
            self.driver.stop(down, false);
            if down == away {
                let time = 100 + self.rng.below(400);
                self.pass(time);
            }
        }
        self.lose_data(member, loss);
        self.driver.start(away);
        self.driver.start(member);
        self.pass(2_500);
        self.driver.start(leader);
        self.acting = leader;
    }

    /// Waits until the member that lost data has recovered, from its remaining data and from the
    /// others. If it does not recover, the operator replaces it by a new member.
    fn replace(&mut self) {
        let Some(member) = self.subject else { return };
        let known = self.leader().map_or(0, |leader| self.committed(leader));
        for _ in 0..3 {
            let has_ended = |walk: &Self| {
                let slot = walk.driver.world.slots[member].lock();
                slot.refusal.is_some() || !slot.is_up
            };
            self.until(3_000, |walk| walk.is_whole(member, known) || has_ended(walk));
            if !has_ended(self) {
                break;
            }
            // A process supervisor would restart it.
            if self.driver.world.slots[member].lock().is_up {
                self.driver.stop(member, false);
            }
            self.pass(300);
            self.driver.start(member);
        }
        if self.until(500, |walk| walk.is_whole(member, known)) {
            self.driver.world.slots[member].lock().has_lost = false;
            return self.driver.say(&format!("m{member} is whole"));
        }
        self.driver.say(&format!("m{member} is replaced"));
        self.discard_later(member);
        self.remove(member);
        self.add(false);
        self.join();
        self.carry_out(Step::Vote);
    }

    /// Stops a member for good that is still part of the cluster.
    fn discard_later(&mut self, member: usize) {
        self.driver.world.slots[member].lock().is_wanted = false;
        if self.driver.world.slots[member].lock().is_up {
            self.driver.stop(member, false);
        }
    }
}
