//! `jepsen mixes`: whether Kelson's reactions to faults ever leave its clients worse off than etcd's. Both
//! go through the [`Mix`] of each seed, with a writer and a lease at each member that stays.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep, sleep_until};

use super::episodes::episode;
use crate::call::{PREFIX, Txn, TxnOp};
use crate::client::Client;
use crate::cluster::Target;
use crate::dial::peer_url;
use crate::feature::Feature;
use crate::history::{Call, Op, Outcome, SPARSE, WatchWhat};
use crate::nemesis::mix::{LENGTH, Mix};
use crate::plan::{Plan, PlanArgs};
use crate::report::{Extra, Summary};
use crate::run::{Run, inside};
use crate::workload::Load;
use crate::{features, wait};

/// How long the load runs before the faults.
const BEFORE: Duration = Duration::from_secs(1);
/// A request fails after this time, or after the second if the cluster was idle.
const DEADLINE: Duration = Duration::from_secs(5);
const IDLE_DEADLINE: Duration = Duration::from_secs(15);
const PUT_EVERY: Duration = Duration::from_millis(50);
const RENEW_EVERY: Duration = Duration::from_secs(1);
const BURST_PUTS: usize = 110;
const BURST_VALUE_BYTES: usize = 700_000;
const BURST_WRITERS: usize = 6;
/// The abandoned lease lives so long that a restart of its time in the middle of the faults shows.
const ABANDONED_TTL: i64 = 20;
const RENEWED_TTL: i64 = 9;
/// How long after the faults a run waits for the end of the abandoned lease.
const LEASE_WAIT: Duration = Duration::from_secs(40);

/// What each run measures. Less is better.
const FIGURES: [&str; 4] =
    ["failed requests", "failed after silence", "longest gap, s", "a lease ends after, s"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of mixes, from --seed on
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u32).range(1..))]
    seeds: u32,
    /// Give the mix of --seed only to --target, and compare nothing
    #[arg(long, conflicts_with = "seeds")]
    alone: bool,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { seeds, alone, plan }: Args) -> Result<bool, String> {
    let plan = plan.plan("mixes")?;
    if plan.members < 3 {
        return Err("a mix needs 3 members".into());
    }
    if alone {
        return play(plan).map_err(|error| error.to_string());
    }
    let mut table = format!("| seed | {} | worse | faults |\n", FIGURES.join(" | "));
    table += "|---|---|---|---|---|---|---|\n";
    let mut missed = Vec::new();
    for seed in (0..seeds).map(|number| plan.seed.wrapping_add(number.into())) {
        if !holds(&plan, seed, &mut table)? {
            missed.push(seed);
        }
    }
    println!("\n{table}\nEach cell is etcd / Kelson. Seeds that missed: {missed:?}");
    Ok(missed.is_empty())
}

/// A worse figure may be chance, so it counts only the second time. A violation counts at once.
fn holds(plan: &Plan, seed: u64, table: &mut String) -> Result<bool, String> {
    let mix = Mix::draw(seed);
    let words = ["mixes".to_owned(), "--alone".to_owned(), format!("--seed={seed}")];
    let of_etcd = Plan { target: Target::Etcd, bin: plan.etcd_bin.clone(), ..plan.clone() };
    for attempt in 1..=2 {
        let summary = |own: &Plan| {
            let place = plan.dir().join(format!("{seed}-{}-{attempt}", own.target.name()));
            episode(own, &words, &place)?.ok_or(format!("no result in {}", place.display()))
        };
        let etcd = summary(&of_etcd)?;
        let kelson = summary(plan)?;
        let mut worse = worse(&etcd, &kelson, mix.election_timeout());
        worse.extend((!kelson.valid).then_some("a violation"));
        let cells = [0, 1, 2, 3]
            .map(|at| format!("{:.1} / {:.1}", etcd.measured[at].1, kelson.measured[at].1));
        *table += &format!("| {seed} | {} | {} | {mix:?} |\n", cells.join(" | "), worse.join("; "));
        if worse.is_empty() || !kelson.valid {
            return Ok(worse.is_empty());
        }
    }
    Ok(false)
}

/// The figures in which Kelson exceeds etcd by more than their margin.
fn worse(etcd: &Summary, kelson: &Summary, election_timeout: Duration) -> Vec<&'static str> {
    let margins = [0.0, 0.0, election_timeout.as_secs_f64().max(1.0), 10.0];
    let is_worse = |at: &usize| kelson.measured[*at].1 > etcd.measured[*at].1 + margins[*at];
    (0..FIGURES.len()).filter(is_worse).map(|at| FIGURES[at]).collect()
}

fn play(mut plan: Plan) -> io::Result<bool> {
    let mix = Mix::draw(plan.seed);
    println!("{mix:?}");
    let timeout = mix.election_timeout().as_millis();
    plan.extra.push(format!("--election-timeout={timeout}"));
    plan.extra.push(format!("--heartbeat-interval={}", timeout / 10));
    plan.features.extend(mix.names.map(|_| Feature::Names));
    inside(&plan.clone(), async |fabric| {
        let (run, _gateway) = features::start(plan, fabric).await?;
        run.watch();
        let figures = suffer(&run, &mix).await?;
        let rows = FIGURES.into_iter().zip(figures);
        let rows = Extra::from_iter(rows.map(|(name, value)| (name.into(), value, String::new())));
        Ok(run.finish(rows).await?.valid())
    })
}

/// Returns the [`FIGURES`]. The checks of the history find lost or doubled puts, and leases that end early.
async fn suffer(run: &Run, mix: &Mix) -> io::Result<[f64; 4]> {
    let leader = run.monitor.settled(IDLE_DEADLINE).await.ok_or(io::Error::other("no leader"))?;
    let lost = mix.lost(run, leader);
    let staying = Vec::from_iter((1..=run.plan.members).filter(|member| Some(*member) != lost));
    let abandoned = grant(run, staying[0], ABANDONED_TTL).await?;
    let put =
        |process| Call::Put { key: format!("{PREFIX}{process}"), value: format!("{process}.0") };
    let mut renewers = Vec::new();
    for &member in &staying {
        let lease = grant(run, member, RENEWED_TTL).await?.detail.lease;
        renewers.push(steadily(run.load.clone(), member, RENEW_EVERY, move |_| Call::KeepAlive {
            lease,
        }));
    }
    let writers = staying.iter().map(|member| steadily(run.load.clone(), *member, PUT_EVERY, put));
    let writers = tokio::spawn(join_all(writers));
    let renewers = tokio::spawn(join_all(renewers));
    sleep(BEFORE).await;
    let begun = run.clock.now();
    let faults = async {
        let slow_disks = mix.inflict(run, leader).await?;
        let failed_after_silence = match lost {
            Some(member) => run.cluster.lock().kill(member).map(|()| 0)?,
            // A burst may outlast the faults.
            None if mix.burst_after.is_some() => 0,
            None => after_silence(run, mix, put(run.load.process())).await,
        };
        drop(slow_disks);
        run.fabric.heal();
        Ok(failed_after_silence)
    };
    let (failed_after_silence, failed_in_burst) =
        tokio::try_join!(faults, burst(run, mix, &staying))?;

    let puts = writers.await?;
    let renewals = renewers.await?;
    let failed = puts.iter().chain(&renewals).flatten().filter(|op| !op.succeeded).count();
    let gap = puts.iter().map(|puts| longest_gap(puts, begun)).max().unwrap_or(0);
    let ended = wait::within(LEASE_WAIT, || async { end_of(run, abandoned.detail.lease) }).await;
    let lived = ended.unwrap_or_else(|| run.clock.now()) - abandoned.start;
    lost.map_or(Ok(()), |member| run.cluster.lock().restart(member))?;
    let failed = failed + failed_in_burst;
    Ok([failed as f64, failed_after_silence as f64, gap as f64 / 1e9, lived as f64 / 1e9])
}

/// Grants a lease with one key.
async fn grant(run: &Run, member: usize, ttl: i64) -> io::Result<Op> {
    let client = Client::new(member, IDLE_DEADLINE);
    let process = run.load.process();
    let grant = run.load.perform(&client, process, member, Call::Grant { ttl }).await;
    let lease = grant.detail.lease;
    let put = TxnOp::Put { key: key_of(lease), value: format!("{process}.0"), lease };
    let call = Call::Txn(Txn { success: vec![put], ..Txn::default() });
    let put = run.load.perform(&client, process, member, call).await;
    match grant.error.clone().or(put.error) {
        Some(error) => Err(io::Error::other(format!("no lease before the faults: {error}"))),
        None => Ok(grant),
    }
}

fn key_of(lease: i64) -> String {
    format!("{PREFIX}lease-{lease:x}")
}

/// When a watcher first saw the key of a lease deleted.
fn end_of(run: &Run, lease: i64) -> Option<u64> {
    let key = key_of(lease);
    let ends = |what: &WatchWhat| match what {
        WatchWhat::Events { events, .. } => {
            events.iter().any(|it| it.put.is_none() && it.key == key)
        }
        _ => false,
    };
    run.watchers.records().with(|all| all.iter().find(|record| ends(&record.what)).map(|it| it.at))
}

/// Begins calls on schedule until the faults end, whether or not earlier ones have ended.
async fn steadily(
    load: Arc<Load>,
    member: usize,
    every: Duration,
    call: impl Fn(u64) -> Call,
) -> Vec<Op> {
    let client = Client::new(member, DEADLINE);
    let begun = Instant::now();
    let mut calls = tokio::task::JoinSet::new();
    for round in 0..(BEFORE + LENGTH).div_duration_f64(every) as u32 {
        sleep_until(begun + every * round + every.mul_f64(fastrand::f64())).await;
        let load = load.clone();
        let client = client.clone();
        let process = load.process();
        let call = call(process);
        calls.spawn(async move { load.perform(&client, process, member, call).await });
    }
    calls.join_all().await
}

/// Returns how many of its puts have failed. Their key lies beside the watched ones.
async fn burst(run: &Run, mix: &Mix, members: &[usize]) -> io::Result<usize> {
    let Some(after) = mix.burst_after else { return Ok(0) };
    std::fs::write(run.dir.join(SPARSE), "")?;
    sleep(after).await;
    let mut value = vec![0; BURST_VALUE_BYTES];
    fastrand::Rng::new().fill(&mut value);
    let clients = Vec::from_iter(members.iter().map(|member| Client::new(*member, DEADLINE)));
    let puts = stream::iter(clients.iter().cycle().take(BURST_PUTS));
    let answers = puts.map(|client| client.put("burst", &value)).buffer_unordered(BURST_WRITERS);
    Ok(answers.filter(|answer| std::future::ready(answer.is_err())).count().await)
}

/// Makes a put after two election timeouts without a write, because a leader whose heartbeats fail keeps
/// its lease for one. Then adds a learner. Returns how many of the two have failed.
async fn after_silence(run: &Run, mix: &Mix, put: Call) -> usize {
    sleep((2 * mix.election_timeout()).max(Duration::from_secs(2))).await;
    let Some(leader) = run.monitor.settled(IDLE_DEADLINE).await else { return 2 };
    let client = Client::new(leader, IDLE_DEADLINE);
    let put = run.load.perform(&client, run.load.process(), leader, put).await;
    let added = client.member_add(peer_url(run.plan.members + 1), true).await;
    let added = added.inspect_err(|status| run.say(&format!("no member added: {status}")));
    usize::from(put.outcome != Outcome::Ok) + usize::from(added.is_err())
}

/// The longest time during the faults without an acknowledged put. Unit: nanoseconds.
fn longest_gap(puts: &[Op], begun: u64) -> u64 {
    let end = begun + LENGTH.as_nanos() as u64;
    let acknowledged = puts.iter().filter(|put| put.succeeded).map(|put| put.end.clamp(begun, end));
    let mut times = Vec::from_iter(acknowledged.chain([begun, end]));
    times.sort_unstable();
    times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_is_worse_only_beyond_its_margin() {
        let summary = |figures: [f64; 4]| {
            let summary = serde_json::json!({
                "command": "mixes", "target": "", "version": "", "members": 3, "seed": 1,
                "valid": true, "violations": 0, "measured": figures.map(|it| ("", it, "")),
            });
            serde_json::from_value::<Summary>(summary).expect("a summary")
        };
        let etcd = summary([3.0, 0.0, 2.0, 20.0]);
        let worse = |figures| worse(&etcd, &summary(figures), Duration::from_secs(1));
        assert_eq!(worse([3.0, 0.0, 3.0, 30.0]), [""; 0]);
        assert_eq!(worse([4.0, 1.0, 3.1, 30.1]), FIGURES);
    }
}
