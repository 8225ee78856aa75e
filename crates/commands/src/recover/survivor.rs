//! `kelson recover --survivor`: makes a stopped member the only member of its cluster.

use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;

use kelson_member::{PeerAnswer, Revisions, make_survivor, skip_revisions};
use kelson_storage::Access;

use super::args::Flags;
use super::backups;
use super::inspect::{Found, Inspection, name};
use crate::common::failure::Failure;
use crate::common::member_config::Owner;
use crate::common::progress::report_io;

pub(super) fn survivor(flags: Flags<'_>, inspection: &Inspection) -> Result<(), Failure> {
    let found = choose(inspection)?;
    let dir = &found.dir;
    if let Some(refusal) = &found.survey.unfit_to_survive {
        return Err(Failure::error(refusal));
    }
    let data_dir =
        || kelson_etcd_files::inspect_member(Path::new(dir), Access::Read).map_err(Failure::error);
    let floor = backups::check(flags, Path::new(dir))?;
    if found.survey.is_alone() {
        if !flags.is_on("dry-run") && data_dir()?.is_recovering().map_err(Failure::error)? {
            go_on_alone(flags, found, floor)?;
            eprintln!("The interrupted recovery is done. {}", next_steps(found));
            return Ok(());
        }
        // These files may be a copy from before others joined, which must stay out.
        if flags.is_on("yes") && !flags.is_on("dry-run") {
            go_on_alone(flags, found, floor)?;
            eprintln!(
                "Members that are not listed in this data directory can no longer join with their \
                 old data."
            );
        } else {
            eprintln!(
                "Nothing was changed. If this directory is an older copy and other members have \
                 joined since, add --yes to keep them out."
            );
        }
        eprintln!(
            "{} is already the only member of its cluster. {}",
            found.name(),
            next_steps(found)
        );
        return Ok(());
    }
    let id = found.id();
    let removed = found.survey.members.iter().filter(|member| member.id != id).map(name);
    let removed: Vec<String> = removed.collect();
    eprintln!(
        "{} in {dir} becomes the only member of its cluster and keeps all its keys.\nRemoved for \
         good: {}. This member may lack recent writes, which are then lost. The removed members \
         cannot start on their old data again.",
        found.name(),
        removed.join(", "),
    );
    found.survey.problems.iter().for_each(|problem| eprintln!("warning: {problem}"));
    if flags.is_on("dry-run") {
        return Ok(());
    }
    if !flags.is_on("yes") {
        confirm()?;
    }
    go_on_alone(flags, found, floor)?;
    eprintln!("Done. {}", next_steps(found));
    Ok(())
}

/// `floor` is the highest revision that the backups know.
pub(super) fn go_on_alone(flags: Flags<'_>, found: &Found, floor: i64) -> Result<(), Failure> {
    let dir = Path::new(&found.dir);
    Owner::of(flags.0, dir).iter().try_for_each(Owner::impersonate).map_err(Failure::error)?;
    let revisions = match flags.0.get_one::<u64>("bump-revision") {
        None => Revisions::RaiseAbove(floor),
        Some(0) => Revisions::Keep,
        Some(by) => Revisions::Bump(*by),
    };
    let set_recovering = |is_on| {
        kelson_etcd_files::open_member(dir)
            .and_then(|it| it.set_recovering(is_on))
            .map_err(Failure::error)
    };
    set_recovering(true)?;
    let own = found.survey.own().cloned().unwrap_or_default();
    report_io(|| make_survivor(dir, &own.name, &own.peer_ur_ls)).map_err(Failure::error)?;
    report_io(|| skip_revisions(dir, revisions))
        .map_err(|error| Failure::error(format!("{error}: run this command again")))?;
    if revisions != Revisions::Keep {
        eprintln!(
            "The member will serve with a higher revision. Earlier revisions are compacted, so \
             watchers must list their keys again."
        );
    }
    set_recovering(false)?;
    let event = format!("{} is recovered as the only member of its cluster", own.name);
    kelson_report::events::leave(dir, &event);
    Ok(())
}

pub(super) fn next_steps(found: &Found) -> String {
    let urls = found.survey.own().map(|own| own.client_ur_ls.clone()).unwrap_or_default();
    let url = urls.first().map_or("CLIENT-URL", String::as_str);
    format!(
        "Start it with its usual flags. Then, on each other machine, run `kelson recover --data-dir \
         DIR --rejoin {url}` and start that member."
    )
}

/// The member that goes on.
///
/// # Errors
/// It is not the right time for that, or nobody has said which one.
fn choose(inspection: &Inspection) -> Result<&Found, Failure> {
    let Some(newest) = inspection.newest() else {
        let refusal =
            inspection.found.iter().find_map(|found| found.survey.unfit_to_survive.as_ref());
        let refusal = refusal.map_or("restore a backup", String::as_str);
        return Err(Failure::error(format!("no log can be read: {refusal}")));
    };
    for (member, answer) in &inspection.others {
        let has_removed = |found: &&Found| match answer {
            PeerAnswer::Runs(removed) => removed.contains(&found.id()),
            _ => false,
        };
        if let Some(found) = inspection.found.iter().find(has_removed) {
            return Err(Failure::error(format!(
                "the cluster has continued without {}: {} runs and has removed it; use --rejoin \
                 with a client URL of {}",
                found.name(),
                name(member),
                name(member)
            )));
        }
    }
    if !newest.survey.is_alone() && newest.survey.is_quorum(&inspection.available()) {
        let unclear = inspection.others.iter().filter_map(|(_, answer)| match answer {
            PeerAnswer::Unclear(reason) => Some(format!("\n{reason}")),
            _ => None,
        });
        let unclear: String = unclear.collect();
        return Err(Failure::error(inspection.ways_to_quorum().trim_end().to_owned() + &unclear));
    }
    match &inspection.found[..] {
        [found] => Ok(found),
        _ => Err(Failure::error(format!(
            "--survivor takes one --data-dir, the directory of the survivor; the most advanced is \
             {}",
            newest.dir
        ))),
    }
}

/// Asks on the terminal.
pub(super) fn confirm() -> Result<(), Failure> {
    let stdin = std::io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::error(
            "nothing was changed: there is no terminal to ask for confirmation; add --yes",
        ));
    }
    eprint!("Type yes to do this: ");
    std::io::stderr().flush().map_err(Failure::error)?;
    let mut line = String::new();
    stdin.lock().read_line(&mut line).map_err(Failure::error)?;
    match line.trim() {
        "yes" | "y" => Ok(()),
        _ => Err(Failure::error("nothing was changed")),
    }
}
