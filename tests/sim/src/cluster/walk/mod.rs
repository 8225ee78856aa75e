//! Walks: a cluster goes through several transitions, such as adding or replacing a member, as an
//! operator would do it, while clients read and write through every member. The rules of `history`
//! apply all the time. After each transition the cluster must be healthy and have exactly the
//! members that the operator expects.
//!
//! - `table`: all transitions
//! - `plan`: draws the transitions of a seed and the faults during them
//! - `steps`: carries out the steps of a transition
//! - `operator`: requests membership changes and checks the answers
//! - `injections`, `loss`: faults and lost data

mod injections;
mod loss;
mod operator;
mod plan;
mod steps;
pub mod table;

use std::collections::BTreeSet;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;

use kelson_random::Rng;
use kelson_storage::log::SimDisk;

use self::injections::Due;
use self::plan::Leg;
pub use self::plan::{Path, Plan};
use super::driver::Driver;
use super::machine;
use super::world::{Task, url};
use super::{Report, Run};

/// Most members that a cluster may have at once.
const SEATS: usize = 4;
/// How often a condition is checked. Unit: milliseconds.
const POLL_EVERY: u64 = 10;
/// Longest simulated time for a step after its last fault has ended. Unit: milliseconds.
const TIMEOUT: u64 = 10_000;

/// Runs one seed on the calling thread. The process must not do anything else.
pub(super) fn simulate(run: Run, path: &Path, home: &FilePath) -> Report {
    machine::begin(run.seed);
    let plan = Plan::draw(run.seed, path, &run.without);
    // Long enough for any walk: the clients stop when `is_hushed` is set.
    let run = Run { members: plan.founders, seconds: 1_000_000, ..run };
    let mut walk = Walk::new(run, home);
    walk.play(&plan);
    walk.driver.report()
}

struct Walk {
    driver: Driver,
    rng: Rng,
    home: PathBuf,
    seats: Vec<Seat>,
    /// The member that was added last.
    newest: usize,
    /// The member that handles the operator's request, or that is starting.
    acting: usize,
    /// The member that has lost data or will lose it.
    subject: Option<usize>,
    /// An earlier copy of this member's data.
    copy: Option<(PathBuf, SimDisk)>,
    /// Coming faults and the ends of active ones, by time.
    due: Vec<(u64, Due)>,
    /// The next answer to the operator gets lost.
    is_answer_lost: bool,
    /// A request for a membership change was given up, but may still be carried out.
    is_open: bool,
    /// Each request for a membership change holds a clone until it ends.
    requests: Arc<()>,
    /// The current transition and step, for reports.
    place: String,
}

/// What the operator knows about a member.
#[derive(Clone, Debug, Default)]
struct Seat {
    role: Role,
    id: u64,
    urls: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Role {
    /// There is no such member.
    #[default]
    Free,
    Voter,
    Learner,
    /// The member is being removed.
    Leaving,
}

impl Walk {
    fn new(run: Run, home: &FilePath) -> Self {
        let seat = |member: usize| match member < run.members {
            true => Seat { role: Role::Voter, id: 0, urls: vec![url(member)] },
            false => Seat::default(),
        };
        let seats = (0..SEATS).map(seat).collect();
        let rng = Rng::fork(run.seed, 402);
        let driver = Driver::new(run, SEATS, home);
        Self {
            driver,
            rng,
            home: home.to_owned(),
            seats,
            newest: 0,
            acting: 0,
            subject: None,
            copy: None,
            due: Vec::new(),
            is_answer_lost: false,
            is_open: false,
            requests: Arc::default(),
            place: String::new(),
        }
    }

    fn play(&mut self, plan: &Plan) {
        self.place = "the beginning".to_owned();
        self.must("all founders run", |walk| walk.present().all(|member| walk.runs(member)));
        for member in 0..plan.founders {
            let slot = self.driver.world.slots[member].lock();
            self.seats[member].id =
                slot.running.as_ref().map_or(0, |it| it.node.status().member_id);
        }
        self.settle();
        for (number, leg) in plan.legs.iter().enumerate() {
            if self.driver.is_over() {
                return;
            }
            // Each transition has its own random stream, so leaving out others does not change it.
            self.rng = Rng::fork(self.driver.world.run.seed, 500 + number as u64);
            self.take(leg);
        }
        self.finish();
    }

    /// Carries out one transition.
    fn take(&mut self, leg: &Leg) {
        let row = leg.transition;
        let voters = self.voters().len();
        if !(row.voters.0..=row.voters.1).contains(&voters) {
            return self.driver.say(&format!("{} does not begin with {voters} voters", row.name));
        }
        self.subject = None;
        for (number, step) in row.steps.iter().enumerate() {
            self.place = format!("{} step {number} {step:?}", row.name);
            self.driver.say(&format!("walk {}", self.place));
            let injections = leg.injections.iter().filter(|injection| injection.step == number);
            self.schedule_faults(injections);
            self.carry_out(*step);
            if self.driver.is_over() {
                return;
            }
        }
        self.place = format!("after {}", row.name);
        self.settle();
        // Gives the clients time to notice broken promises.
        self.pass(150);
        self.driver.world.count(row.name);
    }

    /// Lets each member do one more write and read, and then checks that all members have the same
    /// data.
    fn finish(&mut self) {
        self.place = "the end".to_owned();
        self.driver.world.history.lock().is_hushed = true;
        for member in self.present().collect::<Vec<_>>() {
            if let Some(running) = &self.driver.world.slots[member].lock().running {
                // Fails if the member has just stopped; the check below notices that.
                let _ = running.tasks.send(Task::Finish);
            }
        }
        self.must("each member takes a write and a read", |walk| {
            walk.present().all(|member| walk.driver.world.slots[member].lock().has_finished)
        });
        self.must("all stand together", |walk| walk.driver.is_whole());
        if self.driver.is_over() {
            return;
        }
        for member in 0..SEATS {
            self.driver.poll(member);
        }
        self.driver.compare_states();
        self.driver.world.history.lock().check();
    }

    /// Waits until all faults are over and the cluster is healthy, with the expected members.
    fn settle(&mut self) {
        while !self.due.is_empty() && !self.driver.is_over() {
            self.tick();
        }
        for member in self.present().collect::<Vec<_>>() {
            self.driver.start(member);
        }
        if self.is_open {
            self.undo_repeated_additions();
        }
        let known = self.leader().map_or(0, |leader| self.committed(leader));
        self.must("the cluster is whole", |walk| {
            let leaders = walk.present().filter(|member| walk.leads(*member));
            leaders.count() == 1 && walk.present().all(|member| walk.is_whole(member, known))
        });
    }

    // Time.

    fn tick(&mut self) {
        self.driver.step();
        self.hear_endings();
        self.carry_out_due();
        if self.driver.now.is_multiple_of(POLL_EVERY) {
            self.dismiss_removed();
        }
    }

    fn pass(&mut self, milliseconds: u64) {
        let until = self.driver.now + milliseconds;
        while self.driver.now < until && !self.driver.is_over() {
            self.tick();
        }
    }

    /// Waits until the condition is true, for at most this many milliseconds. Returns whether it
    /// became true.
    fn until(&mut self, milliseconds: u64, is_so: impl Fn(&Self) -> bool) -> bool {
        let until = self.driver.now + milliseconds;
        while !is_so(self) {
            if self.driver.now >= until || self.driver.is_over() {
                return false;
            }
            self.pass(POLL_EVERY);
        }
        true
    }

    /// Waits until the condition is true. It is a violation if that takes longer than `TIMEOUT`
    /// without faults.
    fn must(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        while !self.driver.is_over() {
            let faults = !self.due.is_empty();
            if self.until(TIMEOUT, &is_so) || self.driver.is_over() {
                return;
            }
            if !faults {
                let place = &self.place;
                let text = self.positions();
                let text = format!("{place}: not so after {TIMEOUT} ms: {what}: {text}");
                return self.driver.world.history.lock().violate(text);
            }
        }
    }

    /// Describes for each member what the operator expects and what the member shows.
    fn positions(&self) -> String {
        self.present().map(|member| self.position(member)).collect()
    }

    fn position(&self, member: usize) -> String {
        let Seat { role, id, urls } = &self.seats[member];
        let mut text = format!("m{member} is to be {role:?} {id:x} at {urls:?}");
        let slot = self.driver.world.slots[member].lock();
        let Some(running) = &slot.running else { return text + " and does not run; " };
        let status = running.node.status();
        let voters = running.node.voters();
        text += &format!(
            ", leads {}, awaits vote {}, term {}, applied {}, knows voters {voters:x?}",
            status.is_leader, status.awaits_vote, status.term, status.applied_index
        );
        for row in running.reader.members() {
            let role = if row.is_learner { "learner" } else { "voter" };
            text += &format!(", {role} {:x} at {:?}", row.id, row.peer_ur_ls);
        }
        text + "; "
    }

    // Members.

    fn present(&self) -> impl Iterator<Item = usize> + '_ {
        let is_present = |member: &usize| self.seats[*member].role != Role::Free;
        (0..SEATS).filter(is_present)
    }

    /// The members that should have a vote.
    fn voters(&self) -> Vec<usize> {
        self.present().filter(|member| self.seats[*member].role == Role::Voter).collect()
    }

    fn runs(&self, member: usize) -> bool {
        self.driver.world.slots[member].lock().running.is_some()
    }

    fn leads(&self, member: usize) -> bool {
        let slot = self.driver.world.slots[member].lock();
        slot.running.as_ref().is_some_and(|it| it.node.status().is_leader)
    }

    /// The leader. If several members believe that they lead, the one with the newest term.
    fn leader(&self) -> Option<usize> {
        let term = |member: &usize| {
            let slot = self.driver.world.slots[*member].lock();
            slot.running.as_ref().map_or(0, |it| it.node.status().term)
        };
        self.present().filter(|member| self.leads(*member)).max_by_key(term)
    }

    fn committed(&self, member: usize) -> u64 {
        let slot = self.driver.world.slots[member].lock();
        slot.running.as_ref().map_or(0, |it| it.node.status().committed_index)
    }

    /// The id, role and URLs of each member, as known to this member.
    fn rows(&self, member: usize) -> BTreeSet<(u64, bool, Vec<String>)> {
        let slot = self.driver.world.slots[member].lock();
        let rows = slot.running.iter().flat_map(|it| it.reader.members());
        rows.map(|row| (row.id, row.is_learner, row.peer_ur_ls)).collect()
    }

    /// Whether a member runs, has applied entries up to this index, and knows the expected members,
    /// and whether the leader knows its data directory. Otherwise the others may still refuse it.
    fn is_whole(&self, member: usize, applied: u64) -> bool {
        let wanted = self.present().map(|member| {
            let Seat { role, id, urls } = &self.seats[member];
            (*id, *role == Role::Learner, urls.clone())
        });
        let wanted: BTreeSet<_> = wanted.collect();
        let due: BTreeSet<u64> =
            self.voters().into_iter().map(|member| self.seats[member].id).collect();
        let slot = self.driver.world.slots[member].lock();
        let Some(running) = &slot.running else { return false };
        let voters: BTreeSet<u64> = running.node.voters().into_iter().collect();
        let stands = running.reader.applied().index;
        let status = running.node.status();
        let directory = running.node.storage_uuid();
        drop(slot);
        let is_accepted = self.leader().is_some_and(|leader| {
            let slot = self.driver.world.slots[leader].lock();
            let known = slot.running.iter().find_map(|it| it.reader.storage_uuid(status.member_id));
            known.is_some_and(|known| known[..] == directory[..])
        });
        // While voters change, a quorum may still need a former voter, and its loss could stop the
        // cluster. So the change must be complete.
        let has_votes = voters == due && !status.awaits_vote;
        stands >= applied && has_votes && is_accepted && self.rows(member) == wanted
    }

    fn pick(&mut self, members: &[usize]) -> Option<usize> {
        let at = self.rng.below(members.len().max(1) as u64) as usize;
        members.get(at).copied()
    }
}
