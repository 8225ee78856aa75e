//! `jepsen replay DIR`: repeats a recorded run several times with the same arguments, seed and
//! schedule, and counts violations. Runs with real processes do not repeat exactly, so the count
//! shows how reliably the problem occurs.

use std::path::Path;

use serde_json::Value;

use super::episodes::{Tally, episode};
use crate::plan::{Plan, parse};
use crate::run::{self};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The directory of a recorded run
    dir: String,
    #[arg(long, default_value_t = 5)]
    times: u64,
}

pub(crate) fn run(Args { dir, times }: Args) -> Result<bool, String> {
    let dir = run::existing(&dir)?;
    let schedule = dir.join("schedule.json");
    if !schedule.exists() {
        return Err(format!("{} is missing: only `run` can be replayed", schedule.display()));
    }
    let text = std::fs::read(dir.join("run.json")).map_err(|error| format!("run.json: {error}"))?;
    let about: Value =
        serde_json::from_slice(&text).map_err(|error| format!("run.json: {error}"))?;
    let (plan, mut words) = recorded(&about).ok_or("run.json does not tell how it was run")??;
    words.extend(["--seed".to_owned(), plan.seed.to_string(), "--schedule".to_owned()]);
    words.push(schedule.display().to_string());
    let mut tally = Tally::default();
    for time in 1..=times {
        let place = replayed(dir, time);
        if place.exists() {
            std::fs::remove_dir_all(&place).map_err(|error| error.to_string())?;
        }
        let summary = episode(&plan, &words, &place)?;
        tally.add(summary.as_ref());
        let verdict = summary.map_or("no result".to_owned(), |summary| summary.verdict);
        println!("replay {time} of {times}: {verdict}");
    }
    println!("violated {} times of {times}", tally.violated);
    tally.end()
}

fn replayed(dir: &Path, time: u64) -> std::path::PathBuf {
    dir.join(format!("replay-{time}"))
}

/// The plan of a recorded run, and the arguments that are not part of the plan.
fn recorded(about: &Value) -> Option<Result<(Plan, Vec<String>), String>> {
    let words = about.get("arguments")?.as_array()?;
    let mut words = words.iter().filter_map(|word| word.as_str().map(str::to_owned));
    let command = words.next()?;
    let seed = about.get("seed")?.as_u64()?;
    let args = parse(&words.collect::<Vec<_>>()).and_then(super::run::Args::for_replay);
    Some(
        args.map(|(plan, rest)| {
            (Plan { seed, into: None, ..plan }, [vec![command], rest].concat())
        }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here `replay` starts this test binary, which refuses the arguments and leaves no summary.
    #[test]
    fn replays_without_a_result_are_no_success() {
        let dir = tempfile::tempdir().expect("a directory");
        let about = serde_json::json!({ "arguments": ["run", "--seconds", "30"], "seed": 1 });
        std::fs::write(dir.path().join("run.json"), about.to_string()).expect("a description");
        std::fs::write(dir.path().join("schedule.json"), "{}").expect("a schedule");
        let words = [dir.path().display().to_string(), "--times".to_owned(), "2".to_owned()];
        assert!(run(parse(&words).expect("valid")).is_err());
    }

    #[test]
    fn a_replay_has_the_options_of_its_run() {
        let line =
            "run --flag --snapshot-count=5 --class=network --rootless --schedule x --members 5";
        let about = serde_json::json!({ "arguments": Vec::from_iter(line.split(' ')), "seed": 7 });
        let (plan, words) = recorded(&about).expect("complete").expect("valid");
        assert_eq!(
            (plan.seed, plan.members, plan.extra),
            (7, 5, vec!["--snapshot-count=5".into()])
        );
        assert_eq!(
            words.join(" "),
            "run --seconds=30 --rate=300 --disk=auto --class=network --rootless"
        );
    }
}
