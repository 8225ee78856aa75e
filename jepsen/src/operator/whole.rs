//! What the operator does to all members at once, with the steps of docs/OPERATING.md.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kelson_testkit::ledger::Ledger;
use serde_json::Value;

use super::faults::{kill_for, sleep};
use super::job::{Halt, Job, Outcome};
use super::journal::{FAULTS, count};
use super::members::start_as_founders;
use super::site::{Binary, Site, url_at};
use crate::dial::client_url;

/// How long members stay down after the disaster, unless the operator gets to them before.
const OUTAGE: Duration = Duration::from_secs(20);

/// Works on all machines while no other command runs. Afterwards each wanted member is started,
/// which is also the rollback after a refusal.
fn alone<T>(job: &mut Job, work: impl FnOnce(&Job) -> Result<T, String>) -> Result<T, String> {
    let site = job.site;
    let _floor = site.floor.write();
    let _hands = site.all_hands();
    let is_late = job.is_superseded() || site.is_broken();
    let before = site.era.load(Ordering::SeqCst);
    let done = if is_late { Err("too late".to_owned()) } else { work(job) };
    if site.era.load(Ordering::SeqCst) != before {
        job.era = before + 1;
        job.has_replaced = true;
    }
    site.wanted().into_iter().filter(|at| !site.runs(*at)).for_each(|at| site.start(at));
    done
}

/// Tries twice, because each attempt stops the cluster.
fn twice<T>(job: &mut Job, mut attempt: impl FnMut(&mut Job) -> Outcome<T>) -> Outcome<T> {
    match attempt(job) {
        Err(Halt::Refused(_)) if !job.is_superseded() => {
            job.retry(|job| job.site.list())?;
            sleep(&mut job.rng, 2000..4000);
            attempt(job)
        }
        outcome => outcome,
    }
    .map_err(|halt| if job.is_superseded() { Halt::Superseded } else { halt })
}

fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

fn until_all_healthy(job: &mut Job, machines: &[usize]) -> Outcome {
    let site = job.site;
    job.retry(|_| {
        site.list()?;
        // The other job may remove one.
        machines.iter().filter(|at| site.state(**at).is_wanted).try_for_each(|at| site.healthy(*at))
    })
}

/// Ends the present cluster. All members have stopped.
fn end_era(site: &Site, settle: impl FnOnce(&mut Ledger)) {
    site.machines().for_each(|machine| site.retire(machine));
    let mut roster = site.roster.lock();
    site.era.fetch_add(1, Ordering::SeqCst);
    roster.clear();
    drop(roster);
    site.with_ledger(settle);
}

fn set_aside(site: &Site, machine: usize) {
    let dir = site.data_dir(machine);
    if dir.exists() {
        let aside = dir.with_extension(format!("before-era{}", site.era.load(Ordering::SeqCst)));
        std::fs::rename(dir, aside).expect("move a directory");
    }
}

/// The machines for a new cluster: those that ran, and new ones if they are too few.
fn founders(site: &Site) -> Vec<usize> {
    let mut machines = site.wanted();
    machines.resize_with(site.setup.size, || site.new_machine(Binary::Kelson));
    machines
}

fn new_dir(site: &Site, machine: usize) -> PathBuf {
    site.data_dir(machine).with_extension("new")
}

/// Lets `make` write a directory for each member of a new cluster, given the flags that describe it.
fn make_dirs(
    site: &Site,
    machines: &[usize],
    keeps_token: bool,
    make: impl Fn(usize, &str, &[&str]) -> Result<String, String>,
) -> Result<(), String> {
    let token = site.token.load(Ordering::SeqCst) + u32::from(!keeps_token);
    let all: Vec<_> = machines.iter().map(|at| format!("m{at}={}", site.peer_url(*at))).collect();
    machines.iter().try_for_each(|&machine| {
        let _absent = std::fs::remove_dir_all(new_dir(site, machine));
        let flags = [
            &format!("--name=m{machine}"),
            &format!("--initial-cluster={}", all.join(",")),
            &format!("--initial-advertise-peer-urls={}", site.peer_url(machine)),
            &format!("--initial-cluster-token=era{token}"),
        ];
        let dir = new_dir(site, machine).display().to_string();
        make(machine, &dir, &flags.map(String::as_str)).map(drop)
    })?;
    site.token.store(token, Ordering::SeqCst);
    // The same token brings the same ids back.
    site.removed.lock().retain(|_| !keeps_token);
    Ok(())
}

fn place_new_dir(site: &Site, machine: usize) {
    set_aside(site, machine);
    std::fs::rename(new_dir(site, machine), site.data_dir(machine)).expect("move a directory");
}

fn start_on_new_dirs(site: &Site, machines: &[usize]) {
    machines.iter().for_each(|machine| place_new_dir(site, *machine));
    start_as_founders(site, machines);
}

/// The same, but one member first runs for a while with its data from before the restore.
fn start_beside(site: &Site, machines: &[usize], late: usize) {
    machines.iter().filter(|at| **at != late).for_each(|machine| place_new_dir(site, *machine));
    start_as_founders(site, machines);
    std::thread::sleep(Duration::from_secs(5));
    site.kill(late);
    place_new_dir(site, late);
    site.start(late);
    count(FAULTS, "restore beside a running member", 1);
}

/// Takes the cluster back to a snapshot. Exactly the writes after it are lost.
pub(super) fn restore(job: &mut Job) -> Outcome {
    let site = job.site;
    let file =
        site.plan.dir().join(format!("snapshot-{:x}.db", job.rng.u32(..))).display().to_string();
    let seen = job.retry(|job| {
        let machine = job.any_voter(|_| true)?;
        let seen = site.revision(machine)?;
        let starts = site.state(machine).starts;
        job.step(|| job.ctl_at(machine, &["snapshot", "save", &file]))?;
        // After a start, a member applies its log again.
        Ok(if site.state(machine).starts == starts { seen } else { 0 })
    })?;
    let status = job.kelson(&["snapshot", "status", "-wjson", &file]).map_err(Halt::Refused)?;
    let revision = json(&status)["revision"].as_i64().unwrap_or(0).max(1);
    if revision < seen {
        site.violate(format!("a member at revision {seen} has saved a snapshot of {revision}"));
    }
    sleep(&mut job.rng, 0..1500);
    // Only these releases have their own tool among the peers.
    let etcd_tool = match site.setup.release {
        "3.5" => Some("etcdctl-3.5"),
        "3.7" => Some("etcdutl"),
        _ => None,
    };
    let etcd_tool =
        etcd_tool.filter(|_| job.rng.bool()).map(|it| site.plan.etcd_bin.with_file_name(it));
    kill_for(site, &site.wanted(), OUTAGE);
    let machines = twice(job, |job| {
        let restored = alone(job, |job| {
            site.machines().for_each(|machine| _ = site.kill(machine));
            let machines = founders(site);
            let tool_of = |machine| etcd_tool.clone().filter(|_| site.is_etcd(machine));
            let voters = site.voters();
            let is_sound = |at: &usize| {
                voters.contains(at) && !site.state(*at).is_damaged && !site.state(*at).is_leaving
            };
            let late = machines
                .iter()
                .copied()
                .find(is_sound)
                .filter(|_| voters.len() >= 3 && !site.has_etcd());
            make_dirs(site, &machines, late.is_some(), |machine, dir, flags| {
                let words = [&["snapshot", "restore", &file, "--data-dir", dir], flags].concat();
                job.tool(tool_of(machine).as_ref().unwrap_or(&site.plan.bin), &words)
            })?;
            job.say(format!("the cluster goes back to revision {revision}"));
            end_era(site, |ledger| ledger.go_back_to(revision));
            for &machine in machines.iter().filter(|machine| tool_of(**machine).is_none()) {
                site.set(machine, |it| it.binary = Binary::Kelson);
            }
            match late {
                Some(late) => start_beside(site, &machines, late),
                None => start_on_new_dirs(site, &machines),
            }
            Ok(machines)
        });
        restored.map_err(Halt::Refused)
    })?;
    until_all_healthy(job, &machines)
}

/// Stops a cluster of Kelson members, and makes a cluster of etcd from it. Nothing may be lost.
pub(super) fn export(job: &mut Job) -> Outcome {
    let site = job.site;
    let release = format!("--etcd-version={}", site.setup.release);
    // The docs promise that only for a cluster that ran until its members got SIGTERM.
    let all_serve =
        || site.list().and_then(|_| site.wanted().iter().try_for_each(|at| site.healthy(*at)));
    let exported = job.retry(|job| {
        all_serve()?;
        alone(job, |job| {
            if site.has_etcd() {
                return Ok(None);
            }
            all_serve()?;
            site.stop(&site.wanted());
            let mut highest = (0, String::new());
            for machine in site.wanted() {
                let said = job.kelson(&["hashkv", &site.data_flag(machine)])?;
                let revision = said.split(',').nth(1).and_then(|it| it.trim().parse::<i64>().ok());
                highest = highest.max((revision.expect("a revision"), site.data_flag(machine)));
            }
            let machines = founders(site);
            make_dirs(site, &machines, false, |_, dir, flags| {
                job.kelson(&[&["export", &highest.1, &release, "--to", dir], flags].concat())
            })?;
            end_era(site, |_| {});
            machines.iter().for_each(|machine| site.set(*machine, |it| it.binary = Binary::Etcd));
            start_on_new_dirs(site, &machines);
            Ok(Some(machines))
        })
    })?;
    let machines = exported.ok_or_else(|| Halt::Refused("a member runs etcd".to_owned()))?;
    until_all_healthy(job, &machines)
}

/// All machines go down, and come back with other addresses. An etcd learns them from the log.
pub(super) fn readdress(job: &mut Job) -> Outcome {
    let site = job.site;
    let machines = twice(job, |job| {
        if job.rng.bool() {
            kill_for(site, &site.wanted(), OUTAGE);
        }
        let moved = alone(job, |job| {
            if site.etcd_voters() == site.voters().len() {
                return Err("no voter runs Kelson".to_owned());
            }
            let machines = site.wanted();
            site.stop(&machines);
            // No member listens on one of its former ports afterwards.
            let port = |at: usize| site.state(at).port + 2;
            let urls = machines.iter().map(|&at| format!("m{at}={}", url_at(at, port(at))));
            let urls = urls.collect::<Vec<_>>().join(",");
            let tell = |flag: &str| {
                machines.iter().filter(|machine| !site.is_etcd(**machine)).try_for_each(|machine| {
                    job.kelson(&["readdress", &site.data_flag(*machine), flag, &urls]).map(drop)
                })
            };
            // If one member refuses, all keep their addresses.
            tell("--dry-run=true")?;
            if let Err(reason) = tell("--dry-run=false") {
                site.violate(format!("readdress fails after its dry run: {reason}"));
            }
            for &machine in &machines {
                let port = port(machine);
                site.set(machine, |it| it.port = port);
            }
            Ok(machines)
        });
        moved.map_err(Halt::Refused)
    })?;
    until_all_healthy(job, &machines)
}

/// Most voters are lost. One of those that are left goes on, and the other machines join it.
pub(super) fn recover(job: &mut Job) -> Outcome {
    let site = job.site;
    let (survivor, others) = twice(job, |job| {
        let voters = job.retry(|_| match site.voters() {
            voters if voters.len() < 2 => site.list().and(Err("too few voters".to_owned())),
            voters => Ok(voters),
        })?;
        let mut left: Vec<usize> = voters.iter().copied().filter(|at| !site.is_etcd(*at)).collect();
        job.rng.shuffle(&mut left);
        left.truncate(job.rng.usize(1..=voters.len() / 2));
        let lost: Vec<usize> = site.wanted().into_iter().filter(|at| !left.contains(at)).collect();
        kill_for(site, &lost, OUTAGE);
        let is_killed = job.rng.u8(..3) == 0;
        alone(job, |job| go_on_alone(job, &left, is_killed)).map_err(Halt::Refused)
    })?;
    job.until_healthy(survivor)?;
    for machine in others.into_iter().take(site.setup.size - 1) {
        // The command refuses the files of an etcd, which stay until a takeover is complete.
        let is_etcds = site.data_dir(machine).join("member/snap").exists();
        let mut is_wiped = job.rng.bool() || is_etcds || site.state(machine).is_damaged;
        job.retry(|job| {
            let endpoint = client_url(job.any_voter(|_| true)?);
            job.on(machine, || {
                if std::mem::take(&mut is_wiped) {
                    set_aside(site, machine);
                }
                site.set(machine, |it| {
                    it.binary = Binary::Kelson;
                    it.is_leaving = false;
                    it.is_damaged = false;
                });
                let dir = site.data_flag(machine);
                let url = site.peer_url(machine);
                job.kelson(&["recover", &dir, "--rejoin", &endpoint, "--peer-urls", &url])?;
                site.start(machine);
                Ok(())
            })
        })?;
        job.until_healthy(machine)?;
    }
    Ok(())
}

/// Makes the most advanced of `left` the survivor. Returns it, and the machines that ran beside it.
fn go_on_alone(job: &Job, left: &[usize], is_killed: bool) -> Result<(usize, Vec<usize>), String> {
    let site = job.site;
    let voters = site.voters();
    let left: Vec<usize> =
        left.iter().copied().filter(|at| voters.contains(at) && !site.is_etcd(*at)).collect();
    if left.is_empty() {
        return Err("no Kelson member is left".to_owned());
    }
    let mut others = site.wanted();
    others.iter().filter(|at| is_killed || !left.contains(at)).for_each(|at| _ = site.kill(*at));
    let served: Vec<i64> = left.iter().map(|at| site.revision(*at).unwrap_or(0)).collect();
    site.stop(&left);
    let dirs: Vec<String> = left.iter().map(|machine| site.data_flag(*machine)).collect();
    let dirs: Vec<&str> = dirs.iter().map(String::as_str).collect();
    let look = json(&job.kelson(&[&["recover", "-wjson"], &dirs[..]].concat())?);
    let found = look["found"].as_array().expect("a list");
    let best = found.iter().position(|it| it["dataDir"] == look["mostAdvanced"]);
    let best = best.ok_or("no log can be read")?;
    let survivor = left[best];
    let applied = found[best]["revision"].as_i64().unwrap_or(0).max(served[best]);
    let logged = logged_writes(&job.kelson(&["log", &site.data_dir(survivor).to_string_lossy()])?);
    // The ledger needs the whole history.
    job.kelson(&["recover", dirs[best], "--survivor", "--yes", "--bump-revision=0"])?;
    end_era(site, |ledger| {
        let revisions = ledger.revisions();
        let logged = logged.iter().filter_map(|number| revisions.get(number)).max();
        let kept = applied.max(logged.copied().unwrap_or(0));
        job.say(format!(
            "m{survivor} has applied {applied}, logged {logged:?}, and must keep {kept}"
        ));
        ledger.forfeit_after(kept);
    });
    site.start(survivor);
    others.retain(|machine| *machine != survivor);
    Ok((survivor, others))
}

/// The numbers of the writes in the output of `kelson log`, without those in void entries.
fn logged_writes(log: &str) -> Vec<u64> {
    let mut entries: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for line in log.lines() {
        let words: Vec<&str> = line.splitn(5, ' ').collect();
        match words[..] {
            ["entries", "behind", index, ..] => {
                entries.split_off(&(index.parse::<u64>().expect("an index") + 1));
            }
            [index, "term", _, "commands", commands] => {
                let values = commands.split("value: b\"").skip(1);
                let numbers = values.filter_map(|value| value.split(':').next()?.parse().ok());
                entries.insert(index.parse().expect("an index"), numbers.collect());
            }
            _ => {}
        }
    }
    entries.into_values().flatten().collect()
}
