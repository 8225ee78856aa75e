//! The file `member/events`, with one event on each line, as JSON. No member needs it to run, so new lines
//! are not synced, a damaged line is left out, and a failure is only logged.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{ADDED, Event, RECORD, RESTORE, keep};
use crate::text::shown;

/// At this size, the file is replaced by one with the events that are kept. Unit: bytes.
const REPLACE_AT: u64 = 1 << 20;
/// Of a larger file, only the end is read. Unit: bytes.
const READ_MAX: u64 = 4 << 20;

fn path_in(data_dir: &Path) -> PathBuf {
    data_dir.join("member/events")
}

/// What the file has.
#[derive(Default)]
pub struct Stored {
    /// The oldest first.
    pub events: Vec<Event>,
    /// Those that are left out.
    pub damaged_lines: usize,
}

/// Reads the events in the files of a member.
///
/// # Errors
/// The file is there, and cannot be read.
pub fn read(data_dir: &Path) -> io::Result<Stored> {
    read_file(&path_in(data_dir))
}

fn read_file(path: &Path) -> io::Result<Stored> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Stored::default()),
        file => file?,
    };
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(READ_MAX)))?;
    let mut bytes = Vec::new();
    file.take(READ_MAX).read_to_end(&mut bytes)?;
    Ok(parse(&bytes))
}

/// After a power loss, zeros may stand for what was appended, so they end a line, too.
fn parse(bytes: &[u8]) -> Stored {
    let mut stored = Stored::default();
    for line in bytes.split(|byte| matches!(byte, b'\n' | 0)).filter(|line| !line.is_empty()) {
        // A text that Kelson has written is escaped already, so only its backslashes would change.
        let is_safe = |text: &str| shown(text.as_bytes()) == text.replace('\\', r"\\");
        match serde_json::from_slice::<Event>(line) {
            Ok(event) if !event.code.is_empty() && is_safe(&event.code) && is_safe(&event.text) => {
                keep(&mut stored.events, event);
            }
            _ => stored.damaged_lines += 1,
        }
    }
    stored
}

/// Leaves a sentence about a restore or a recovery in the files of a stopped member.
pub fn leave(data_dir: &Path, text: &str) {
    if let Err(error) = append(&path_in(data_dir), &[Event::now(RESTORE, text)]) {
        eprintln!("warning: `kelson events` will not tell this: {error}");
    }
}

/// Each begins with a line break, so that it never continues one that a crash has cut off.
fn lines(events: &[Event]) -> Vec<u8> {
    let line = |event| serde_json::to_string(event).expect("numbers and texts always serialize");
    events.iter().flat_map(|event| format!("\n{}", line(event)).into_bytes()).collect()
}

/// Returns the new size of the file.
fn append(path: &Path, events: &[Event]) -> io::Result<u64> {
    let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
    file.write_all(&lines(events))?;
    Ok(file.metadata()?.len())
}

fn shorten(path: &Path) -> io::Result<()> {
    let kept = read_file(path)?.events;
    let part = path.with_extension("part");
    let mut options = OpenOptions::new();
    let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&part)?;
    file.write_all(&lines(&kept))?;
    file.sync_all()?;
    fs::rename(part, path)
}

/// Writes the events of a running member.
#[derive(Clone)]
pub(crate) struct EventFile {
    path: PathBuf,
    /// Whether the last write has failed. The lock keeps the lines in order.
    has_failed: Arc<Mutex<bool>>,
}

impl EventFile {
    /// Also returns what it has.
    pub(super) fn open(member_dir: &Path) -> (Self, Vec<Event>) {
        let path = member_dir.join("events");
        let earlier = read_file(&path).map(|stored| stored.events).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read member/events; earlier events are not shown");
            Vec::new()
        });
        (Self { path, has_failed: Arc::default() }, earlier)
    }

    /// Writes each new event, until the future is dropped.
    pub(crate) async fn run(self) {
        loop {
            self.flush().await;
            ADDED.notified().await;
        }
    }

    /// Writes the events that the file lacks.
    pub(crate) async fn flush(&self) {
        let file = self.clone();
        drop(tokio::task::spawn_blocking(move || file.write()).await);
    }

    fn write(&self) {
        let mut has_failed = self.has_failed.lock();
        let new = std::mem::take(&mut RECORD.lock().unwritten);
        if new.is_empty() {
            return;
        }
        let written = append(&self.path, &new)
            .and_then(|size| if size > REPLACE_AT { shorten(&self.path) } else { Ok(()) });
        if let (Err(error), false) = (&written, *has_failed) {
            tracing::warn!(%error, "cannot write member/events; a restart forgets new events");
        }
        *has_failed = written.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(stored: Stored) -> Vec<String> {
        stored.events.into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn a_line_that_is_cut_anywhere_costs_only_itself() {
        let [one, two, three] = ["one", "tw\\ö\n", "three"].map(|it| lines(&[Event::now("a", it)]));
        for length in 0..two.len() {
            for rest in [&[][..], &[0; 9]] {
                let bytes = [&one[..], &two[..length], rest, &three].concat();
                assert_eq!(texts(parse(&bytes)), ["one", "three"]);
            }
        }
        assert_eq!(texts(parse(&two)), [r"tw\\ö\n"]);
    }

    #[test]
    fn no_damage_brings_control_characters() {
        assert_eq!(parse(br#"{"code":"a","text":"\u001b[2J"}"#).damaged_lines, 1);
        let mut random = fastrand::Rng::with_seed(47);
        for _ in 0..10_000 {
            let mut bytes = lines(&[Event::now("a", "m1 \n leads"), Event::now("b", "ä")]);
            let at = random.usize(..bytes.len());
            bytes[at] = random.u8(..);
            assert!(!texts(parse(&bytes)).concat().contains(char::is_control));
        }
    }

    #[test]
    fn a_shortened_file_has_the_same_events() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("member")).expect("a directory");
        let many: Vec<_> = (0..600).map(|at| Event::now("a", &at.to_string())).collect();
        let size = append(&path_in(dir.path()), &many).expect("writes");
        shorten(&path_in(dir.path())).expect("writes");
        assert_eq!(read(dir.path()).expect("reads").events, many[100..]);
        assert!(append(&path_in(dir.path()), &[]).expect("opens") < size);
    }
}
