//! The record of what has happened to this member and its cluster. An event is a line of the log with the
//! fields `event`, a code, and `detail`, a sentence. So each is told once, in any crate, and its message can
//! keep etcd's words. `member-id` says whom it is about, and `term` which election.
//! docs/reference/DIAGNOSTICS.md lists the codes.

mod file;

use std::collections::HashMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::Notify;

use crate::text::shown_up_to;
pub(crate) use file::EventFile;
pub use file::{Stored, leave, read};

/// Most events that a member keeps, and most bytes of a sentence.
const EVENTS_MAX: usize = 500;
const TEXT_MAX: usize = 400;

/// The code of a leader that follows a silent one.
pub(crate) const ELECTION: &str = "election";
/// The code of a start after an end that nobody has asked for.
pub(crate) const CRASH: &str = "crash";
/// The code of a change of users or roles. Only root sees these.
pub(crate) const USERS: &str = "users";
/// The code of any other start.
pub(crate) const START: &str = "start";
/// The code of an orderly end.
pub(crate) const STOP: &str = "stop";
/// The code of an event that a command has left in the files of a stopped member.
const RESTORE: &str = "restore";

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
    /// The term of a new leader, or 0.
    pub term: u64,
    /// In a report, the names of the members that tell it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub seen_by: Vec<String>,
}

impl Event {
    fn now(code: &str, text: &str) -> Self {
        let text = shown_up_to(text.as_bytes(), TEXT_MAX);
        Self { unix_ms: unix_ms(), code: code.to_owned(), text, ..Self::default() }
    }

    pub(crate) fn is_start(&self) -> bool {
        [START, CRASH].contains(&&self.code[..])
    }
}

pub(crate) fn unix_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as i64
}

/// The oldest come first.
struct Record {
    all: Vec<Event>,
    /// Those that the file lacks.
    unwritten: Vec<Event>,
}

/// There is one, as there is one log.
static RECORD: Mutex<Record> = Mutex::new(Record { all: Vec::new(), unwritten: Vec::new() });
static ADDED: Notify = Notify::const_new();

/// Tells an event. `words` are the message of its line.
pub(crate) fn tell(code: &str, member: Option<u64>, words: &str, detail: &str) {
    let member = member.map(|id| format!("{id:x}"));
    tracing::info!(event = code, "member-id" = member, detail, "{words}");
}

/// As [`tell`], for something that has failed.
pub(crate) fn tell_trouble(code: &str, member: Option<u64>, words: &str, detail: &str) {
    let member = member.map(|id| format!("{id:x}"));
    tracing::warn!(event = code, "member-id" = member, detail, "{words}");
}

/// Keeps the event that a line of the log tells. Never waits for the disk.
pub(crate) fn record(fields: &Map<String, Value>, is_trouble: bool) {
    let text = |name| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let event = Event {
        is_trouble,
        member: text("member-id").to_owned(),
        term: fields.get("term").and_then(Value::as_u64).unwrap_or(0),
        ..Event::now(text("event"), text("detail"))
    };
    let Record { all, unwritten } = &mut *RECORD.lock();
    keep(all, event.clone());
    keep(unwritten, event);
    ADDED.notify_one();
}

/// Adds an event. The most frequent kind makes room, so that a backup each minute pushes no election out.
fn keep(events: &mut Vec<Event>, event: Event) {
    if events.len() >= EVENTS_MAX {
        let mut counts: HashMap<&str, usize> = HashMap::new();
        events.iter().for_each(|event| *counts.entry(&event.code).or_default() += 1);
        let most = counts.values().max();
        let oldest = events.iter().position(|event| counts.get(&event.code[..]) == most);
        events.remove(oldest.unwrap_or(0));
    }
    events.push(event);
}

/// The events of this member, the oldest first.
pub(crate) fn all() -> Vec<Event> {
    RECORD.lock().all.clone()
}

/// Reads the events of earlier runs, and tells this start. Blocks.
pub(crate) fn begin(member_dir: &Path, name: &str, id: u64) -> EventFile {
    let (file, earlier) = EventFile::open(member_dir);
    let last = earlier.last().cloned();
    let is_end = |event: &Event| [STOP, RESTORE].contains(&&event.code[..]);
    let is_orderly =
        earlier.iter().rfind(|event| event.is_start() || is_end(event)).is_none_or(is_end);
    // The command has had no log of this member to write to.
    if let Some(Event { text, .. }) = last.filter(|event| event.code == RESTORE) {
        tracing::info!(detail = text, "the data of this member were restored");
    }
    let (words, version) = ("started local member", crate::version::KELSON_VERSION);
    let start = format!("{name} ({id:x}) starts with Kelson {version}");
    if is_orderly {
        tell(START, None, words, &start);
    } else {
        tell_trouble(CRASH, None, words, &format!("{start}, after it was killed or has crashed"));
    }
    let Record { all, unwritten } = &mut *RECORD.lock();
    // A takeover, or the election of an only voter, is told before the start that it is a part of.
    if let Some(at) = unwritten.iter().position(Event::is_start) {
        unwritten[at].unix_ms = unwritten[0].unix_ms;
        unwritten[..=at].rotate_right(1);
    }
    *all = earlier;
    unwritten.iter().for_each(|event| keep(all, event.clone()));
    file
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
}
