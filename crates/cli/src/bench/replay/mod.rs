//! `kelson bench kube --nodes N`: simulates the requests that the three apiservers of a Kubernetes
//! cluster with N nodes send to their store.
//!
//! `model` defines the sizes and rates, and `values` generates the objects. `schedule` starts the
//! `writes` and the `reads`, which share a `state` and make their `calls` on a `channel`.
//! `timeline` draws the result.

mod calls;
mod channel;
mod model;
mod reads;
mod schedule;
mod state;
mod timeline;
mod values;
mod writes;

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_api::etcdserverpb::{RangeRequest, StatusRequest};
use kelson_commands::common::failure::Failure;
use kelson_commands::common::print::table;
use kelson_commands::common::progress::{Progress, Unit};
use kelson_commands::common::signals::StopSignals;
use kelson_commands::eprintln;
use kelson_commands::etcdctl::settings::Settings;
use procfs::process::Process;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::args::Flags;
use super::connection::Endpoints;
use super::{engine, report};
use channel::Channel;
use model::{APISERVERS, Model, PODS};
use schedule::Times;
use state::{CALL_MAX, Replay, Tally};
use timeline::{CLIENT_DELAY, Timeline, WRITE};

/// Length of a run without `--duration`. It has two compactions, and a check of each cache.
const DURATION: Duration = Duration::from_secs(660);
/// Most nodes: ten times the largest cluster of the model.
const NODES_MAX: u64 = 1_000_000;
/// Time between two looks at the progress and at the memory of the servers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The client says so if one in a hundred writes leaves this much after its planned time.
const LATE: Duration = Duration::from_millis(10);

/// What a replay has found. It has failed if a call has, or if an answer was wrong.
pub(super) struct Played {
    pub(super) json: Value,
    pub(super) text: String,
    pub(super) has_failed: bool,
}

pub(super) async fn run(flags: Flags<'_>, pids: &[i32]) -> Result<Played, Failure> {
    flags.check_replay().map_err(Failure::error)?;
    let nodes = flags.number("nodes", 1).map_err(Failure::error)?;
    if nodes > NODES_MAX {
        return Err(Failure::error(format!("--nodes must be at most {NODES_MAX}, not {nodes}")));
    }
    let cycle = flags.time("cycle").filter(|cycle| *cycle >= Duration::from_secs(1));
    let cycle = cycle.ok_or_else(|| Failure::error("--cycle must be at least 1s"))?;
    let prefix = flags.text("prefix");
    let duration = flags.time("duration").unwrap_or(DURATION);
    engine::cpu_of_all(pids).map_err(Failure::error)?;
    let model = Model::new(nodes, &prefix, flags.text("values") == "random");
    // The process plays once, and all its tasks share this.
    let replay: &'static Replay = Box::leak(Box::new(open(flags, model).await?));
    let mut signals = StopSignals::listen()?;
    let filled = AtomicU64::new(0);
    let mut memory = 0;
    let objects = replay.model.kinds.iter().map(|kind| kind.count).sum();
    let rate = replay.model.write_rate();
    let writes = || replay.tally.lock().times.get(WRITE).map_or(0, |all| all.count());
    let work = async {
        let start = Instant::now();
        let done = || (filled.load(Ordering::Relaxed), objects);
        let filling = follow(
            ("writing the objects", Unit::Keys),
            done,
            pids,
            &mut memory,
            replay.fill(&filled),
        );
        filling.await.map_err(|refusal| Failure::error(refusal.text))?;
        let fill_seconds = start.elapsed().as_secs_f64();
        let starting = ("the apiservers list them", Unit::Keys);
        let listed =
            follow(starting, || (0, 0), pids, &mut memory, replay.start_apiservers()).await;
        let start = Instant::now();
        let cpu = engine::cpu_of_all(pids).unwrap_or(0.0);
        let own_cpu = engine::own_cpu();
        replay.tally.lock().timeline = Some(Timeline::new(start, duration));
        let times = Times { start, end: start + duration, cycle };
        let playing = tokio::spawn(replay.play(listed, times, prefix));
        let done = || (writes(), (rate * duration.as_secs_f64()) as u64);
        follow(("playing", Unit::Calls), done, pids, &mut memory, playing)
            .await
            .map_err(Failure::error)?;
        let cpu = engine::cpu_of_all(pids).ok().filter(|_| !pids.is_empty()).map(|now| now - cpu);
        Ok::<_, Failure>((fill_seconds, cpu, engine::own_cpu() - own_cpu))
    };
    let (fill_seconds, cpu, own_cpu) = tokio::select! {
        result = work => result?,
        () = signals.received() => return Err(Failure::error("interrupted")),
    };
    let status = replay.call(&replay.channels[0][PODS], StatusRequest {}).await;
    let figures = json!({
        "command": "kube",
        "label": flags.text("label"),
        "nodes": nodes,
        "objects": objects,
        "fill_seconds": fill_seconds,
        "seconds": duration.as_secs_f64(),
        "planned_per_second": rate,
        "server_cpu_us": cpu.map(|cpu| cpu * 1e6 / writes().max(1) as f64),
        "client_cpu_us": own_cpu * 1e6 / writes().max(1) as f64,
        "anonymous_mib": (!pids.is_empty()).then_some(memory >> 10),
        "database_mib": status.map(|status| status.db_size >> 20),
    });
    let tally = replay.tally.lock();
    let played = finish(figures, &tally, duration);
    let late = tally.times.get(CLIENT_DELAY).map_or(0.0, |delays| delays.quantile(0.99));
    if late > LATE.as_secs_f64() {
        eprintln!(
            "This client was late itself, by {:.0} ms at the p99, and the latencies include that. \
             Give it more CPU, or another machine.",
            late * 1e3
        );
    }
    let file = flags.text("plot");
    if let Some(timeline) = tally.timeline.as_ref().filter(|_| !file.is_empty()) {
        // The figures of a long run are worth more than their picture.
        match std::fs::write(&file, timeline.svg(&format!("{nodes} nodes"))) {
            Ok(()) => eprintln!("The plot is in {file}."),
            Err(error) => eprintln!("--plot {file}: {error}"),
        }
    }
    Ok(played)
}

/// Logs in, and checks that the prefix is free. Each apiserver prefers another endpoint.
async fn open(flags: Flags<'_>, model: Model) -> Result<Replay, Failure> {
    let settings = Settings::read(flags.matches).await?;
    let endpoints = Endpoints::new(&settings.connector, &settings.options.endpoints, None);
    let endpoints: &'static Endpoints = Box::leak(Box::new(endpoints));
    let channels = |server| model.kinds.iter().map(|_| Channel::new(endpoints, server)).collect();
    let behind = |_| model.kinds.iter().map(|_| Notify::new()).collect();
    let client = settings.client(Some(Instant::now() + CALL_MAX)).await?;
    for kind in &model.kinds {
        let key = kind.prefix.clone().into();
        let range_end = kind.end().into();
        let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        if client.call(count).await.map_err(Failure::error)?.count > 0 {
            let prefix = &kind.prefix;
            return Err(Failure::error(format!(
                "{prefix} has keys; delete them, or name another --prefix"
            )));
        }
    }
    Ok(Replay {
        channels: (0..APISERVERS).map(channels).collect(),
        behind: (0..APISERVERS).map(behind).collect(),
        endpoints: endpoints.list.len(),
        client: client.until(None),
        model,
        event_leases: Default::default(),
        values_read: Default::default(),
        known: Default::default(),
        unseen: Default::default(),
        tally: Default::default(),
    })
}

/// Shows how far `work` is, and notes the highest anonymous memory of any server, in KiB.
async fn follow<T>(
    (title, unit): (&str, Unit),
    done: impl Fn() -> (u64, u64),
    pids: &[i32],
    memory: &mut u64,
    work: impl Future<Output = T>,
) -> T {
    let mut progress = Progress::new(title, unit);
    let mut work = std::pin::pin!(work);
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = polls.tick() => {}
        }
        let (done, total) = done();
        progress.set(done, total);
        let each = pids.iter().filter_map(|pid| Process::new(*pid).ok()?.statm().ok());
        let each =
            each.map(|it| it.resident.saturating_sub(it.shared) * procfs::page_size() / 1024);
        *memory = each.fold(*memory, u64::max);
    }
}

fn finish(mut json: Value, tally: &Tally, duration: Duration) -> Played {
    let times = tally.times.iter().map(|(name, all)| {
        let ms = [all.quantile(0.5), all.quantile(0.99), all.slowest()];
        let ms = ms.map(|seconds| format!("{:.1}", seconds * 1e3));
        [(*name).to_owned(), all.count().to_string()].into_iter().chain(ms).collect()
    });
    let figures = [
        ("objects", "objects"),
        ("fill_seconds", "seconds to write them"),
        ("planned_per_second", "planned writes per second"),
        ("server_cpu_us", "server CPU per write, us"),
        ("client_cpu_us", "client CPU per write, us"),
        ("anonymous_mib", "highest anonymous memory, MiB"),
        ("database_mib", "database, MiB"),
    ];
    let figures =
        figures.map(|(field, name)| Some((name.to_owned(), json[field].as_f64()? as u64)));
    let errors = tally.errors.iter().map(|(reason, count)| (format!("failed: {reason}"), *count));
    let wrong = tally.wrong.iter().map(|(fault, count)| (format!("WRONG: {fault}"), *count));
    let counts = figures.into_iter().flatten().chain(errors).chain(wrong);
    let blank = String::new;
    let counts =
        counts.map(|(name, count)| vec![name, count.to_string(), blank(), blank(), blank()]);
    let rows: Vec<Vec<String>> = times.chain(counts).collect();
    let kinds = tally.times.iter().map(|(name, all)| (*name, all));
    json["kinds"] = report::times(kinds, duration.as_secs_f64());
    json["timeline"] = tally.timeline.as_ref().map(Timeline::json).into();
    json["errors"] = json!(tally.errors);
    json["wrong"] = json!(tally.wrong);
    let text = table(&["what", "count", "median ms", "p99 ms", "slowest ms"], &rows);
    Played { json, text, has_failed: !tally.errors.is_empty() || !tally.wrong.is_empty() }
}
