//! The commands `check`, `hashkv` and `defrag`, for the files of a stopped member.

use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::ArgMatches;
use kelson_etcd_files::Database;
use kelson_report::text::quoted;
use kelson_storage::log::{LogOptions, verify};
use kelson_storage::offline::{StoppedMember, open_stopped};
use kelson_storage::{HashKv, Imported, OpenError, StoreMaintenance};
use serde_json::Value;

use super::ToolError;
use super::print::{self, ResultColumn};
use super::progress::{Progress, Unit};
use crate::interrupt::Scratch;

/// The progress of an import. What an interrupted import had written does not count for the rate and
/// the time left.
pub(super) struct ImportProgress {
    progress: Progress,
    kept_bytes: u64,
}

impl Default for ImportProgress {
    fn default() -> Self {
        Self { progress: Progress::new("importing", Unit::Bytes), kept_bytes: 0 }
    }
}

impl ImportProgress {
    pub(super) fn report(&mut self, done: Imported) {
        let rows = done.rows;
        if rows == done.kept_rows {
            self.progress.set_title(format!("checking {rows} rows that were imported before"));
            self.progress.restart();
            self.kept_bytes = done.bytes;
            self.progress.set(0, 0);
        } else {
            if done.kept_rows == 0 {
                // The rows of the interrupted import are damaged, so this one starts over.
                self.kept_bytes = 0;
            }
            self.progress.set_title(format!("importing, {rows} rows"));
            let total = done.total_bytes.saturating_sub(self.kept_bytes);
            self.progress.set(done.bytes - self.kept_bytes, total);
        }
    }
}

/// Checks that a file exists. The error has the text of etcd's tools.
pub(super) fn must_exist(path: &Path) -> Result<(), ToolError> {
    match std::fs::metadata(path) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            Err(ToolError::new(format!("stat {}: no such file or directory", path.display())))
        }
        Err(error) => Err(ToolError::new(format!("stat {}: {error}", path.display()))),
    }
}

pub(super) fn data_dir(matches: &ArgMatches) -> Option<PathBuf> {
    let dir = matches.get_one::<String>("data-dir").filter(|dir| !dir.is_empty());
    dir.map(PathBuf::from)
}

/// Returns the file that a command takes as its only argument.
pub(super) fn file(matches: &ArgMatches, command: &str) -> Result<PathBuf, ToolError> {
    let mut files = matches.get_many::<String>("filename").into_iter().flatten();
    match (files.next(), files.next()) {
        (Some(file), None) => Ok(PathBuf::from(file)),
        _ => Err(ToolError::arguments(format!("{command} requires exactly one argument"))),
    }
}

pub(super) fn check(matches: &ArgMatches) -> Result<(), ToolError> {
    let dir = data_dir(matches).unwrap_or_else(|| "default.etcd".into());
    let checked = kelson_member::check(&dir).map_err(ToolError::new)?;
    for fact in &checked.facts {
        print::out(&format!("{fact}\n"));
    }
    if checked.problems.is_empty() {
        print::out(&format!("{}: all files are sound\n", dir.display()));
        return Ok(());
    }
    let texts: Vec<String> = checked.problems.iter().map(|text| format!("\n  - {text}")).collect();
    let count = checked.problems.len();
    let what = if count == 1 { "problem" } else { "problems" };
    Err(ToolError::new(format!("{}: {count} {what}{}", dir.display(), texts.concat())))
}

pub(super) fn hashkv(matches: &ArgMatches) -> Result<(), ToolError> {
    print::check_format(matches)?;
    let revision = matches.get_one::<i64>("rev").copied().unwrap_or(0);
    let hash = match data_dir(matches) {
        Some(dir) => {
            if matches.get_many::<String>("filename").is_some() {
                return Err(ToolError::arguments("hashkv takes a file or --data-dir, not both"));
            }
            hash_of_member(&dir, revision)?
        }
        None => {
            let path = file(matches, "hashkv")?;
            must_exist(&path)?;
            let database = Database::open(&path).map_err(ToolError::new)?;
            database.hash_kv(revision).map_err(ToolError::new)?
        }
    };
    let column = |title, field, json, number: i64| ResultColumn {
        title,
        field,
        json,
        shown: number.to_string(),
        exact: Value::from(number),
    };
    let columns = [
        column("hash", "Hash", "hash", i64::from(hash.hash)),
        column("hash revision", "Hash revision", "hashRevision", hash.hash_revision),
        column("compact revision", "Compact revision", "compactRevision", hash.compact_revision),
    ];
    print::print_row(matches, &columns)
}

fn hash_of_member(dir: &Path, revision: i64) -> Result<HashKv, ToolError> {
    let (_copy, stopped) = open_complete(dir, &std::env::temp_dir())?;
    stopped.reader.hash_kv(revision).map_err(ToolError::new)
}

/// Checks whether the log has entries that the state lacks, as after a kill. Returns the index of
/// the last entry in the state and in the log, or `None` if they are equal.
fn behind(stopped: &StoppedMember) -> Result<Option<(u64, u64)>, ToolError> {
    let applied = stopped.reader.applied().index;
    let log = LogOptions::new(stopped.data_dir.wal_dir(), stopped.data_dir.storage_uuid());
    let last = verify(&log).map_err(ToolError::new)?.last.index;
    Ok((last > applied).then_some((applied, last)))
}

/// Opens a state that has each entry of the log. After a kill, that is a copy in a temporary directory
/// within `work_dir`, which is returned first so that it is dropped last.
pub(crate) fn open_complete(
    dir: &Path,
    work_dir: &Path,
) -> Result<(Option<Scratch>, StoppedMember), ToolError> {
    let stopped = open(dir)?;
    let Some((applied, last)) = behind(&stopped)? else { return Ok((None, stopped)) };
    drop(stopped);
    let copy = scratch(dir, work_dir)?;
    eprintln!(
        "applying log entries {} to {last} to a copy in {}",
        applied + 1,
        copy.path().display()
    );
    kelson_member::replay_into(dir, copy.path()).map_err(ToolError::new)?;
    open(copy.path()).map(|stopped| (Some(copy), stopped))
}

/// The same with what can be read of a damaged member. Lists what that lacks.
pub(super) fn open_salvaged(
    dir: &Path,
    work_dir: &Path,
) -> Result<(Option<Scratch>, StoppedMember), ToolError> {
    let copy = scratch(dir, work_dir)?;
    match super::losses::salvage(dir, copy.path()).map_err(ToolError::new)? {
        Some(_) => open(copy.path()).map(|stopped| (Some(copy), stopped)),
        None => open_complete(dir, work_dir),
    }
}

fn scratch(dir: &Path, work_dir: &Path) -> Result<Scratch, ToolError> {
    Scratch::within(work_dir).or_else(|_| Scratch::within(dir)).map_err(ToolError::new)
}

pub(super) fn open(dir: &Path) -> Result<StoppedMember, ToolError> {
    kelson_etcd_files::open_member(dir).and_then(open_stopped).map_err(|error| match error {
        OpenError::NoMember { .. } if !dir.exists() => {
            ToolError::new(format!("stat {}: no such file or directory", dir.display()))
        }
        // The member may be able to rebuild a damaged state when it starts. `check` can tell,
        // because it also reads the log.
        OpenError::Damaged { path, reason, .. } => ToolError::new(format!(
            "{} cannot be used: {reason}; `kelson check --data-dir {}` says what to do",
            path.display(),
            quoted(&dir.to_string_lossy())
        )),
        error => ToolError::new(error),
    })
}

pub(super) fn defrag(matches: &ArgMatches) -> Result<(), ToolError> {
    let dir = data_dir(matches).unwrap_or_default();
    let failed = |error: &dyn std::fmt::Display| {
        ToolError::new(format!("Failed to defragment etcd data[{}] ({error})", dir.display()))
    };
    let stopped = open(&dir).map_err(|failure| failed(&failure.text))?;
    let size = || u64::try_from(stopped.reader.sizes().total).unwrap_or(0);
    let before = size();
    let begun = Instant::now();
    let is_rewritten =
        StoreMaintenance::of(&stopped.reader).defragment().map_err(|error| failed(&error))?;
    let after = size();
    eprintln!(
        "finished defragmenting directory {}: {} before, {} after, in {:?}",
        dir.display(),
        print::human(before),
        print::human(after),
        begun.elapsed()
    );
    if !is_rewritten {
        eprintln!("the files were not rewritten: that would free no space");
    }
    Ok(())
}
