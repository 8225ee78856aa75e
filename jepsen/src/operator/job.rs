//! One thing that the operator does: it chooses members, gives commands, and repeats those that fail.

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::sync::atomic::Ordering;
use std::time::Instant;

use fastrand::Rng;

use super::checks::PAUSE;
use super::journal::{last_line, say};
use super::site::{Row, Site};
use crate::dial::client_url;

/// Why a job has ended before its goal.
pub(super) enum Halt {
    /// The last reason that the operator was given.
    Refused(String),
    /// A new cluster has taken the place of the one on which it worked.
    Superseded,
}

impl std::fmt::Display for Halt {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Halt::Refused(reason) => out.write_str(reason),
            Halt::Superseded => out.write_str("the cluster was replaced"),
        }
    }
}

pub(super) type Outcome<T = ()> = Result<T, Halt>;

pub(super) struct Job<'a> {
    pub(super) site: &'a Site,
    pub(super) rng: Rng,
    pub(super) era: u32,
    /// It has put a new cluster in the place of the former one.
    pub(super) has_replaced: bool,
    name: String,
    /// When the operator gives up. It is not known while the faults last.
    deadline: &'a OnceLock<Instant>,
    claims: Vec<usize>,
}

impl Drop for Job<'_> {
    fn drop(&mut self) {
        self.claims.iter().for_each(|machine| self.site.set(*machine, |it| it.is_claimed = false));
    }
}

impl<'a> Job<'a> {
    pub(super) fn new(
        site: &'a Site,
        name: &str,
        rng: Rng,
        deadline: &'a OnceLock<Instant>,
    ) -> Job<'a> {
        let era = site.era.load(Ordering::SeqCst);
        Job {
            site,
            rng,
            era,
            has_replaced: false,
            name: name.to_owned(),
            deadline,
            claims: Vec::new(),
        }
    }

    pub(super) fn say(&self, text: impl AsRef<str>) {
        say(format!("  {}: {}", self.name, text.as_ref()));
    }

    pub(super) fn is_superseded(&self) -> bool {
        self.era != self.site.era.load(Ordering::SeqCst)
    }

    /// Repeats an attempt until it succeeds.
    pub(super) fn retry<T>(
        &mut self,
        mut attempt: impl FnMut(&mut Self) -> Result<T, String>,
    ) -> Outcome<T> {
        loop {
            let outcome = attempt(self);
            let is_late = self.deadline.get().is_some_and(|end| *end < Instant::now());
            match outcome {
                _ if self.is_superseded() => return Err(Halt::Superseded),
                Ok(done) => return Ok(done),
                Err(why) if is_late || self.site.is_broken() => return Err(Halt::Refused(why)),
                Err(_) => std::thread::sleep(PAUSE),
            }
        }
    }

    /// Does something that changes the cluster, unless another one has taken its place.
    pub(super) fn step<T>(&self, work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let _floor = self.site.floor.read();
        if self.is_superseded() || self.site.is_broken() { Err("too late".into()) } else { work() }
    }

    /// A step on one machine. It leaves no member stopped that the cluster needs.
    pub(super) fn on<T>(
        &self,
        machine: usize,
        work: impl FnOnce() -> Result<T, String>,
    ) -> Result<T, String> {
        self.step(|| {
            let _hand = self.site.hand(machine);
            work()
        })
    }

    /// Chooses a member that the other job has not chosen.
    pub(super) fn claim(&mut self, fits: impl Fn(&Row) -> bool) -> Outcome<Row> {
        let mut rows = self.retry(|job| match job.site.settled() {
            rows if rows.is_empty() => job.site.list().and(Err("no member has started".into())),
            rows => Ok(rows),
        })?;
        self.rng.shuffle(&mut rows);
        let take = |row: &Row| {
            !self.site.set(row.machine, |it| std::mem::replace(&mut it.is_claimed, true))
        };
        let row = rows.into_iter().filter(fits).find(take);
        let row = row.ok_or_else(|| Halt::Refused("no member is left for it".to_owned()))?;
        self.claims.push(row.machine);
        self.say(format!("chooses m{} ({:x})", row.machine, row.id));
        Ok(row)
    }

    /// Any running voter that fits.
    pub(super) fn any_voter(&mut self, fits: impl Fn(usize) -> bool) -> Result<usize, String> {
        let site = self.site;
        let fitting = || site.voters().into_iter().filter(|at| site.runs(*at) && fits(*at));
        if fitting().next().is_none() {
            site.list()?;
        }
        self.rng.choice(fitting().collect::<Vec<_>>()).ok_or_else(|| "no voter runs".to_owned())
    }

    pub(super) fn until_healthy(&mut self, machine: usize) -> Outcome {
        self.retry(|job| job.site.list().and_then(|_| job.site.healthy(machine)))
    }

    /// Gives a command of etcdctl to any voter.
    pub(super) fn ctl(&mut self, words: &[&str]) -> Result<String, String> {
        let machine = self.any_voter(|_| true)?;
        self.step(|| self.ctl_at(machine, words))
    }

    pub(super) fn ctl_at(&self, machine: usize, words: &[&str]) -> Result<String, String> {
        let endpoint = format!("--endpoints={}", client_url(machine));
        let flags = [&endpoint, "--dial-timeout=3s", "--command-timeout=8s"];
        self.tool(&self.site.plan.etcd_bin.with_file_name("etcdctl"), &[words, &flags].concat())
    }

    pub(super) fn kelson(&self, words: &[&str]) -> Result<String, String> {
        self.tool(&self.site.plan.bin, words)
    }

    /// A command may fail, but only with a reason.
    pub(super) fn tool(&self, binary: &Path, words: &[&str]) -> Result<String, String> {
        let said = Command::new(binary).args(words).stdin(Stdio::null()).output();
        let said = said.unwrap_or_else(|error| panic!("start {}: {error}", binary.display()));
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        let command = format!("{name} {}", words.join(" "));
        let command = command.replace(&format!("{}/", self.site.plan.dir().display()), "");
        if said.status.success() {
            self.site.commands.fetch_add(1, Ordering::Relaxed);
            self.say(command);
            return Ok(String::from_utf8_lossy(&said.stdout).into_owned());
        }
        let errors = String::from_utf8_lossy(&said.stderr);
        let reason = last_line(&errors);
        self.say(format!("{command} fails: {reason}"));
        if said.status.code().is_none() || reason.is_empty() || errors.contains("panicked") {
            self.site.violate(format!("{command} ends with {}: {errors}", said.status));
        }
        Err(reason)
    }
}
