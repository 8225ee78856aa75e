//! `kelson backup`: the commands for the backups that a cluster makes by itself. Only `prune` changes their
//! directory or bucket.
//!
//! `args` defines the flags. `list` shows what a repository has, and `verify` checks it. `point` chooses the recovery
//! point, and `restore` makes a member of it. `keys` writes some of its keys into the `live` cluster, and `objects`
//! does that for those of Kubernetes. `now` asks the cluster for a backup.

mod args;
mod keys;
mod list;
mod live;
mod now;
mod objects;
mod point;
mod restore;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use kelson_backup::changes::{Catalog, Superseded};
use kelson_backup::{BackupError, BucketSettings, Keep, Repository, RestoreTarget, UtcTime};
use tokio::runtime::Runtime;

use crate::tools::{out, report_io};

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Runs `kelson backup` with the arguments after `backup`.
pub fn run(arguments: &[String]) -> ExitCode {
    let words = std::iter::once("kelson backup").chain(arguments.iter().map(String::as_str));
    let matches = match args::command().try_get_matches_from(words) {
        Ok(matches) => matches,
        Err(error) => {
            let _reader_is_gone = error.print();
            return if error.use_stderr() { ExitCode::from(USAGE) } else { ExitCode::SUCCESS };
        }
    };
    // Only a bucket needs it.
    let runtime = Runtime::new().map_err(|error| format!("cannot start the runtime: {error}"));
    let done = runtime.and_then(|runtime| match matches.subcommand() {
        Some(("verify", matches)) => {
            report_io(|| verify::verify(&repository(matches, &runtime)?, matches))
        }
        Some(("restore", matches)) => restore::restore(&repository(matches, &runtime)?, matches),
        Some(("restore-keys", matches)) => {
            keys::restore(&repository(matches, &runtime)?, matches, &runtime)
                .map_err(|error| error.to_string())
        }
        Some(("now", matches)) => {
            runtime.block_on(now::now(matches)).map_err(|failure| failure.text)
        }
        Some(("prune", matches)) => prune(&repository(matches, &runtime)?, matches),
        Some((_, matches)) => list::list(&repository(matches, &runtime)?, wants_json(matches)),
        None => Err("a command is missing".to_owned()),
    });
    match done {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(text) => {
            eprintln!("Error: {text}");
            ExitCode::FAILURE
        }
    }
}

fn repository(matches: &ArgMatches, runtime: &Runtime) -> Result<Repository, String> {
    let text = |flag: &str| matches.get_one::<String>(flag).cloned().unwrap_or_default();
    let settings = BucketSettings {
        endpoint: text("backup-s3-endpoint"),
        region: text("backup-s3-region"),
        ca_file: text("backup-s3-ca-file"),
        cloud_credentials: matches.get_flag(args::CLOUD_CREDENTIALS),
    };
    let repository =
        Repository::open(&text("from"), &settings, &text("backup-key-file"), runtime.handle());
    repository.map_err(|error| error.to_string())
}

fn target(matches: &ArgMatches) -> RestoreTarget {
    RestoreTarget {
        revision: matches.get_one("revision").copied(),
        time: matches.get_one("time").copied(),
        ..origin(matches)
    }
}

fn origin(matches: &ArgMatches) -> RestoreTarget {
    let text = |flag| matches.get_one(flag).cloned();
    RestoreTarget {
        cluster: text("cluster"),
        history: text("history-id"),
        ..RestoreTarget::default()
    }
}

/// What the repository has, for the keys at hand.
fn catalog(repository: &Repository) -> Result<Catalog, String> {
    Ok(Catalog::read(repository)
        .map_err(|error| error.to_string())?
        .with_keys(repository.backend()))
}

/// Where a backup is decompressed for a short time.
fn work_dir(repository: &Repository, matches: &ArgMatches) -> PathBuf {
    let given = matches.get_one::<String>("work-dir").map(PathBuf::from);
    let is_writable = |repository: &PathBuf| tempfile::tempfile_in(repository).is_ok();
    let beside = || repository.backend().plain_folder().map(PathBuf::from).filter(is_writable);
    given.or_else(beside).unwrap_or_else(std::env::temp_dir)
}

fn wants_json(matches: &ArgMatches) -> bool {
    matches.get_one::<String>("write-out").is_some_and(|format| format == "json")
}

/// Fails if the backup that replaces the others was damaged after the cluster had checked it.
fn check_newest(repository: &Repository, timeline: &str) -> Result<(), String> {
    let catalog = catalog(repository)?;
    let target = RestoreTarget { history: Some(timeline.to_owned()), ..RestoreTarget::default() };
    let checked = target.choose(&catalog).and_then(|(_, record)| {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        Ok(kelson_backup::verify(repository, record, &dir.path().join("backup"), &mut |_| Ok(())))
    });
    let reason = match checked {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error @ BackupError::Damaged { .. })) => {
            return Err(format!("{error}; the older backups stay"));
        }
        Ok(Err(error)) => error.to_string(),
        Err(reason) => reason,
    };
    eprintln!("warning: the newest backup is not checked again: {reason}");
    Ok(())
}

fn prune(repository: &Repository, matches: &ArgMatches) -> Result<String, String> {
    let count = |flag| matches.get_one(flag).copied().unwrap_or(0);
    let keep = Keep {
        count: count("keep"),
        time: matches.get_one("keep-for").copied().unwrap_or_default(),
        step: Duration::MAX,
        hourly: count("keep-hourly"),
        daily: count("keep-daily"),
        weekly: count("keep-weekly"),
    };
    let catalog = Catalog::read(repository).map_err(|error| error.to_string())?;
    let origin = origin(matches);
    let mut timelines = origin.histories(&catalog)?;
    // A restore follows a cluster to its successors; a removal must not.
    timelines.retain(|listed| origin.cluster.as_ref().is_none_or(|id| *id == listed.cluster_id));
    if timelines.is_empty() {
        return Err("there is no such backup: `kelson backup list` shows all".to_owned());
    }
    let is_dry = matches.get_flag("dry-run");
    let verb = if is_dry { "would remove" } else { "removed" };
    for id in timelines.into_iter().map(|listed| &listed.id) {
        let old = match matches.get_flag("all") {
            true => Superseded::all(&catalog, id),
            false => Superseded::of(&catalog, id, keep, UtcTime::now()),
        };
        if !is_dry {
            if !old.backups.is_empty() && !matches.get_flag("all") {
                check_newest(repository, id)?;
            }
            old.remove(repository).map_err(|error| error.to_string())?;
        }
        old.backups.iter().for_each(|record| out(&format!("{verb} {}\n", record.name())));
        let backups = old.backups.len();
        let files = old.files.len();
        let all = catalog.backups_of(id).count();
        out(&format!(
            "{verb} {backups} of {all} backups and {files} files of changes of {} {id}\n",
            crate::output::timeline_noun()
        ));
    }
    Ok(String::new())
}
