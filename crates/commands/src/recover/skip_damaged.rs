//! `kelson recover --survivor --skip-damaged`: builds a surviving member from the readable data of
//! a damaged member. The new member is built beside the damaged member, and replaces it in one
//! step. The damaged files are kept.

use std::path::Path;

use kelson_member::PeerAnswer;
use kelson_storage::{check_movable, place_member};
use tokio::runtime::Runtime;

use super::args::Flags;
use super::inspect::{Inspection, name};
use super::survivor::{confirm, go_on_alone, next_steps};
use crate::common::failure::Failure;
use crate::common::interrupt::Scratch;
use crate::etcdutl::losses::salvage;

/// Returns false if the member needs none of this.
pub(super) fn recover(
    flags: Flags<'_>,
    dirs: &[String],
    runtime: &Runtime,
) -> Result<bool, Failure> {
    let [dir] = dirs else { return Err(Failure::error("--skip-damaged takes one --data-dir")) };
    let path = Path::new(dir);
    check_movable(path).map_err(|error| Failure::error(format!("{error}: use `kelson export`")))?;
    if flags.is_on("dry-run") {
        let copy = Scratch::within(&std::env::temp_dir()).map_err(Failure::error)?;
        return build(flags, path, copy.path(), runtime).map(|built| built != Built::NotNeeded);
    }
    let draft = path.join("skip.part");
    let _may_be_missing = std::fs::remove_dir_all(&draft);
    let built = build(flags, path, &draft, runtime);
    let Ok(Built::Survivor(next_steps)) = built else {
        let _may_be_missing = std::fs::remove_dir_all(&draft);
        return built.map(|built| built != Built::NotNeeded);
    };
    // The damaged files must never have the name of a draft.
    let mut names = (1_u32..).map(|number| path.join(format!("before-skip-{number}")));
    let copy = names.find(|name| !name.exists());
    let copy = copy
        .ok_or_else(|| Failure::error("no unused directory name is left for the damaged files"))?;
    std::fs::rename(draft, &copy)
        .and_then(|()| std::fs::File::open(path)?.sync_all())
        .map_err(Failure::error)?;
    place_member(&copy, path).map_err(Failure::error)?;
    eprintln!("Done. The damaged files are in {}, unchanged. {next_steps}", copy.display());
    Ok(true)
}

#[derive(PartialEq, Eq)]
enum Built {
    NotNeeded,
    DryRun,
    /// With the operator's next steps.
    Survivor(String),
}

fn build(flags: Flags<'_>, dir: &Path, copy: &Path, runtime: &Runtime) -> Result<Built, Failure> {
    let Some(losses) = salvage(dir, copy).map_err(Failure::error)? else {
        return Ok(Built::NotNeeded);
    };
    if losses.is_anonymous {
        return Err(Failure::error(
            "nothing was changed: the files no longer identify the member; use another member, or \
             `kelson export --skip-damaged`",
        ));
    }
    let inspection = Inspection::at(flags, &[copy.display().to_string()], runtime)?;
    if let Some((member, _)) =
        inspection.others.iter().find(|(_, it)| matches!(it, PeerAnswer::Runs(_)))
    {
        return Err(Failure::error(format!(
            "nothing was changed: {0} runs, so no data has to be lost. Start this member as \
             usual. If it refuses to start, use --rejoin; if {0} has no quorum, make {0} the \
             survivor first",
            name(member)
        )));
    }
    let found = &inspection.found[0];
    let removed = Vec::from_iter(inspection.others.iter().map(|(member, _)| name(member)));
    if !removed.is_empty() {
        eprintln!(
            "{} becomes the only member of its cluster. Removed for good: {}. If one of the \
             removed members is undamaged, make that member the survivor instead.",
            found.name(),
            removed.join(", ")
        );
    }
    let floor = super::backups::check(flags, copy)?;
    if flags.is_on("dry-run") {
        return Ok(Built::DryRun);
    }
    if !flags.is_on("yes") {
        confirm()?;
    }
    go_on_alone(flags, found, floor)?;
    Ok(Built::Survivor(next_steps(found)))
}
