//! Compares the surviving member with the backups of its cluster. The member may have lagged
//! behind, and the repository may contain acknowledged writes that the member lacks.

use std::path::Path;

use kelson_backup::changes::has_all_saved;
use kelson_member::read_member;
use tokio::runtime::Runtime;

use super::args::Flags;
use crate::backup;
use crate::common::failure::Failure;

/// Returns the highest revision that the repository knows; 0 without one.
///
/// # Errors
/// The repository has later writes, or that cannot be found out.
pub(super) fn check(flags: Flags<'_>, dir: &Path) -> Result<i64, Failure> {
    let is_ignored = flags.is_on("ignore-backups");
    let mut highest = 0;
    let compared = match backup::setting(flags.0, "from") {
        Some(from) => compare(flags, &from, dir, &mut highest),
        None if !is_ignored && expects_backups(dir) => Err(
            "the cluster has made backups, which may have writes that this member lacks. Name their repository with \
             --member-config or --from"
                .to_owned(),
        ),
        None => Ok(()),
    };
    match compared {
        Err(reason) if is_ignored => eprintln!("warning: {reason}"),
        Err(reason) => {
            return Err(Failure::error(format!(
                "nothing was changed: {reason}\nTo disregard the backups and continue with this \
                 member's data, add --ignore-backups."
            )));
        }
        Ok(()) => {}
    }
    Ok(highest)
}

/// A damaged state does not tell. Its warning comes from the inspection.
fn expects_backups(dir: &Path) -> bool {
    read_member(dir).is_ok_and(|(member, _)| member.reader.expects_backups())
}

fn compare(flags: Flags<'_>, from: &str, dir: &Path, highest: &mut i64) -> Result<(), String> {
    let unknown = |error: String| {
        format!("this member cannot be compared with the backups in {from}: {error}")
    };
    let runtime = Runtime::new().map_err(|error| unknown(error.to_string()))?;
    let repository = backup::open_repository(from, flags.0, &runtime).map_err(unknown)?;
    let catalog = backup::catalog(&repository).map_err(unknown)?;
    *highest = catalog.highest_revision();
    let (member, _) = read_member(dir).map_err(|error| unknown(error.to_string()))?;
    let cluster =
        member.data_dir.identity().map(|own| format!("{:x}", own.cluster_id)).unwrap_or_default();
    let directory = [hex::encode(member.data_dir.storage_uuid())];
    let timelines = || catalog.histories.iter().rev();
    let own = timelines().find(|listed| listed.has_member(&cluster, &directory));
    let Some(listed) = own.or_else(|| timelines().find(|listed| listed.cluster_id == cluster))
    else {
        let refusal = || unknown(format!("the repository has no backups of cluster {cluster}"));
        return if member.reader.expects_backups() { Err(refusal()) } else { Ok(()) };
    };
    let successor = catalog.successors(&listed.id).last();
    let has_all = || has_all_saved(repository.backend(), &catalog, listed, &member.reader);
    if successor.is_none() && has_all().map_err(|error| unknown(error.to_string()))? {
        return Ok(());
    }
    let last = successor.unwrap_or(listed);
    Err(format!(
        "the backups have acknowledged writes that this member lacks. This member ends at \
         revision {}, and the backups end at revision {}, saved at {}. To keep those writes, \
         restore each member instead, with its --member-config or its flags:\n  kelson backup \
         restore --from={} --timeline={} --latest --replace",
        member.reader.revision(),
        last.end.revision,
        last.end.time,
        kelson_report::text::quoted(from),
        last.id
    ))
}
