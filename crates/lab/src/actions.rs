//! Implements the commands of the lab. Commands that end a process reply when it has ended.
//! Membership changes run as separate tasks, which send their result to the main loop as
//! [`TaskResult`].

use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::args::MEMBERS_MAX;
use super::command::{LabCommand, MemberAction, MemberSelector};
use super::control::WAITING_MAX;
use super::dir::{MemberRecord, name};
use super::host::{ReplyTo, RunningLab, TaskResult};
use super::{cluster, hints};

/// Longest duration of the command `wait`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

impl RunningLab {
    /// Runs a command. The reply is sent now or when the command has finished.
    pub(crate) fn run_command(&mut self, command: LabCommand, reply: ReplyTo) {
        match command {
            LabCommand::Status { json } => {
                let view = self.view();
                self.show(reply, if json { view.json() } else { view.text() });
            }
            LabCommand::Lines => {
                let lines = hints::lines(&self.lab_dir, self.certs.as_ref());
                self.show(reply, lines);
            }
            LabCommand::Quit => self.quit(Some(reply)),
            _ if self.is_quitting() => self.reply(reply, Err("the lab is ending".to_owned())),
            LabCommand::Wait if self.waiting.len() < WAITING_MAX => {
                self.waiting.push((Instant::now() + WAIT_TIMEOUT, reply));
            }
            LabCommand::Wait => {
                self.reply(reply, Err("too many commands are already waiting".to_owned()))
            }
            LabCommand::Add { learner } => self.add(learner, reply),
            LabCommand::Heal(None) => {
                let numbers: Vec<u16> = self.members.keys().copied().collect();
                let healed = numbers.into_iter().filter(|number| self.links.heal(*number));
                let names: Vec<String> = healed.map(name).collect();
                let result = if names.is_empty() {
                    "nothing was isolated".to_owned()
                } else {
                    format!("{} healed", names.join(", "))
                };
                self.reply(reply, Ok(result));
            }
            LabCommand::Heal(Some(selector)) => match self.find(selector) {
                Ok(number) if self.links.heal(number) => {
                    self.reply(reply, Ok(format!("{} healed", name(number))));
                }
                Ok(number) => self.reply(reply, Err(format!("{} is not isolated", name(number)))),
                Err(text) => self.reply(reply, Err(text)),
            },
            LabCommand::StartAll => {
                let result = self.start_ended();
                self.reply(reply, result);
            }
            LabCommand::On(action, selector) => match self.find(selector) {
                Ok(number) => self.act_on_member(action, number, reply),
                Err(text) => self.reply(reply, Err(text)),
            },
        }
    }

    fn find(&self, selector: MemberSelector) -> Result<u16, String> {
        match selector {
            MemberSelector::Leader => {
                self.leader_number().ok_or_else(|| "there is no leader now".to_owned())
            }
            MemberSelector::Number(number) if self.members.contains_key(&number) => Ok(number),
            MemberSelector::Number(number) => {
                let names: Vec<String> = self.members.keys().map(|known| name(*known)).collect();
                Err(format!("there is no {}; the members are {}", name(number), names.join(" ")))
            }
        }
    }

    fn act_on_member(&mut self, action: MemberAction, number: u16, reply: ReplyTo) {
        let result = match action {
            MemberAction::Kill | MemberAction::Stop | MemberAction::Restart => {
                return self.stop_process(action, number, reply);
            }
            MemberAction::Promote => return self.promote(number, reply),
            MemberAction::Remove => return self.remove(number, reply),
            MemberAction::Start => self.start_again(number),
            MemberAction::SlowDisk(millis) => self.slow_disk(number, millis),
            MemberAction::Pause => self.set_paused(number, true),
            MemberAction::Resume => self.set_paused(number, false),
            MemberAction::Isolate if self.links.is_isolated(number) => {
                Err(format!("{} is isolated already", name(number)))
            }
            MemberAction::Isolate => {
                self.links.isolate(number);
                Ok(format!("{} isolated", name(number)))
            }
        };
        self.reply(reply, result);
    }

    /// Ends a process. The reply is sent after it has ended, and for a restart after the new start.
    fn stop_process(&mut self, action: MemberAction, number: u16, reply: ReplyTo) {
        if action == MemberAction::Restart
            && self.members.get(&number).is_some_and(|member| member.process.is_none())
        {
            let result = self.start_again(number);
            return self.reply(reply, result);
        }
        let Some(member) = self.members.get_mut(&number) else { return };
        let Some(process) = &member.process else {
            return self.reply(reply, Err(format!("{} does not run", name(number))));
        };
        if action == MemberAction::Kill {
            process.signal(Signal::KILL);
        } else {
            process.signal(Signal::TERM);
            // A paused member cannot handle SIGTERM before it continues.
            process.signal(Signal::CONT);
            member.stopping = true;
        }
        member.restart = action == MemberAction::Restart;
        member.waiting.push(reply);
    }

    fn start_ended(&mut self) -> Result<String, String> {
        let ended = self.members.iter().filter(|(_, member)| member.process.is_none());
        let ended: Vec<u16> = ended.map(|(number, _)| *number).collect();
        if ended.is_empty() {
            return Ok("all members run".to_owned());
        }
        let started: Result<Vec<_>, _> =
            ended.into_iter().map(|number| self.start_again(number)).collect();
        Ok(started?.join(", "))
    }

    fn start_again(&mut self, number: u16) -> Result<String, String> {
        let member = self.members.get(&number).ok_or("no such member")?;
        if let Some(process) = &member.process {
            return Err(format!("{} runs already as process {}", name(number), process.pid()));
        }
        let pid = self.start(number)?;
        Ok(format!("{} started as process {pid}", name(number)))
    }

    fn slow_disk(&self, number: u16, millis: u16) -> Result<String, String> {
        if self.lab_dir.server != self.lab_dir.binary {
            return Err("slow-disk does not work with --server-bin".to_owned());
        }
        let name = name(number);
        let path = self.lab_dir.sync_delay(number);
        self.members
            .get(&number)
            .and_then(|member| member.process.as_ref())
            .ok_or_else(|| format!("{name} does not run"))?;
        std::fs::write(&path, millis.to_string())
            .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
        Ok(format!("the syncs of {name} take {millis} ms longer"))
    }

    fn set_paused(&mut self, number: u16, pause: bool) -> Result<String, String> {
        let name = name(number);
        let member = self.members.get(&number).ok_or("no such member")?;
        let process = member.process.as_ref().ok_or_else(|| format!("{name} does not run"))?;
        let paused = process.read_state().is_some_and(|state| state.stopped);
        match (pause, paused) {
            (true, true) => Err(format!("{name} is paused already")),
            (false, false) => Err(format!("{name} is not paused")),
            _ => {
                process.signal(if pause { Signal::STOP } else { Signal::CONT });
                Ok(format!("{name} {}", if pause { "paused" } else { "resumed" }))
            }
        }
    }

    /// Asks the cluster to add a member, in a separate task.
    fn add(&mut self, learner: bool, reply: ReplyTo) {
        if self.members.len() + self.changes_in_progress >= MEMBERS_MAX {
            return self.reply(reply, Err(format!("a lab has {MEMBERS_MAX} members at most")));
        }
        let Some(channel) = self.channel(None) else {
            return self
                .reply(reply, Err("no member is available to handle the request".to_owned()));
        };
        // The number is used up even if the cluster refuses, so that a name never refers to two
        // members.
        let number = match self.lab_dir.reserve() {
            Ok(number) => number,
            Err(text) => return self.reply(reply, Err(text)),
        };
        let peer_url = self.peer_url(number);
        self.unrecorded += 1;
        self.spawn_change(async move {
            match cluster::add(channel, &name(number), &peer_url, true).await {
                Ok(initial_cluster) => {
                    let entry = MemberRecord { number, initial_cluster, joined: true };
                    TaskResult::Added { entry, promote: !learner, reply }
                }
                Err(text) => {
                    let result = Err(format!("cannot add {}: {text}", name(number)));
                    TaskResult::Failed { result, reply }
                }
            }
        });
    }

    fn promote(&mut self, number: u16, reply: ReplyTo) {
        let Some(channel) = self.channel(None) else {
            return self
                .reply(reply, Err("no member is available to handle the request".to_owned()));
        };
        let peer_url = self.peer_url(number);
        self.spawn_change(async move {
            let result = match cluster::promote(channel, &peer_url).await {
                Ok(()) => Ok(format!("{} is already a voter", name(number))),
                Err(text) => Err(format!("cannot promote {}: {text}", name(number))),
            };
            TaskResult::Promoted { result, reply }
        });
    }

    fn remove(&mut self, number: u16, reply: ReplyTo) {
        if self.members.len() == 1 {
            return self.reply(reply, Err("the last member cannot be removed".to_owned()));
        }
        let Some(channel) = self.channel(Some(number)) else {
            return self
                .reply(reply, Err("no member is available to handle the request".to_owned()));
        };
        let peer_url = self.peer_url(number);
        self.unrecorded += 1;
        self.spawn_change(async move {
            match cluster::remove(channel, &peer_url).await {
                Ok(()) => TaskResult::Removed { number, reply },
                Err(text) => {
                    let result = Err(format!("cannot remove {}: {text}", name(number)));
                    TaskResult::Failed { result, reply }
                }
            }
        });
    }

    fn peer_url(&self, number: u16) -> String {
        self.lab_dir.record.url(self.lab_dir.record.addresses(number).advertised)
    }

    /// Runs `work` as a separate task and sends its result to the main loop.
    fn spawn_change(&mut self, work: impl Future<Output = TaskResult> + Send + 'static) {
        self.changes_in_progress += 1;
        let results = self.task_results.clone();
        tokio::spawn(async move {
            // This fails if the lab has ended.
            let _ended = results.send(work.await).await;
        });
    }

    /// Handles the result of a separate task.
    pub(crate) async fn handle_task_result(&mut self, done: TaskResult) {
        self.changes_in_progress = self.changes_in_progress.saturating_sub(1);
        let is_promotion = matches!(done, TaskResult::Promoted { .. });
        let (reply, result) = match done {
            TaskResult::Failed { result, reply } | TaskResult::Promoted { result, reply } => {
                (reply, result)
            }
            TaskResult::Added { entry, promote, reply } => {
                (reply, self.begin_added(entry, promote).await)
            }
            TaskResult::Removed { number, reply } => (reply, self.forget(number)),
        };
        self.reply(reply, result);
        if !is_promotion {
            self.unrecorded = self.unrecorded.saturating_sub(1);
            if self.unrecorded == 0 && self.is_quitting() {
                self.stop_all();
            }
        }
    }

    async fn begin_added(&mut self, entry: MemberRecord, promote: bool) -> Result<String, String> {
        let number = entry.number;
        self.lab_dir.record.members.push(entry.clone());
        self.lab_dir.save()?;
        self.connect_member(entry).await?;
        if self.is_quitting() {
            return Ok(format!("{} added; it starts with the lab", name(number)));
        }
        let pid = self.start(number)?;
        let mut text = format!("{} added as a learner, process {pid}", name(number));
        if promote {
            self.promote(number, ReplyTo::Nobody);
            text.push_str("; it gets a vote once it has caught up");
        }
        Ok(text)
    }

    fn forget(&mut self, number: u16) -> Result<String, String> {
        self.links.heal(number);
        self.links.set_pid(number, None);
        if let Some(member) = self.members.remove(&number)
            && let Some(mut process) = member.process
        {
            process.kill();
            let result = Ok(format!("{} is gone", name(number)));
            member.waiting.into_iter().for_each(|reply| self.reply(reply, result.clone()));
        }
        self.lab_dir.forget(number)?;
        Ok(format!("{} removed and its data deleted", name(number)))
    }
}
