//! `kelson backup`: the commands for the backups that a cluster makes by itself. Only `prune`
//! changes their directory or bucket.
//!
//! `args` defines the flags. `list` shows the contents of a repository, and `verify` checks it.
//! `point` chooses the recovery point, and `restore` creates a member from that point. `keys`
//! writes selected keys of a recovery point into a running cluster. `now` asks the cluster for a
//! backup, or turns its backups off.

mod args;
mod keys;
mod list;
mod now;
mod point;
mod restore;
mod verify;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_backup::changes::{Catalog, Superseded};
use kelson_backup::{BucketSettings, Keep, Repository, RestoreTarget, UtcTime};
use kelson_config::FlagValue as _;
use tokio::runtime::Runtime;

use crate::common::interrupt::Scratch;
use crate::common::member_config;
use crate::common::print::out;
pub(crate) use args::{
    controllers_stopped, from as repository_flags, origin as origin_flags, time as parse_time, yes,
};
pub(crate) use keys::{open as open_point, repeated_flags, wait_until_saved};
pub(crate) use point::age;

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
        Some(("verify", matches)) => verify::verify(&repository(matches, &runtime)?, matches),
        Some(("restore", matches)) => restore::restore(&repository(matches, &runtime)?, matches),
        Some(("restore-keys", matches)) => {
            keys::restore(&repository(matches, &runtime)?, matches, &runtime)
                .map_err(|error| error.to_string())
        }
        Some(("now", matches)) => {
            runtime.block_on(now::now(matches)).map_err(|failure| failure.text)
        }
        Some(("off", matches)) => {
            runtime.block_on(now::off(matches)).map_err(|failure| failure.text)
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

/// The value of a flag about the repository. Without `--from`, the member's settings stand in for all of them: the
/// name of a bucket means another one without its endpoint.
pub(crate) fn setting(matches: &ArgMatches, flag: &str) -> Option<String> {
    let name = if flag == "from" { "backup-to" } else { flag };
    let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    let of_member = || match member_config::of(matches) {
        Some(file) => file.get(name).map(str::to_owned),
        None => std::env::var(variable).ok(),
    };
    // The member's key and S3 settings belong to the member's repository, not to another one.
    let from = matches.get_raw("from").and_then(Iterator::last).and_then(|from| from.to_str());
    let is_members =
        from.is_none() || from == member_config::of(matches).and_then(|it| it.get("backup-to"));
    let inherited = || of_member().filter(|_| is_members);
    let is_given = matches.value_source(flag) == Some(ValueSource::CommandLine);
    let given = matches.get_raw(flag).filter(|_| is_given).and_then(Iterator::last);
    given
        .map(|text| text.to_string_lossy().into_owned())
        .or_else(inherited)
        .filter(|it| !it.is_empty())
}

fn repository(matches: &ArgMatches, runtime: &Runtime) -> Result<Repository, String> {
    let from = setting(matches, "from").ok_or(
        "name the repository with --from, or set ETCD_BACKUP_TO in the environment or in the file \
         of --member-config",
    )?;
    open_repository(&from, matches, runtime)
}

pub(crate) fn open_repository(
    from: &str,
    matches: &ArgMatches,
    runtime: &Runtime,
) -> Result<Repository, String> {
    let text = |flag: &str| setting(matches, flag).unwrap_or_default();
    let cloud = setting(matches, args::CLOUD_CREDENTIALS).map_or(Ok(false), |it| bool::parse(&it));
    let mut variables =
        member_config::of(matches).map(|file| file.variables.clone()).unwrap_or_default();
    if variables.contains_key("AWS_ACCESS_KEY_ID") {
        // A token in the operator's environment belongs to another key.
        variables.entry("AWS_SESSION_TOKEN".to_owned()).or_default();
    }
    let settings = BucketSettings {
        endpoint: text("backup-s3-endpoint"),
        region: text("backup-s3-region"),
        ca_file: text("backup-s3-ca-file"),
        cloud_credentials: cloud
            .map_err(|error| format!("--{}: {error}", args::CLOUD_CREDENTIALS))?,
        is_patient: true,
        variables,
    };
    let repository = Repository::open(from, &settings, &text("backup-key-file"), runtime.handle());
    repository.map_err(|error| error.to_string())
}

fn target(matches: &ArgMatches) -> RestoreTarget {
    RestoreTarget {
        backup: matches.try_get_one("backup").ok().flatten().copied(),
        ..origin(matches)
    }
}

pub(crate) fn origin(matches: &ArgMatches) -> RestoreTarget {
    let text = |flag| matches.get_one(flag).cloned();
    RestoreTarget {
        cluster: text("cluster-id"),
        history: text("timeline"),
        ..RestoreTarget::default()
    }
}

/// What the repository has, for the keys at hand.
pub(crate) fn catalog(repository: &Repository) -> Result<Catalog, String> {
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

fn scratch(work_dir: &Path) -> Result<Scratch, String> {
    Scratch::within(work_dir).map_err(|error| format!("{error}: choose another --work-dir"))
}

fn wants_json(matches: &ArgMatches) -> bool {
    matches.get_one::<String>("write-out").is_some_and(|format| format == "json")
}

/// Fails if the backup that replaces the others was damaged after the cluster had checked it.
fn check_newest(repository: &Repository, timeline: &str) -> Result<(), String> {
    let all = Catalog::read(repository).map_err(|error| error.to_string())?;
    let good = all.backups_of(timeline).filter_map(|backup| backup.found.good());
    let Some(record) = good.max_by_key(|record| record.position()).cloned() else { return Ok(()) };
    let all = all.with_keys(repository.backend());
    if all.backups.iter().any(|it| it.found.record.as_ref() == Some(&record) && it.lacks_secret()) {
        eprintln!(
            "{} cannot be verified again without its secret key; relying on the cluster's earlier \
             verification",
            record.name()
        );
        return Ok(());
    }
    kelson_backup::verify(repository, &record, &mut |_| Ok(()))
        .map_err(|error| format!("{error}; the older backups are kept"))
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
        return Err("there is no such backup: `kelson backup list` shows all backups".to_owned());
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
            "{verb} {backups} of {all} backups and {files} files of changes of timeline {id}\n"
        ));
    }
    Ok(String::new())
}
