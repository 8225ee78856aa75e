//! Simulates a power cut between any two calls to the disk. The log must always open again, and
//! must contain every acknowledged operation. Any further operations in it must have been
//! requested, and must be in their original order.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

use bytes::Bytes;
use kelson_storage::LogId;
use kelson_storage::log::{
    Crash, DiskCall, DoneCallback, Entry, Log, LogOptions, OpenedLog, SimDisk,
};
use kelson_testkit::eventually;

use crate::log_support::*;

/// One operation of a script.
#[derive(Clone, Debug)]
enum Step {
    Vote(u8),
    Append(Vec<Entry>),
    TruncateAfter(u64),
    Purge(LogId),
}

/// The expected contents of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Model {
    vote: Option<Bytes>,
    purged: LogId,
    entries: Vec<Entry>,
}

impl Model {
    fn last(&self) -> LogId {
        self.entries.last().map_or(self.purged, |entry| entry.id)
    }

    fn apply(&mut self, step: &Step) {
        match step {
            Step::Vote(vote) => self.vote = Some(vote_bytes(*vote)),
            Step::Append(entries) => self.entries.extend(entries.clone()),
            Step::TruncateAfter(index) => self.entries.retain(|entry| entry.id.index <= *index),
            Step::Purge(upto) => {
                self.purged = *upto;
                self.entries.retain(|entry| entry.id.index > upto.index);
            }
        }
    }

    fn read(opened: &OpenedLog) -> Model {
        let entries = all(&opened.log);
        let model = Model { vote: opened.vote.clone(), purged: opened.purged, entries };
        assert_eq!(model.last(), opened.last);
        model
    }
}

fn vote_bytes(vote: u8) -> Bytes {
    Bytes::from(vec![vote; 8 + usize::from(vote % 16)])
}

fn script(seed: u64, steps: usize) -> Vec<Step> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut model = Model::default();
    let mut script = vec![Step::Vote(1)];
    let mut term = 1;
    model.apply(&script[0]);
    while script.len() < steps {
        let last = model.last();
        let step = match random.u8(..16) {
            0 | 1 => Step::Vote(random.u8(..200)),
            2 => {
                term += 1;
                let live_entries = last.index - model.purged.index;
                Step::TruncateAfter(last.index - random.u64(..=live_entries.min(9)))
            }
            3 | 4 if !model.entries.is_empty() => {
                let upto = random.usize(..model.entries.len());
                Step::Purge(model.entries[upto].id)
            }
            5 if random.u8(..6) == 0 => Step::Purge(id(term, last.index + random.u64(1..10))),
            _ => {
                let count = random.u64(1..7);
                let bytes = random.usize(20..920);
                let range = last.index + 1..=last.index + count;
                Step::Append(entries(term.max(last.term), range, bytes))
            }
        };
        model.apply(&step);
        script.push(step);
    }
    script
}

/// Runs the script in groups of three operations, without waiting inside a group, and records every
/// acknowledgement.
fn run(script: &[Step]) -> Vec<DiskCall> {
    let disk = SimDisk::new();
    let opened = open(&disk).expect("a new log");
    let acknowledged = Arc::new(AtomicU64::new(0));
    for (number, step) in (1u64..).zip(script) {
        let disk = disk.clone();
        let counter = Arc::clone(&acknowledged);
        let done: DoneCallback = Box::new(move |result| {
            result.expect("every step is right");
            disk.note(number);
            counter.store(number, Ordering::SeqCst);
        });
        issue(&opened.log, step, done);
        if number % 3 == 0 {
            eventually("the group is durable", || acknowledged.load(Ordering::SeqCst) == number);
        }
    }
    opened.log.shutdown();
    disk.calls()
}

fn issue(log: &Log, step: &Step, done: DoneCallback) {
    match step {
        Step::Vote(vote) => log.save_vote(vote_bytes(*vote), done),
        Step::Append(entries) => log.append(entries.clone(), done),
        Step::TruncateAfter(index) => log.truncate_after(*index, done),
        Step::Purge(upto) => log.purge(*upto, done),
    }
}

/// Whether `found` is the state of the log after at least `acknowledged` operations of the script.
/// The last append may be only partly included.
fn is_possible(found: &Model, script: &[Step], acknowledged: usize) -> bool {
    let mut model = Model::default();
    for step in &script[..acknowledged] {
        model.apply(step);
    }
    for step in &script[acknowledged..] {
        if *found == model {
            return true;
        }
        if let Step::Append(entries) = step {
            let mut part = model.clone();
            for entry in entries {
                part.entries.push(entry.clone());
                if *found == part {
                    return true;
                }
            }
        }
        model.apply(step);
    }
    *found == model
}

fn check_every_cut(seed: u64, steps: usize) {
    let script = script(seed, steps);
    let calls = run(&script);
    let mut acknowledged = 0;
    for cut in 0..=calls.len() {
        if let Some(DiskCall::Note(number)) = cut.checked_sub(1).map(|at| &calls[at]) {
            acknowledged = *number as usize;
        }
        let torn = [3 * cut as u64, 3 * cut as u64 + 1, 3 * cut as u64 + 2].map(Crash::Torn);
        for crash in [Crash::Lost, Crash::Kept].into_iter().chain(torn) {
            let disk = SimDisk::after(&calls[..cut], crash);
            let case = format!("seed {seed}, cut after call {cut}, {crash:?}");
            let opened = open(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            let found = Model::read(&opened);
            assert!(
                is_possible(&found, &script, acknowledged),
                "{case}: {acknowledged} steps were acknowledged, found {:?} to {:?}, vote {:?}",
                found.purged,
                found.last(),
                found.vote,
            );
            continues(opened, &disk, found, &case);
        }
    }
}

/// Checks that the recovered log accepts a vote and an entry and returns both after a restart.
fn continues(opened: OpenedLog, disk: &SimDisk, mut model: Model, case: &str) {
    let last = model.last();
    let steps = [Step::Vote(9), Step::Append(vec![entry(last.term + 1, last.index + 1, 5)])];
    for step in &steps {
        wait(|done| issue(&opened.log, step, done)).unwrap_or_else(|it| panic!("{case}: {it}"));
        model.apply(step);
    }
    drop(opened);
    let opened = open(disk).unwrap_or_else(|error| panic!("{case}, again: {error}"));
    assert_eq!(Model::read(&opened), model, "{case}, again");
}

/// For every disk call, simulates a kill of the process, reopens the log, and then simulates a
/// power cut. Everything that the second process read from its log must be durable by then, because
/// that process may have acknowledged it to other members.
fn check_every_kill(seed: u64, steps: usize) {
    let calls = run(&script(seed, steps));
    for cut in 0..=calls.len() {
        let mut kills = vec![calls[..cut].to_vec()];
        if let Some(DiskCall::SyncData(file)) = calls.get(cut) {
            // A failed sync is tested as a second case, because the process then aborts.
            kills.push([&calls[..cut], &[DiskCall::SyncFailed(*file)]].concat());
        }
        for killed in kills {
            let how = if killed.len() > cut { "a failed sync" } else { "a kill" };
            let case = format!("seed {seed}, {how} after call {cut}");
            let disk = SimDisk::killed(&killed);
            let opened = open(&disk).unwrap_or_else(|error| panic!("{case}: {error}"));
            let found = Model::read(&opened);
            assert_eq!(opened.log.durable().index(), found.last().index, "{case}");
            let left = SimDisk::after(&disk.calls(), Crash::Lost);
            let again = open(&left).unwrap_or_else(|error| panic!("{case}, again: {error}"));
            let kept = Model::read(&again);
            assert!(kept == found, "{case}: {:?} of {:?} are left", kept.last(), found.last());
        }
    }
}

/// After a kill, the end of the log may be only in the page cache. Opening the log must fsync that
/// data before relying on it.
#[test]
fn what_a_start_finds_survives_a_power_cut() {
    check_every_kill(1, 12);
    check_every_kill(2, 90);
}

/// Returns a callback that blocks the log's writer thread. The returned receiver gets a message
/// when the writer has entered the callback. Dropping the returned sender unblocks the writer.
fn hold() -> (DoneCallback, mpsc::Receiver<()>, mpsc::Sender<()>) {
    let (arrive, arrived) = mpsc::channel();
    let (release, released) = mpsc::channel::<()>();
    let done: DoneCallback = Box::new(move |result| {
        result.expect("the step is right");
        arrive.send(()).expect("the test waits");
        released.recv().expect_err("the test sends nothing");
    });
    (done, arrived, release)
}

/// The entries between the two purges need a new segment, so the purges are in different writes.
#[test]
fn a_purge_that_is_only_queued_removes_no_segment() {
    let disk = SimDisk::new();
    let log = new_log(&disk);
    let written = entries(1, 1..=150, 300);
    append(&log, written.clone());
    let (voted, is_voted, after_vote) = hold();
    log.save_vote(vote_bytes(1), voted);
    is_voted.recv().expect("the vote is written");
    let (purged, is_purged, after_purge) = hold();
    log.purge(id(1, 1), purged);
    log.append(entries(1, 151..=300, 300), Box::new(drop));
    log.purge(id(1, 150), Box::new(drop));
    drop(after_vote);
    is_purged.recv().expect("the first purge is written");
    log.wait_until_idle();
    let killed = SimDisk::killed(&disk.calls());
    drop(after_purge);

    let opened = open(&killed).expect("no segment is missing");
    assert_eq!(opened.purged, id(1, 1));
    assert_eq!(all(&opened.log)[..149], written[1..]);
}

#[test]
fn a_start_makes_durable_what_a_run_without_fsync_wrote() {
    let disk = SimDisk::new();
    let unsynced = LogOptions { fsync: false, ..options() };
    let log = Log::open_on(unsynced, Arc::new(disk.clone())).expect("a new log").log;
    wait(|done| log.save_vote(Bytes::from_static(b"v"), done)).expect("the vote");
    let written = entries(1, 1..=150, 300);
    append(&log, written.clone());
    log.shutdown();
    assert!(segments(&disk).len() > 2, "the test crosses segments");
    let opened = open(&disk).expect("it reopens");
    assert_eq!(opened.last, id(1, 150));
    let left = SimDisk::after(&disk.calls(), Crash::Lost);
    assert_eq!(all(&open(&left).expect("it opens after a power cut").log), written);
}

#[test]
fn a_short_script_survives_a_power_cut_anywhere() {
    check_every_cut(1, 12);
}

#[test]
fn a_script_over_many_segments_survives_a_power_cut_anywhere() {
    check_every_cut(2, 90);
}

#[test]
fn scripts_match_the_model() {
    for seed in 10..40 {
        let script = script(seed, 150);
        let disk = SimDisk::after(&run(&script), Crash::Lost);
        let mut model = Model::default();
        script.iter().for_each(|step| model.apply(step));
        let opened = open(&disk).expect("it reopens");
        assert_eq!(Model::read(&opened), model, "seed {seed}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn another_script_survives_a_power_cut_anywhere() {
        check_every_cut(3, 90);
    }
}
