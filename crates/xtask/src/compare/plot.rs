//! Draws results in target/compare.

use std::fs;
use std::process::Command;

use serde_json::Value;

use super::Options;
use crate::binaries::root;

/// Writes the results and their plot to target/compare.
pub(super) fn draw(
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
