//! What the operator does to one member, with the steps of docs/SWAP.md and docs/OPERATING.md.

use std::sync::OnceLock;
use std::time::Instant;

use fastrand::Rng;

use super::checks::must;
use super::job::{Halt, Job, Outcome};
use super::journal::{FAULTS, count};
use super::site::{Binary, Row, Site, TIMEOUT, url_at};
use crate::dial::client_url;

/// Starts the first members of a cluster.
pub(super) fn found(site: &Site, binary: Binary) -> Option<()> {
    let machines: Vec<usize> = (0..site.setup.size).map(|_| site.new_machine(binary)).collect();
    let hands = site.all_hands();
    start_as_founders(site, &machines);
    drop(hands);
    must(site, "a new cluster starts", || {
        let is_complete = site.list()?.iter().all(|row| row.has_name);
        machines.iter().try_for_each(|machine| site.healthy(*machine))?;
        if is_complete { Ok(()) } else { Err("a member has no name".to_owned()) }
    })
}

/// The caller holds their hands.
pub(super) fn start_as_founders(site: &Site, machines: &[usize]) {
    let row = |&machine: &usize| Row { machine, url: site.peer_url(machine), ..Row::default() };
    *site.roster.lock() = machines.iter().map(row).collect();
    for &machine in machines {
        site.set(machine, |it| {
            it.is_founder = true;
            it.is_joining = false;
            it.is_leaving = false;
            it.is_damaged = false;
        });
        site.start(machine);
    }
}

/// Does something without faults, where it has to succeed.
pub(super) fn calmly<T>(
    site: &Site,
    name: &str,
    rng: &mut Rng,
    work: impl FnOnce(&mut Job) -> Outcome<T>,
) -> Option<T> {
    let deadline = OnceLock::from(Instant::now() + 2 * TIMEOUT);
    let outcome = work(&mut Job::new(site, name, rng.fork(), &deadline));
    outcome.inspect_err(|halt| site.violate(format!("{name} fails without faults: {halt}"))).ok()
}

/// Stops a member, and starts a Kelson on its files.
pub(super) fn migrate(job: &mut Job, machine: usize, binary: Binary) -> Outcome {
    let site = job.site;
    job.retry(|job| {
        if site.state(machine).binary != binary {
            job.on(machine, || {
                site.stop(&[machine]);
                site.set(machine, |it| it.binary = binary);
                site.start(machine);
                Ok(())
            })?;
        }
        site.healthy(machine)?;
        // After a refusal, the supervisor has put etcd back.
        if site.state(machine).binary == binary { Ok(()) } else { Err("refused".to_owned()) }
    })
}

/// Gives a member to etcd. The announcement may be left out while another member runs etcd.
pub(super) fn hand_back(job: &mut Job, machine: usize, mut announces: bool) -> Outcome {
    let site = job.site;
    let release = format!("--etcd-version={}", site.setup.release);
    job.retry(|job| {
        let starts = site.state(machine).starts;
        if announces {
            site.healthy(machine)?;
            let endpoint = client_url(job.any_voter(|at| !site.is_etcd(at)).unwrap_or(machine));
            let name = format!("m{machine}");
            let flags = [&release, "--command-timeout=20s", "--endpoints", &endpoint];
            job.step(|| job.kelson(&[&["hand-back", &name], &flags[..]].concat()))?;
        }
        // That is the advice after each refusal.
        announces = true;
        job.on(machine, || {
            if site.state(machine).starts != starts {
                return Err("a start of Kelson has undone the announcement".to_owned());
            }
            site.stop(&[machine]);
            let done = job.kelson(&["export", "--in-place", &release, &site.data_flag(machine)]);
            if done.is_ok() {
                site.set(machine, |it| it.binary = Binary::Etcd);
            }
            site.start(machine);
            done
        })
    })?;
    job.until_healthy(machine)
}

/// Adds a member on a new machine, and starts it.
pub(super) fn add(job: &mut Job, binary: Binary, is_learner: bool) -> Outcome<usize> {
    let site = job.site;
    let machine = site.new_machine(binary);
    let name = format!("m{machine}");
    let url = site.peer_url(machine);
    let learner = format!("--learner={is_learner}");
    job.retry(|job| {
        // A command without an answer may have had its effect.
        let said = job.ctl(&["member", "add", &name, &learner, "--peer-urls", &url]);
        site.row(machine)?.ok_or_else(|| said.err().unwrap_or_default())
    })?;
    job.retry(|job| {
        job.on(machine, || {
            site.set(machine, |it| it.is_joining = true);
            site.start(machine);
            Ok(())
        })
    })?;
    job.retry(|_| match site.row(machine)? {
        Some(row) if row.has_name => site.healthy(machine),
        _ => Err(format!("m{machine} has not joined")),
    })?;
    Ok(machine)
}

pub(super) fn promote(job: &mut Job, machine: usize) -> Outcome {
    let site = job.site;
    let listed = || site.row(machine)?.ok_or_else(|| format!("m{machine} is not listed"));
    let known = site.roster.lock().iter().find(|row| row.machine == machine).cloned();
    let id = format!("{:x}", job.retry(|_| known.clone().map_or_else(listed, Ok))?.id);
    job.retry(|job| {
        let said = job.ctl(&["member", "promote", &id]);
        match (listed()?.is_learner, said) {
            (false, _) => Ok(()),
            (true, Err(reason)) => Err(reason),
            (true, Ok(_)) => Err(forgotten(job, "promotion", machine)),
        }
    })?;
    job.until_healthy(machine)
}

fn forgotten(job: &Job, change: &str, machine: usize) -> String {
    let text = format!("the list lacks the acknowledged {change} of m{machine}");
    if !job.is_superseded() {
        job.site.violate(&text);
    }
    text
}

/// Adds a learner and promotes it.
pub(super) fn grow(job: &mut Job, binary: Binary) -> Outcome<usize> {
    let machine = add(job, binary, true)?;
    promote(job, machine).map(|()| machine)
}

/// After `kelson readdress`, the members with etcd need Kelson until the log has all new addresses.
fn may_leave(site: &Site, machine: usize) -> Result<(), String> {
    let is_former = |row: &Row| {
        site.wanted().contains(&row.machine) && !site.peer_urls(row.machine).contains(&row.url)
    };
    if site.runs(machine) && !site.is_etcd(machine) && site.list()?.iter().any(is_former) {
        return Err("a member is listed with its former address".to_owned());
    }
    Ok(())
}

/// Removes a member, and switches its machine off.
pub(super) fn remove(job: &mut Job, row: &Row) -> Outcome {
    let site = job.site;
    let machine = row.machine;
    let id = format!("{:x}", row.id);
    job.retry(|job| {
        // The member itself may be asked, too.
        let asked = job.any_voter(|_| true)?;
        let said = job.step(|| {
            may_leave(site, machine)?;
            site.set(machine, |it| it.is_leaving = true);
            job.ctl_at(asked, &["member", "remove", &id])
        });
        match (site.list()?.iter().any(|listed| listed.id == row.id), said) {
            (false, _) => Ok(()),
            (true, Err(reason)) => Err(reason),
            (true, Ok(_)) => Err(forgotten(job, "removal", machine)),
        }
    })?;
    job.retry(|job| {
        job.on(machine, || {
            site.removed.lock().push(row.id);
            site.retire(machine);
            Ok(())
        })
    })
}

/// The machine of a voter dies. The operator removes the member and adds another one.
pub(super) fn replace(job: &mut Job, row: &Row) -> Outcome {
    let site = job.site;
    job.retry(|job| {
        job.on(row.machine, || {
            may_leave(site, row.machine)?;
            job.say(format!("m{} dies", row.machine));
            site.retire(row.machine);
            Ok(())
        })
    })?;
    remove(job, row)?;
    grow(job, Binary::Kelson).map(drop)
}

/// Gives a member of a running cluster another peer URL.
pub(super) fn update(job: &mut Job, row: &Row) -> Outcome {
    let site = job.site;
    let machine = row.machine;
    let id = format!("{:x}", row.id);
    let former = job.retry(|job| job.on(machine, || Ok(site.state(machine).port)))?;
    let url = url_at(machine, former + 1);
    // `kelson readdress` may have given the member a third port.
    let is_current = || site.state(machine).port == former;
    job.retry(|job| {
        let asked = job.any_voter(|_| true)?;
        let words = ["member", "update", &id, "--peer-urls", &url];
        let said =
            job.step(|| if is_current() { job.ctl_at(asked, &words) } else { Ok("".into()) });
        let is_listed = site.row(machine)?.is_some_and(|row| row.url == url);
        if is_listed || !is_current() { Ok(()) } else { Err(said.err().unwrap_or_default()) }
    })?;
    let is_moved = job.retry(|job| {
        job.on(machine, || {
            if !is_current() {
                return Ok(false);
            }
            site.stop(&[machine]);
            site.set(machine, |it| it.port = former + 1);
            site.start(machine);
            Ok(true)
        })
    })?;
    if is_moved { job.until_healthy(machine) } else { Err(Halt::Superseded) }
}

/// Defragments a running member a few times, or a stopped Kelson.
pub(super) fn defragment(job: &mut Job, machine: usize) -> Outcome {
    let site = job.site;
    if site.is_etcd(machine) || job.rng.bool() {
        return (0..4).try_for_each(|_| {
            job.retry(|job| job.step(|| job.ctl_at(machine, &["defrag"]))).map(drop)
        });
    }
    job.retry(|job| {
        site.healthy(machine)?;
        job.on(machine, || {
            site.stop(&[machine]);
            let done = job.kelson(&["defrag", &site.data_flag(machine)]);
            site.start(machine);
            done
        })
    })?;
    job.until_healthy(machine)
}

/// Damages the files of a Kelson member, which `--auto-heal` then replaces.
pub(super) fn heal(job: &mut Job, row: &Row) -> Outcome {
    let site = job.site;
    let machine = row.machine;
    let data = site.data_dir(machine);
    let damage = job.rng.u8(..3);
    let member = data.join("member");
    job.retry(|job| {
        job.on(machine, || {
            if !member.join("identity").exists() {
                return Err("the takeover is not complete".to_owned());
            }
            site.kill(machine);
            let (what, done) = match damage {
                0 => ("identity", std::fs::write(member.join("identity"), "?\n")),
                1 => ("log", std::fs::remove_dir_all(member.join("wal"))),
                _ => ("directory", std::fs::remove_dir_all(&member)),
            };
            done.expect("damage the files");
            job.say(format!("m{machine} loses its {what}"));
            count(FAULTS, format!("loss of a member's {what}"), 1);
            start_damaged(site, machine);
            Ok(())
        })
    })?;
    until_healed(job, row, || true)
}

/// Reverts a follower to a copy that lacks a write which it has acknowledged.
pub(super) fn revert(job: &mut Job) -> Outcome {
    let site = job.site;
    // Another Kelson has to answer the reverted one.
    if site.voters().len() < site.etcd_voters() + 2 {
        return Ok(());
    }
    let row =
        job.claim(|row| !row.is_learner && !site.is_etcd(row.machine) && !site.leads(row.machine))?;
    let machine = row.machine;
    let hand = site.hand(machine);
    site.kill(machine);
    site.cluster.lock().copy(machine).expect("copy the data");
    site.start(machine);
    job.until_healthy(machine)?;
    let term = job.retry(|_| site.status(machine))?.raft_term;
    // It may apply the last one before its acknowledgement is out.
    for _ in 0..3 {
        job.retry(|_| site.takes_write(machine).then_some(()).ok_or("no write".to_owned()))?;
    }
    site.kill(machine);
    site.cluster.lock().set_back(machine).expect("revert");
    count(FAULTS, "revert of a member", 1);
    start_damaged(site, machine);
    drop(hand);
    // Only the leader is a witness.
    until_healed(job, &row, || site.status(machine).is_ok_and(|status| status.raft_term == term))
}

fn start_damaged(site: &Site, machine: usize) {
    // Flags for a new cluster would describe another one than the present.
    site.set(machine, |it| (it.is_damaged, it.is_founder) = (true, false));
    for number in 1..=3 {
        let _absent =
            std::fs::remove_dir_all(site.data_dir(machine).join(format!("before-heal-{number}")));
    }
    site.start(machine);
}

fn until_healed(job: &mut Job, row: &Row, is_witnessed: impl Fn() -> bool) -> Outcome {
    let site = job.site;
    let machine = row.machine;
    job.until_healthy(machine)?;
    let id = job.retry(|_| site.status(machine))?.header.unwrap_or_default().member_id;
    if id == row.id && is_witnessed() {
        site.violate(format!("m{machine} has lost its files, and serves with its old id"));
    }
    job.retry(|job| {
        job.on(machine, || {
            site.removed.lock().extend((id != row.id).then_some(row.id));
            site.set(machine, |it| it.is_damaged = false);
            Ok(())
        })
    })
}
