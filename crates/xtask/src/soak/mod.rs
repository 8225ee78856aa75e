//! `cargo xtask soak`: runs a real server under everything that its storage has to handle (writes,
//! compactions, checkpoints, reads of old revisions and snapshot streams) and samples its memory
//! and file sizes every second. The soak fails if either keeps growing, or if an acknowledged write
//! is missing at the end or after a restart. It starts its own server on loopback.

mod load;
mod plot;
mod sample;
mod values;
mod verify;

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::builder::RangedU64ValueParser;
use kelson_testkit::member::Member;

use crate::programs::root;
use crate::servers;
use load::{Kind, Load};
use sample::Sample;

/// Shorter runs are not checked for growth: caches are still filling, and a third of the run has
/// fewer than two compactions.
const JUDGED_FROM: Duration = Duration::from_secs(240);
/// Largest allowed growth from the mean of the middle third of the run to that of the last third.
const GROWTH_MAX: f64 = 0.08;
/// Growth of fewer MiB than this is ignored, even if its share is large.
const GROWTH_NOISE: f64 = 16.0;

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long = "minutes", value_name = "N", default_value = "10", value_parser = minutes)]
    length: Duration,
    #[arg(long, default_value_t = 50_000, value_parser = at_least(load::WRITERS))]
    keys: usize,
    /// Writes per second
    #[arg(long, default_value_t = 3000, value_parser = at_least(1))]
    rate: usize,
    #[arg(long = "bin", value_name = "PATH", default_value_os_t = root().join("target/release/kelson"))]
    binary: PathBuf,
    /// Where the samples and the plot are written
    #[arg(long, value_name = "DIR", default_value_os_t = root().join("target/soak"))]
    out: PathBuf,
    /// Only these loads besides the writers, to find out which one causes growth
    #[arg(long, value_name = "KIND,...", value_parser = kinds)]
    beside: Option<Kinds>,
}

#[derive(Clone)]
struct Kinds(Vec<Kind>);

fn minutes(text: &str) -> Result<Duration, String> {
    let minutes = text.parse::<f64>().map_err(|error| error.to_string())?;
    Duration::try_from_secs_f64(minutes * 60.0).map_err(|error| error.to_string())
}

fn at_least(lowest: usize) -> RangedU64ValueParser<usize> {
    RangedU64ValueParser::new().range(lowest as u64..)
}

/// Parses a comma-separated list of loads.
fn kinds(names: &str) -> Result<Kinds, String> {
    let mut found = Vec::new();
    for name in names.split(',').filter(|name| !name.is_empty()) {
        let before = found.len();
        found.extend(load::KINDS.iter().filter(|(known, _)| *known == name).map(|(_, kind)| *kind));
        if found.len() == before {
            return Err(format!("there is no load called {name:?}"));
        }
    }
    Ok(Kinds(found))
}

pub(crate) fn run(options: &Options) -> Result<(), String> {
    if !options.binary.exists() {
        return Err(format!("{} is missing: build it first", options.binary.display()));
    }
    fs::create_dir_all(&options.out).map_err(|e| format!("{}: {e}", options.out.display()))?;
    let mut cluster = servers::start(&options.binary, 1);
    soak(options, &mut cluster.members[0]).inspect_err(|_| {
        cluster.keep_dir();
        eprintln!("the server's directory is kept: {}", cluster.dir().display());
    })
}

fn soak(options: &Options, server: &mut Member) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|e| format!("start the client: {e}"))?;
    let _entered = runtime.enter();
    let load = Arc::new(Load::new(server.client_port)?);
    let ledger = runtime.block_on(load::fill(&load, options.keys))?;
    println!("{} keys are filled in; the soak begins", options.keys);
    let all = load::KINDS.map(|(_, kind)| kind);
    let sampler = sample::Sampler::new(server, load.clone());
    let (ledger, samples) = runtime.block_on(load::drive(
        &load,
        ledger,
        options.beside.as_ref().map_or(&all[..], |kinds| &kinds.0),
        (options.rate, options.length),
        sample::until(sampler, std::time::Instant::now() + options.length),
    ))?;
    let names = (options.out.join("soak.csv"), options.out.join("soak.svg"));
    fs::write(&names.0, sample::csv(&samples)).map_err(|e| format!("write the samples: {e}"))?;
    let drawn = plot::svg(&samples, &load.marks());
    fs::write(&names.1, drawn).map_err(|e| format!("write the plot: {e}"))?;
    println!("{} and {} are written", names.0.display(), names.1.display());
    for line in load.summary() {
        println!("{line}");
    }
    runtime.block_on(verify::no_streams(server.client_port))?;
    runtime.block_on(verify::verify(&load, &ledger, "before a restart"))?;
    let hash = runtime.block_on(verify::hash(&load))?;
    for (signal, end) in [("a kill", Member::kill as fn(&mut Member)), ("a stop", Member::stop)] {
        end(server);
        server.try_spawn()?;
        let found = runtime.block_on(verify::hash_at(&load, hash.revision))?;
        if found != hash {
            return Err(format!("the hash after {signal} is {found:?}, it was {hash:?}"));
        }
        runtime.block_on(verify::verify(&load, &ledger, "after a restart"))?;
    }
    judge(&samples, options.length)
}

/// Checks that memory and file sizes do not keep growing.
fn judge(samples: &[Sample], length: Duration) -> Result<(), String> {
    println!("\n| mean of the third | first | middle | last | last to middle |");
    println!("|---|---|---|---|---|");
    let third = samples.len() / 3;
    let mut grown = Vec::new();
    for column in &sample::COLUMNS {
        let mean = |part: usize| {
            let part = &samples[part * third..(part + 1) * third];
            part.iter().map(column.of).sum::<f64>() / part.len().max(1) as f64
        };
        let (first, middle, last) = (mean(0), mean(1), mean(2));
        let growth = last / middle.max(f64::MIN_POSITIVE) - 1.0;
        let name = column.name;
        println!("| {name} | {first:.1} | {middle:.1} | {last:.1} | {:+.1} % |", growth * 100.0);
        if column.is_judged && growth > GROWTH_MAX && last - middle > GROWTH_NOISE {
            grown.push(name);
        }
    }
    if length < JUDGED_FROM {
        println!("too short to be judged");
        return Ok(());
    }
    if grown.is_empty() {
        println!("level: none grew by more than {:.0} %", GROWTH_MAX * 100.0);
        return Ok(());
    }
    Err(format!("not level: {}", grown.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(memory: impl Fn(f64) -> f64) -> Vec<Sample> {
        let at = |second: u32| {
            let seconds = f64::from(second);
            Sample { seconds, rss_mib: memory(seconds), ..Sample::default() }
        };
        (0..300).map(at).collect()
    }

    #[test]
    fn growth_is_found_and_a_sawtooth_is_not() {
        let long = Duration::from_secs(300);
        assert!(judge(&samples(|_| 400.0), long).is_ok());
        assert!(judge(&samples(|s| 400.0 + (s % 25.0) * 8.0), long).is_ok());
        assert!(judge(&samples(|s| 400.0 + s), long).is_err());
        assert!(judge(&samples(|s| 400.0 + s), Duration::from_secs(60)).is_ok(), "too short");
    }

    #[test]
    fn a_name_selects_all_its_loads() {
        let named = kinds("hashes,watches").expect("known").0;
        assert_eq!(named, [Kind::Hashes, Kind::Watch(1), Kind::Watch(2)]);
        assert_eq!(minutes("0.5"), Ok(Duration::from_secs(30)));
    }
}
