//! Seeded mixes of honest clients against etcd and Kelson. Whatever etcd completes, Kelson has to
//! complete, in at most one and a half times etcd's time and within its bound on memory.

mod habits;

use std::path::Path;
use std::time::{Duration, Instant};

use fastrand::Rng;
use kelson_testkit::member::Member;
use procfs::{Current, Meminfo};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use self::habits::{Client, Habit, Store};
use super::Options;
use crate::servers::rss_mib;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "clients";

const RATIO_MAX: f64 = 1.5;
/// A client that takes longer has not completed.
const TIMEOUT: Duration = Duration::from_secs(180);

struct Mix {
    store: Store,
    clients: Vec<Client>,
}

impl Mix {
    fn new(seed: u64) -> Self {
        const VALUES: [usize; 6] = [100, 1000, 7000, 60_000, 300_000, 1_570_000];
        let mut random = Rng::with_seed(seed);
        let value = VALUES[seed as usize % VALUES.len()];
        let store = Store { value, keys: random.usize(10 << 20..50 << 20) / (value + 300) };
        let mut clients = Vec::new();
        for _ in 0..random.u32(3..7) {
            let habit = Habit::ALL[random.usize(..Habit::ALL.len())];
            // A slow link needs two to six seconds for the whole store.
            let rate = random.bool().then(|| store.keys * (value + 40) / random.usize(2..=6));
            clients.extend(vec![Client { habit, rate }; random.usize(1..=10)]);
        }
        clients.push(Client { habit: Habit::Lease, rate: None });
        Self { store, clients }
    }

    fn describe(&self) -> String {
        let groups = self.clients.chunk_by(|one, other| one == other).map(|group| {
            let speed = if group[0].rate.is_some() { " slow" } else { "" };
            format!("{}{speed} {:?}", group.len(), group[0].habit)
        });
        format!(
            "{} of {} B; {}",
            self.store.keys,
            self.store.value,
            Vec::from_iter(groups).join(", ")
        )
    }
}

struct Outcome {
    /// How each client has ended.
    ends: Vec<Result<Duration, String>>,
    grown_mib: u64,
}

impl Outcome {
    /// The time until the last one has ended of the clients that complete in `reference`.
    fn seconds(&self, reference: &Self) -> f64 {
        let ends = self.ends.iter().zip(&reference.ends).filter(|(_, end)| end.is_ok());
        ends.flat_map(|(end, _)| end).max().map_or(0.0, Duration::as_secs_f64)
    }
}

pub(super) fn compare(options: &Options) -> Result<(), String> {
    let runtime = Runtime::new().map_err(|error| error.to_string())?;
    let machine_mib = Meminfo::current().map_err(|error| error.to_string())?.mem_total >> 20;
    println!("| seed | mix | etcd, s / MiB | Kelson | with 512 MiB |\n|---|---|---|---|---|");
    let mut faults = Vec::new();
    for seed in options.seeds.clone() {
        let mix = Mix::new(seed);
        let etcd = run(&runtime, &options.pair[0].binary, None, &mix)?;
        let cell =
            |outcome: &Outcome| format!("{:.2} / {}", outcome.seconds(&etcd), outcome.grown_mib);
        let mut cells = vec![seed.to_string(), mix.describe(), cell(&etcd)];
        for (flag, limit_mib) in [(None, machine_mib * 3 / 4), (Some("--memory-limit=512MiB"), 512)]
        {
            let kelson = run(&runtime, &options.pair[1].binary, flag, &mix)?;
            cells.push(cell(&kelson));
            let mut fault = |text| faults.push(format!("seed {seed}, {limit_mib} MiB: {text}"));
            for (client, ends) in mix.clients.iter().zip(etcd.ends.iter().zip(&kelson.ends)) {
                match ends {
                    (Ok(_), Err(error)) => fault(format!("{:?}: {error}", client.habit)),
                    (Err(error), _) => eprintln!("seed {seed}, etcd: {:?}: {error}", client.habit),
                    _ => {}
                }
            }
            let ratio = kelson.seconds(&etcd) / etcd.seconds(&etcd);
            if ratio > RATIO_MAX {
                fault(format!("{ratio:.2} times etcd's time"));
            }
            if kelson.grown_mib > limit_mib * 3 / 8 {
                fault(format!("the member has grown by {} MiB", kelson.grown_mib));
            }
        }
        println!("| {} |", cells.join(" | "));
    }
    if faults.is_empty() { Ok(()) } else { Err(faults.join("\n")) }
}

fn run(runtime: &Runtime, binary: &Path, flag: Option<&str>, mix: &Mix) -> Result<Outcome, String> {
    let flags = flag.into_iter().chain(["--log-level=error"]).map(str::to_owned);
    let member = Member::start(binary, &Vec::from_iter(flags));
    let port = member.client_port;
    let store = mix.store;
    runtime.block_on(async {
        store.fill(port).await.map_err(|error| format!("fill {}: {error}", binary.display()))?;
        // The member still writes the keys to its disk.
        tokio::time::sleep(Duration::from_secs(2)).await;
        let before = rss_mib(member.pid());
        let start = Instant::now();
        let mut running = JoinSet::new();
        for (number, client) in mix.clients.iter().copied().enumerate() {
            running.spawn(async move {
                let end = match tokio::time::timeout(TIMEOUT, client.run(port, store, number)).await
                {
                    Ok(result) => result.map_err(|error| error.to_string()),
                    Err(_) => Err("it has not ended".to_owned()),
                };
                // The time of a lease holder is that of its pauses.
                let time =
                    if client.habit == Habit::Lease { Duration::ZERO } else { start.elapsed() };
                (number, end.map(|()| time))
            });
        }
        let mut ends = Vec::new();
        let mut highest = before;
        while !running.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            highest = highest.max(rss_mib(member.pid()));
            ends.extend(
                std::iter::from_fn(|| running.try_join_next()).map(|end| end.expect("no panic")),
            );
        }
        ends.sort();
        Ok(Outcome {
            ends: ends.into_iter().map(|(_, end)| end).collect(),
            grown_mib: highest - before,
        })
    })
}
