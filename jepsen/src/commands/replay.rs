//! `jepsen replay DIR`: repeats a recorded run several times with the same arguments, seed and
//! schedule, and counts violations. Runs with real processes do not repeat exactly, so the count
//! shows how reliably the problem occurs.

use std::path::Path;

use serde_json::Value;

use super::episodes::{Tally, episode};
use crate::args::Args;
use crate::plan::Plan;
use crate::run::{self};

pub(crate) fn run(mut args: Args) -> Result<bool, String> {
    let dir = args.word().ok_or("replay needs a run directory")?;
    let times = args.number("times", 5)?;
    args.done()?;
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
    let mut args = Args::new(words);
    let plan = Plan::from_args("replay", &mut args).and_then(|plan| {
        args.text("schedule", "")?;
        Ok(Plan { seed, into: None, ..plan })
    });
    Some(plan.map(|plan| (plan, [vec![command], args.rest()].concat())))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Here `replay` starts this test program, which refuses the arguments and leaves no summary.
    #[test]
    fn replays_without_a_result_are_no_success() {
        let dir = tempfile::tempdir().expect("a directory");
        let about = serde_json::json!({ "arguments": ["run", "--seconds", "30"], "seed": 1 });
        std::fs::write(dir.path().join("run.json"), about.to_string()).expect("a description");
        std::fs::write(dir.path().join("schedule.json"), "{}").expect("a schedule");
        let words = [dir.path().display().to_string(), "--times".to_owned(), "2".to_owned()];
        assert!(run(Args::new(words.into_iter())).is_err());
    }
}
