//! `kelson backup restore-keys`: writes keys of a backup into a running cluster, as a client. Watchers
//! see ordinary puts with new revisions.

use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::path::Path;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_api::Message;
use kelson_api::etcdserverpb::{PutRequest, ResponseHeader};
use kelson_api::mvccpb::KeyValue;
use kelson_backup::changes::Catalog;
use kelson_backup::{Repository, RestorePlan, Until, UtcTime};
use kelson_client::CallError;
use kelson_etcd_files::Database;
use kelson_kubernetes::Value;
use kelson_report::text::quoted;
use kelson_storage::RevisionKey;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::{catalog, point, scratch, target, work_dir};
use crate::live::{Live, Put, failure};
use crate::objects::{self, Deletions, History, Index, Layout, Request};
use crate::tools::progress::{Progress, Unit};
use crate::tools::{out, report_io};

/// Three times the default of `--backup-lag`.
const SAVED_WITHIN: Duration = Duration::from_secs(15);

type Failure = Box<dyn Error>;

/// A key that exists at the chosen recovery point.
struct Wanted {
    /// Its last row.
    newest: RevisionKey,
    /// Its lease at that time. Earlier values get it, too, so that none outlives it.
    lease: i64,
    /// The revision that it must have in the cluster for the next write; `None` = any.
    expected: Option<i64>,
}

pub(super) fn restore(
    repository: &Repository,
    matches: &ArgMatches,
    runtime: &Runtime,
) -> Result<String, Failure> {
    let mut live = Live::connect(matches, runtime)?;
    let other_way = matches
        .contains_id("before-delete")
        .then_some("For the last saved values, name the key and take --latest");
    let catalog = wait_until_saved(repository, matches, other_way, &live.header()?)?;
    let mut plan = point::choose(repository, &catalog, matches)?;
    refuse_other_cluster(&catalog, &plan, matches, &live.header()?)?;
    let name = matches.get_one::<String>("name").or(matches.get_one("before-delete"));
    let request = Request {
        key: name.map(String::as_bytes).unwrap_or_default(),
        is_prefix: matches.get_flag("prefix"),
        revision: plan.point.revision,
        is_point_found: matches!(plan.until(), Until::BeforeDelete { .. }),
        reverts: matches.get_flag("overwrite"),
        overwrites: matches.get_flag("overwrite"),
        are_controllers_stopped: matches.get_flag("controllers-stopped"),
        speaks_of_keys: true,
        flags: &repeated_flags(matches),
        is_dry: matches.get_flag("dry-run"),
        work_dir: &work_dir(repository, matches),
    };
    let history = report_io(|| open(repository, &mut plan, request.work_dir))?;
    let has_history = matches.get_flag("history");
    if has_history && request.key.starts_with(b"/registry/") {
        eprintln!(
            "warning: --history writes plain keys, without the objects that Kubernetes has deleted with them"
        );
    }
    if has_history || !restore_objects(&mut live, &history, &request)? {
        restore_plain(&mut live, &history.database, &request, has_history)?;
    }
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
        true => format!("the cluster at the endpoints has only come to revision {}", now.revision),
        false => format!("the endpoints are those of cluster {live}"),
    };
    Err(format!(
        "the backup is of cluster {saved}, but {doubt}: check --endpoints, or add --cluster {saved} to copy its keys there"
    ))
}

/// Returns false, and does nothing, if none of the keys is an object of Kubernetes.
fn restore_objects(
    live: &mut Live<'_>,
    history: &History,
    request: &Request<'_>,
) -> Result<bool, Failure> {
    let mut named = BTreeSet::new();
    if request.key.starts_with(b"/") {
        history.for_each(|_, kv| {
            if request.names(&kv.key) {
                match Value::of(&kv.value) {
                    Value::Other => named.remove(&kv.key[..]),
                    _ => named.insert(kv.key.to_vec()),
                };
            }
            Ok(())
        })?;
    }
    // Other stores are spared the index of all their keys.
    let Some(first) = named.first() else { return Ok(false) };
    let index = Index::read(history)?;
    let Some(layout) = Layout::of_key(&index.prefixes(), first) else { return Ok(false) };
    objects::restore(live, history, &Deletions::of(&index, &layout), request, &|| Ok(()))?;
    Ok(true)
}

/// The flags for the source and the connection that the user has given, each after a space, for a command that is
/// printed. A password is asked for again.
pub(crate) fn repeated_flags(matches: &ArgMatches) -> String {
    const SINGLE: [&str; 9] = [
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

/// Writes keys that are no objects of Kubernetes.
fn restore_plain(
    live: &mut Live<'_>,
    database: &Database,
    request: &Request<'_>,
    has_history: bool,
) -> Result<(), Failure> {
    let mut wanted = wanted_keys(database, request)?;
    let total = wanted.len() as u64;
    if total == 0 {
        let prefix = if request.is_prefix { "" } else { "add --prefix, or " };
        return Err(format!(
            "the backup has no such key: {prefix}choose a recovery point at which it existed, \
             with --before-delete or a --to-time at least 3 s before its deletion"
        )
        .into());
    }
    let is_dry = request.is_dry;
    let mut written = 0;
    let mut existing = 0;
    let mut expired = 0;
    let mut progress = Progress::new("restoring", Unit::Keys);
    database.for_each_row::<Failure>(|row| {
        let KeyValue { key, value, .. } = KeyValue::decode(row.kv)?;
        let Some(state) = wanted.get_mut(&key[..]) else { return Ok(()) };
        let is_newest = row.key == state.newest;
        if row.tombstone || !is_newest && (!has_history || is_dry) {
            return Ok(());
        }
        let request =
            PutRequest { key: key.clone(), value, lease: state.lease, ..Default::default() };
        let put = Put { request, expected: state.expected };
        match if is_dry { rehearse(live, &put) } else { live.put(&put) } {
            Ok(Some(revision)) if !is_newest => {
                state.expected = Some(revision);
                return Ok(());
            }
            Ok(Some(_)) => {
                written += 1;
                if is_dry {
                    out(&format!("{}\n", key.escape_ascii()));
                }
            }
            Ok(None) => existing += 1,
            Err(error) if error.is(kelson_api::Error::LeaseNotFound) => expired += 1,
            Err(error) => {
                let failure = failure("write", &key, &error);
                return Err(format!("{failure}; {written} of {total} keys are restored").into());
            }
        }
        wanted.remove(&key[..]);
        progress.set(written + existing + expired, total);
        Ok(())
    })?;
    let verb = if is_dry { "would restore" } else { "restored" };
    let mut text = format!("{verb} {written} of {total} keys\n");
    if existing > 0 {
        text += &format!("{existing} exist and stay as they are; --overwrite replaces them\n");
    }
    if expired > 0 {
        text += &format!("{expired} stay deleted, because their leases have ended\n");
    }
    out(&text);
    match expired {
        0 => Ok(()),
        _ => {
            Err(format!("{expired} of {total} keys cannot be brought back without their leases")
                .into())
        }
    }
}

/// What a put would answer.
fn rehearse(
    live: &mut Live<'_>,
    Put { request, expected }: &Put,
) -> Result<Option<i64>, CallError> {
    if !expected.map_or(Ok(true), |revision| live.is_unchanged(&request.key, revision))? {
        return Ok(None);
    }
    match live.has_lease(request.lease)? {
        true => Ok(Some(0)),
        false => Err(CallError::Status(kelson_api::Error::LeaseNotFound.into())),
    }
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
                "the cluster has revision {revision}, but its later values are not saved: `kelson doctor` tells why. \
                 For the last saved ones, take --to-revision {last_saved}"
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
                "the cluster has revision {}, but its change log ends at {saved}, so the last deletion may not be \
                 saved: `kelson doctor` tells why. {other_way}",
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
    let (path, _) = point::write(plan, scratch.path())?;
    History::of_plan(repository, plan, &path)
}

fn wanted_keys(
    database: &Database,
    request: &Request<'_>,
) -> Result<HashMap<Vec<u8>, Wanted>, Failure> {
    let expected = (!request.overwrites).then_some(0);
    let mut wanted = HashMap::new();
    database.for_each_row::<Failure>(|row| {
        let KeyValue { key, lease, .. } = KeyValue::decode(row.kv)?;
        if row.tombstone {
            wanted.remove(&key[..]);
        } else if !key.is_empty() && request.names(&key) {
            wanted.insert(key.to_vec(), Wanted { newest: row.key, lease, expected });
        }
        Ok(())
    })?;
    Ok(wanted)
}
