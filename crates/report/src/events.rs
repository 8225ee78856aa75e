//! The events of a member, and the file `member/events`, which stores one event per line as JSON. A
//! member does not need the file to run, so new lines are not synced, and a damaged line is
//! skipped.

use std::collections::HashMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::text::{shown, shown_up_to};

/// Most events that a member keeps, and most bytes of a sentence.
const EVENTS_MAX: usize = 500;
const TEXT_MAX: usize = 400;

/// The code of a leader that follows a silent one.
pub(crate) const ELECTION: &str = "election";
/// The code of a start after an end that nobody has asked for.
pub const CRASH: &str = "crash";
/// The code of a change of users or roles. Only root sees these.
pub const USERS: &str = "users";
/// The code of a client whose calls are delayed or refused. Only root sees these.
pub const LIMITED: &str = "limited";
/// The code of any other start.
pub const START: &str = "start";
/// The code of an orderly end.
pub const STOP: &str = "stop";
/// The code of an event that a command has left in the files of a stopped member.
pub const RESTORE: &str = "restore";

/// At this size, the file is replaced by one with the events that are kept. Unit: bytes.
const REPLACE_AT: u64 = 1 << 20;
/// Of a larger file, only the end is read. Unit: bytes.
const READ_MAX: u64 = 4 << 20;

/// Something that has happened. Members and tools of other versions read it, so fields are only added.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When, by the clock of the member that tells it.
    pub unix_ms: i64,
    /// Stays the same in all versions, for programs.
    pub code: String,
    /// A sentence that is ready to be shown.
    pub text: String,
    /// Whether something has failed.
    pub is_trouble: bool,
    /// The id of the member that it is about, if several members may tell it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub member: String,
    /// The name of a [`kelson_api::EventCause`], or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub cause: String,
    /// The term of a new leader, or 0.
    pub term: u64,
    /// In a report, the names of the members that tell it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub seen_by: Vec<String>,
}

impl Event {
    /// An event of this moment. The text is escaped, and cut if it is long.
    #[must_use]
    pub fn now(code: &str, text: &str) -> Self {
        let text = shown_up_to(text.as_bytes(), TEXT_MAX);
        Self { unix_ms: unix_ms(), code: code.to_owned(), text, ..Self::default() }
    }

    /// Whether it tells of a start, after an orderly end or after a crash.
    #[must_use]
    pub fn is_start(&self) -> bool {
        [START, CRASH].contains(&&self.code[..])
    }
}

/// The time, as events and reports have it.
#[must_use]
pub fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

/// Adds an event. The most frequent kind makes room, so that a backup each minute pushes no election out.
pub fn keep(events: &mut Vec<Event>, new: Event) {
    if events.len() >= EVENTS_MAX {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        events.iter().for_each(|it| *counts.entry(&it.code).or_default() += 1);
        let most = counts.values().max();
        let oldest = events.iter().position(|it| counts.get(&it.code[..]) == most);
        events.remove(oldest.unwrap_or(0));
    }
    events.push(new);
}

fn path_in(data_dir: &Path) -> PathBuf {
    data_dir.join("member/events")
}

/// What the file has.
#[derive(Default)]
pub struct Stored {
    /// The oldest first.
    pub events: Vec<Event>,
    /// How many lines are left out.
    pub damaged_lines: usize,
}

/// Reads the events in the files of a member.
///
/// # Errors
/// The file is there, and cannot be read.
pub fn read(data_dir: &Path) -> io::Result<Stored> {
    read_file(&path_in(data_dir))
}

/// As [`read`], with the path of the file.
///
/// # Errors
/// As there.
pub fn read_file(path: &Path) -> io::Result<Stored> {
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
    let mut events = Vec::new();
    let mut damaged_lines = 0;
    for line in bytes.split(|byte| matches!(byte, b'\n' | 0)).filter(|line| !line.is_empty()) {
        // A text that Kelson has written is escaped already, so only its backslashes would change.
        let is_safe = |text: &str| shown(text.as_bytes()) == text.replace('\\', r"\\");
        let is_whole = |it: &Event| !it.code.is_empty() && is_safe(&it.code) && is_safe(&it.text);
        match serde_json::from_slice::<Event>(line) {
            Ok(event) if is_whole(&event) => keep(&mut events, event),
            _ => damaged_lines += 1,
        }
    }
    Stored { events, damaged_lines }
}

/// Leaves a sentence about a restore or a recovery in the files of a stopped member.
pub fn leave(data_dir: &Path, text: &str) {
    if let Err(error) = append(&path_in(data_dir), &[Event::now(RESTORE, text)]) {
        eprintln!("warning: `kelson events` will not show this restore: {error}");
    }
}

/// Each event begins with a line break, so that it never continues one that a crash has cut off.
fn lines(events: &[Event]) -> Vec<u8> {
    let line = |event| serde_json::to_string(event).expect("numbers and texts always serialize");
    events.iter().flat_map(|event| format!("\n{}", line(event)).into_bytes()).collect()
}

/// Appends events to the file, and shortens it if it has become large.
///
/// # Errors
/// The file cannot be written.
pub fn write_file(path: &Path, events: &[Event]) -> io::Result<()> {
    if append(path, events)? > REPLACE_AT { shorten(path) } else { Ok(()) }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frequent_kind_pushes_no_rare_one_out() {
        let mut events = vec![Event::now(ELECTION, "rare")];
        (0..2 * EVENTS_MAX).for_each(|at| keep(&mut events, Event::now("backup", &at.to_string())));
        let texts = [0, 1, EVENTS_MAX - 1].map(|at| &events[at].text[..]);
        assert_eq!((events.len(), texts), (EVENTS_MAX, ["rare", "501", "999"]));
    }

    fn texts(parsed: Stored) -> Vec<String> {
        parsed.events.into_iter().map(|it| it.text).collect()
    }

    #[test]
    fn a_line_keeps_its_cause() {
        let written = [Event { cause: "leader-slow".to_owned(), ..Event::now("a", "b") }];
        assert_eq!(parse(&lines(&written)).events, written);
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
