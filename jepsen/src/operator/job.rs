//! One thing that the operator does: it chooses members, gives commands, and repeats those that fail.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::sync::{OnceLock, PoisonError};
use std::time::Instant;

use fastrand::Rng;
use kelson_tests::binaries::kelson_binary;
use kelson_tests::tools::{Said, run, try_etcdctl};

use crate::checks::PAUSE;
use crate::journal::{last_line, say};
use crate::site::{Row, Site};

/// Why a job has ended before its goal.
pub(crate) enum Halt {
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

pub(crate) type Outcome<T = ()> = Result<T, Halt>;

pub(crate) struct Job<'a> {
    pub(crate) site: &'a Site,
    pub(crate) rng: Rng,
    pub(crate) era: u32,
    /// It has put a new cluster in the place of the former one.
    pub(crate) has_replaced: bool,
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
    pub(crate) fn new(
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

    pub(crate) fn say(&self, text: impl AsRef<str>) {
        say(format!("  {}: {}", self.name, text.as_ref()));
    }

    pub(crate) fn is_superseded(&self) -> bool {
        self.era != self.site.era.load(Ordering::SeqCst)
    }

    /// Repeats an attempt until it succeeds.
    pub(crate) fn retry<T>(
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
    pub(crate) fn step<T>(&self, work: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let _floor = self.site.floor.read().unwrap_or_else(PoisonError::into_inner);
        if self.is_superseded() || self.site.is_broken() { Err("too late".into()) } else { work() }
    }

    /// A step on one machine. It leaves no member stopped that the cluster needs.
    pub(crate) fn on<T>(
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
    pub(crate) fn claim(&mut self, fits: impl Fn(&Row) -> bool) -> Outcome<Row> {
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
    pub(crate) fn any_voter(&mut self, fits: impl Fn(usize) -> bool) -> Result<usize, String> {
        let site = self.site;
        let fitting = || site.voters().into_iter().filter(|at| site.runs(*at) && fits(*at));
        if fitting().next().is_none() {
            site.list()?;
        }
        self.rng.choice(fitting().collect::<Vec<_>>()).ok_or_else(|| "no voter runs".to_owned())
    }

    pub(crate) fn until_healthy(&mut self, machine: usize) -> Outcome {
        self.retry(|job| job.site.list().and_then(|_| job.site.healthy(machine)))
    }

    /// Gives a command of etcdctl to any voter.
    pub(crate) fn ctl(&mut self, words: &[&str]) -> Result<String, String> {
        let machine = self.any_voter(|_| true)?;
        self.step(|| self.ctl_at(machine, words))
    }

    pub(crate) fn ctl_at(&self, machine: usize, words: &[&str]) -> Result<String, String> {
        let limits = ["--dial-timeout=3s", "--command-timeout=8s"];
        let said = try_etcdctl(&self.site.endpoint(machine), &[&limits, words].concat());
        self.outcome(&format!("etcdctl at m{machine}"), words, said)
    }

    pub(crate) fn kelson(&self, words: &[&str]) -> Result<String, String> {
        self.tool(&kelson_binary(), words)
    }

    pub(crate) fn tool(&self, binary: &Path, words: &[&str]) -> Result<String, String> {
        let name = binary.file_name().unwrap_or_default().to_string_lossy();
        self.outcome(&name, words, run(binary, words))
    }

    /// A command may fail, but only with a reason.
    fn outcome(&self, binary: &str, words: &[&str], said: Said) -> Result<String, String> {
        let command = format!("{binary} {}", words.join(" "));
        let command = command.replace(&format!("{}/", self.site.dir.display()), "");
        if said.code == Some(0) {
            self.site.commands.fetch_add(1, Ordering::Relaxed);
            self.say(command);
            return Ok(said.out);
        }
        let reason = last_line(&said.err);
        self.say(format!("{command} fails: {reason}"));
        if said.code.is_none() || reason.is_empty() || said.err.contains("panicked") {
            self.site.violate(format!("{command} ends with {:?}: {}", said.code, said.err));
        }
        Err(reason)
    }
}
