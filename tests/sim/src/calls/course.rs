//! The phases in the life of a member during which a call fails. Each phase runs in its own
//! process, on a prepared directory. The process writes marks that tell when its calls count, what
//! it requests and what was acknowledged. After the phase the member does more work and checks its
//! state: it may survive a failed call, but only with all its data.

use std::fs::File;
use std::io::Write;
use std::mem::ManuallyDrop;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use kelson_etcd_files::SnapshotFile;
use kelson_member::{Beginning, Restore, Restored, Revisions, restore};
use kelson_storage::{ReceivedState, StateSender, StoreMaintenance};
use serde::{Deserialize, Serialize};

use super::inject::{BEGIN, END};
use crate::member::{Member, settled};
use crate::plan::{Plan, Scale, Step};
use crate::recover::{Expected, compare};
use crate::run::{DIED, Marks, carry_out, sender};

/// Number of operations before and after the purge of the log, at the end of the prepared run.
const BEFORE_PURGE: usize = 6;
const AFTER_PURGE: usize = 3;
/// Number of operations from there to the one that compacts. In between, the log starts a new
/// segment.
const BEFORE_COMPACTION: usize = 25;
/// Number of operations that an installed state adds.
const JUMP: usize = 12;
/// Number of operations after the phase.
const GO_ON: usize = 4;
/// Longest wait for the end of a compaction.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Time for the thread whose call has failed to log the reason and end the process.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// Name and peer URL of the only member of the cluster that is restored from a snapshot.
pub(super) const ALONE: (&str, &str) = ("m", "http://127.0.0.1:2380");

/// A phase in the life of a member.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    clap::ValueEnum,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub enum Phase {
    /// The first start, in a directory that does not exist yet.
    FirstStart,
    /// A start of a member whose log was never purged, so that its state can be rebuilt from the
    /// log.
    YoungStart,
    /// A start of a member whose log was purged.
    Start,
    /// A start after a kill, with a partly received state beside the live one.
    StartAfterKill,
    /// Applies operations and writes checkpoints of the state.
    Checkpoint,
    /// Compacts the state and purges the log.
    Compaction,
    /// Defragments the state, which rewrites it.
    Rewrite,
    /// Receives a state from another member.
    Receive,
    /// Installs a received state.
    Install,
    /// Shuts the member down cleanly.
    End,
    /// Creates a new member from a snapshot.
    Restore,
}

/// A prepared directory on which phases begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Base {
    Empty,
    Whole,
    Purged,
    Killed,
    Snapshot,
}

/// All phases.
pub const PHASES: &[Phase] = <Phase as strum::VariantArray>::VARIANTS;

/// All prepared directories, in the order in which they are created: most of them continue from an
/// earlier one.
pub(super) const BASES: [Base; 5] =
    [Base::Empty, Base::Whole, Base::Purged, Base::Killed, Base::Snapshot];

impl Phase {
    /// The name on the command line and in reports.
    pub fn name(self) -> &'static str {
        self.into()
    }

    pub(super) fn base(self) -> Base {
        match self {
            Phase::FirstStart => Base::Empty,
            Phase::YoungStart => Base::Whole,
            Phase::StartAfterKill => Base::Killed,
            Phase::Restore => Base::Snapshot,
            _ => Base::Purged,
        }
    }

    fn is_start(self) -> bool {
        self.base() != Base::Purged || self == Phase::Start
    }
}

/// The directory of one member. It contains `disk`, where calls may fail, and `marks`.
pub(super) struct Home<'a>(pub(super) &'a Path);

impl Home<'_> {
    pub(super) fn disk(&self) -> PathBuf {
        self.0.join("disk")
    }

    pub(super) fn data(&self) -> PathBuf {
        self.disk().join("data")
    }

    pub(super) fn marks(&self) -> PathBuf {
        self.0.join("marks")
    }

    fn snapshot(&self) -> PathBuf {
        self.disk().join("snapshot.db")
    }
}

/// The plan for all phases. `scale` contains the number of operations in the prepared run.
pub(super) fn plan(scale: Scale) -> Plan {
    let compacted = compacted(scale);
    let operations = compacted + JUMP + 4 * GO_ON;
    Plan::without_steps(Scale { operations, ..scale }, compacted)
}

/// The last operation in the prepared directory whose log was purged.
fn purged_end(scale: Scale) -> usize {
    scale.operations + BEFORE_PURGE + AFTER_PURGE
}

/// The number of the operation that compacts.
fn compacted(scale: Scale) -> usize {
    purged_end(scale) + BEFORE_COMPACTION
}

/// A running member with its plan and marks.
struct Course {
    expected: Expected,
    marks: Marks,
    member: Member,
}

impl Course {
    fn open(home: &Home<'_>, expected: Expected, mut marks: Marks) -> Result<Self, String> {
        let mut member = Member::open(&home.data())?;
        member.replay(member.log.last_id().index)?;
        marks.say("opened")?;
        Ok(Self { expected, marks, member })
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        carry_out(&self.expected.plan, &mut self.member, &mut self.marks, step)
    }

    /// Appends and applies operations up to the number `last`, a few at a time.
    fn upto(&mut self, last: usize) -> Result<(), String> {
        let mut next = self.member.log.last_id().index as usize + 1;
        while next <= last {
            let to = (next + 3).min(last);
            self.step(&Step::Operations(next, to))?;
            next = to + 1;
        }
        Ok(())
    }

    /// Runs the phase. The start phases have already happened when this is called, so only their
    /// end is marked.
    fn go_through(&mut self, phase: Phase, scale: Scale) -> Result<(), String> {
        let compacted = compacted(scale);
        match phase {
            Phase::FirstStart | Phase::YoungStart | Phase::Start | Phase::StartAfterKill => {}
            Phase::Checkpoint => {
                self.marks.say(BEGIN)?;
                self.upto(compacted - 1)?;
                self.step(&Step::Settle)?;
            }
            Phase::Compaction => {
                self.upto(compacted - 1)?;
                self.step(&Step::Settle)?;
                self.marks.say(BEGIN)?;
                self.upto(compacted)?;
                self.end_compaction()?;
                self.step(&Step::Settle)?;
                self.step(&Step::Purge)?;
            }
            Phase::Rewrite => {
                self.upto(compacted)?;
                self.end_compaction()?;
                self.marks.say(BEGIN)?;
                self.step(&Step::Rewrite)?;
            }
            Phase::Receive | Phase::Install => self.take_over(phase)?,
            Phase::End | Phase::Restore => return Ok(()),
        }
        self.marks.say(END)
    }

    /// Does a few more operations and compares the state with the plan.
    fn go_on(&mut self) -> Result<(), String> {
        let last = self.member.log.last_id().index as usize;
        self.upto(last + GO_ON)?;
        self.step(&Step::Settle)?;
        compare(&self.member.reader, &self.expected, (last + GO_ON) as u64)
            .map_err(|text| format!("WRONG: it went on with another state: {text}"))
    }

    fn end_compaction(&self) -> Result<(), String> {
        let until = Instant::now() + TIMEOUT;
        while !self.member.reader.compaction_ticket().is_finished() {
            if Instant::now() > until {
                return Err("WRONG: the compaction does not end".to_owned());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn receive(&self, mut transfer: StateSender) -> Result<ReceivedState, String> {
        let mut receiver = StoreMaintenance::of(&self.member.reader)
            .receive()
            .map_err(|error| error.to_string())?;
        while let Some(chunk) = transfer.next_chunk().map_err(|error| error.to_string())? {
            receiver.take(chunk).map_err(|error| error.to_string())?;
        }
        receiver.finish().map_err(|error| error.to_string())
    }

    fn sender(&self) -> Result<StateSender, String> {
        let last = self.member.log.last_id().index as usize;
        sender(&self.expected.plan, self.member.vote, last + JUMP)
    }

    /// Receives and installs a state. If receiving fails, it tries once more, because the sender
    /// would offer the state again.
    fn take_over(&mut self, phase: Phase) -> Result<(), String> {
        let from = self.member.log.last_id().index + 1;
        let transfer = self.sender()?;
        if phase == Phase::Receive {
            self.marks.say(BEGIN)?;
        }
        let received = self.receive(transfer);
        if phase == Phase::Receive {
            self.marks.say(END)?;
        }
        let received = match received {
            Ok(received) => received,
            Err(text) => {
                eprintln!("the state did not arrive: {text}");
                self.receive(self.sender()?).map_err(|text| format!("the second time: {text}"))?
            }
        };
        let upto = received.applied();
        let member = &mut self.member;
        self.marks.say(&format!("install {from} {}", upto.index))?;
        if phase == Phase::Install {
            self.marks.say(BEGIN)?;
        }
        member.store.install(received).map_err(|error| error.to_string())?;
        settled(|done| member.log.purge(upto, done))?;
        if phase == Phase::Install {
            self.marks.say(END)?;
        }
        self.marks.say(&format!("told {}", upto.index))?;
        self.marks.say(&format!("purged {}", upto.index))
    }
}

/// Fills a prepared directory. It already contains a copy of the earlier one from which it
/// continues.
pub(super) fn prepare(
    base: Base,
    home: &Home<'_>,
    scale: Scale,
    expected: Expected,
) -> Result<u8, String> {
    let marks = Marks::open(&home.marks())?;
    if base == Base::Empty {
        return Ok(0);
    }
    let mut course = Course::open(home, expected, marks)?;
    match base {
        Base::Empty => {}
        Base::Whole => {
            course.step(&Step::Vote)?;
            course.upto(scale.operations)?;
        }
        Base::Purged => {
            // Operations, checkpoint and purge happen in one process, so that the checkpoint on
            // which the purge relies was written after the state had been opened.
            course.upto(scale.operations + BEFORE_PURGE)?;
            course.step(&Step::Settle)?;
            course.step(&Step::Purge)?;
            course.upto(purged_end(scale))?;
        }
        Base::Killed => {
            let mut transfer = course.sender()?;
            let mut receiver = StoreMaintenance::of(&course.member.reader)
                .receive()
                .map_err(|error| error.to_string())?;
            while let Some(chunk) = transfer.next_chunk().map_err(|error| error.to_string())? {
                receiver.take(chunk).map_err(|error| error.to_string())?;
            }
            course.upto(purged_end(scale) + GO_ON)?;
            // `exit` runs no destructors; dropping the member would shut it down cleanly.
            std::process::exit(i32::from(DIED));
        }
        Base::Snapshot => {
            let snapshot =
                SnapshotFile::of(&course.member.reader).map_err(|error| error.to_string())?;
            let failed = |error: std::io::Error| format!("write a snapshot: {error}");
            let mut file = File::create(home.snapshot()).map_err(failed)?;
            for chunk in snapshot.chunks {
                chunk.and_then(|bytes| file.write_all(&bytes)).map_err(failed)?;
            }
        }
    }
    course.member.close();
    Ok(0)
}

/// Runs a phase and the work after it.
pub(super) fn pass(
    phase: Phase,
    home: &Home<'_>,
    scale: Scale,
    expected: Expected,
) -> Result<(), String> {
    let mut marks = Marks::open(&home.marks())?;
    if phase == Phase::Restore {
        return restore_snapshot(home, &mut marks);
    }
    if phase.is_start() {
        marks.say(BEGIN)?;
    }
    // Not dropped after an error: a real member would end its process then, without a clean
    // shutdown.
    let mut course = ManuallyDrop::new(Course::open(home, expected, marks)?);
    if let Err(text) = course.go_through(phase, scale).and_then(|()| course.go_on()) {
        // The thread whose call has failed ends the process and logs the reason. This thread only
        // knows that it got no answer, so it waits.
        std::thread::sleep(LAST_WORDS);
        return Err(text);
    }
    if phase == Phase::End {
        course.marks.say(BEGIN)?;
    }
    let Course { member, mut marks, .. } = ManuallyDrop::into_inner(course);
    member.close();
    marks.say(END)
}

/// Restores a snapshot. If that fails, it tries once more, as a user would.
fn restore_snapshot(home: &Home<'_>, marks: &mut Marks) -> Result<(), String> {
    marks.say(BEGIN)?;
    let restored = restore_once(home);
    marks.say(END)?;
    let Err(text) = restored else { return Ok(()) };
    eprintln!("not restored: {text}");
    complete(home).map_err(|text| format!("the second time: {text}"))
}

/// Restores the snapshot unless the folder `member` already exists. A folder that is incomplete
/// fails the checks later.
pub(super) fn complete(home: &Home<'_>) -> Result<(), String> {
    if home.data().join("member").exists() { Ok(()) } else { restore_once(home) }
}

fn restore_once(home: &Home<'_>) -> Result<(), String> {
    let urls = vec![ALONE.1.to_owned()];
    let asked = Restore {
        snapshot: home.snapshot(),
        skip_hash_check: true,
        name: ALONE.0.to_owned(),
        initial_cluster: vec![(ALONE.0.to_owned(), urls.clone())],
        advertise_peer_urls: urls,
        data_dir: home.data(),
        ..Restore::default()
    };
    let beginning = Beginning { revisions: Revisions::Keep, expects_backups: false };
    restore(&asked, |_| Ok(home.snapshot()), |_| Ok(()), |_, ()| Ok(beginning), &mut |_| ())
        .and_then(Restored::place)
        .map_err(|error| error.to_string())
}
