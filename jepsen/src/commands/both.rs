//! `jepsen both COMMAND`: runs a command with the same seed against etcd and then Kelson, each in a
//! separate process, and prints a table of their measurements.

use std::path::PathBuf;
use std::process::Command;

use crate::plan::{PlanArgs, parse};
use crate::report::{Summary, number};
use crate::sys;

/// The options that `both` reads itself. They may stand anywhere among those of the command.
const OWN: [&str; 5] = ["--seed", "--store", "--into", "--etcd-bin", "--kelson-bin"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Such as failover, smoke or replace
    command: String,
    /// Its options, and --etcd-bin PATH and --kelson-bin PATH
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    options: Vec<String>,
}

#[derive(clap::Args)]
struct Own {
    #[arg(long)]
    kelson_bin: Option<PathBuf>,
    #[command(flatten)]
    plan: PlanArgs,
}

pub(crate) fn run(Args { command, options }: Args) -> Result<bool, String> {
    let mut own = Vec::new();
    let mut rest = Vec::new();
    let mut words = options.into_iter();
    while let Some(word) = words.next() {
        let is_own = OWN.contains(&word.split('=').next().unwrap_or_default());
        let has_value = word == "--flag" || OWN.contains(&word.as_str());
        let value = if has_value { words.next() } else { None };
        if is_own { &mut own } else { &mut rest }.extend([word].into_iter().chain(value));
    }
    let Own { kelson_bin, plan } = parse(&own)?;
    let plan = plan.plan("both")?;
    // There are two run directories, so `--into` names the directory above them.
    let seed = plan.seed;
    let store = plan.into.unwrap_or(plan.store);
    let bins = [plan.etcd_bin, kelson_bin.unwrap_or(plan.bin)];
    let binary = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut summaries = Vec::new();
    for (target, bin) in ["etcd", "kelson"].into_iter().zip(bins) {
        let dir = store.join(format!("{command}-{target}-{seed}"));
        // An earlier run with this seed may have left a summary, which says nothing about this run.
        std::fs::remove_file(dir.join("summary.json")).ok();
        let mut child = Command::new(&binary);
        child.args([&command, "--target", target, "--store"]).arg(&store).args(&rest);
        child.arg("--into").arg(&dir);
        child.args(["--seed", &seed.to_string(), "--bin"]).arg(bin);
        sys::tie(&mut child);
        let status = child.status().map_err(|error| error.to_string())?;
        let summary = std::fs::read(dir.join("summary.json"))
            .map_err(|error| format!("{target} left no summary ({status}): {error}"))?;
        let summary = serde_json::from_slice(&summary).map_err(|error| error.to_string())?;
        summaries.push(summary);
    }
    let table = table(&summaries);
    println!("\n{table}");
    let path = store.join(format!("{command}-both-{seed}.md"));
    std::fs::write(&path, table).map_err(|error| error.to_string())?;
    println!("table in {}", path.display());
    Ok(summaries.iter().all(|summary| summary.valid))
}

fn table(summaries: &[Summary]) -> String {
    let row = |cells: Vec<String>| format!("| {} |\n", cells.join(" | "));
    let line = |name: &str, cell: &dyn Fn(&Summary) -> String| {
        row(std::iter::once(name.to_owned()).chain(summaries.iter().map(cell)).collect())
    };
    let mut out = line("", &|one| format!("{} {}", one.target, one.version));
    out += &line("---", &|_| "---".into());
    out += &line("members", &|one| one.members.to_string());
    out += &line("verdict", &|one| if one.valid { "valid" } else { "VIOLATED" }.into());
    let Some(first) = summaries.first() else { return out };
    for (name, _, unit) in &first.measured {
        out += &line(name, &|one| {
            let found = one.measured.iter().find(|(other, ..)| other == name);
            found.map_or("-".into(), |(_, value, _)| format!("{} {unit}", number(*value)))
        });
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here `both` starts this test binary, which refuses the arguments and leaves no summary.
    #[test]
    fn the_summary_of_an_earlier_run_does_not_count() {
        let store = tempfile::tempdir().expect("a directory");
        for target in ["etcd", "kelson"] {
            let dir = store.path().join(format!("failover-{target}-7"));
            std::fs::create_dir(&dir).expect("a directory");
            let summary = serde_json::json!({
                "command": "failover", "target": target, "version": "3.7.3", "members": 3,
                "seed": 7, "valid": true, "violations": 0, "measured": [],
            });
            std::fs::write(dir.join("summary.json"), summary.to_string()).expect("a summary");
        }
        let store = store.path().display().to_string();
        let words = ["failover", "--seed", "7", "--store", &store].map(str::to_owned);
        let ended = run(parse(&words).expect("valid"));
        assert!(ended.is_err_and(|error| error.contains("left no summary")));
    }
}
