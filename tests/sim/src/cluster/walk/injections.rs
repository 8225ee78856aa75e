//! Carries out the faults during the steps of a walk. Also handles members that end their own
//! process, which only a member that has lost data may do.

use std::time::Duration;

use futures::FutureExt;

use super::super::driver::NORMAL;
use super::super::endings;
use super::Walk;
use super::plan::Injection;
use super::table::FaultKind;

/// Number of tasks that a tokio runtime polls before it checks its timers again. Source: tokio's
/// `event_interval`.
const TASKS_PER_TICK: u64 = 61;

/// An action for a certain time.
pub(super) enum Due {
    Begin(Injection),
    Start(usize),
    Open(usize, usize),
    Fast,
    /// Does nothing; marks the end of a pause, which is over without any action.
    Nothing,
}

impl Walk {
    /// Schedules the faults of the step that begins now.
    pub(super) fn schedule_faults<'a>(&mut self, injections: impl Iterator<Item = &'a Injection>) {
        for injection in injections {
            if injection.fault == FaultKind::Repeat {
                self.is_answer_lost = true;
                self.driver.world.count(injection.fault.name());
                continue;
            }
            self.due.push((self.driver.now + injection.after, Due::Begin(injection.clone())));
        }
    }

    pub(super) fn carry_out_due(&mut self) {
        let now = self.driver.now;
        let (due, later) =
            std::mem::take(&mut self.due).into_iter().partition(|(at, _)| *at <= now);
        self.due = later;
        let due: Vec<(u64, Due)> = due;
        for (_, due) in due {
            match due {
                Due::Begin(injection) => self.fault(&injection),
                Due::Start(member) => self.driver.start(member),
                Due::Open(a, b) => {
                    self.driver.cut_way(a, b, false);
                    self.driver.cut_way(b, a, false);
                }
                Due::Fast => self.driver.sim.set_max_message_latency(Duration::from_millis(NORMAL)),
                Due::Nothing => {}
            }
        }
    }

    fn fault(&mut self, injection: &Injection) {
        let acting = self.acting;
        let others: Vec<usize> =
            self.present().filter(|member| *member != acting && self.runs(*member)).collect();
        let leader = self.leader().filter(|leader| *leader != acting);
        let other = leader.or_else(|| self.pick(&others)).unwrap_or(acting);
        self.driver.say(&format!("inject {injection}: m{acting}, m{other}"));
        let ends = self.driver.now + injection.lasts;
        match injection.fault {
            FaultKind::Kill => self.take_down(acting, false, injection.lasts),
            FaultKind::KillOther => self.take_down(other, false, injection.lasts),
            FaultKind::Power => self.take_down(acting, true, injection.lasts),
            FaultKind::PowerOther => self.take_down(other, true, injection.lasts),
            FaultKind::Pause => self.pause(acting, injection.lasts),
            FaultKind::PauseOther => self.pause(other, injection.lasts),
            FaultKind::Link if acting != other => {
                self.driver.cut_way(acting, other, true);
                self.driver.cut_way(other, acting, true);
                self.due.push((ends, Due::Open(acting, other)));
            }
            FaultKind::Slow => {
                self.driver.sim.set_max_message_latency(Duration::from_millis(40));
                self.due.push((ends, Due::Fast));
            }
            FaultKind::Lead => self.lead_elsewhere(),
            FaultKind::Link | FaultKind::Repeat => return,
        }
        self.driver.world.count(injection.fault.name());
    }

    /// Kills a member or cuts its power, and starts it again after `lasts` milliseconds.
    pub(super) fn take_down(&mut self, member: usize, is_power: bool, lasts: u64) {
        if self.driver.world.slots[member].lock().is_up {
            self.driver.stop(member, is_power);
            self.due.push((self.driver.now + lasts, Due::Start(member)));
        }
    }

    fn pause(&mut self, member: usize, lasts: u64) {
        self.give(member, Box::new(move |_| Box::pin(stand_still(lasts))));
        self.due.push((self.driver.now + lasts, Due::Nothing));
    }

    /// Asks the leader to hand over to another voter, without waiting for the result.
    fn lead_elsewhere(&mut self) {
        let Some(leader) = self.leader() else { return };
        let others: Vec<usize> =
            self.voters().into_iter().filter(|member| *member != leader).collect();
        let Some(target) = self.pick(&others) else { return };
        let id = self.seats[target].id;
        let job = move |node: kelson_raft::Node| async move {
            // The result does not matter: the rules of `history` apply whether or not leadership
            // moved.
            let _ = node.move_leader(id).await;
        };
        self.give(leader, Box::new(move |node| Box::pin(job(node))));
    }

    /// Stops the members that wanted to end their process.
    pub(super) fn hear_endings(&mut self) {
        for (runtime, text) in endings::take() {
            let runs_there = |member: &usize| {
                let slot = self.driver.world.slots[*member].lock();
                slot.is_up && slot.runtime == Some(runtime)
            };
            // A member may have tried to end several times before it was stopped.
            let Some(member) = (0..self.seats.len()).find(runs_there) else { continue };
            self.driver.say(&format!("m{member} ends: {text}"));
            self.driver.stop(member, false);
            let mut slot = self.driver.world.slots[member].lock();
            if slot.has_lost && text.contains("add it again") {
                slot.refusal = Some(text);
            } else {
                drop(slot);
                let text = format!("member {member} ended its process: {text}");
                self.driver.world.history.lock().violate(text);
            }
        }
    }
}

/// Keeps the runtime of a member so busy that none of its other tasks run. Time still passes and
/// messages still arrive, as for a process that gets no CPU time or a suspended machine.
async fn stand_still(milliseconds: u64) {
    for number in 0..milliseconds * TASKS_PER_TICK {
        tokio::spawn(async move {
            if number.is_multiple_of(TASKS_PER_TICK) {
                // The first poll advances the clock. The rest of the future would only yield to
                // other tasks, so it is dropped.
                let _ = tokio::time::advance(Duration::from_millis(1)).now_or_never();
            }
        });
    }
}
