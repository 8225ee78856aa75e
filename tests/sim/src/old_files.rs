//! Tests data directories whose files come from different moments, as an incomplete restore, an old
//! disk or a cleanup by hand leaves them. The directory of a stopped member is changed in one way
//! at a time: a file or folder is removed or replaced by an earlier version, or two folders of
//! `member` are removed. A whole member, consensus included, must then refuse to start or still
//! have all its data.
//!
//! Replacing all of `member` is not tested: no file on the same disk could reveal that the whole
//! folder is old.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::{CompactionRequest, PutRequest};
use kelson_raft::{Node, NodeConfig};
use kelson_storage::{Options, Reader, StoreMaintenance};
use parking_lot::Mutex;

use crate::crew::{child, exit_code, share_out};
use crate::image::fast_dir;
use crate::sys;

/// Number of times that the member stops; its files are saved each time. The last one is the
/// newest.
const MOMENTS: usize = 4;
/// Number of writes before each stop, and the size of each value.
const PUTS: u64 = 40;
const VALUE_BYTES: usize = 4_000;
/// Longest wait for a purge of the log.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Longest run time of a child process. Unit: seconds.
const LIFE_MAX: u32 = 300;

/// One change to the files of a stopped member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The changed files or folders, relative to the data directory.
    pub paths: Vec<String>,
    /// The moment (from 1) from which the older version comes, or `None` if the paths are removed.
    pub moment: Option<usize>,
}

impl fmt::Display for Change {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let paths = self.paths.join("+");
        match self.moment {
            Some(moment) => write!(out, "{paths}:{moment}"),
            None => write!(out, "{paths}:missing"),
        }
    }
}

/// The saved data directory of a moment.
fn moment_dir(home: &Path, moment: usize) -> PathBuf {
    home.join(format!("moment-{moment}"))
}

/// Whether a member refused to start or still had all its data. Otherwise the text says what was
/// wrong.
pub type Verdict = Result<Refused, String>;

/// Whether the member refused to start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refused(pub bool);

/// The saved data directories of a member that was stopped several times.
pub struct Life {
    binary: PathBuf,
    home: PathBuf,
}

impl Life {
    /// Runs a member in `home` and saves its directory at each stop. `binary` is the path of this
    /// binary.
    pub fn new(binary: &Path, home: &Path) -> Result<Self, String> {
        let life = Self { binary: binary.to_owned(), home: home.to_owned() };
        let output = life.child("live", &home.join("data")).output();
        let output = output.map_err(|error| error.to_string())?;
        let said = || String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(life) } else { Err(format!("a member: {}", said())) }
    }

    fn child(&self, what: &str, data: &Path) -> Command {
        let mut command = child(&self.binary, "old-file", &(what, &self.home, data));
        sys::end_after(&mut command, LIFE_MAX);
        command
    }

    /// All changes to try, one at a time.
    pub fn changes(&self) -> Result<Vec<Change>, String> {
        let io = |error: io::Error| format!("list the files of a member: {error}");
        let now = list(&moment_dir(&self.home, MOMENTS)).map_err(io)?;
        let earlier: Vec<Files> = (1..MOMENTS)
            .map(|moment| list(&moment_dir(&self.home, moment)).map_err(io))
            .collect::<Result<_, _>>()?;
        let paths: BTreeSet<&String> =
            now.keys().chain(earlier.iter().flat_map(Files::keys)).collect();
        let mut changes = Vec::new();
        for path in paths.into_iter().filter(|path| *path != "member") {
            let mut known = vec![now.get(path)];
            if now.contains_key(path) {
                changes.push(Change { paths: vec![path.clone()], moment: None });
            }
            for (moment, files) in (1..).zip(&earlier) {
                let found = files.get(path);
                if found.is_some() && !known.contains(&found) {
                    known.push(found);
                    changes.push(Change { paths: vec![path.clone()], moment: Some(moment) });
                }
            }
        }
        let data = moment_dir(&self.home, MOMENTS);
        let is_folder = |path: &&String| path.matches('/').count() == 1 && data.join(path).is_dir();
        let folders: Vec<&String> = now.keys().filter(is_folder).collect();
        for (at, first) in folders.iter().enumerate() {
            for second in &folders[at + 1..] {
                let paths = vec![(*first).clone(), (*second).clone()];
                changes.push(Change { paths, moment: None });
            }
        }
        Ok(changes)
    }

    /// Applies a change to a copy of the newest directory and starts the member on it.
    fn try_out(&self, change: &Change, data: &Path) -> Result<Verdict, String> {
        let io = |error: io::Error| format!("change {change}: {error}");
        if data.exists() {
            fs::remove_dir_all(data).map_err(io)?;
        }
        copy(&moment_dir(&self.home, MOMENTS), data).map_err(io)?;
        for name in &change.paths {
            let path = data.join(name);
            if path.is_dir() {
                fs::remove_dir_all(&path).map_err(io)?;
            } else if path.exists() {
                fs::remove_file(&path).map_err(io)?;
            }
            if let Some(moment) = change.moment {
                copy(&moment_dir(&self.home, moment).join(name), &path).map_err(io)?;
            }
        }
        let output = self.child("start", data).output();
        let output = output.map_err(|error| error.to_string())?;
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        let last = said.lines().last().unwrap_or_default();
        Ok(match output.status.code() {
            Some(0) => Ok(Refused(false)),
            Some(2) if last.contains("WRONG") => Err(last.to_owned()),
            Some(2) if !said.contains("REFUSED") => return Err(format!("change {change}: {last}")),
            Some(2) if !said.contains("panicked") => Ok(Refused(true)),
            _ => Err(format!("it ended with {}: {last}", output.status)),
        })
    }

    /// Tries all given changes on several threads, and calls `tell` with each result.
    pub fn try_all(
        &self,
        changes: &[Change],
        workers: usize,
        tell: &(dyn Fn(&Change, Verdict) + Sync),
    ) -> Result<(), String> {
        share_out(changes.iter(), workers, &|worker, change| {
            let verdict = self.try_out(change, &self.home.join(format!("worker-{worker}")))?;
            tell(change, verdict);
            Ok(())
        })
    }
}

/// The content of each file by path. The content of a folder consists of the names and contents of
/// everything in it.
type Files = BTreeMap<String, Vec<u8>>;

fn list(root: &Path) -> io::Result<Files> {
    let mut files = Files::new();
    add(root, root, &mut files)?;
    Ok(files)
}

fn add(root: &Path, path: &Path, files: &mut Files) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    if path.is_dir() {
        let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        for entry in entries {
            content.extend(entry.file_name().as_encoded_bytes());
            content.push(0);
            content.extend(add(root, &entry.path(), files)?);
        }
    } else {
        content = fs::read(path)?;
    }
    if path != root {
        let name = path.strip_prefix(root).unwrap_or(path).to_string_lossy().into_owned();
        files.insert(name, content.clone());
    }
    Ok(content)
}

/// Copies a file, or a folder with everything in it.
pub(crate) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        return fs::copy(from, to).map(drop);
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Summarizes the data of a member. The summary must be the same after a restart.
async fn facts(node: &Node, reader: &Reader) -> Result<String, String> {
    node.read_barrier().await.map_err(|error| error.to_string())?;
    let hash = reader.hash_kv(0).map_err(|error| error.to_string())?.hash;
    Ok(format!("revision {}, {} keys, HashKV {hash}", reader.revision(), reader.key_count()))
}

fn config(data: &Path) -> NodeConfig {
    let storage = Options {
        checkpoint_bytes: 24 << 10,
        compaction_sleep: Duration::ZERO,
        sled_cache_bytes: 1 << 20,
        ..Options::new(data)
    };
    NodeConfig {
        log_segment_bytes: 64 << 10,
        max_request_bytes: 16 << 10,
        // Low, so that the log gets purged.
        snapshot_catchup_entries: 10,
        storage,
        ..NodeConfig::with_defaults(data)
    }
}

/// Runs a member and saves a copy of its directory each time that it has stopped.
async fn live(home: &Path, data: &Path) -> Result<(), String> {
    let mut last = String::new();
    for moment in 1..=MOMENTS {
        let (node, reader, _) =
            kelson_member::start(config(data)).await.map_err(|error| error.to_string())?;
        let begun = node.log().last_id().index;
        for number in 0..PUTS {
            let text = format!("{moment}/{number}/");
            let value = text.repeat(VALUE_BYTES / text.len()).into();
            let key = format!("key/{}", number % 16).into();
            let put = PutRequest { key, value, ..PutRequest::default() };
            node.propose(Op::Put(put)).await.map_err(|error| error.to_string())?;
        }
        if moment > 1 {
            let revision = reader.revision() - 5;
            let compaction = CompactionRequest { revision, physical: false };
            node.propose(Op::Compaction(compaction)).await.map_err(|error| error.to_string())?;
            reader.compaction_ticket().wait().await;
            purged(&node, begun).await?;
            StoreMaintenance::of(&reader).defragment().map_err(|error| error.to_string())?;
        }
        last = format!("{}\n{}", node.status().term, facts(&node, &reader).await?);
        node.shutdown().await;
        copy(data, &moment_dir(home, moment)).map_err(|error| error.to_string())?;
    }
    fs::write(home.join("facts"), last).map_err(|error| error.to_string())
}

async fn purged(node: &Node, upto: u64) -> Result<(), String> {
    let until = Instant::now() + TIMEOUT;
    while node.log().purged().index < upto {
        if Instant::now() > until {
            return Err("the head of the log stays".to_owned());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

/// Starts a member on changed files. The error contains `REFUSED` if the member refuses to start,
/// and `WRONG` if it starts but does not show all its data.
async fn start(home: &Path, data: &Path) -> Result<(), String> {
    let wanted = fs::read_to_string(home.join("facts")).map_err(|error| error.to_string())?;
    let (term, wanted) = wanted.split_once('\n').ok_or("no facts")?;
    let started = kelson_member::start(config(data)).await;
    let (node, reader, _) = started.map_err(|error| format!("REFUSED: {error}"))?;
    let found = facts(&node, &reader).await;
    let found = found.map_err(|error| format!("WRONG: it starts and answers nothing: {error}"))?;
    if found != wanted {
        return Err(format!("WRONG: it starts with {found}; it had {wanted}"));
    }
    let now = node.status().term;
    if term.parse::<u64>().is_ok_and(|term| now <= term) {
        return Err(format!("WRONG: it votes in term {now} again, its vote was for {term}"));
    }
    node.shutdown().await;
    Ok(())
}

/// The command `old-files`: tries all changes, or only `one`, and prints the violations.
pub fn old_files(one: Option<String>, workers: usize) -> Result<ExitCode, String> {
    let binary = std::env::current_exe().map_err(|error| format!("find myself: {error}"))?;
    let home = tempfile::tempdir_in(fast_dir()).map_err(|error| error.to_string())?;
    let life = Life::new(&binary, home.path())?;
    let mut changes = life.changes()?;
    changes.retain(|change| one.as_ref().is_none_or(|one| change.to_string() == *one));
    if changes.is_empty() {
        return Err("nothing was changed: there is no such file".to_owned());
    }
    let begun = Instant::now();
    let counts = Mutex::new((0, 0, 0));
    let done = life.try_all(&changes, workers, &|change, verdict| {
        let mut counts = counts.lock();
        match verdict {
            Ok(Refused(true)) => counts.0 += 1,
            Ok(Refused(false)) => counts.1 += 1,
            Err(text) => {
                counts.2 += 1;
                println!("VIOLATION {change}: {text}");
                println!("  again: kelson-sim old-files --change {change}");
            }
        }
    });
    let (refused, whole, wrong) = counts.into_inner();
    let took = begun.elapsed().as_secs_f64();
    println!("{refused} refused, {whole} whole, {wrong} violations, {took:.1} s");
    exit_code(done, wrong > 0)
}

/// Runs in the child processes of `old-files`.
pub fn old_file((what, home, data): (String, PathBuf, PathBuf)) -> Result<ExitCode, String> {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    let done = match what.as_str() {
        "live" => runtime.block_on(live(&home, &data)),
        _ => runtime.block_on(start(&home, &data)),
    };
    // Exits directly, because a member that failed to start may have left threads running.
    let Err(text) = done else { return Ok(ExitCode::SUCCESS) };
    eprintln!("kelson-sim: {text}");
    std::process::exit(2);
}
