//! The plots in target/compare: processor time per call against the load, and against the number of keys.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::work::{fill, light};
use super::{Cluster, KEYS, Options};
use crate::binaries::root;

/// Select the plots on the command line.
pub(super) const NAMES: [&str; 2] = ["load", "size"];

/// Calls per second. The last one is no limit.
const RATES: [u64; 8] = [500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 0];

const SIZES: [u64; 4] = [10_000, 100_000, 1_000_000, 10_000_000];

/// Between two measurements, so that the server writes what it still has to write for the last one.
const CALM: Duration = Duration::from_secs(3);

/// A rate counts as held from this share on.
const HELD: f64 = 0.9;

/// Measures both servers and draws the plot.
pub(super) fn draw(name: &str, options: &Options) -> Result<(), String> {
    let mut results = Vec::new();
    for peer in &options.pair {
        if name == "load" {
            let cluster = Cluster::start(peer, 1);
            fill(options, &cluster, KEYS)?;
            for args in works(KEYS) {
                results.extend(at_all_rates(options, &cluster, &args)?);
            }
            continue;
        }
        for keys in SIZES {
            let cluster = Cluster::start(peer, 1);
            fill(options, &cluster, keys)?;
            for args in works(keys) {
                results.push(measure(options, &cluster, &args, keys)?);
            }
        }
    }
    let (x, title) = match name {
        "load" => ("per_second", "Server CPU per call, us, against calls per second"),
        _ => ("keys", "Server CPU per call, us, against the number of keys of 256 B"),
    };
    plot(name, options, &results, &["--y=server_cpu_us", "--x", x, "--title", title])
}

/// Writes the results and their plot to target/compare.
pub(super) fn plot(
    name: &str,
    options: &Options,
    results: &[Value],
    flags: &[&str],
) -> Result<(), String> {
    let folder = root().join("target/compare");
    let file = folder.join(format!("{name}.json"));
    let lines: String = results.iter().map(|result| format!("{result}\n")).collect();
    fs::create_dir_all(&folder)
        .and_then(|()| fs::write(&file, lines))
        .map_err(|error| format!("write {}: {error}", file.display()))?;
    let plot = Command::new(options.bench())
        .args(["bench", "plot"])
        .args(flags)
        .arg(&file)
        .output()
        .map_err(|error| format!("draw the plot: {error}"))?;
    if !plot.status.success() {
        return Err(format!("draw the plot: {}", String::from_utf8_lossy(&plot.stderr)));
    }
    let image = file.with_extension("svg");
    fs::write(&image, plot.stdout).map_err(|e| format!("write {}: {e}", image.display()))?;
    println!("{} is drawn from {}", image.display(), file.display());
    Ok(())
}

fn works(keys: u64) -> [String; 2] {
    [
        format!("range --consistency=s --key-space-size={keys}"),
        format!("put --val-size=256 --key-space-size={keys}"),
    ]
}

/// Raises the rate until the server does not hold it.
fn at_all_rates(options: &Options, cluster: &Cluster, args: &str) -> Result<Vec<Value>, String> {
    let mut results = Vec::new();
    for rate in RATES {
        let result = measure(options, cluster, &format!("{args} --rate={rate}"), KEYS)?;
        let per_second = result["per_second"].as_f64().unwrap_or(0.0);
        results.push(result);
        if per_second < rate as f64 * HELD {
            break;
        }
    }
    Ok(results)
}

fn measure(options: &Options, cluster: &Cluster, args: &str, keys: u64) -> Result<Value, String> {
    let work = args.split(' ').next().unwrap_or_default();
    let label = format!("{} {work}", cluster.peer);
    let args = format!("{args} --duration={}s", options.seconds);
    std::thread::sleep(CALM);
    let mut result = light(options.bench(), cluster, (1000, 100), &args)?;
    result["label"] = json!(label);
    result["keys"] = json!(keys);
    eprintln!("{label}, {keys} keys: {}/s, {} us", result["per_second"], result["server_cpu_us"]);
    Ok(result)
}
