//! `check`: measures how fast the cluster accepts writes, and how much memory they cost.
//!
//! The command does not use `kelson bench`, because its load and its verdicts must match
//! `etcdctl check`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::Command;
use futures::future::join_all;
use kelson_api::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest, RangeRequest,
};
use kelson_client::Client;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::args::{command, group, switch, text};
use super::keys::prefix_end;
use super::settings::Settings;
use super::{Invocation, go};
use crate::common::failure::{BAD_FEATURE, Failure, INVALID_INPUT};
use crate::common::progress::{Progress, Unit};
use crate::common::signals::StopSignals;

/// How long `check perf` writes. Source: etcdctl.
const DURATION: Duration = Duration::from_secs(60);
/// Longest time to remove what was written. Source: etcdctl.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The cluster fails above these values. Unit: seconds. Source: etcdctl.
const SLOWEST_MAX: f64 = 0.5;
const DEVIATION_MAX: f64 = 0.1;

/// A size of the load: writes per second of `check perf`, keys of `check datascale`, clients.
/// Source: etcdctl.
struct Load {
    names: [&'static str; 2],
    writes_per_second: u32,
    keys: u64,
    clients: u32,
}

const LOADS: [Load; 4] = [
    Load { names: ["s", "small"], writes_per_second: 150, keys: 10_000, clients: 50 },
    Load { names: ["m", "medium"], writes_per_second: 1_000, keys: 100_000, clients: 200 },
    Load { names: ["l", "large"], writes_per_second: 8_000, keys: 1_000_000, clients: 500 },
    Load { names: ["xl", "xLarge"], writes_per_second: 15_000, keys: 3_000_000, clients: 1_000 },
];

pub(super) fn commands() -> [Command; 1] {
    let with_flags = |command: Command, prefix: &'static str| {
        command
            .arg(text("load", "SIZE", "s, m, l or xl").default_value("s"))
            .arg(text("prefix", "PREFIX", "where to write").default_value(prefix))
            .arg(switch("auto-compact", "compact the history afterwards"))
            .arg(switch("auto-defrag", "defragment the endpoints afterwards"))
    };
    let perf = command(
        "perf [options]",
        "Writes for a minute, and checks throughput and latency.",
        &["check perf --load=m"],
    );
    let datascale = command(
        "datascale [options]",
        "Writes many keys, and shows how much memory they take.",
        &["check datascale --auto-compact --auto-defrag"],
    );
    [group("check", "Measures the speed and the memory of a cluster.")
        .subcommand(with_flags(perf, "/etcdctl-check-perf/"))
        .subcommand(with_flags(datascale, "/etcdctl-check-datascale/"))]
}

pub(super) async fn check(invocation: Invocation<'_>) -> Result<(), Failure> {
    let (name, invocation) = invocation.subcommand();
    let wanted = invocation.text("load");
    let load = LOADS.iter().find(|load| load.names.contains(&wanted.as_str()));
    let load = load.ok_or_else(|| {
        Failure::new(BAD_FEATURE, format!("unknown load option {wanted}\nExample: --load=m"))
    })?;
    let settings = invocation.settings().await?;
    let prefix = Bytes::from(invocation.text("prefix"));
    let client = settings.client(None).await?;
    let key = prefix.clone();
    let range_end = prefix_end(&prefix);
    let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
    if !client.call(request).await?.kvs.is_empty() {
        let quoted = go::quote(&prefix);
        let shown = String::from_utf8_lossy(&prefix);
        let text =
            format!("prefix {quoted} has keys. Delete with 'etcdctl del --prefix {shown}' first");
        return Err(Failure::new(INVALID_INPUT, text));
    }
    match name {
        "perf" => perf(invocation, &settings, &client, load, prefix).await,
        _ => datascale(invocation, &settings, &client, load, prefix).await,
    }
}

/// Creates the clients of a load, each with its own connection, and spreads them over the
/// endpoints.
async fn clients(settings: &Settings, load: &Load) -> Result<Vec<Client>, Failure> {
    let endpoints = &settings.options.endpoints;
    let opening = (0..load.clients as usize).map(|number| {
        let mut endpoints = endpoints.clone();
        let count = endpoints.len();
        endpoints.rotate_left(number % count);
        settings.client_of(endpoints, None)
    });
    join_all(opening).await.into_iter().collect()
}

/// The times of all requests of one client, and its errors.
#[derive(Default)]
struct Results {
    seconds: Vec<f64>,
    errors: BTreeMap<String, u64>,
}

impl Results {
    async fn put(&mut self, client: &Client, key: Bytes, value: Bytes) {
        let started = Instant::now();
        match client.call(PutRequest { key, value, ..PutRequest::default() }).await {
            Ok(_) => self.seconds.push(started.elapsed().as_secs_f64()),
            Err(error) => *self.errors.entry(error.to_string()).or_default() += 1,
        }
    }

    fn join(all: Vec<Results>) -> Results {
        let mut joined = Results::default();
        for results in all {
            joined.seconds.extend(results.seconds);
            for (error, count) in results.errors {
                *joined.errors.entry(error).or_default() += count;
            }
        }
        joined
    }

    fn print_errors(&self) {
        println!("FAIL: too many errors");
        self.errors.iter().for_each(|(error, count)| println!("FAIL: ERROR({error}) -> {count}"));
    }
}

/// Returns a random key, which no other client writes. It is padded with zeros.
fn random_key(prefix: &Bytes, random: &RandomState, number: u64, padding: usize) -> Bytes {
    let mut key = prefix.to_vec();
    key.extend_from_slice(&random.hash_one(number).to_be_bytes());
    key.resize(prefix.len() + padding, 0);
    key.into()
}

async fn perf(
    invocation: Invocation<'_>,
    settings: &Settings,
    client: &Client,
    load: &Load,
    prefix: Bytes,
) -> Result<(), Failure> {
    let mut signals = StopSignals::listen()?;
    let clients = clients(settings, load).await?;
    let written = Arc::new(AtomicU64::new(0));
    let random = RandomState::new();
    let started = Instant::now();
    let pause = Duration::from_secs(1) * load.clients / load.writes_per_second;
    let workers = clients.into_iter().enumerate().map(|(number, client)| {
        let written = Arc::clone(&written);
        let random = random.clone();
        let prefix = prefix.clone();
        let offset = pause * u32::try_from(number).unwrap_or(0) / load.clients;
        tokio::spawn(async move {
            let value = Bytes::from(vec![0; 1024]);
            let mut ticks = interval_at(started + offset, pause);
            // After a slow response, the client sends the delayed requests at once, so the load
            // stays the same.
            ticks.set_missed_tick_behavior(MissedTickBehavior::Burst);
            let mut results = Results::default();
            while ticks.tick().await < started + DURATION && started.elapsed() < DURATION {
                let key =
                    random_key(&prefix, &random, written.fetch_add(1, Ordering::Relaxed), 256);
                results.put(&client, key, value.clone()).await;
            }
            results
        })
    });
    let workers: Vec<_> = workers.collect();
    let total = u64::from(load.writes_per_second) * DURATION.as_secs();
    let mut progress = Progress::new("writing", Unit::Keys);
    let ended = async {
        let mut joined = std::pin::pin!(join_all(workers));
        loop {
            tokio::select! {
                results = &mut joined => break results,
                () = tokio::time::sleep(Duration::from_millis(250)) => {
                    progress.set(written.load(Ordering::Relaxed), total);
                }
            }
        }
    };
    let ended = tokio::select! {
        () = signals.received() => None,
        results = ended => Some(results),
    };
    drop(progress);
    let took = started.elapsed().as_secs_f64();
    clean_up(invocation, settings, client, &prefix).await?;
    let Some(ended) = ended else { return Err(Failure::error("interrupted")) };
    let results = ended.into_iter().collect::<Result<Vec<_>, _>>().map_err(Failure::error)?;
    print_verdict(&Results::join(results), took, load)
}

/// Prints the verdict in the words of etcdctl.
fn print_verdict(results: &Results, took: f64, load: &Load) -> Result<(), Failure> {
    let count = results.seconds.len() as f64;
    let average = results.seconds.iter().sum::<f64>() / count.max(1.0);
    let slowest = results.seconds.iter().copied().fold(0.0, f64::max);
    let squares = results.seconds.iter().map(|seconds| (seconds - average).powi(2));
    let deviation = (squares.sum::<f64>() / count.max(1.0)).sqrt();
    let rate = count / took;
    let mut is_good = results.errors.is_empty();
    if !is_good {
        results.print_errors();
    }
    let mut report = |is_within: bool, good: String, bad: String| {
        println!("{}", if is_within { good } else { bad });
        is_good &= is_within;
    };
    let whole = rate as u64 + 1;
    report(
        rate / f64::from(load.writes_per_second) > 0.9,
        format!("PASS: Throughput is {whole} writes/s"),
        format!("FAIL: Throughput too low: {whole} writes/s"),
    );
    report(
        slowest <= SLOWEST_MAX,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    );
    report(
        deviation <= DEVIATION_MAX,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    );
    println!("{}", if is_good { "PASS" } else { "FAIL" });
    if is_good { Ok(()) } else { Err(Failure::said(1)) }
}

async fn clean_up(
    invocation: Invocation<'_>,
    settings: &Settings,
    client: &Client,
    prefix: &Bytes,
) -> Result<(), Failure> {
    let client = client.until(Some(Instant::now() + CLEANUP_TIMEOUT));
    let key = prefix.clone();
    let range_end = prefix_end(prefix);
    let request = DeleteRangeRequest { key, range_end, ..DeleteRangeRequest::default() };
    let revision = match client.call(request).await {
        Ok(response) => response.header.map_or(0, |header| header.revision),
        Err(error) => {
            println!("FAIL: Cleanup failed during key deletion: ERROR({error})");
            return Ok(());
        }
    };
    if invocation.is_set("auto-compact") {
        println!("Compacting with revision {revision}");
        client.call(CompactionRequest { revision, physical: true }).await?;
        println!("Compacted with revision {revision}");
    }
    if invocation.is_set("auto-defrag") {
        for endpoint in &settings.options.endpoints {
            println!("Defragmenting {endpoint:?}");
            let client = settings.client_of(vec![endpoint.clone()], None).await?;
            let client = client.until(Some(Instant::now() + CLEANUP_TIMEOUT));
            client.call(DefragmentRequest {}).await?;
            println!("Defragmented {endpoint:?}");
        }
    }
    Ok(())
}

async fn datascale(
    invocation: Invocation<'_>,
    settings: &Settings,
    client: &Client,
    load: &Load,
    prefix: Bytes,
) -> Result<(), Failure> {
    let mut signals = StopSignals::listen()?;
    let before = resident_memory(client, "before").await?;
    let clients = clients(settings, load).await?;
    println!(
        "Start data scale check for work load [{} key-value pairs, 1024 bytes per key-value, {} \
         concurrent clients].",
        load.keys, load.clients
    );
    let written = Arc::new(AtomicU64::new(0));
    let random = RandomState::new();
    let keys = load.keys;
    let workers = clients.into_iter().map(|client| {
        let written = Arc::clone(&written);
        let random = random.clone();
        let prefix = prefix.clone();
        tokio::spawn(async move {
            let value = Bytes::from(vec![0; 512]);
            let mut results = Results::default();
            loop {
                let number = written.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return results;
                }
                results
                    .put(&client, random_key(&prefix, &random, number, 512), value.clone())
                    .await;
            }
        })
    });
    let workers: Vec<_> = workers.collect();
    let mut progress = Progress::new("writing", Unit::Keys);
    let mut joined = std::pin::pin!(join_all(workers));
    let ended = loop {
        tokio::select! {
            results = &mut joined => break Some(results),
            () = signals.received() => break None,
            () = tokio::time::sleep(Duration::from_millis(250)) => {
                progress.set(written.load(Ordering::Relaxed).min(keys), keys);
            }
        }
    };
    drop(progress);
    let after = resident_memory(client, "after").await;
    clean_up(invocation, settings, client, &prefix).await?;
    let Some(ended) = ended else { return Err(Failure::error("interrupted")) };
    let results = ended.into_iter().collect::<Result<Vec<_>, _>>().map_err(Failure::error)?;
    let results = Results::join(results);
    let used = (after? - before) / f64::from(1 << 20);
    if !results.errors.is_empty() {
        results.print_errors();
        return Err(Failure::said(1));
    }
    println!("PASS: Approximate system memory used : {used:.2} MB.");
    Ok(())
}

/// Memory of the first endpoint, from its metrics. Unit: bytes.
async fn resident_memory(client: &Client, when: &str) -> Result<f64, Failure> {
    let page = client.page("/metrics").await;
    let page = page.inspect_err(|error| println!("fetch error: {error}")).unwrap_or_default();
    let mut lines =
        page.lines().filter_map(|line| line.strip_prefix("process_resident_memory_bytes "));
    let bytes =
        lines.next().and_then(|value| value.trim().parse().ok()).filter(|bytes| *bytes > 0.0);
    bytes.ok_or_else(|| {
        println!("FAIL: Could not read process_resident_memory_bytes {when} the put operations.");
        Failure::said(1)
    })
}
