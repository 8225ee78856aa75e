//! The commands `check`, `hashkv` and `defrag`, for the files of a stopped member.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::ArgMatches;
use kelson_etcd_files::Database;
use kelson_raft::StartError;
use kelson_report::text::quoted;
use kelson_storage::offline::{StoppedMember, open_stopped};
use kelson_storage::{Imported, OpenError, StoreMaintenance};
use serde_json::Value;

use super::ToolError;
use super::print::{self, ResultColumn};
use crate::common::interrupt::Scratch;
use crate::common::print::{human, out};
use crate::common::progress::{Progress, Unit};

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
        out(&format!("{fact}\n"));
    }
    if checked.problems.is_empty() {
        out(&format!("{}: all files are sound\n", dir.display()));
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
            read_member(&dir)?.0.reader.hash_kv(revision).map_err(ToolError::new)?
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

/// Each command that writes to a data directory calls this first. The member runs as the owner of its files, and
/// could not read what another user creates there. root can read any file.
pub(crate) fn refuse_other_owner(dir: &Path) -> Result<(), String> {
    // A volume often belongs to root while the member in it does not.
    let mut files = ["member/identity", "member/snap/db", "member", "."].into_iter();
    let owner = files.find_map(|file| dir.join(file).metadata().ok()).map_or(0, |file| file.uid());
    if owner == 0 || owner == rustix::process::geteuid().as_raw() {
        return Ok(());
    }
    Err(format!(
        "the files in {} belong to user {owner}, who could not read what this command writes: run this \
         command as that user, for example with `runuser -u NAME --` before it",
        dir.display()
    ))
}

/// Reads a stopped member with each entry of its log applied, and changes no file. Also returns whether the
/// state lacked entries, as after a kill.
pub(crate) fn read_member(dir: &Path) -> Result<(StoppedMember, bool), ToolError> {
    let (stopped, replayed) = kelson_member::read_member(dir).map_err(|error| match error {
        StartError::Store(error) => explain(dir, error),
        StartError::Log(error) => ToolError::new(error),
        error => ToolError::new(error),
    })?;
    if replayed > 0 {
        eprintln!("log entries applied in memory: {replayed}");
    }
    Ok((stopped, replayed > 0))
}

/// Copies what can be read of a damaged member into `work_dir`, and lists what the copy lacks. Returns `None` if
/// nothing has to be skipped.
pub(super) fn salvaged_copy(dir: &Path, work_dir: &Path) -> Result<Option<Scratch>, ToolError> {
    let copy = Scratch::within(work_dir)
        .map_err(|error| ToolError::new(format!("write in {}: {error}", work_dir.display())))?;
    Ok(super::losses::salvage(dir, copy.path()).map_err(ToolError::new)?.map(|_| copy))
}

fn explain(dir: &Path, error: OpenError) -> ToolError {
    match error {
        OpenError::NoMember { .. } if !dir.exists() => {
            ToolError::new(format!("stat {}: no such file or directory", dir.display()))
        }
        // The member may be able to rebuild a damaged state when it starts. `check` can tell,
        // because it also reads the log.
        OpenError::Damaged { path, reason, .. } => ToolError::new(format!(
            "{} cannot be used: {reason}; `kelson check --data-dir {}` shows what to do",
            path.display(),
            quoted(&dir.to_string_lossy())
        )),
        error => ToolError::new(error),
    }
}

pub(super) fn defrag(matches: &ArgMatches) -> Result<(), ToolError> {
    let dir = data_dir(matches).unwrap_or_default();
    let failed = |error: &dyn std::fmt::Display| {
        ToolError::new(format!("Failed to defragment etcd data[{}] ({error})", dir.display()))
    };
    refuse_other_owner(&dir).map_err(|refusal| failed(&refusal))?;
    let stopped = kelson_etcd_files::open_member(&dir).and_then(open_stopped);
    let stopped = stopped.map_err(|error| failed(&explain(&dir, error).text))?;
    let size = || u64::try_from(stopped.reader.sizes().total).unwrap_or(0);
    let before = size();
    let begun = Instant::now();
    let is_rewritten =
        StoreMaintenance::of(&stopped.reader).defragment().map_err(|error| failed(&error))?;
    let after = size();
    eprintln!(
        "finished defragmenting directory {}: {} before, {} after, in {:?}",
        dir.display(),
        human(before),
        human(after),
        begun.elapsed()
    );
    if !is_rewritten {
        eprintln!("the files were not rewritten: that would free no space");
    }
    Ok(())
}
