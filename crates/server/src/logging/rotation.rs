//! `--enable-log-rotation`: starts a new log file when the current file is full, and compresses or
//! removes the rotated files. The settings and file names are etcd's, so the files that etcd has
//! left are cleaned up too.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, SystemTime};

use flate2::write::GzEncoder;
use kelson_report::text::timestamp;
use serde::Deserialize;

/// The maximum size of a file if `maxsize` is 0. Unit: MiB.
const SIZE_DEFAULT: u32 = 100;
const DAY: Duration = Duration::from_secs(86_400);
/// The pattern of the timestamp in the name of a rotated file. Each 0 stands for a digit.
const STAMP: &str = "0000-00-00T00-00-00.000";

/// The value of `--log-rotation-config-json`.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Rules {
    /// The size at which a log file is rotated. Unit: MiB.
    maxsize: u32,
    /// The number of days for which a rotated file is kept. Zero or less means no limit.
    maxage: i64,
    /// The number of rotated files that are kept. Zero or less keeps all files.
    maxbackups: i64,
    pub(super) localtime: bool,
    compress: bool,
}

impl Rules {
    pub(super) fn parse(json: &str) -> serde_json::Result<Self> {
        // Go's JSON parser ignores the case of keys. Lowercasing the whole text is safe, because no
        // value is a string.
        serde_json::from_str(&json.to_ascii_lowercase())
    }

    fn size_max(self) -> u64 {
        u64::from(if self.maxsize == 0 { SIZE_DEFAULT } else { self.maxsize }) << 20
    }
}

pub(super) struct RotatingFile {
    path: PathBuf,
    size_max: u64,
    file: File,
    len: u64,
    /// Sends the result of each rotation to a thread, which cleans up the rotated files or logs the
    /// failure. Log lines must not wait for the cleanup, and logging the failure needs the lock
    /// that guards this file.
    tidy: SyncSender<io::Result<()>>,
    is_failure_reported: bool,
}

impl RotatingFile {
    pub(super) fn open(path: &Path, rules: Rules) -> io::Result<Self> {
        let path = std::path::absolute(path)?;
        DirBuilder::new().recursive(true).mode(0o755).create(path.parent().unwrap_or(&path))?;
        let file = append_to(&path, 0o600)?;
        let (tidy, outcomes) = sync_channel(1);
        let tidied = path.clone();
        std::thread::Builder::new().name("log files".to_owned()).spawn(move || {
            for rotated in std::iter::once(Ok(())).chain(outcomes) {
                if let Err(error) = rotated.and_then(|()| tidy_up(&tidied, rules, SystemTime::now())) {
                    tracing::warn!(%error, path = %tidied.display(), "cannot rotate the log; check its directory");
                }
            }
        })?;
        Ok(Self {
            len: file.metadata()?.len(),
            path,
            size_max: rules.size_max(),
            file,
            tidy,
            is_failure_reported: false,
        })
    }

    /// Writes a line, after rotating the file if it is full. If the rotation fails, the line goes
    /// to the current file, and the next line retries the rotation.
    pub(super) fn write_line(&mut self, line: &[u8]) -> io::Result<()> {
        if self.len > 0 && self.len + line.len() as u64 > self.size_max {
            let rotated = self.rotate();
            let has_failed = rotated.is_err();
            if !(has_failed && self.is_failure_reported) {
                self.is_failure_reported = self.tidy.try_send(rotated).is_ok() && has_failed;
            }
        }
        self.file.write_all(line)?;
        self.len += line.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let (before, after) = around_stamp(&self.path);
        let full = self.path.with_file_name(format!("{before}{}{after}", stamp(SystemTime::now())));
        if fs::exists(&full)? {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        match fs::rename(&self.path, full) {
            // Another program has moved or removed the log file.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            renamed => renamed?,
        }
        self.file = append_to(&self.path, self.file.metadata()?.permissions().mode())?;
        self.len = 0;
        Ok(())
    }
}

pub(super) fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    OpenOptions::new().append(true).create(true).mode(mode).open(path)
}

fn stamp(time: SystemTime) -> String {
    timestamp(time)[..STAMP.len()].replace(':', "-")
}

/// Returns the text before and after the timestamp in the name of a rotated file: `etcd-` and
/// `.log` for `etcd.log`.
fn around_stamp(path: &Path) -> (String, String) {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (stem, ending) = name.split_at(name.rfind('.').unwrap_or(name.len()));
    (format!("{stem}-"), ending.to_owned())
}

/// Whether `text` is a valid timestamp. Files without one do not belong to the log, and must not be
/// deleted.
fn is_stamp(text: &str) -> bool {
    text.replace(|letter: char| letter.is_ascii_digit(), "0") == STAMP
        && jiff::civil::DateTime::strptime("%FT%H-%M-%S%.f", text).is_ok()
}

/// Returns the rotated files, the newest first, each with its modification time and the timestamp
/// in its name. The names cannot be used for sorting, because etcd may have written local times.
fn full_files(path: &Path) -> io::Result<Vec<(SystemTime, String, PathBuf)>> {
    let (before, after) = around_stamp(path);
    let mut found = Vec::new();
    for entry in fs::read_dir(path.parent().unwrap_or(path))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let parts = name.strip_prefix(&before).and_then(|rest| rest.split_at_checked(STAMP.len()));
        let Some((time, ending)) = parts else { continue };
        if is_stamp(time)
            && matches!(ending.strip_prefix(&after), Some("" | ".gz"))
            && entry.file_type()?.is_file()
        {
            found.push((entry.metadata()?.modified()?, time.to_owned(), entry.path()));
        }
    }
    found.sort_by(|one, other| other.cmp(one));
    Ok(found)
}

fn tidy_up(path: &Path, rules: Rules, now: SystemTime) -> io::Result<()> {
    let exceeds = |value: u64, limit: i64| limit > 0 && value > limit.unsigned_abs();
    // A file whose compression was interrupted exists under two names, and is counted once.
    let mut seen = BTreeSet::new();
    for (changed, stamp, file) in full_files(path)? {
        seen.insert(stamp);
        let days =
            now.duration_since(changed).unwrap_or_default().as_secs().div_ceil(DAY.as_secs());
        if exceeds(seen.len() as u64, rules.maxbackups) || exceeds(days, rules.maxage) {
            fs::remove_file(file)?;
        } else if rules.compress && file.extension().is_none_or(|ending| ending != "gz") {
            compress(&file)?;
        }
    }
    Ok(())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let mut name = path.as_os_str().to_owned();
    name.push(".gz");
    let file = append_to(name.as_ref(), plain.metadata()?.permissions().mode())?;
    file.set_len(0)?;
    let mut compressed = GzEncoder::new(file, flate2::Compression::default());
    io::copy(&mut plain, &mut compressed)?;
    let file = compressed.finish()?;
    file.set_modified(plain.metadata()?.modified()?)?;
    file.sync_all()?;
    fs::remove_file(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_is_lost_or_cut_between_two_files() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("logs/etcd.log");
        let lines: Vec<String> = (0..2500).map(|number| format!("{number:0999}\n")).collect();
        // The second half comes after a restart.
        for half in lines.chunks(1250) {
            let rules = Rules::parse(r#"{"MaxSize": 1}"#).expect("rules");
            let mut file = RotatingFile::open(&path, rules).expect("opens");
            for line in half {
                file.write_line(line.as_bytes()).expect("writes");
                std::thread::sleep(Duration::from_micros(10));
            }
        }
        let full = full_files(&path).expect("lists").into_iter().rev().map(|(.., file)| file);
        let texts: Vec<_> =
            full.chain([path]).map(|file| fs::read_to_string(file).expect("reads")).collect();
        assert_eq!(
            texts.iter().map(String::len).collect::<Vec<_>>(),
            [1_048_000, 1_048_000, 404_000]
        );
        assert!(texts.concat() == lines.concat());
    }

    #[test]
    fn a_failed_rotation_loses_no_line_and_is_told_once() {
        let dir = tempfile::tempdir().expect("a directory");
        // With the timestamp added, the file name is too long, so the rotation fails.
        let path = dir.path().join("a".repeat(250));
        let (tidy, results) = sync_channel(9);
        let mut file = RotatingFile {
            size_max: 1,
            tidy,
            ..RotatingFile::open(&path, Rules::default()).expect("opens")
        };
        (0..4).for_each(|_| file.write_line(b"line\n").expect("writes"));
        assert_eq!(fs::read_to_string(path).expect("reads"), "line\n".repeat(4));
        assert_eq!(results.try_iter().map(|rotated| rotated.is_err()).collect::<Vec<_>>(), [true]);
    }

    #[test]
    fn only_full_files_are_compressed_and_removed() {
        let day = |number| SystemTime::UNIX_EPOCH + DAY * number;
        let full =
            |hour: u8, ending: &str| format!("etcd-1970-01-01T{hour:02}-00-00.000.log{ending}");
        // The oldest file has the latest timestamp in its name, as after a change of the time zone.
        let files = [(full(9, ""), 2), (full(1, ".gz"), 7), (full(2, ""), 8), (full(2, ".gz"), 9)];
        let others = ["etcd-notes.log".to_owned(), "etcd.log".to_owned(), full(3, ".mine")]
            .map(|name| (name, 1));
        for (rules, gone) in [
            (r#"{"maxage": -1, "maxbackups": -1}"#, 0),
            (r#"{"maxbackups": 2}"#, 1),
            (r#"{"maxage": 2, "compress": true}"#, 3),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            for (name, changed) in files.iter().chain(&others) {
                let mut file = File::create(dir.path().join(name)).expect("creates");
                file.write_all(b"a line\n")
                    .and_then(|()| file.set_modified(day(*changed)))
                    .expect("writes");
            }
            let rules = Rules::parse(rules).expect("rules");
            tidy_up(&dir.path().join("etcd.log"), rules, day(10)).expect("tidies");
            for (position, (name, _)) in files.iter().chain(&others).enumerate() {
                assert_eq!(dir.path().join(name).exists(), position >= gone, "{name} {rules:?}");
            }
            if rules.compress {
                let compressed = File::open(dir.path().join(&files[3].0)).expect("opens");
                assert_eq!(
                    compressed.metadata().and_then(|it| it.modified()).expect("a time"),
                    day(8)
                );
                let text = io::read_to_string(flate2::read::GzDecoder::new(compressed));
                assert_eq!(text.expect("unpacks"), "a line\n");
            }
        }
    }
}
