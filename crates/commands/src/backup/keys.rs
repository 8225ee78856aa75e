//! `kelson backup restore-keys`: writes keys of a backup into a running cluster, as a client.
//! Watchers see ordinary puts with new revisions.

use std::collections::HashSet;
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_api::etcdserverpb::ResponseHeader;
use kelson_backup::changes::Catalog;
use kelson_backup::{Repository, RestorePlan, UtcTime};
use kelson_report::text::quoted;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::{catalog, point, scratch, target, work_dir};
use crate::common::progress::report_io;
use crate::common::room::{Room, lacks_room};
use crate::restore::listing::Nearby;
use crate::restore::live::Live;
use crate::restore::{self, Deletions, History, Keys, Policy, Request};

/// Three times the default of `--backup-lag`.
const SAVED_WITHIN: Duration = Duration::from_secs(15);

type Failure = Box<dyn Error>;

pub(super) fn restore(
    repository: &Repository,
    matches: &ArgMatches,
    runtime: &Runtime,
) -> Result<String, Failure> {
    let mut live = Live::connect(matches, runtime)?;
    let other_way = matches
        .contains_id("before-delete")
        .then_some("To restore the last saved values, name the key and use --latest");
    let catalog = wait_until_saved(repository, matches, other_way, &live.header()?)?;
    let mut plan = point::choose(repository, &catalog, matches)?;
    refuse_other_cluster(&catalog, &plan, matches, &live.header()?)?;
    let name = matches.get_one::<String>("name").or(matches.get_one("before-delete"));
    let name = name.map_or("", String::as_str);
    let [is_prefix, overwrites, has_history] =
        ["prefix", "overwrite", "history"].map(|it| matches.get_flag(it));
    let work_dir = work_dir(repository, matches);
    let history = report_io(|| open(repository, &mut plan, &work_dir))?;
    let keys = Keys::read(&history, name.as_bytes(), is_prefix)?;
    if has_history && keys.has_objects() {
        return Err(
            "these keys are Kubernetes objects, and the controllers would act on their earlier \
             values: leave out --history"
                .into(),
        );
    }
    let deletions = Deletions::of(&keys.index, &keys.layout);
    let selection = keys.select(&deletions)?;
    if selection.is_empty() {
        let prefix = if is_prefix { "" } else { "add --prefix, or " };
        return Err(format!(
            "the backup has no such key: {prefix}choose a recovery point at which it existed, \
             with --before-delete or a --to-time at least 3 s before its deletion"
        )
        .into());
    }
    let flags = repeated_flags(matches);
    let point = format!(" --to-revision {}", plan.point.revision);
    let switches = [(is_prefix, " --prefix"), (has_history, " --history")];
    let switches: String = switches.iter().filter(|it| it.0).map(|it| it.1).collect();
    let request = Request {
        policy: Policy { reverts: overwrites, compares: true, overwrites },
        are_controllers_stopped: matches.get_flag("controllers-stopped"),
        is_dry: matches.get_flag("dry-run"),
        is_confirmed: matches.get_flag("yes"),
        has_history,
        speaks_of_keys: true,
        work_dir: &work_dir,
        flags: &flags,
        point: &point,
        command: &format!("kelson backup restore-keys {}{switches}{point}{flags}", quoted(name)),
    };
    let nearby = Nearby::find(&live, &deletions, &selection, &flags)?;
    restore::restore(&mut live, &history, &selection, &nearby, &request, &|| Ok(()))?;
    Ok(String::new())
}

/// The keys go only to the cluster that they come from, or to its successor, unless the user has named their source.
fn refuse_other_cluster(
    catalog: &Catalog,
    plan: &RestorePlan<'_>,
    matches: &ArgMatches,
    now: &ResponseHeader,
) -> Result<(), String> {
    let live = format!("{:x}", now.cluster_id);
    let saved = &plan.point.base.cluster_id;
    let is_own =
        *saved == live || catalog.successors(&plan.point.history).any(|it| it.cluster_id == live);
    let doubt = match is_own {
        false if matches.contains_id("cluster-id") => {
            eprintln!("copying keys of cluster {saved} into cluster {live}");
            return Ok(());
        }
        _ if matches.contains_id("cluster-id") => return Ok(()),
        // Clusters with the same flags have the same id.
        true if now.revision >= plan.point.revision => return Ok(()),
        true => format!("the cluster at the endpoints has only reached revision {}", now.revision),
        false => format!("the endpoints are those of cluster {live}"),
    };
    Err(format!(
        "the backup is of cluster {saved}, but {doubt}: check --endpoints, or add --cluster {saved} to copy its keys there"
    ))
}

/// The flags for the source and the connection that the user has given, each after a space, for a command that is
/// printed. A password is asked for again.
pub(crate) fn repeated_flags(matches: &ArgMatches) -> String {
    const SINGLE: [&str; 10] = [
        "member-config",
        "from",
        "timeline",
        "cluster-id",
        "etcd-prefix",
        "work-dir",
        "endpoints",
        "cacert",
        "cert",
        "key",
    ];
    let is_repeated = |id: &&str| {
        (SINGLE.contains(id)
            || ["backup-", "discovery-", "insecure-", "user"].iter().any(|it| id.starts_with(it)))
            && matches.value_source(id) == Some(ValueSource::CommandLine)
    };
    let mut text = String::new();
    for id in matches.ids().map(clap::Id::as_str).filter(is_repeated) {
        for value in matches.get_raw(id).into_iter().flatten().map(|it| it.to_string_lossy()) {
            let value =
                if id == "user" { value.split(':').next().unwrap_or_default() } else { &value };
            text += &format!(" --{}={}", id.trim_end_matches("-id"), quoted(value));
        }
    }
    text
}

/// Leaves only the backups of a cluster and of its predecessors, if the repository has any.
fn keep_own(catalog: &mut Catalog, cluster: &str) {
    let own = catalog.histories.iter().filter(|it| {
        it.cluster_id == cluster || catalog.successors(&it.id).any(|it| it.cluster_id == cluster)
    });
    let own: HashSet<String> = own.map(|it| it.id.clone()).collect();
    // A backup whose record is damaged may be of any cluster.
    catalog
        .backups
        .retain(|it| own.is_empty() || it.found.record.is_none() || own.contains(&it.history));
}

/// The recovery point is often only seconds old. Until a deletion is saved, an earlier one would be taken for it.
/// Who looks for the last deletion gives `other_way`, the advice for one that is not saved in time.
pub(crate) fn wait_until_saved(
    repository: &Repository,
    matches: &ArgMatches,
    other_way: Option<&str>,
    now: &ResponseHeader,
) -> Result<Catalog, Failure> {
    let target = target(matches);
    let deadline = Instant::now() + SAVED_WITHIN;
    let revision = matches.get_one("to-revision").map_or(now.revision, |it| now.revision.min(*it));
    let time = matches.get_one::<UtcTime>("to-time");
    loop {
        let mut catalog = catalog(repository)?;
        if target.cluster.is_none() && target.history.is_none() && target.backup.is_none() {
            keep_own(&mut catalog, &format!("{:x}", now.cluster_id));
        }
        let running = target.histories(&catalog)?.pop().filter(|last| {
            target.backup.is_none()
                && last.cluster_id == format!("{:x}", now.cluster_id)
                && catalog.successors(&last.id).next().is_none()
        });
        let Some(own) = running else { return Ok(catalog) };
        let is_latest = matches.try_get_one("latest").is_ok_and(|it| it == Some(&true));
        let last_saved = own.end.revision;
        if is_latest && last_saved < revision && Instant::now() + Duration::from_secs(1) >= deadline
        {
            return Err(format!(
                "the cluster has revision {revision}, but its later values are not saved: `kelson \
                 doctor` shows the cause. To restore the last saved values, use --to-revision \
                 {last_saved}"
            )
            .into());
        }
        // A full backup may be ahead of the changes, and does not tell what happened before it.
        let last = catalog.files_of(&own.id).map(|file| (file.to.revision, file.time)).max();
        let (saved, since) = last.unwrap_or((own.begin.revision, own.begin.time));
        if saved >= revision && other_way.is_some() {
            // A backup that was made since this command began would look as if changes were missing before it.
            let id = own.id.clone();
            catalog.backups.retain(|backup| backup.history != id || backup.found.revision <= saved);
        }
        if saved >= revision || time.is_some_and(|time| *time < since) {
            return Ok(catalog);
        }
        if Instant::now() >= deadline {
            // Each other flag names its point, or asks for what is saved.
            let Some(other_way) = other_way else { return Ok(catalog) };
            return Err(format!(
                "the cluster has revision {}, but its change log ends at {saved}, so the last \
                 deletion may not be saved: `kelson doctor` shows the cause. {other_way}",
                now.revision
            )
            .into());
        }
        std::thread::sleep(Duration::from_millis(500));
    }
}

/// Opens the state of the chosen recovery point. Its file has no name any more, so nothing is left behind.
pub(crate) fn open(
    repository: &Repository,
    plan: &mut RestorePlan<'_>,
    work_dir: &Path,
) -> Result<History, Failure> {
    let scratch = scratch(work_dir)?;
    // The backup is decompressed, and then copied with the later changes.
    Room::new(work_dir).check(2 * plan.point.base.snapshot_size).map_err(lacks_room)?;
    let (path, _) = point::write(plan, scratch.path(), Some(Room::new(work_dir)))?;
    History::of_plan(repository, plan, &path)
}
