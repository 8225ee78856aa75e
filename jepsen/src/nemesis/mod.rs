//! Faults and how to undo them. A fault checks only its own promise, for example that the cluster
//! refuses a wiped member or that a member notices damage. Schedules decide when a fault happens.

pub(crate) mod admin;
mod clock;
mod corrupt;
mod cpu_limit;
mod disk;
pub(crate) mod member;
pub(crate) mod mix;
mod network;
mod process;
mod table;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kelson_random::Rng;
use kelson_testkit::page;
use kelson_testkit::stall::Stall;
use tokio::task::JoinHandle;

use crate::cluster::Target;
use crate::fault::{Class, Outcome};
use crate::feature::Feature;
use crate::plan::Plan;
use crate::run::Run;

pub(crate) use table::Fault;

/// An installed fault, with the information needed to undo it.
#[derive(Debug)]
pub(crate) struct InstalledFault {
    pub(crate) outcome: Outcome,
    /// The affected members.
    pub(crate) members: Vec<usize>,
    /// The follower that was drawn for it.
    pub(crate) follower: usize,
    pub(crate) note: String,
    /// A task that repeats the fault until it is stopped.
    repeat: Option<Repeat>,
    cpu_limit: Option<cpu_limit::CpuLimit>,
    stall: Option<Stall>,
    /// For each member, the counter of the fault library before the fault.
    before: Vec<u64>,
}

impl InstalledFault {
    fn new(members: &[usize]) -> Self {
        Self {
            outcome: Outcome::Installed,
            members: members.to_vec(),
            follower: 0,
            note: String::new(),
            repeat: None,
            cpu_limit: None,
            stall: None,
            before: Vec::new(),
        }
    }

    fn noted(members: &[usize], note: String) -> Self {
        Self { note, ..Self::new(members) }
    }

    fn skipped(reason: impl Into<String>) -> Self {
        Self { outcome: Outcome::Skipped { reason: reason.into() }, ..Self::new(&[]) }
    }

    fn mark_indeterminate(&mut self, reason: impl Into<String>) {
        self.outcome = Outcome::Indeterminate { reason: reason.into() };
    }

    fn add(&mut self, note: &str) {
        if !self.note.is_empty() {
            self.note.push_str("; ");
        }
        self.note.push_str(note);
    }
}

/// A flag that tells a task to stop.
#[derive(Clone, Debug, Default)]
pub(crate) struct StopFlag(Arc<AtomicBool>);

impl StopFlag {
    pub(crate) fn set(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A task that switches a fault on and off repeatedly.
#[derive(Debug)]
struct Repeat {
    done: StopFlag,
    task: JoinHandle<()>,
}

impl Repeat {
    /// Calls `toggle` alternately with true and false. The last call is with false.
    fn start(every: Duration, mut toggle: impl FnMut(bool) + Send + 'static) -> Self {
        let done = StopFlag::default();
        let stop = done.clone();
        let task = tokio::spawn(async move {
            let mut on = false;
            while !stop.get() {
                on = !on;
                toggle(on);
                tokio::time::sleep(every).await;
            }
            toggle(false);
        });
        Self { done, task }
    }

    async fn stop(self) {
        self.done.set();
        self.task.await.ok();
    }
}

/// The members at the time of a fault, and a randomly chosen follower.
pub(crate) struct FaultTargets {
    pub(crate) leader: usize,
    pub(crate) members: Vec<usize>,
    /// All members except the leader.
    pub(crate) others: Vec<usize>,
    pub(crate) follower: usize,
    /// Seed for random choices of the fault itself.
    draw: u64,
}

impl FaultTargets {
    pub(crate) fn new(run: &Run, leader: usize, rng: &mut Rng) -> Self {
        let members = run.load.members.read().clone();
        let others: Vec<usize> =
            members.iter().copied().filter(|member| *member != leader).collect();
        let follower = if others.is_empty() { leader } else { *rng.pick(&others) };
        Self { leader, members, others, follower, draw: rng.draw() }
    }

    /// Leaves out the members that run etcd beside Kelson, if any others are left.
    fn without_etcds(mut self, run: &Run, rng: &mut Rng) -> Self {
        let etcds = run.cluster.lock().etcds.clone();
        if etcds.is_empty() || self.members.iter().all(|member| etcds.contains(member)) {
            return self;
        }
        self.members.retain(|member| !etcds.contains(member));
        self.others.retain(|member| !etcds.contains(member));
        self.follower = if self.others.is_empty() { self.leader } else { *rng.pick(&self.others) };
        if etcds.contains(&self.leader) {
            self.leader = self.follower;
        }
        self
    }

    /// The smallest majority that includes the leader.
    fn majority(&self) -> Vec<usize> {
        let mut chosen = vec![self.leader];
        chosen.extend(&self.others[..self.members.len() / 2]);
        chosen
    }
}

impl Fault {
    /// Returns why this fault is impossible with this plan, or none if it is possible.
    pub(crate) fn impossible(self, plan: &Plan) -> Option<String> {
        if self.class() == Class::Network && plan.rootless {
            return Some("without root packets cannot get faults".into());
        }
        if plan.rootless && !matches!(self.class(), Class::Process) {
            return Some("without root only processes get faults".into());
        }
        if plan.rootless && self == Self::StarveLeader {
            return Some("control groups need root".into());
        }
        if self.stalled_thread().is_some() && (plan.rootless || plan.target == Target::Etcd) {
            return Some("only root stalls threads, and only those of Kelson have names".into());
        }
        if self.needs_names() && !plan.has(Feature::Names) {
            return Some("the peer URLs have no names (--with names)".into());
        }
        if self.needs_page() && plan.target == Target::Etcd {
            return Some("etcd is linked statically: no library can be preloaded".into());
        }
        if self.needs_page() && plan.shim.is_none() {
            return Some(
                "members run without the preloaded library, as a static binary must".into(),
            );
        }
        if self.needs_image() && plan.disk.is_none() {
            return Some("members have no disks of their own (--disk ext4 or xfs)".into());
        }
        if plan.members < 3 {
            return Some("it needs 3 members".into());
        }
        None
    }

    /// The number of additional members that the fault may need.
    pub(crate) fn spares(self) -> usize {
        match self {
            Self::WipedMember | Self::StaleCopy | Self::Grow | Self::Shrink | Self::Replace => 1,
            _ if self.class() == Class::Corruption => 1,
            _ => 0,
        }
    }

    /// Installs the fault. An error means that the harness itself failed.
    pub(crate) async fn install(
        self,
        run: &Run,
        leader: usize,
        rng: &mut Rng,
    ) -> io::Result<InstalledFault> {
        let mut targets = FaultTargets::new(run, leader, rng);
        let is_for_kelson = matches!(self, Self::WipedMember | Self::StaleCopy | Self::FullDisk);
        if is_for_kelson
            || self.stalled_thread().is_some()
            || self.needs_page()
            || self.class() == Class::Corruption
        {
            targets = targets.without_etcds(run, rng);
        }
        let installed = match self.class() {
            Class::Network if self.bars_connections() => {
                network::bar_connections(self, run, &targets).await
            }
            Class::Network => Ok(network::install(self, run, &targets)),
            Class::Process => process::install(self, run, &targets),
            Class::Disk => disk::install(self, run, &targets).await,
            Class::Corruption => corrupt::install(self, run, &targets).await,
            Class::Clock => clock::install(self, run, &targets).await,
            Class::Member => member::install(self, run, &targets).await,
            Class::Admin => Ok(admin::install(self, run).await),
            Class::Scenario => unreachable!("no fault is of this class"),
        };
        Ok(InstalledFault { follower: targets.follower, ..installed? })
    }

    /// Undoes the fault, except for network rules, which `Fabric::heal` removes.
    pub(crate) async fn undo(self, run: &Run, installed: &mut InstalledFault) -> io::Result<()> {
        if let Some(repeat) = installed.repeat.take() {
            repeat.stop().await;
        }
        if installed.outcome != Outcome::Installed {
            return Ok(());
        }
        match self.class() {
            Class::Network if self.bars_connections() => {
                run.fabric.heal();
                run.cluster.lock().restart(installed.members[0])
            }
            Class::Network | Class::Admin | Class::Scenario => Ok(()),
            Class::Process => process::undo(self, run, installed),
            Class::Disk => disk::undo(self, run, installed).await,
            Class::Corruption => corrupt::undo(run, installed).await,
            Class::Clock => clock::undo(run, installed),
            Class::Member => member::undo(self, run, installed).await,
        }
    }
}

/// Sets an order in the pages of some members and stores their counters, so that [`cancel_orders`]
/// can compare them.
fn order(
    run: &Run,
    members: &[usize],
    order: page::Order,
    value: i64,
    count: page::Count,
) -> io::Result<InstalledFault> {
    let cluster = run.cluster.lock();
    let pages = match cluster.pages(members)? {
        Ok(pages) => pages,
        Err(reason) => return Ok(InstalledFault::skipped(reason)),
    };
    let mut installed = InstalledFault::new(members);
    for page in pages {
        installed.before.push(page.count(count)?);
        page.set(order, value)?;
    }
    Ok(installed)
}

/// Cancels all orders and checks by the counters that they affected each member.
fn cancel_orders(run: &Run, installed: &mut InstalledFault, count: page::Count) -> io::Result<()> {
    let cluster = run.cluster.lock();
    let mut missed = BTreeSet::new();
    for (member, before) in installed.members.iter().zip(&installed.before) {
        let Some(page) = cluster.page(*member) else { continue };
        page.clear()?;
        if page.count(count)? == *before {
            missed.insert(*member);
        }
    }
    // A follower may not look at the wall clock for seconds.
    let spared = if matches!(count, page::Count::ClockReads) {
        installed.members.len().saturating_sub(1)
    } else {
        0
    };
    if missed.len() > spared {
        installed.mark_indeterminate(format!("no call of members {missed:?} was affected"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_has_a_name_of_its_own_and_every_class_has_faults() {
        let names: BTreeSet<_> = Fault::all().map(Fault::name).collect();
        assert_eq!(names.len(), Fault::all().count());
        for &class in <Class as clap::ValueEnum>::value_variants() {
            assert!(Fault::of(class).len() >= 3, "{}", class.name());
        }
    }

    #[test]
    fn unknown_names_are_refused_with_the_names_there_are() {
        let wrong = Fault::named(&["power-none".into()], &Fault::SMOKE);
        assert!(wrong.is_err_and(|error| error.contains("isolate-leader")));
    }
}
