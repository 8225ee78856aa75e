//! `kelson backup restore-keys`: writes keys of a backup into a running cluster, as a client. Watchers
//! see ordinary puts with new revisions.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use clap::ArgMatches;
use kelson_api::Message;
use kelson_api::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{Compare, PutRequest, RequestOp, ResponseHeader, TxnRequest};
use kelson_api::mvccpb::KeyValue;
use kelson_backup::{Repository, UtcTime};
use kelson_client::{CallError, Client};
use kelson_storage::RevisionKey;
use kelson_storage::etcd::Database;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::restore::point;
use super::{catalog, target, work_dir};
use crate::ctl::settings::Settings;
use crate::tools::progress::{Progress, Unit};
use crate::tools::{out, report_io};

/// Time limit of each write.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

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
    let client = runtime.block_on(async { Settings::read(matches).await?.client(None).await });
    let client = client.map_err(|failure| failure.text)?;
    if matches.contains_id("moment") {
        let soon = client.until(Some(Instant::now() + ANSWER_WITHIN));
        // Unlike the status, an empty transaction is linearizable and needs no permission.
        let now = runtime.block_on(soon.call(TxnRequest::default()));
        let header =
            now.map_err(|error| format!("read the revision: {error}"))?.header.unwrap_or_default();
        wait_until_saved(repository, matches, &header)?;
    }
    let database = report_io(|| unpack(repository, matches))?;
    let mut wanted = wanted_keys(&database, matches)?;
    let total = wanted.len() as u64;
    if total == 0 {
        let prefix = if matches.get_flag("prefix") { "" } else { "add --prefix, or " };
        return Err(format!(
            "the backup has no such key: {prefix}choose a recovery point at which it existed, \
             with --before-delete or a --to-time at least 3 s before its deletion"
        )
        .into());
    }
    let (has_history, is_dry) = (matches.get_flag("history"), matches.get_flag("dry-run"));
    let (mut written, mut existing, mut expired) = (0, 0, 0);
    let mut progress = Progress::new("restoring", Unit::Keys);
    database.for_each_row::<Failure>(|row| {
        let KeyValue { key, value, .. } = KeyValue::decode(row.kv)?;
        let Some(state) = wanted.get_mut(&key[..]) else { return Ok(()) };
        let is_newest = row.key == state.newest;
        if row.tombstone || !is_newest && (!has_history || is_dry) {
            return Ok(());
        }
        let put = PutRequest { key: key.clone(), value, lease: state.lease, ..Default::default() };
        match runtime.block_on(write(&client, put, state.expected, is_dry)) {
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
                let (key, is_denied) =
                    (key.escape_ascii(), error.is(kelson_api::Error::PermissionDenied));
                let fix = if is_denied { "; name another user with --user" } else { "" };
                return Err(format!(
                    "write {key}: {error}; {written} of {total} keys are restored{fix}"
                )
                .into());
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
    Ok(text)
}

/// The recovery point is often only seconds old. Until a deletion is saved, an earlier one would be taken for it.
fn wait_until_saved(
    repository: &Repository,
    matches: &ArgMatches,
    now: &ResponseHeader,
) -> Result<(), Failure> {
    let (target, deadline) = (target(matches), Instant::now() + SAVED_WITHIN);
    let revision = matches.get_one("to-revision").map_or(now.revision, |it| now.revision.min(*it));
    let time = matches.get_one::<UtcTime>("to-time");
    while !target.is_named() && target.history.is_none() {
        let catalog = catalog(repository)?;
        let last = target.histories(&catalog)?.pop();
        let own = last.filter(|it| u64::from_str_radix(&it.cluster_id, 16) == Ok(now.cluster_id));
        let Some(own) = own else { break };
        // A full backup may be ahead of the changes, and does not tell what happened before it.
        let last = catalog.files_of(&own.id).map(|file| (file.to.revision, file.time)).max();
        let (saved, since) = last.unwrap_or((own.begin.revision, own.begin.time));
        if saved >= revision || time.is_some_and(|time| *time < since) {
            break;
        }
        if Instant::now() >= deadline {
            eprintln!(
                "warning: the cluster has revision {}, but its saved changes end at {saved}: later changes and deletions are not considered",
                now.revision
            );
            break;
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}

/// Opens the state of the chosen recovery point. Its file has no name any more, so nothing is left behind.
fn unpack(repository: &Repository, matches: &ArgMatches) -> Result<Database, Failure> {
    let catalog = catalog(repository)?;
    let scratch = tempfile::tempdir_in(work_dir(repository, matches));
    let scratch = scratch.map_err(|error| format!("{error}: choose another --work-dir"))?;
    let path = match point(repository, &catalog, matches)? {
        Some(point) => point.write(repository, scratch.path(), &mut |_| Ok(()))?.0,
        None => {
            let path = scratch.path().join("snapshot.db");
            kelson_backup::decompress(
                repository,
                target(matches).choose(&catalog)?.1,
                &path,
                &mut |_| Ok(()),
            )?;
            path
        }
    };
    Ok(Database::open(&path)?)
}

fn wanted_keys(
    database: &Database,
    matches: &ArgMatches,
) -> Result<HashMap<Vec<u8>, Wanted>, Failure> {
    let name = matches.get_one::<String>("name").or(matches.get_one("before-delete"));
    let name = name.map(String::as_bytes).unwrap_or_default();
    let is_prefix = matches.get_flag("prefix");
    let expected = (!matches.get_flag("overwrite")).then_some(0);
    let mut wanted = HashMap::new();
    database.for_each_row::<Failure>(|row| {
        let KeyValue { key, lease, .. } = KeyValue::decode(row.kv)?;
        if row.tombstone {
            wanted.remove(&key[..]);
        } else if !key.is_empty() && (key == name || is_prefix && key.starts_with(name)) {
            wanted.insert(key.to_vec(), Wanted { newest: row.key, lease, expected });
        }
        Ok(())
    })?;
    Ok(wanted)
}

/// Returns the new revision of the key, or `None` if it did not have the expected one.
async fn write(
    client: &Client,
    put: PutRequest,
    expected: Option<i64>,
    is_dry: bool,
) -> Result<Option<i64>, CallError> {
    let compare = expected.map(|revision| Compare {
        key: put.key.clone(),
        target: CompareTarget::Mod.into(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    });
    let put = (!is_dry).then_some(RequestOp { request: Some(Request::RequestPut(put)) });
    let request = TxnRequest {
        compare: Vec::from_iter(compare),
        success: Vec::from_iter(put),
        failure: Vec::new(),
    };
    let response = client.until(Some(Instant::now() + ANSWER_WITHIN)).call(request).await?;
    Ok(response.header.filter(|_| response.succeeded).map(|header| header.revision))
}
