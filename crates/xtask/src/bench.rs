//! `cargo xtask bench [NAME...]`: runs the benchmarks in `benches`, or only the named files, and
//! ends with one table of their results. The head of each file says which result to expect.

use std::fs;
use std::path::Path;
use std::time::SystemTime;

use kelson_testkit::tree::files_below;
use serde_json::Value;

use crate::binaries::{cargo, root, run_command};

/// The result of one benchmark.
struct Measured {
    name: String,
    /// Median time of one element, or of one call if the benchmark counts no elements.
    nanos: f64,
}

pub(crate) fn run(names: &[String]) -> Result<(), String> {
    let begun = SystemTime::now();
    let mut command = cargo();
    command.args(["bench", "-p", "kelson-benches"]);
    if names.is_empty() {
        command.arg("--benches");
    }
    for name in names {
        command.args(["--bench", name]);
    }
    run_command(&mut command)?;
    let mut found = Vec::new();
    for results in files_below(&root().join("target/criterion")) {
        let is_new =
            fs::metadata(&results).and_then(|file| file.modified()).is_ok_and(|at| at >= begun);
        if is_new && results.ends_with("new/estimates.json") {
            let benchmark = read(&results.with_file_name("benchmark.json"))?;
            found.push(measured(&benchmark, &read(&results)?)?);
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    println!("\n| benchmark | us | per second |\n|---|---|---|");
    for Measured { name, nanos } in found {
        println!("| {name} | {:.2} | {:.0} |", nanos / 1e3, 1e9 / nanos);
    }
    Ok(())
}

fn read(path: &Path) -> Result<Value, String> {
    let text = fs::read(path).map_err(|error| format!("read {}: {error}", path.display()))?;
    serde_json::from_slice(&text).map_err(|error| format!("parse {}: {error}", path.display()))
}

fn measured(benchmark: &Value, results: &Value) -> Result<Measured, String> {
    let name = benchmark["full_id"].as_str().ok_or("criterion has written no name")?;
    let median = results["median"]["point_estimate"].as_f64();
    let median = median.ok_or_else(|| format!("criterion has written no median for {name}"))?;
    let elements = benchmark["throughput"]["Elements"].as_f64().unwrap_or(1.0);
    Ok(Measured { name: name.to_owned(), nanos: median / elements })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn times_are_those_of_one_element() {
        let results = json!({"median": {"point_estimate": 500.0}});
        let time = |benchmark: Value| measured(&benchmark, &results).map(|found| found.nanos);
        assert_eq!(time(json!({"full_id": "a", "throughput": {"Elements": 100}})), Ok(5.0));
        assert_eq!(time(json!({"full_id": "a", "throughput": null})), Ok(500.0));
        assert!(time(json!({})).is_err());
    }
}
