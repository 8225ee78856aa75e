//! One member grows from 1 to 50 million keys: restart, memory, lists and watches at each size.

use std::time::Instant;

use procfs::{Current, Meminfo};

use super::work::light;
use super::{Cluster, Options};
use crate::servers;

/// Selects this measurement on the command line.
pub(super) const NAME: &str = "scale";

const MILLIONS: [u64; 4] = [1, 5, 15, 50];

pub(super) fn measure(options: &Options) -> Result<(), String> {
    let machine_mib = Meminfo::current().map_err(|error| error.to_string())?.mem_total >> 20;
    println!(
        "| | million keys | restart, s | memory, MiB | disk, MiB | page of a list, ms | watch event, ms |"
    );
    println!("|---|---|---|---|---|---|---|");
    for peer in &options.pair {
        let mut cluster = Cluster::start(peer, 1);
        let mut filled = 0;
        let mut mib_per_million = 0;
        // Keys of another length are other keys.
        for (key_size, millions) in (16..).zip(MILLIONS) {
            let expected = mib_per_million * millions;
            if expected > machine_mib * 3 / 4 {
                println!("| {} | {millions} | | would need {expected} | | | |", peer.name);
                break;
            }
            let keys = (millions - filled) * 1_000_000;
            let sizes = format!("--key-size={key_size} --val-size=64 --key-space-size={keys}");
            let fill = format!("txn-put {sizes} --txn-ops=125 --total={}", keys / 125);
            median(options, &cluster, 20, &fill, "txn")?;
            filled = millions;
            let member = &mut cluster.running.members[0];
            member.stop();
            let begin = Instant::now();
            member.try_spawn()?;
            let restart = begin.elapsed().as_secs_f64();
            let memory = servers::rss_mib(member.pid());
            let disk = servers::disk_mib(&member.data_dir);
            mib_per_million = memory / millions;
            // The range has seven eighths of the keys.
            let list =
                median(options, &cluster, 1, "range ! \u{10000} --limit=500 --total=5", "range")?;
            let watch = median(options, &cluster, 1, "watch-latency --put-total=200", "event")?;
            println!(
                "| {} | {millions} | {restart:.1} | {memory} | {disk} | {list:.2} | {watch:.2} |",
                peer.name
            );
        }
    }
    Ok(())
}

/// Runs a work, and returns the median time of one kind of its calls. Unit: milliseconds.
fn median(
    options: &Options,
    cluster: &Cluster,
    clients: usize,
    args: &str,
    kind: &str,
) -> Result<f64, String> {
    let result = light(options.bench(), cluster, (clients, 1), args)?;
    let is_clean = result["errors"].as_object().is_some_and(|errors| errors.is_empty());
    let time = result["kinds"][kind]["p50_ms"].as_f64().filter(|_| is_clean);
    time.ok_or_else(|| format!("{args}, {}: {result}", cluster.peer))
}
