//! `jepsen report DIR`: checks a recorded run again and redraws its timeline.

use std::path::Path;

use crate::check::violations;
use crate::fault::FaultRecord;
use crate::history::{History, load_lines};
use crate::run;
use crate::timeline::{Picture, html};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The directory of a recorded run
    dir: String,
}

pub(crate) fn run(Args { dir }: Args) -> Result<bool, String> {
    let dir = run::existing(&dir)?;
    let history = History::load(dir).map_err(|error| error.to_string())?;
    let faults = faults(dir)?;
    let violations = violations(&history);
    let verdict = if violations.is_empty() { "nothing violated" } else { "VIOLATED" };
    let title = dir.file_name().unwrap_or_default().to_string_lossy();
    let picture = Picture {
        title: &title,
        verdict,
        history: &history,
        violations: &violations,
        remarks: &[],
        faults: &faults,
    };
    let path = dir.join("timeline.html");
    std::fs::write(&path, html(&picture)).map_err(|error| error.to_string())?;
    violations.iter().for_each(|violation| println!("{violation}"));
    let count = history.ops.len();
    println!("{verdict}: {count} operations, {} faults, drawn in {}", faults.len(), path.display());
    Ok(violations.is_empty())
}

/// Not every command records faults.
fn faults(dir: &Path) -> Result<Vec<FaultRecord>, String> {
    let path = dir.join("faults.jsonl");
    if !path.exists() {
        return Ok(Vec::new());
    }
    load_lines(&path).map_err(|error| error.to_string())
}
