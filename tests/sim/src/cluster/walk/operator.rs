//! The operator of a walk. Requests membership changes until they are made, and checks the answers:
//! a change that was made must not be reported as refused, and one that was reported as made must
//! exist.

use std::sync::Arc;
use std::time::Duration;

use kelson_api::etcdserverpb::Member;
use kelson_raft::{MemberChange, Node, ProposeError};
use parking_lot::Mutex;

use super::super::world::{Job, Task};
use super::table::Who;
use super::{Role, TIMEOUT, Walk};

/// Longest wait for an answer. Unit: milliseconds.
const ANSWER: u64 = 3_000;
/// How long to wait after a refusal, so that a change that was made in spite of it becomes visible.
/// Unit: milliseconds.
const AFTERMATH: u64 = 600;

impl Walk {
    /// Runs a job on a member and waits for the result. Returns `None` if there is no result in
    /// time or the member stops.
    pub(super) fn ask<T, F>(
        &mut self,
        member: usize,
        milliseconds: u64,
        job: impl FnOnce(Node) -> F + Send + 'static,
    ) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let result = Arc::new(Mutex::new(None));
        let told = result.clone();
        let job: Job = Box::new(move |node| {
            Box::pin(async move {
                let result = job(node).await;
                *told.lock() = Some(result);
            })
        });
        self.give(member, job);
        let until = self.driver.now + milliseconds;
        while self.driver.now < until && !self.driver.is_over() {
            self.tick();
            // The job was dropped without a result.
            let is_last = Arc::strong_count(&result) == 1;
            let told = result.lock().take();
            if told.is_some() || is_last {
                return told;
            }
        }
        None
    }

    /// Runs a job on a member, if the member is running.
    pub(super) fn give(&self, member: usize, job: Job) {
        if let Some(running) = &self.driver.world.slots[member].lock().running {
            // Fails if the member has just stopped; then the job is dropped.
            let _ = running.tasks.send(Task::Do(job));
        }
    }

    /// The member list, read with a linearizable read.
    pub(super) fn list(&mut self) -> Option<Vec<Member>> {
        let until = self.driver.now + TIMEOUT + ANSWER;
        while self.driver.now < until && !self.driver.is_over() {
            let running: Vec<usize> = self.present().filter(|member| self.runs(*member)).collect();
            let Some(member) = self.pick(&running) else {
                self.tick();
                continue;
            };
            let listed = self.ask(member, ANSWER, |node| async move {
                node.read_barrier().await.ok().map(|_| node.reader().members())
            });
            if let Some(Some(members)) = listed {
                return Some(members);
            }
            self.pass(50);
        }
        None
    }

    /// Requests a change from random members until it is visible. Returns the member list at that
    /// point.
    pub(super) fn change(
        &mut self,
        change: &MemberChange,
        is_made: impl Fn(&[Member]) -> bool,
    ) -> Option<Vec<Member>> {
        let until = self.driver.now + 3 * TIMEOUT;
        let mut is_open = false;
        while !self.driver.is_over() {
            if self.driver.now > until {
                let text = format!("{}: not made: {change:?}: {}", self.place, self.positions());
                self.driver.world.history.lock().violate(text);
                break;
            }
            let running: Vec<usize> = self.present().filter(|member| self.runs(*member)).collect();
            let Some(member) = self.pick(&running) else {
                self.tick();
                continue;
            };
            self.acting = member;
            let is_lost = std::mem::take(&mut self.is_answer_lost);
            let time_limit = if is_lost { 3 + self.rng.below(60) } else { ANSWER };
            let asked = change.clone();
            let request = Arc::clone(&self.requests);
            let told = self.ask(member, time_limit, move |node| async move {
                let _request = request;
                node.change_members(asked).await
            });
            self.driver.say(&format!("m{member} {change:?}: {told:?}"));
            let is_refused = matches!(told, Some(Err(ProposeError::NotProposed(_))));
            if is_refused {
                self.pass(AFTERMATH);
            }
            is_open |= !is_refused && !matches!(told, Some(Ok(_)));
            self.is_open |= is_open;
            let members = self.list()?;
            match (told, is_made(&members)) {
                (Some(Err(error)), true) if is_refused && !is_open => {
                    self.check(&format!("a change was made and told as refused ({error})"), change);
                    return None;
                }
                (Some(Ok(_)), false) => {
                    self.check("a change was told as made and is not", change);
                    return None;
                }
                (_, true) => return Some(members),
                (_, false) => self.pass(50),
            }
        }
        None
    }

    /// Sends a request that is delayed on its way to the leader, and does not wait for the answer.
    pub(super) fn request_late(&mut self, change: MemberChange) {
        let Some(leader) = self.resolve(Who::Leader).pop() else { return };
        let request = Arc::clone(&self.requests);
        self.is_open = true;
        self.ask(leader, 0, move |node| async move {
            let _request = request;
            tokio::time::sleep(Duration::from_millis(ANSWER)).await;
            node.change_members(change).await
        });
    }

    fn check(&self, text: &str, change: &MemberChange) {
        let text = format!("{text}: {change:?}: {}", self.place);
        self.driver.world.history.lock().violate(text);
    }

    /// Removes members that were added twice. A request to add a member that was given up may still
    /// be carried out until it times out, even after the removal of the member that replaced it.
    pub(super) fn undo_repeated_additions(&mut self) {
        self.must("each request has ended", |walk| Arc::strong_count(&walk.requests) == 1);
        self.is_open = false;
        let known: Vec<u64> = self.present().map(|member| self.seats[member].id).collect();
        let members = self.list().unwrap_or_default();
        for id in members.iter().map(|row| row.id).filter(|id| !known.contains(id)) {
            self.driver.say(&format!("{id:x} was added twice"));
            self.change(&MemberChange::Remove(id), |rows| rows.iter().all(|row| row.id != id));
        }
    }

    /// Stops members that have learned of their removal.
    pub(super) fn dismiss_removed(&mut self) {
        for member in 0..self.seats.len() {
            let slot = self.driver.world.slots[member].lock();
            let is_told = slot.running.as_ref().is_some_and(|it| *it.node.removed().borrow());
            drop(slot);
            if !is_told {
                continue;
            }
            if self.seats[member].role != Role::Leaving {
                let text = format!("m{member} ends as removed, and nobody removed it");
                self.driver.world.history.lock().violate(text);
            }
            self.driver.world.slots[member].lock().is_wanted = false;
            self.driver.stop(member, false);
        }
    }
}
