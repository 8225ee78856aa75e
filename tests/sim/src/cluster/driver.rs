//! The driver of a simulated cluster. It advances the simulated time, checks all members every few
//! milliseconds, stops and starts them, and heals the cluster at the end. `faults` carries out the
//! faults, and `history` contains the rules.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kelson_api::Error;
use kelson_random::Rng;
use kelson_storage::Reader;
use kelson_storage::log::SimDisk;
use parking_lot::Mutex;
use walkdir::WalkDir;

use super::disk::{Lies, LogDisk};
use super::machine;
use super::panics;
use super::schedule::{Fault, Step};
use super::world::{self, Running, Slot, Task, World, name, url};
use super::{Flaw, Report, Run, TIME_FILE};
use crate::old_files::copy;

/// Longest delay of a message without faults. Unit: milliseconds.
pub(super) const NORMAL: u64 = 4;

/// Interval between two checks of all members. Unit: milliseconds.
const POLL_EVERY: u64 = 10;
/// Interval at which the simulated time is written to the time file. Unit: milliseconds.
const TELL_EVERY: u64 = 200;
/// Longest simulated time that a healed cluster may need to recover. Unit: milliseconds.
const HEAL_TIME: u64 = 10_000;

/// Runs one seed on the calling thread. The process must not do anything else.
pub(super) fn simulate(run: Run, steps: &[Step], home: &Path) -> Report {
    machine::begin(run.seed);
    let seats = run.members + 1;
    let mut driver = Driver::new(run, seats, home);
    driver.play(steps);
    driver.report()
}

pub(super) struct Driver {
    pub(super) world: Arc<World>,
    pub(super) sim: turmoil::Sim<'static>,
    pub(super) rng: Rng,
    pub(super) now: u64,
    /// Active faults, each with the time at which it ends.
    pub(super) active: Vec<(u64, Fault)>,
    /// For each direction of a link, the number of faults that block it.
    pub(super) cut: BTreeMap<(usize, usize), usize>,
    pub(super) held: BTreeSet<(usize, usize)>,
    /// Members that are down, each with the time at which it restarts.
    pub(super) restarts: Vec<(u64, usize)>,
    time_file: PathBuf,
}

impl Driver {
    /// Prepares a cluster of `seats` members, of which the first `run.members` are founders.
    pub(super) fn new(run: Run, seats: usize, home: &Path) -> Self {
        let founders: Vec<_> = (0..run.members).map(|m| (name(m), vec![url(m)])).collect();
        let lies = lies(run.flaw);
        let slot = |member: usize| {
            Mutex::new(Slot {
                dir: home.join(name(member)),
                disk: LogDisk::new(SimDisk::new(), lies),
                life: 0,
                resets: Default::default(),
                cluster: founders.clone(),
                is_joining: member >= run.members,
                is_wanted: member < run.members,
                is_up: member < run.members,
                running: None,
                has_finished: false,
                is_forced: false,
                has_lost: false,
                refusal: None,
                runtime: None,
            })
        };
        let world = Arc::new(World {
            slots: (0..seats).map(slot).collect(),
            history: Arc::default(),
            joined: Mutex::default(),
            counts: Mutex::default(),
            awaits_transfer: Arc::default(),
            run,
        });
        let mut builder = turmoil::Builder::new();
        builder
            .tick_duration(Duration::from_millis(1))
            .simulation_duration(Duration::from_secs(100_000))
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(NORMAL))
            .repair_rate(0.05)
            .tcp_capacity(4096)
            .rng_seed(Rng::fork(world.run.seed, 202).draw());
        let mut sim = builder.build();
        for member in 0..world.slots.len() {
            let world = world.clone();
            sim.host(name(member), move || world::live(world.clone(), member));
        }
        let rng = Rng::fork(world.run.seed, 203);
        Self {
            world,
            sim,
            rng,
            now: 0,
            active: Vec::new(),
            cut: BTreeMap::new(),
            held: BTreeSet::new(),
            restarts: Vec::new(),
            time_file: home.join(TIME_FILE),
        }
    }

    pub(super) fn say(&self, line: &str) {
        self.world.history.lock().say(line);
    }

    pub(super) fn is_over(&self) -> bool {
        self.world.history.lock().violation().is_some()
    }

    fn play(&mut self, steps: &[Step]) {
        let end = self.world.run.seconds * 1_000;
        let mut steps = steps.iter().peekable();
        while self.now < end && !self.is_over() {
            while let Some(step) = steps.next_if(|step| step.at <= self.now) {
                self.begin(step);
            }
            self.tick();
        }
        if self.is_over() {
            return;
        }
        self.heal();
        let converged = self.until_whole() && self.finish_everywhere() && self.until_whole();
        if self.is_over() {
            return;
        }
        if !converged {
            let text = self.positions();
            self.world.history.lock().violate(format!("not whole {HEAL_TIME} ms after: {text}"));
            return;
        }
        for member in 0..self.world.slots.len() {
            self.poll(member);
        }
        self.compare_states();
        self.world.history.lock().check();
    }

    /// Advances the time by one millisecond and carries out what the schedule has for it.
    fn tick(&mut self) {
        self.step();
        if self.now.is_multiple_of(POLL_EVERY) {
            self.admit_spare();
        }
        self.end_faults();
        self.reset_connections();
        self.take_occasions();
    }

    /// Advances the time by one millisecond.
    pub(super) fn step(&mut self) {
        self.now += 1;
        self.world.history.lock().now = self.now;
        machine::set_now(self.now);
        if let Err(error) = self.sim.step() {
            self.world.history.lock().violate(format!("a host failed: {error}"));
        }
        if let Some(panic) = panics::first() {
            self.world.history.lock().violate(panic);
        }
        if self.now.is_multiple_of(TELL_EVERY) {
            // An error can be ignored: the parent process kills this one if the file no longer
            // changes.
            drop(fs::write(&self.time_file, self.now.to_string()));
        }
        if self.now.is_multiple_of(POLL_EVERY) {
            for member in 0..self.world.slots.len() {
                self.poll(member);
            }
        }
    }

    pub(super) fn poll(&self, member: usize) {
        let mut slot = self.world.slots[member].lock();
        let Some(running) = &mut slot.running else { return };
        let status = running.node.status();
        let Running { reader, shown, .. } = running;
        self.world.history.lock().observe(member, shown, &status, reader);
    }

    /// Starts the spare member after it was added to the cluster, and stops it after it was
    /// removed.
    fn admit_spare(&mut self) {
        let spare = self.world.run.members;
        let joined = self.world.joined.lock().take();
        if let Some(cluster) = joined {
            let mut slot = self.world.slots[spare].lock();
            if !slot.is_wanted {
                slot.cluster = cluster;
                slot.is_wanted = true;
                drop(slot);
                self.start(spare);
            }
        }
        let slot = self.world.slots[spare].lock();
        let is_removed = slot.running.as_ref().is_some_and(|it| *it.node.removed().borrow());
        drop(slot);
        if is_removed {
            self.say("m-spare was removed");
            self.world.slots[spare].lock().is_wanted = false;
            self.stop(spare, false);
        }
    }

    // Stopping and starting members.

    pub(super) fn take_down(&mut self, member: usize, is_power: bool, until: u64) -> bool {
        if !self.world.slots[member].lock().is_up {
            return false;
        }
        self.stop(member, is_power);
        self.restarts.push((until, member));
        true
    }

    /// Stops a member like a kill of its process, or like a power cut.
    pub(super) fn stop(&mut self, member: usize, is_power: bool) {
        self.poll(member);
        if is_power {
            // Nothing may leave a machine without power.
            self.cut_sides(&[member], true);
        }
        let dir = self.world.slots[member].lock().dir.clone();
        let copy = dir.with_extension("copy");
        let disk = self.copy(member, is_power, &copy);
        {
            let mut slot = self.world.slots[member].lock();
            slot.running = None;
            slot.is_up = false;
        }
        self.say(&format!("m{member} is down"));
        self.sim.crash(name(member));
        // A member that waits to join has no directory yet.
        let removed = if dir.exists() { fs::remove_dir_all(&dir) } else { Ok(()) };
        let replaced = removed.and_then(|()| fs::rename(&copy, &dir));
        replaced.unwrap_or_else(|error| panic!("replace {}: {error}", dir.display()));
        self.world.slots[member].lock().disk = LogDisk::new(disk, lies(self.world.run.flaw));
        if is_power {
            self.cut_sides(&[member], false);
        }
    }

    /// Copies the data of a member as a crash at this moment would leave it. Writes the files of
    /// the state to `to`, and returns the disk of the log.
    pub(super) fn copy(&mut self, member: usize, is_power: bool, to: &Path) -> SimDisk {
        let slot = self.world.slots[member].lock();
        let durable =
            slot.running.as_ref().map_or(0, |it| it.reader.durable_applied().borrow().index);
        copy_at_rest(&slot.dir, to);
        slot.disk.cut(durable, is_power, &mut self.rng)
    }

    pub(super) fn start(&mut self, member: usize) {
        let mut slot = self.world.slots[member].lock();
        if slot.is_up || !slot.is_wanted {
            return;
        }
        slot.is_up = true;
        slot.life += 1;
        slot.refusal = None;
        drop(slot);
        self.say(&format!("m{member} starts"));
        self.sim.bounce(name(member));
    }

    // The end of a run.

    fn heal(&mut self) {
        self.say("heal");
        for (_, fault) in std::mem::take(&mut self.active) {
            self.end(&fault);
        }
        self.cut.clear();
        self.held.clear();
        self.refresh_links();
        self.restarts.clear();
        for member in 0..self.world.slots.len() {
            self.start(member);
        }
    }

    /// Stops the spare member if all others have applied its removal. The spare itself may not know
    /// of it, because a member without a vote sends no requests that would tell it.
    fn dismiss_spare(&mut self) {
        let spare = self.world.run.members;
        if !self.world.slots[spare].lock().is_wanted {
            return;
        }
        let address = url(spare);
        let lists = |row: &kelson_api::etcdserverpb::Member| row.peer_ur_ls.contains(&address);
        let mut stands = BTreeSet::new();
        for slot in &self.world.slots[..spare] {
            let slot = slot.lock();
            let Some(running) = &slot.running else { return };
            if running.reader.members().iter().any(lists) {
                return;
            }
            stands.insert(running.reader.applied());
        }
        if stands.len() == 1 {
            self.say("the spare is no member");
            self.world.slots[spare].lock().is_wanted = false;
            self.stop(spare, false);
        }
    }

    /// Waits until all members have the same data. Returns whether that happened in time.
    fn until_whole(&mut self) -> bool {
        let until = self.now + HEAL_TIME;
        while self.now < until && !self.is_over() {
            self.tick();
            if self.now.is_multiple_of(100) {
                self.dismiss_spare();
                if self.is_whole() {
                    return true;
                }
            }
        }
        false
    }

    pub(super) fn is_whole(&self) -> bool {
        let mut stands = BTreeSet::new();
        let mut leaders = 0;
        for slot in &self.world.slots {
            let slot = slot.lock();
            if !slot.is_wanted {
                continue;
            }
            let Some(running) = &slot.running else { return false };
            let status = running.node.status();
            leaders += usize::from(status.is_leader);
            if status.last_index != status.applied_index {
                return false;
            }
            // A promoted member gets its vote only after it has caught up.
            let rows = running.reader.members();
            let due = rows.iter().filter(|row| !row.is_learner).map(|row| row.id);
            let due: BTreeSet<u64> = due.collect();
            let voters: BTreeSet<u64> = running.node.voters().into_iter().collect();
            if voters != due {
                return false;
            }
            stands.insert((running.reader.applied().index, running.reader.revision()));
        }
        stands.len() == 1 && leaders == 1
    }

    pub(super) fn finish_everywhere(&mut self) -> bool {
        for slot in &self.world.slots {
            if let Some(running) = &slot.lock().running {
                // Fails if the member has just stopped; the loop below notices that.
                let _ = running.tasks.send(Task::Finish);
            }
        }
        let until = self.now + HEAL_TIME;
        let has_finished = |slot: &Mutex<Slot>| {
            let slot = slot.lock();
            slot.has_finished || !slot.is_wanted
        };
        while self.now < until && !self.is_over() {
            self.tick();
            if self.world.slots.iter().all(has_finished) {
                return true;
            }
        }
        false
    }

    /// Checks that all members hold the same data, part by part.
    pub(super) fn compare_states(&self) {
        let mut first: Option<(usize, Vec<Part>)> = None;
        for (member, slot) in self.world.slots.iter().enumerate() {
            let slot = slot.lock();
            let Some(running) = &slot.running else { continue };
            let parts = match parts(&running.reader) {
                Ok(parts) => parts,
                Err(error) => {
                    let text = format!("member {member} has no hash: {error}");
                    return self.world.history.lock().violate(text);
                }
            };
            let Some((other, known)) = &first else {
                first = Some((member, parts));
                continue;
            };
            let differ = known.iter().zip(&parts).find(|(known, part)| known != part);
            if let Some(((what, known), (_, found))) = differ {
                return self.world.history.lock().violate(format!(
                    "members hold different {what}: m{other} {known}, m{member} {found}"
                ));
            }
        }
    }

    pub(super) fn positions(&self) -> String {
        let mut text = String::new();
        for (member, slot) in self.world.slots.iter().enumerate() {
            let slot = slot.lock();
            let shown = slot.running.as_ref().map(|it| (it.node.status(), it.node.voters()));
            text += &format!("m{member} wanted {} {shown:?}; ", slot.is_wanted);
        }
        text
    }

    pub(super) fn report(self) -> Report {
        let history = self.world.history.lock();
        let counts = self.world.counts.lock();
        Report {
            violation: history.violation().map(ToOwned::to_owned),
            lines: history.last_lines().into_iter().map(ToOwned::to_owned).collect(),
            operations: history.operations,
            unknown: history.unknown,
            reads: history.reads.len() as u64,
            counts: counts.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect(),
            simulated: self.now,
            trace: history.trace().to_owned(),
        }
    }
}

/// The name and the content of one part of a member's data.
type Part = (&'static str, String);

/// The data that must be equal on all members that have applied the same entries.
fn parts(reader: &Reader) -> Result<Vec<Part>, Error> {
    let hash = reader.hash_kv(0)?;
    let leases = reader.leases().into_iter().map(|lease| (lease, reader.lease_keys(lease.id)));
    Ok(vec![
        ("keys", format!("{:?}", (hash.hash, hash.hash_revision))),
        ("leases", format!("{:?}", leases.collect::<Vec<_>>())),
        ("members", format!("{:?}", reader.members())),
        ("removed members", format!("{:?}", reader.removed_members())),
        ("voters", format!("{:?}", reader.membership())),
    ])
}

pub(super) fn lies(flaw: Option<Flaw>) -> Lies {
    Lies { no_sync: flaw == Some(Flaw::NoSync), early: flaw == Some(Flaw::EarlyAck) }
}

/// Copies files at a moment when no thread of the member changes them. Each change comes completely
/// before or after the copy, as with a kill.
fn copy_at_rest(from: &Path, to: &Path) {
    loop {
        drop(fs::remove_dir_all(to));
        let before = stamps(from);
        let copied = copy_tree(from, to);
        if copied.is_ok() && stamps(from) == before {
            return;
        }
        std::thread::yield_now();
    }
}

type Stamps = BTreeMap<PathBuf, (u64, Option<std::time::SystemTime>)>;

fn stamps(dir: &Path) -> Stamps {
    let stamp = |entry: walkdir::DirEntry| {
        let meta = entry.metadata().ok()?;
        Some((entry.into_path(), (meta.len(), meta.modified().ok())))
    };
    WalkDir::new(dir).min_depth(1).into_iter().flatten().filter_map(stamp).collect()
}

/// Copies a folder. A missing one gives an empty one.
pub(super) fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    if from.exists() { copy(from, to) } else { fs::create_dir_all(to) }
}
