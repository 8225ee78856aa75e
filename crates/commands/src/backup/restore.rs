//! `kelson backup restore`: makes a member of a new cluster from a recovery point. It only reads
//! the repository.

use std::path::Path;

use clap::ArgMatches;
use kelson_api::etcdserverpb::Member;
use kelson_backup::changes::Catalog;
use kelson_backup::{BackupName, Parent, Repository, RestorePlan, Until, UtcTime};
use kelson_etcd_files::{Database, ImportTarget};
use kelson_member::{Beginning, Restore, RestoreError, Revisions};
use kelson_storage::OpenError;

use super::{catalog, point};
use crate::common::interrupt::Scratch;
use crate::etcdutl::snapshot::{
    carry_out, check_peers, member_list, restore_options, warn_about_unused_flags,
};

const REHEARSAL: &str = "No member has the name and a peer URL of a member of the original \
    cluster, so this is a rehearsal: the backup commands will treat the restored cluster as a \
    separate one. If it replaces the original cluster, restore it with --successor.\n";

pub(super) fn restore(repository: &Repository, matches: &ArgMatches) -> Result<String, String> {
    let mut request = restore_options(matches).map_err(|error| error.text)?;
    let catalog = catalog(repository)?;
    let mut plan = point::choose(repository, &catalog, matches)?;
    describe(&plan, &catalog);
    warn_about_unused_flags(matches);
    let base = catalog.backups.iter().find(|it| it.found.record.as_ref() == Some(plan.point.base));
    request.snapshot = base.expect("the plan is made from the catalog").found.path.clone();
    request.epoch = catalog.highest_epoch();
    request.aside = matches.get_one::<String>("replace").map(|name| {
        let time = UtcTime::now().to_string().replace(':', "-");
        request
            .data_dir
            .join(format!("before-restore-{}", if name.is_empty() { &time } else { name }))
    });
    let members = member_list(request.initial_cluster.iter().map(|(name, urls)| (name, urls)));
    let mut origin = Parent {
        cluster: format!("{members} {}", request.initial_cluster_token),
        raise: matches.get_one("bump-revision").copied().unwrap_or(0),
        ..catalog.parent(plan.point.history.clone(), plan.point.position())
    };
    let revisions = match origin.raise {
        _ if matches.get_flag("keep-revisions") => Revisions::Keep,
        0 => Revisions::RaiseAbove(catalog.highest_revision()),
        by => catalog.check_bump(&origin, &request.name).map(|()| Revisions::Bump(by))?,
    };
    let mut is_successor = matches.get_flag("successor");
    let mut place_in_history = |former: &[Member]| {
        check_peers(matches, &request, former)?;
        is_successor |= takes_place(&request, &catalog, &origin.id, former);
        origin.known.retain(|_| is_successor);
        Ok::<_, String>(origin.clone())
    };
    let mut text = String::new();
    if matches.get_flag("dry-run") {
        place_in_history(&try_out(&mut plan, &request)?)?;
        text += &format!(
            "would restore {} of {members} into {}; nothing was changed\n",
            request.name,
            request.data_dir.display()
        );
    } else {
        check_target(&request)?;
        let decompress =
            |dir: &Path| Ok(point::write(&mut plan, dir, None).map_err(RestoreError::Unpack)?.0);
        let survey = |database: &Database| Ok(database.metadata()?.members);
        let decide = |dir: &Path, former: Vec<Member>| {
            let origin = place_in_history(&former).map_err(RestoreError::Unpack)?;
            origin.write(dir).map_err(|error| RestoreError::Unpack(error.to_string()))?;
            // A rehearsal has no known timelines, and is not expected to make backups.
            Ok(Beginning { revisions, expects_backups: !origin.known.is_empty() })
        };
        eprintln!(
            "{}",
            carry_out(matches, &request, decompress, survey, decide).map_err(|error| error.text)?
        );
        if let Some(aside) = request.aside.iter().find(|aside| aside.join("member").exists()) {
            text += &format!(
                "The previous data is in {}. Delete that directory once you have checked the \
                 result.\n",
                aside.display()
            );
        }
    }
    if request.initial_cluster.len() > 1 {
        text += &format!(
            "Restore every member to this recovery point: {}\n",
            point_flags(&plan, matches)
        );
    }
    Ok(if is_successor { text } else { text + REHEARSAL })
}

fn describe(plan: &RestorePlan<'_>, catalog: &Catalog) {
    if !plan.point.base.verified {
        eprintln!("the cluster has not verified this backup, so it is verified now");
    }
    if plan.point.has_rough_tables() {
        eprintln!(
            "warning: an older Kelson has saved these changes, so leases and users are restored \
             as of the nearest save, not the exact recovery point"
        );
    }
    if let Some(listed) = catalog
        .histories
        .iter()
        .find(|it| it.id == plan.point.history && catalog.histories.len() > 1)
    {
        eprintln!("the recovery point belongs to timeline {listed}");
    }
}

/// Checks that the data directory can take the restored member.
fn check_target(request: &Restore) -> Result<(), String> {
    ImportTarget::check(&request.data_dir, request.aside.as_deref()).map_err(|error| match error {
        OpenError::NotEmpty { .. } => format!("{error}: add --replace to move its data aside"),
        OpenError::Locked { .. } => format!("{error}: stop all members before you restore"),
        error => error.to_string(),
    })
}

/// Makes the snapshot in a temporary directory, and returns its members.
fn try_out(plan: &mut RestorePlan<'_>, request: &Restore) -> Result<Vec<Member>, String> {
    // The member may still run while its restore is planned.
    if let Err(error) = check_target(request) {
        eprintln!("warning: the restore would fail now: {error}");
    }
    let scratch =
        Scratch::within(&std::env::temp_dir()).map_err(|error| format!("{error}: set TMPDIR"))?;
    let (path, _) = point::write(plan, scratch.path(), None)?;
    let metadata = Database::open(&path).and_then(|database| database.metadata());
    metadata.map(|metadata| metadata.members).map_err(|error| error.to_string())
}

/// Flags that mean the same recovery point at any later time, unlike an age or `--latest`.
fn point_flags(plan: &RestorePlan<'_>, matches: &ArgMatches) -> String {
    let point = match (plan.until(), matches.get_one::<BackupName>("backup")) {
        (Until::Backup, Some(name)) => return format!("--backup={name}"),
        (Until::Time(time), _) => format!("--to-time={time}"),
        _ => format!("--to-revision={}", plan.point.revision),
    };
    format!("--timeline={} {point}", plan.point.history)
}

/// Whether the new cluster has the name and an address of a member of the one whose timeline is restored.
fn takes_place(request: &Restore, catalog: &Catalog, timeline: &str, former: &[Member]) -> bool {
    request.initial_cluster.iter().any(|(name, urls)| {
        urls.iter().any(|url| {
            let was_in_backup =
                former.iter().any(|it| it.name == *name && it.peer_ur_ls.contains(url));
            catalog.has_member_at(timeline, name, url, was_in_backup)
        })
    })
}
