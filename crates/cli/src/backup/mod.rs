//! `kelson backup`: lists, verifies and restores the backups that a cluster has made by itself. It
//! only reads the folder or the bucket of the backups.
//!
//! `args` defines the flags, and `choose` finds the backup that is meant. `restore` makes a member of
//! it, and `keys` writes some of its keys into a running cluster.

mod args;
mod choose;
mod keys;
mod restore;

use std::fmt::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::ArgMatches;
use kelson_backup::changes::{Moments, Range};
use kelson_backup::{BucketSettings, Folder, Found};
use tokio::runtime::Runtime;

use crate::tools::{human, report_io};
use choose::{Wish, choose};

/// Exit code for an invalid command line, as for the server's own flags.
const USAGE: u8 = 2;

/// Runs `kelson backup` with the arguments after `backup`.
pub(crate) fn run(arguments: &[String]) -> ExitCode {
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
        Some(("verify", matches)) => report_io(|| verify(&folder(matches, &runtime)?, matches)),
        Some(("restore", matches)) => restore::restore(&folder(matches, &runtime)?, matches),
        Some(("restore-keys", matches)) => {
            keys::restore(&folder(matches, &runtime)?, matches, &runtime)
                .map_err(|error| error.to_string())
        }
        Some((_, matches)) => list(&folder(matches, &runtime)?),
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

fn folder(matches: &ArgMatches, runtime: &Runtime) -> Result<Folder, String> {
    let text = |flag: &str| matches.get_one::<String>(flag).cloned().unwrap_or_default();
    let settings = BucketSettings {
        endpoint: text("backup-s3-endpoint"),
        region: text("backup-s3-region"),
        ca_file: text("backup-s3-ca-file"),
        cloud_credentials: matches.get_flag(args::CLOUD_CREDENTIALS),
    };
    let folder = Folder::open(&text("from"), &settings, &text("backup-key-file"), runtime.handle());
    folder.map_err(|error| error.to_string())
}

fn wish(matches: &ArgMatches) -> Wish {
    Wish {
        revision: matches.get_one("revision").copied(),
        time: matches.get_one("time").copied(),
        cluster: matches.get_one("cluster").cloned(),
    }
}

fn list(folder: &Folder) -> Result<String, String> {
    let all = folder.list().map_err(|error| error.to_string())?;
    let moments = Moments::new(folder, &all).and_then(|moments| moments.ranges());
    let moments = match moments {
        Ok(found) => ranges(&found),
        Err(error) => format!("\nThe changes between them cannot be read: {error}\n"),
    };
    Ok(table(&all) + &moments)
}

/// The moments that can be restored besides the backups themselves.
fn ranges(ranges: &[Range<'_>]) -> String {
    let mut text = String::new();
    if !ranges.is_empty() {
        text += "\nAny moment between:\n";
    }
    for Range { cluster_id, from, until } in ranges {
        let ((from, first), (until, last)) = (from, until);
        text += &format!("{from} and {until}, revisions {first} to {last}, cluster {cluster_id}\n");
    }
    text
}

fn table(all: &[Found]) -> String {
    let mut text = format!(
        "{:<20}  {:>12}  {:>8}  {:<8}  {}\n",
        "TIME", "REVISION", "SIZE", "VERIFIED", "CLUSTER"
    );
    for found in all {
        let Found { time, revision, record, problem, .. } = found;
        let size = record.as_ref().map_or("?".to_owned(), |record| human(record.size));
        let cluster = record.as_ref().map_or("?", |record| record.cluster_id.as_str());
        let verified = if found.good().is_some() { "yes" } else { "no" };
        let note = problem.as_ref().map(|problem| format!("  cannot be used: {problem}"));
        let time = time.to_string();
        writeln!(
            text,
            "{time:<20}  {revision:>12}  {size:>8}  {verified:<8}  {cluster}{}",
            note.unwrap_or_default()
        )
        .expect("writing to memory cannot fail");
    }
    text
}

/// Where a backup is unpacked for a short time.
fn work_dir(folder: &Folder, matches: &ArgMatches) -> PathBuf {
    let given = matches.get_one::<String>("work-dir").map(PathBuf::from);
    let beside = || folder.place().plain_folder().map(PathBuf::from);
    given.or_else(beside).unwrap_or_else(std::env::temp_dir)
}

fn verify(folder: &Folder, matches: &ArgMatches) -> Result<String, String> {
    let all = folder.list().map_err(|error| error.to_string())?;
    let (found, record) = choose(&all, &wish(matches))?;
    let scratch =
        work_dir(folder, matches).join(format!("{}.{}.verify", record.name(), std::process::id()));
    let verified = kelson_backup::verify(folder, record, &scratch, &mut |_| Ok(()));
    verified.map_err(|error| error.to_string())?;
    let (path, revision) = (found.path.display(), record.revision);
    let mut text = format!("{path} is good: revision {revision}, hash {}\n", record.hash_kv);
    let last = Moments::new(folder, &all).and_then(|moments| moments.verify(record));
    let last = last.map_err(|error| {
        format!("{path} can be restored, but not each moment after it: {error}")
    })?;
    if last > revision {
        text += &format!("the changes after it are good until revision {last}\n");
    }
    Ok(text)
}
