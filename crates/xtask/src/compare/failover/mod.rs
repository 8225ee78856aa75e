//! What clients notice of the fault of one member. Each member has a client that knows no other one, and
//! that begins its puts on schedule, whether or not earlier ones have ended.

mod fault;

use std::collections::BTreeMap;
use std::error::Error;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use kelson_api::etcdserverpb::kv_client::KvClient;
use kelson_api::etcdserverpb::{PutRequest, RangeRequest};
use kelson_fabric::{CONTROLLER, Fabric};
use kelson_testkit::cluster::{Cluster, once_healthy};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use self::fault::Fault;
use super::{Options, Peer, columns, plot};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "failover";
const BEFORE: Duration = Duration::from_secs(1);
const DEADLINE: Duration = Duration::from_secs(5);

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone, clap::Args)]
#[command(next_help_heading = "Options of `failover`")]
pub(super) struct Settings {
    /// Only this fault; may be repeated
    #[arg(long)]
    fault: Vec<Fault>,
    /// The table has the median of so many runs
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    runs: u8,
    #[arg(long, default_value_t = 10)]
    fault_seconds: u64,
    /// Puts per second at each member
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    #[arg(long, default_value_t = 1024)]
    value_bytes: usize,
    /// What a slow sync takes
    #[arg(long, default_value_t = 300)]
    sync_ms: u64,
}

/// Times are in milliseconds since the fault began.
struct Put {
    key: String,
    begun: f64,
    ended: f64,
    /// The term in its response. `None` if it failed.
    term: Option<u64>,
}

pub(super) fn measure(options: &Options) -> Result<(), Box<dyn Error>> {
    let settings = &options.failover;
    let peers = options.chosen_peers();
    let faults = if settings.fault.is_empty() { Fault::value_variants() } else { &settings.fault };
    for &fault in faults {
        let name = fault.to_possible_value().ok_or("a fault without a name")?.get_name().to_owned();
        let mut medians = Vec::new();
        let mut points = Vec::new();
        for peer in &peers {
            let mut figures = BTreeMap::<_, Vec<f64>>::new();
            for number in 0..settings.runs {
                // The run has a thread of its own, because the thread may move into a network namespace.
                let puts =
                    std::thread::scope(|scope| scope.spawn(|| once(peer, fault, options)).join());
                let puts =
                    puts.map_err(|_| "a run has panicked")?.map_err(|error| error.to_string())?;
                points.extend(timeline(peer.name, &puts).filter(|_| number == 0));
                for (row, figure) in rows(&puts, fault, 1000.0 * settings.fault_seconds as f64) {
                    figures.entry(row).or_default().push(figure);
                }
            }
            let share = |row: &str| if row.ends_with("worst run") { 1.0 } else { 0.5 };
            medians.push(Vec::from_iter(
                figures.into_iter().map(|(row, all)| (row.clone(), quantile(all, share(&row)))),
            ));
        }
        columns::print(&name, &peers, &medians, &[]);
        plot::draw(
            &name,
            options,
            &points,
            &["--timeline", "--x=seconds", "--y=slowest_put_ms", "--title", &name],
        )?;
    }
    Ok(())
}

/// Only faults of the network need root and the fabric; the others are measured on loopback.
fn once(peer: &Peer, fault: Fault, options: &Options) -> Result<Vec<Vec<Put>>, Failure> {
    let count = options.members.max(3);
    let fabric = fault.drops_packets().then(|| Fabric::new(count, fastrand::u64(..))).transpose();
    let fabric = fabric.map_err(|error| format!("network namespaces need root: {error}"))?;
    let cluster = match &fabric {
        Some(fabric) => {
            fabric.enter(CONTROLLER).map(|()| servers::start_in(fabric, &peer.binary, count))?
        }
        None => servers::start(&peer.binary, count),
    };
    tokio::runtime::Runtime::new()?.block_on(run(
        peer,
        &cluster,
        fabric.as_ref(),
        fault,
        &options.failover,
    ))
}

/// Returns the puts of each member, those of the faulty one first.
async fn run(
    peer: &Peer,
    cluster: &Cluster,
    fabric: Option<&Fabric>,
    fault: Fault,
    settings: &Settings,
) -> Result<Vec<Vec<Put>>, Failure> {
    let count = cluster.members.len();
    cluster.wait_for_version();
    let faulty = (cluster.leader().await + usize::from(!fault.hits_leader())) % count;
    let start = Instant::now();
    let channel = |step| cluster.channel((faulty + step) % count);
    let length = |step| {
        BEFORE
            + Duration::from_secs(if step == 0 && fault.stops_member() {
                0
            } else {
                settings.fault_seconds
            })
    };
    let clients = Vec::from_iter((0..count).map(|step| {
        tokio::spawn(client(channel(step), step, start, length(step), settings.clone()))
    }));
    tokio::time::sleep(BEFORE).await;
    fault.inflict(cluster, fabric, faulty, settings.sync_ms, || {
        clients.iter().all(|it| it.is_finished())
    })?;
    let mut puts = Vec::new();
    for client in clients {
        puts.push(client.await?);
    }
    check_puts(peer, channel(1), &puts).await?;
    puts[0].retain(|_| !fault.stops_member());
    Ok(puts)
}

async fn check_puts(peer: &Peer, channel: Channel, puts: &[Vec<Put>]) -> Result<(), Failure> {
    // The keys of `client` begin with a digit.
    let all = RangeRequest {
        key: "0".into(),
        range_end: ":".into(),
        keys_only: true,
        ..Default::default()
    };
    let kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let stored = once_healthy(|| async { kv.clone().range(all.clone()).await }).await?.kvs;
    let is_lost = |put: &Put| {
        put.term.is_some()
            && stored.binary_search_by_key(&put.key.as_bytes(), |kv| &kv.key).is_err()
    };
    if puts.iter().flatten().any(is_lost) || stored.iter().any(|kv| kv.version > 1) {
        return Err(format!("{} has lost a put or applied one twice", peer.name).into());
    }
    Ok(())
}

async fn client(
    channel: Channel,
    member: usize,
    start: Instant,
    length: Duration,
    settings: Settings,
) -> Vec<Put> {
    let now = move || 1000.0 * (start.elapsed().as_secs_f64() - BEFORE.as_secs_f64());
    let mut puts = JoinSet::new();
    let mut due = Duration::ZERO;
    while due < length {
        tokio::time::sleep_until((start + due).into()).await;
        due += Duration::from_secs_f64((0.5 + fastrand::f64()) / f64::from(settings.rate));
        let key = format!("{member}/{}", puts.len());
        let mut value = vec![0; settings.value_bytes];
        fastrand::Rng::new().fill(&mut value);
        let request =
            PutRequest { key: key.clone().into(), value: value.into(), ..Default::default() };
        let mut kv = KvClient::new(channel.clone());
        let begun = now();
        puts.spawn(async move {
            let response = tokio::time::timeout(DEADLINE, kv.put(request)).await.ok();
            Put {
                key,
                begun,
                ended: now(),
                term: response.and_then(|it| Some(it.ok()?.into_inner().header?.raft_term)),
            }
        });
    }
    puts.join_all().await
}

fn rows(puts: &[Vec<Put>], fault: Fault, end: f64) -> Vec<(String, f64)> {
    let mut rows = Vec::new();
    for (name, group) in [("that member", &puts[..1]), ("the others", &puts[1..])]
        .into_iter()
        .skip(fault.stops_member().into())
    {
        let during = || group.iter().flatten().filter(|put| put.ended >= 0.0);
        let latency = |share| quantile(during().map(|put| put.ended - put.begun).collect(), share);
        let figures = [
            ("failed puts, worst run", during().filter(|put| put.term.is_none()).count() as f64),
            ("longest gap, ms", group.iter().map(|puts| gap(puts, end)).fold(0.0, f64::max)),
            ("median, ms", latency(0.5)),
            ("p99, ms", latency(0.99)),
        ];
        rows.extend(figures.map(|(row, figure)| (format!("{name}: {row}"), figure)));
    }
    let first_term = puts[1].iter().filter_map(|put| put.term).min();
    let last_term = puts[1].iter().filter_map(|put| put.term).max();
    let terms = last_term.zip(first_term).map_or(f64::NAN, |(last, first)| (last - first) as f64);
    rows.push(("new terms, worst run".to_owned(), terms));
    let replaced = puts[1].iter().filter(|put| put.term > first_term).map(|put| put.ended);
    rows.push(("a new leader serves after, ms".to_owned(), replaced.fold(f64::INFINITY, f64::min)));
    rows
}

/// The longest time without a success.
fn gap(puts: &[Put], end: f64) -> f64 {
    let mut times = Vec::from_iter(
        puts.iter()
            .filter_map(|put| put.term.and(Some(put.ended.clamp(0.0, end))))
            .chain([0.0, end]),
    );
    times.sort_by(f64::total_cmp);
    times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max)
}

fn quantile(mut figures: Vec<f64>, share: f64) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures.get((share * (figures.len() as f64 - 1.0)) as usize).copied().unwrap_or(f64::NAN)
}

/// The slowest of the puts that began in each tenth of a second.
fn timeline(label: &str, puts: &[Vec<Put>]) -> impl Iterator<Item = Value> {
    let mut slowest = BTreeMap::<u32, f64>::new();
    for put in puts.iter().flatten() {
        let latency =
            slowest.entry((put.begun / 100.0 + 10.0 * BEFORE.as_secs_f64()) as u32).or_default();
        *latency = latency.max(put.ended - put.begun);
    }
    slowest.into_iter().map(move |(tenth, ms)| json!({"label": label, "seconds": f64::from(tenth) / 10.0, "slowest_put_ms": ms}))
}
