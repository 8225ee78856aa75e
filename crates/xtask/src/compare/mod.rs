//! `cargo xtask compare`: measures Kelson and the real etcd in one run on the same machine, with
//! fsync, and prints the ratios with their targets for docs/PERFORMANCE.md. Absolute figures depend
//! on the machine.
//!
//! `cargo xtask compare [--minutes N] [--seconds N] [NAME...]`: rounds of all works are repeated until
//! the next one would not end within `--minutes` (30). In each round, both servers do one work after
//! the other, and the next round reverses their order. `NAME` selects works, see [`work::WORKS`]; the
//! names `load` and `size` draw the plots in docs/img instead, and `scale` and `overload` print their own tables.
//! `--bin PATH` and `--peers DIR` name a
//! Kelson, and a folder with `etcd` and `benchmark`; otherwise both are built first.
//!
//! The load comes from `kelson bench`, and for two rows from etcd's `benchmark`. The command holds
//! cargo's build locks, so that no build disturbs the measurement.

mod million;
mod overload;
mod plots;
mod scale;
mod table;
mod work;

use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::peers;
use crate::programs::{cargo, root, run_command};
use crate::servers;
use table::Table;
use work::{WORKS, Work};

/// Keys that are there before the first work.
const KEYS: u64 = 100_000;

/// What to measure, and with which programs.
struct Options {
    names: Vec<String>,
    budget: Duration,
    /// Length of one measurement.
    seconds: u64,
    pair: [Peer; 2],
    benchmark: PathBuf,
}

/// A program to measure.
struct Peer {
    name: &'static str,
    binary: PathBuf,
}

/// The running members of one program.
struct Cluster {
    peer: &'static str,
    running: kelson_testkit::cluster::Cluster,
}

impl Cluster {
    fn start(peer: &Peer, members: usize) -> Cluster {
        Cluster { peer: peer.name, running: servers::start(&peer.binary, members) }
    }

    fn endpoints(&self) -> String {
        let ports =
            self.running.members.iter().map(|member| format!("127.0.0.1:{}", member.client_port));
        ports.collect::<Vec<_>>().join(",")
    }

    fn pids(&self) -> String {
        let pids = self.running.members.iter().filter_map(|member| Some(member.pid()?.to_string()));
        pids.collect::<Vec<_>>().join(",")
    }

    fn cpu_seconds(&self) -> f64 {
        self.running.members.iter().map(|member| servers::cpu_seconds(member.pid())).sum()
    }
}

pub(crate) fn run(args: &[String]) -> Result<(), String> {
    let options = Options::parse(args)?;
    let _locks = build_locks()?;
    for plot in options.names.iter().filter(|name| plots::NAMES.contains(&name.as_str())) {
        plots::draw(plot, &options)?;
    }
    if options.names.iter().any(|name| name == scale::NAME) {
        scale::measure(&options)?;
    }
    if options.names.iter().any(|name| name == overload::NAME) {
        overload::measure(&options).map_err(|error| error.to_string())?;
    }
    let is_wanted =
        |name: &str| options.names.is_empty() || options.names.iter().any(|n| n == name);
    let works: Vec<&Work> = WORKS.iter().filter(|work| is_wanted(work.name)).collect();
    let has_million = is_wanted(million::NAME);
    if works.is_empty() && !has_million {
        return Ok(());
    }
    let (started, mut table) = (Instant::now(), Table::default());
    for round in 0.. {
        let begin = Instant::now();
        let mut order = [&options.pair[0], &options.pair[1]];
        if round % 2 == 1 {
            order.reverse();
        }
        for members in [1, 3] {
            let works = works.iter().copied().filter(|work| work.members == members);
            measure(&options, order, members, &works.collect::<Vec<_>>(), &mut table)?;
        }
        if has_million {
            million::measure(&options, order, &mut table)?;
        }
        eprintln!("round {} took {} s", round + 1, begin.elapsed().as_secs());
        if started.elapsed() + begin.elapsed() > options.budget {
            break;
        }
    }
    table.print();
    Ok(())
}

/// Both clusters do one work after the other.
fn measure(
    options: &Options,
    order: [&Peer; 2],
    members: usize,
    works: &[&Work],
    table: &mut Table,
) -> Result<(), String> {
    if works.is_empty() {
        return Ok(());
    }
    let clusters = order.map(|peer| Cluster::start(peer, members));
    for cluster in &clusters {
        work::fill(options, cluster, KEYS)?;
    }
    for work in works {
        for cluster in &clusters {
            let sample = work.run(options, cluster)?;
            eprintln!("{}, {}: {sample}", work.name, cluster.peer);
            table.add(work.name, cluster.peer, &sample);
        }
    }
    Ok(())
}

impl Options {
    fn parse(args: &[String]) -> Result<Options, String> {
        let (mut names, mut minutes, mut seconds) = (Vec::new(), 30, 5);
        let (mut binary, mut folder) = (None, None);
        let mut words = args.iter();
        while let Some(word) = words.next() {
            let mut value = || words.next().ok_or_else(|| format!("{word} takes a value"));
            let number = |text: &String| {
                let number = text.parse::<u64>().ok().filter(|number| *number > 0);
                number.ok_or_else(|| format!("{word} takes a number, not {text:?}"))
            };
            match word.as_str() {
                "--minutes" => minutes = number(value()?)?,
                "--seconds" => seconds = number(value()?)?,
                "--bin" => binary = Some(PathBuf::from(value()?)),
                "--peers" => folder = Some(PathBuf::from(value()?)),
                name if names_all().any(|known| known == name) => names.push(name.to_owned()),
                other => {
                    let known = names_all().collect::<Vec<_>>().join(", ");
                    return Err(format!("compare knows no {other:?}. It has: {known}"));
                }
            }
        }
        let folder = folder.map_or_else(peers::ensure_measured, Ok)?;
        let binary = binary.map_or_else(build, Ok)?;
        Ok(Options {
            names,
            budget: Duration::from_secs(60 * minutes),
            seconds,
            pair: [
                Peer { name: "etcd", binary: folder.join("etcd") },
                Peer { name: "Kelson", binary },
            ],
            benchmark: folder.join("benchmark"),
        })
    }

    /// The program with the light client.
    fn bench(&self) -> &PathBuf {
        &self.pair[1].binary
    }
}

fn names_all() -> impl Iterator<Item = &'static str> {
    WORKS
        .iter()
        .map(|work| work.name)
        .chain([million::NAME, scale::NAME, overload::NAME])
        .chain(plots::NAMES)
}

fn build() -> Result<PathBuf, String> {
    run_command(cargo().args(["build", "--release", "-p", "kelson"]))?;
    Ok(root().join("target/release/kelson"))
}

fn build_locks() -> Result<Vec<File>, String> {
    let mut locks = Vec::new();
    for profile in ["debug", "release"] {
        let path = root().join("target").join(profile).join(".cargo-lock");
        if let Ok(file) = File::options().write(true).open(&path) {
            file.lock().map_err(|e| format!("lock {}: {e}", path.display()))?;
            locks.push(file);
        }
    }
    Ok(locks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Options, String> {
        let line = format!("--bin kelson --peers bin {line}");
        Options::parse(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn works_are_selected_by_their_names() {
        let options = parse("--minutes 2 put million").expect("valid");
        assert_eq!(options.names, ["put", "million"]);
        assert_eq!(options.budget, Duration::from_secs(120));
        for wrong in ["--minutes", "--minutes 0", "--seconds x", "--else", "putt"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
