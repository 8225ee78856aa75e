//! A cluster of the last release is upgraded one member at a time under load, and taken back.

use std::time::Duration;

use fastrand::Rng;
use kelson_fabric::Fabric;

use super::checks::{a_majority_serves, must, nothing_is_lost};
use super::faults::kill_for;
use super::job::{Job, Outcome};
use super::journal::{count, say};
use super::members::{self, calmly};
use super::site::{Binary, Setup, Site};
use crate::plan::Plan;

/// A leader compares the hash chains of the members every five seconds.
const COMPARISON: Duration = Duration::from_secs(7);

const DONE: &str = "steps that took effect";

/// A leader with a short log purges it within this time: one checkpoint and two rounds of its purger.
const PURGE: Duration = Duration::from_secs(4);

/// Plays without an etcd, and then with one among the members. Returns the violations.
pub(super) fn run(plan: &Plan, fabric: &Fabric) -> Vec<String> {
    let size = plan.members;
    let played = [0, 1].map(|etcds| {
        say(format!("{size} members, of which {etcds} run etcd"));
        let setup = Setup { release: "3.7", size, has_short_log: true, is_strict: false };
        Site::run(plan, fabric, &format!("etcds-{etcds}"), setup, |site| _ = play(site, etcds))
    });
    played.into_iter().filter_map(Result::err).collect()
}

fn play(site: &Site, etcds: usize) -> Option<()> {
    let rng = &mut Rng::with_seed(1);
    members::found(site, if etcds == 0 { Binary::Old } else { Binary::Etcd })?;
    let changing = etcds + 1..=site.setup.size;
    for machine in changing.clone() {
        calmly(site, "prepare", rng, |job| members::migrate(job, machine, Binary::Old))?;
    }
    stage(site, rng)?;
    for binary in [Binary::Kelson, Binary::Old] {
        for machine in changing.clone() {
            calmly(site, "change", rng, |job| members::migrate(job, machine, binary))?;
            count(DONE, format!("a member changes to {binary:?}"), 1);
            stage(site, rng)?;
        }
    }
    // The log of a leader names a difference even if it cannot raise the alarm.
    let found =
        site.cluster.lock().lines(true, |line| line.contains("found different hash chains"));
    found.into_iter().for_each(|line| site.violate(line));
    Some(())
}

/// Each binary leads. While both versions run, each leader also meets all kinds of work.
fn stage(site: &Site, rng: &mut Rng) -> Option<()> {
    let binary = |machine: usize| site.state(machine).binary;
    let machines = 1..=site.setup.size;
    say(format!("stage {:?}", machines.clone().map(binary).collect::<Vec<_>>()));
    let first = |wanted| machines.clone().find(|machine| binary(*machine) == wanted);
    let kinds = [Binary::Old, Binary::Kelson, Binary::Etcd].map(first);
    let has_both = kinds[0].is_some() && kinds[1].is_some();
    for leader in kinds.into_iter().flatten() {
        let own = binary(leader);
        if has_both {
            for away in kinds.into_iter().flatten().filter(|machine| *machine != leader) {
                calmly(site, "snapshot", rng, |job| send_snapshot(job, leader, away))?;
                count(DONE, format!("a snapshot from {own:?} to {:?}", binary(away)), 1);
            }
            let new = if own == Binary::Kelson { Binary::Old } else { Binary::Kelson };
            calmly(site, "members", rng, |job| come_and_go(job, leader, new))?;
            count(DONE, format!("{new:?} is added, promoted and removed under {own:?}"), 1);
            calmly(site, "lead", rng, |job| lead(job, leader))?;
            must(site, "a kill", || {
                let is_killed = kill_for(site, &[leader], Duration::from_secs(2));
                if is_killed { Ok(()) } else { Err(format!("m{leader} does not run")) }
            })?;
            a_majority_serves(site)?;
            count(DONE, format!("a leading {own:?} is killed"), 1);
        }
        calmly(site, "lead", rng, |job| {
            job.retry(|job| {
                take_lead(job, leader)?;
                std::thread::sleep(COMPARISON);
                if site.leads(leader) { Ok(()) } else { Err("another one leads".to_owned()) }
            })
        })?;
        count(DONE, format!("{own:?} leads"), 1);
        nothing_is_lost(site)?;
    }
    Some(())
}

fn lead(job: &mut Job, machine: usize) -> Outcome {
    job.retry(|job| take_lead(job, machine))
}

fn take_lead(job: &Job, machine: usize) -> Result<(), String> {
    let site = job.site;
    site.healthy(machine)?;
    let leader = site.wanted().into_iter().find(|at| site.leads(*at)).ok_or("no leader")?;
    if leader != machine {
        let id = site.status(machine)?.header.unwrap_or_default().member_id;
        job.ctl_at(leader, &["move-leader", &format!("{id:x}")])?;
    }
    if site.leads(machine) { Ok(()) } else { Err(format!("m{machine} does not lead")) }
}

/// Keeps a member away until it needs a snapshot of the leader.
fn send_snapshot(job: &mut Job, leader: usize, away: usize) -> Outcome {
    let site = job.site;
    let sent = || {
        let log = site.log(leader);
        ["sent database snapshot", "sent merged snapshot"].map(|it| log.matches(it).count())
    };
    job.retry(|job| {
        site.healthy(away)?;
        take_lead(job, leader)?;
        let before = sent();
        job.on(away, || {
            site.stop(&[away]);
            (0..70).for_each(|_| _ = site.takes_write(leader));
            std::thread::sleep(PURGE);
            site.start(away);
            Ok(())
        })?;
        let revision = site.revision(leader)?;
        let has_all = || {
            Ok(site.revision(away)?).and_then(|own| match own >= revision {
                true => site.healthy(away),
                false => Err(format!("m{away} is at {own}, not {revision}")),
            })
        };
        must(site, "a member catches up", has_all).ok_or("it has not caught up")?;
        let log = site.log(away);
        let is_received = ["received database snapshot", "received and saved database snapshot"]
            .iter()
            .any(|line| log.contains(line));
        if is_received && sent() != before { Ok(()) } else { Err("the log was enough".to_owned()) }
    })
}

/// A member joins while `leader` leads, votes, and leaves again.
fn come_and_go(job: &mut Job, leader: usize, binary: Binary) -> Outcome {
    let site = job.site;
    lead(job, leader)?;
    let machine = members::add(job, binary, true)?;
    lead(job, leader)?;
    members::promote(job, machine)?;
    nothing_is_lost(site);
    lead(job, leader)?;
    let row = job.claim(|row| row.machine == machine)?;
    members::remove(job, &row)
}
