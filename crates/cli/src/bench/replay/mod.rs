//! `kelson bench kube --nodes N`: plays what three apiservers of such a cluster ask of their store.
//!
//! `model` has the sizes and rates, and `values` the objects. `schedule` starts the `writes` and the
//! `reads`, which share a `state`.

mod model;
mod reads;
mod schedule;
mod state;
mod values;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_api::etcdserverpb::{RangeRequest, StatusRequest};
use procfs::process::Process;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::args::Flags;
use super::{engine, plot, report};
use crate::ctl::Failure;
use crate::ctl::settings::Settings;
use crate::ctl::signals::StopSignals;
use crate::tools::print;
use crate::tools::progress::{Progress, Unit};
use model::{APISERVERS, Model, PODS};
use schedule::Times;
use state::{CALL_MAX, Replay, Tally};

/// Length of a run without `--duration`. It has two compactions, and a check of each cache.
const DURATION: Duration = Duration::from_secs(660);
/// Most nodes: ten times the largest cluster of the model.
const NODES_MAX: u64 = 1_000_000;
/// Time between two looks at the progress and at the memory of the servers.
const LOOK: Duration = Duration::from_millis(50);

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
        return Err(Failure::error(format!("--nodes is at most {NODES_MAX}, not {nodes}")));
    }
    let cycle = flags.time("cycle").filter(|cycle| *cycle >= Duration::from_secs(1));
    let cycle = cycle.ok_or_else(|| Failure::error("--cycle is at least 1s"))?;
    let (prefix, duration) = (flags.text("prefix"), flags.time("duration").unwrap_or(DURATION));
    engine::cpu_of_all(pids).map_err(Failure::error)?;
    let model = Model::new(nodes, &prefix, flags.text("values") == "random");
    let replay = Arc::new(open(flags, model).await?);
    let mut signals = StopSignals::listen()?;
    let (filled, mut memory) = (AtomicU64::new(0), 0);
    let objects = replay.model.kinds.iter().map(|kind| kind.count).sum();
    let rate = replay.model.write_rate();
    let writes = || replay.tally.lock().times.get("write").map_or(0, |all| all.count());
    let work = async {
        let start = Instant::now();
        let done = || (filled.load(Ordering::Relaxed), objects);
        let filling = follow(
            ("writing the objects", Unit::Keys),
            done,
            (pids, &mut memory),
            replay.fill(&filled),
        );
        filling.await.map_err(Failure::error)?;
        let fill_seconds = start.elapsed().as_secs_f64();
        let starting = ("the apiservers list them", Unit::Keys);
        let listed =
            follow(starting, || (0, 0), (pids, &mut memory), replay.start_apiservers()).await;
        let (start, cpu) = (Instant::now(), engine::cpu_of_all(pids).unwrap_or(0.0));
        let playing = replay.play(&listed, Times { start, end: start + duration, cycle }, &prefix);
        let done = || (writes(), (rate * duration.as_secs_f64()) as u64);
        follow(("playing", Unit::Calls), done, (pids, &mut memory), playing).await;
        let cpu = engine::cpu_of_all(pids).ok().filter(|_| !pids.is_empty()).map(|now| now - cpu);
        Ok::<_, Failure>((fill_seconds, cpu))
    };
    let (fill_seconds, cpu) = tokio::select! {
        result = work => result?,
        () = signals.received() => return Err(Failure::error("interrupted")),
    };
    let status = replay.call(&replay.clients[0][PODS], StatusRequest {}).await;
    let figures = json!({
        "command": "kube",
        "label": flags.text("label"),
        "nodes": nodes,
        "objects": objects,
        "fill_seconds": fill_seconds,
        "seconds": duration.as_secs_f64(),
        "planned_per_second": rate,
        "server_cpu_us": cpu.map(|cpu| cpu * 1e6 / writes().max(1) as f64),
        "anonymous_mib": (!pids.is_empty()).then_some(memory >> 10),
        "database_mib": status.map(|status| status.db_size >> 20),
    });
    let played = finish(figures, &replay.tally.lock(), duration);
    let file = flags.text("plot");
    if !file.is_empty() {
        let svg = plot::latencies(&format!("{nodes} nodes"), &played.json.to_string());
        // The figures of a long run are worth more than their picture.
        match svg.and_then(|svg| std::fs::write(&file, svg).map_err(|error| error.to_string())) {
            Ok(()) => eprintln!("The plot is in {file}."),
            Err(error) => eprintln!("--plot {file}: {error}"),
        }
    }
    Ok(played)
}

/// Makes the connections. Each apiserver prefers another endpoint.
async fn open(flags: Flags<'_>, model: Model) -> Result<Replay, Failure> {
    let settings = Settings::read(flags.matches).await?;
    let mut endpoints = settings.options.endpoints.clone();
    let mut clients = Vec::new();
    for _ in 0..APISERVERS {
        let mut own = Vec::new();
        for _ in &model.kinds {
            own.push(settings.client_of(endpoints.clone(), None).await?);
        }
        clients.push(own);
        endpoints.rotate_left(1);
    }
    let client = settings.client(Some(Instant::now() + CALL_MAX)).await?;
    for kind in &model.kinds {
        let (key, range_end) = (kind.prefix.clone().into(), kind.end().into());
        let count = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        if client.call(count).await.map_err(Failure::error)?.count > 0 {
            let prefix = &kind.prefix;
            return Err(Failure::error(format!(
                "{prefix} has keys; delete them, or name another --prefix"
            )));
        }
    }
    let (known, unseen, tally) = Default::default();
    Ok(Replay { model, clients, known, unseen, tally })
}

/// Shows how far `work` is, and notes the highest anonymous memory of any server, in KiB.
async fn follow<T>(
    (title, unit): (&str, Unit),
    done: impl Fn() -> (u64, u64),
    (pids, memory): (&[i32], &mut u64),
    work: impl Future<Output = T>,
) -> T {
    let mut progress = Progress::new(title, unit);
    let (mut work, mut looks) = (std::pin::pin!(work), tokio::time::interval(LOOK));
    loop {
        tokio::select! {
            result = &mut work => return result,
            _ = looks.tick() => {}
        }
        let (done, total) = done();
        progress.set(done, total);
        let each = pids.iter().filter_map(|pid| Process::new(*pid).ok()?.status().ok()?.rssanon);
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
    (json["errors"], json["wrong"]) = (json!(tally.errors), json!(tally.wrong));
    let text = print::table(&["what", "count", "median ms", "p99 ms", "slowest ms"], &rows);
    Played { json, text, has_failed: !tally.errors.is_empty() || !tally.wrong.is_empty() }
}
