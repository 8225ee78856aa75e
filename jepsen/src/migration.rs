//! Changes the binary of one member between etcd and Kelson, with the steps of docs/SWAP.md.

use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::run::Run;
use crate::tool::{client, output};

/// Time in which a member must end after SIGTERM, and serve after its start.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stops an etcd or an earlier Kelson, and starts the Kelson under test on its files.
pub(crate) async fn to_kelson(run: &Run, member: usize) -> io::Result<()> {
    stop(run, member).await?;
    let mut cluster = run.cluster.lock();
    cluster.etcds.remove(&member);
    cluster.olds.remove(&member);
    cluster.restart(member)
}

/// Stops a Kelson member, converts its files and starts etcd on them.
pub(crate) async fn to_etcd(run: &Run, member: usize) -> io::Result<()> {
    let release = format!("--etcd-version={}", release(run).await?);
    let members = run.load.members.read().clone();
    if members.iter().all(|member| !run.cluster.lock().etcds.contains(member)) {
        hand_back(run, member, &release, &members).await?;
    }
    stop(run, member).await?;
    let mut command = Command::new(&run.plan.bin);
    command.args(["export", "--in-place", &release, "--data-dir"]);
    command.arg(run.cluster.lock().data(member));
    output(command).await?;
    let mut cluster = run.cluster.lock();
    cluster.etcds.insert(member);
    cluster.restart(member)
}

/// Announces the first etcd. The workload `members` keeps adding learners that never start, and the
/// command rightly refuses as long as one of them is there.
async fn hand_back(run: &Run, member: usize, release: &str, members: &[usize]) -> io::Result<()> {
    let name = format!("m{member}");
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let Err(error) = output(client(run, member, &["hand-back", &name, release])).await else {
            return Ok(());
        };
        let ids: Vec<_> = members.iter().map(|member| run.monitor.id(*member)).collect();
        if Instant::now() > deadline || !misses_a_stranger(&error.to_string(), &ids) {
            return Err(error);
        }
    }
}

/// Whether a refusal says that a member does not answer which is surely none of `ids`.
fn misses_a_stranger(refusal: &str, ids: &[Option<u64>]) -> bool {
    let word = refusal.split_once(" does not answer").and_then(|(head, _)| head.rsplit(' ').next());
    let silent = word.and_then(|word| u64::from_str_radix(word, 16).ok());
    silent.is_some() && ids.iter().all(|id| id.is_some() && *id != silent)
}

/// Waits until a member answers a linearizable read, as the tools that replace members do.
pub(crate) async fn until_healthy(run: &Run, member: usize) -> io::Result<()> {
    let late = || io::Error::other(format!("member {member} does not serve after its migration"));
    run.serves(member, TIMEOUT).await.ok_or_else(late)
}

async fn stop(run: &Run, member: usize) -> io::Result<()> {
    run.cluster.lock().terminate(member)?;
    if run.ended(member, TIMEOUT).await.is_none() {
        run.finding(format!("member {member} still runs {TIMEOUT:?} after SIGTERM"));
    }
    run.cluster.lock().kill(member)
}

/// The release of the plan's etcd, for example `3.6`.
async fn release(run: &Run) -> io::Result<String> {
    let mut command = Command::new(&run.plan.etcd_bin);
    command.arg("--version");
    let text = output(command).await?;
    let version = text.lines().find_map(|line| line.strip_prefix("etcd Version: "));
    let release = version.and_then(|version| version.rsplit_once('.'));
    let release = release.ok_or_else(|| io::Error::other(format!("no version in {text:?}")))?;
    Ok(release.0.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_silent_stranger_excuses_a_refused_hand_back() {
        let refusal = "desc = member 458ab2bae51cb13a does not answer: start it, or remove it";
        assert!(misses_a_stranger(refusal, &[Some(1), Some(2)]));
        assert!(!misses_a_stranger(refusal, &[Some(1), Some(0x458a_b2ba_e51c_b13a)]));
        assert!(!misses_a_stranger(refusal, &[Some(1), None]));
        assert!(!misses_a_stranger("member 458ab2bae51cb13a is still starting", &[Some(1)]));
    }
}
