//! Asks `kelson doctor` while a fault is in force, and compares its findings with the truth.

use std::fs::OpenOptions;
use std::io::{self, Write};
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;

use crate::dial::client_url;
use crate::fault::Class;
use crate::nemesis::{Fault, InstalledFault};
use crate::run::Run;

/// How long a fault lasts before the doctor is asked. A member gives up on another one after 6 s.
pub(crate) const AFTER: Duration = Duration::from_secs(8);
/// The file of a run with its rows for the table.
pub(crate) const ROWS: &str = "doctor.md";

#[derive(Debug, Default, Deserialize)]
struct Finding {
    code: String,
    title: String,
    fix: String,
}

/// What is wrong in fact.
#[derive(Default)]
struct Truth {
    /// Each must be found. `a|b` takes either.
    must: Vec<&'static str>,
    /// What may follow from it.
    may: Vec<&'static str>,
    /// No other member may be blamed.
    about: Vec<usize>,
}

/// For three members. `ended` are those whose process is gone.
fn truth(
    fault: Fault,
    leader: usize,
    installed: &InstalledFault,
    all: &[usize],
    ended: &[usize],
) -> Truth {
    use Fault as F;
    let affected = installed.members.clone();
    let follower = installed.follower;
    let others: Vec<usize> = all.iter().copied().filter(|member| *member != leader).collect();
    let rim: Vec<usize> = all.iter().copied().filter(|member| *member != follower).collect();
    let (must, may, about) = match fault {
        F::IsolateLeader | F::DeafLeader | F::MuteLeader | F::LeaderInMinority => {
            ("cut-off", "", vec![leader])
        }
        F::IsolateFollower => ("cut-off", "", vec![follower]),
        F::FollowersInMinority => ("cut-off", "", others[..1].to_vec()),
        F::Ring => ("lonely-member", "lagging-member", vec![leader, follower]),
        F::Bridge | F::Star | F::LeaderOnALeaf => ("lonely-member", "lagging-member", rim),
        F::AllApart => ("no-leader", "cut-off", all.to_vec()),
        F::Loss | F::Disorder => ("", "lagging-member elections", all.to_vec()),
        F::LeaderWithoutClients => ("endpoint", "", vec![leader]),
        F::ClientsOnlyLeader => ("endpoint", "", others),
        F::AnswersLost | F::KillAll | F::PauseAll | F::PowerAll => ("no-report", "", Vec::new()),
        F::ThinFollower => ("lagging-member|cut-off", "lonely-member", vec![follower]),
        F::Flap => ("", "cut-off lonely-member lagging-member elections", vec![leader]),
        F::PauseLeader | F::PauseFollower => ("member-down", "", affected),
        F::StrobeLeader => ("", "lagging-member elections", affected),
        F::StarveLeader => ("", "processor-limit lagging-member elections", affected),
        F::StallConsensus => ("member-down|cut-off", "lonely-member lagging-member", affected),
        F::StallWorker => ("", "member-down endpoint cut-off slow-calls", affected),
        F::StallLogWriter => ("slow-disk", "lagging-member", affected),
        F::PowerMajority => ("no-leader member-down", "", affected),
        _ if fault.class() == Class::Corruption && !ended.is_empty() => {
            ("member-down files", "", affected)
        }
        F::FlipState | F::MissingFile => ("damage", "", affected),
        _ if !ended.is_empty() => ("member-down", "", affected),
        F::SlowSyncs | F::HeldSyncs => ("slow-disk", "lagging-member", affected),
        F::FullDisk | F::NoSpace => ("full-disk", "lagging-member", affected),
        F::ClockBack | F::ClockForward => ("clock", "", affected),
        F::ClockStrobe => ("", "clock", affected),
        F::Grow | F::Shrink => ("membership", "", Vec::new()),
        // The cluster is healthy, or is so again.
        _ => return Truth::default(),
    };
    Truth { must: must.split_whitespace().collect(), may: may.split_whitespace().collect(), about }
}

/// What the doctor has got wrong.
fn errors(said: &[Finding], truth: &Truth, all: &[usize], has_majority: bool) -> Vec<String> {
    let fits = |codes: &&str, finding: &Finding| codes.split('|').any(|code| code == finding.code);
    let missed = truth.must.iter().filter(|codes| !said.iter().any(|finding| fits(codes, finding)));
    let mut errors: Vec<_> = missed.map(|codes| format!("it misses {codes}")).collect();
    for finding in said {
        if !truth.must.iter().chain(&truth.may).any(|codes| fits(codes, finding)) {
            errors.push(format!("false alarm: {}", finding.title));
        }
        let names = |member: &&usize| {
            finding
                .title
                .split(' ')
                .any(|word| word == format!("m{member}") || word == client_url(**member))
        };
        // If all links of a member are bad, any of them may be named, with its healthy end.
        let healthy_ends =
            usize::from(finding.code == "lonely-member" && truth.may.contains(&"lonely-member"));
        if all.iter().filter(names).filter(|member| !truth.about.contains(member)).count()
            > healthy_ends
        {
            errors.push(format!("wrong member: {}", finding.title));
        }
        // With `--rejoin`, the command only adds a member to the cluster that runs.
        let founds_cluster =
            finding.fix.split("kelson recover").skip(1).any(|rest| !rest.starts_with(" --rejoin"));
        if has_majority && founds_cluster {
            errors.push(format!("harmful advice: {}", finding.fix));
        }
    }
    errors
}

/// Runs the doctor with the endpoints of all members.
async fn ask(run: &Run, members: &[usize], damaged: Option<usize>) -> io::Result<Vec<Finding>> {
    let endpoints: Vec<String> = members.iter().copied().map(client_url).collect();
    let mut doctor = Command::new(&run.plan.bin);
    doctor.args(["doctor", "-w", "json", "--endpoints", &endpoints.join(",")]);
    if run.plan.tls {
        doctor.arg("--cacert").arg(run.dir.join("ca.crt"));
    }
    if let Some(member) = damaged {
        doctor.arg("--data-dir").arg(run.cluster.lock().data(member));
    }
    let output = tokio::task::spawn_blocking(move || doctor.output()).await??;
    let mut kept =
        OpenOptions::new().append(true).create(true).open(run.dir.join("doctor.jsonl"))?;
    kept.write_all(&output.stdout)?;
    serde_json::from_slice(&output.stdout).map_err(|error| {
        io::Error::other(format!(
            "the doctor: {error}: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    })
}

fn write_row(
    run: &Run,
    case: &str,
    said: &[Finding],
    truth: &Truth,
    errors: Vec<String>,
) -> io::Result<()> {
    let mut titles: Vec<String> = said.iter().map(|finding| finding.title.clone()).collect();
    titles.dedup();
    let titles = if said.is_empty() { "nothing".to_owned() } else { titles.join("; ") };
    let titles = titles.replace(&format!("{}/", run.dir.display()), "");
    let about: Vec<String> = truth.about.iter().map(|member| format!("m{member}")).collect();
    let verdict = if errors.is_empty() { "right".to_owned() } else { errors.join("; ") };
    errors.into_iter().for_each(|error| run.finding(format!("the doctor on {case}: {error}")));
    let mut file = OpenOptions::new().append(true).create(true).open(run.dir.join(ROWS))?;
    writeln!(file, "| {case} | {} | {titles} | {verdict} |", about.join(" "))
}

/// Checks the doctor on a fault that is in force. `leader` led when it began.
pub(crate) async fn on_fault(
    run: &Run,
    fault: Fault,
    leader: usize,
    installed: &InstalledFault,
) -> io::Result<()> {
    let all = run.load.members.read().clone();
    let is_gone = |member: &usize| {
        let mut cluster = run.cluster.lock();
        cluster.ended(*member).is_some() || !cluster.running().contains(member)
    };
    let ended: Vec<usize> = all.iter().copied().filter(is_gone).collect();
    let damaged = ended.first().copied().filter(|_| fault.class() == Class::Corruption);
    let said = ask(run, &all, damaged).await?;
    let mut truth = truth(fault, leader, installed, &all, &ended);
    // The remark that the cluster has handled a failure.
    truth.may.push("failover");
    let errors = errors(&said, &truth, &all, fault != Fault::PowerMajority);
    write_row(run, &format!("{} | {}", fault.class().name(), fault.name()), &said, &truth, errors)
}

/// Asks again and again for this long, while there is no fault.
pub(crate) async fn on_health(run: &Run, workload: &str, time: Duration) -> io::Result<()> {
    let end = tokio::time::Instant::now() + time;
    let mut said = Vec::new();
    let all = run.load.members.read().clone();
    while tokio::time::Instant::now() < end {
        tokio::time::sleep(Duration::from_secs(1)).await;
        said.extend(ask(run, &all, None).await?);
    }
    let errors = errors(&said, &Truth::default(), &all, true);
    write_row(run, &format!("none | workload {workload}"), &said, &Truth::default(), errors)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_error_is_found() {
        let truth =
            Truth { must: vec!["cut-off|lagging-member"], may: vec!["no-leader"], about: vec![2] };
        let check = |code: &str, title: &str, fix: &str| {
            let [code, title, fix] = [code, title, fix].map(str::to_owned);
            errors(&[Finding { code, title, fix }], &truth, &[1, 2, 3], true).join("; ")
        };
        assert_eq!(check("cut-off", "m2 is", ""), "");
        assert_eq!(check("cut-off", "m1 is", ""), "wrong member: m1 is");
        assert_eq!(
            check("clock", "m2 is", ""),
            "it misses cut-off|lagging-member; false alarm: m2 is"
        );
        assert!(check("no-leader", "", "run kelson recover").contains("harmful advice"));
        assert_eq!(check("cut-off", "m2 is", "run kelson recover --rejoin"), "");
    }
}
