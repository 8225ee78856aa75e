//! The event log, which records what has happened to this member and its cluster. An event is a log
//! line with the fields `event` (a code) and `detail` (a sentence). Any crate can therefore emit an
//! event with a single log line, and the line's message can keep etcd's wording. The optional field
//! `member-id` names the affected member, `term` the election, and `cause` the reason.
//! docs/reference/DIAGNOSTICS.md lists the codes.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kelson_report::events::{CRASH, Event, RESTORE, START, keep, read_file, write_file};
pub(crate) use kelson_report::events::{LIMITED, STOP, USERS, unix_ms};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::sync::Notify;

/// The events of this member, the oldest first.
struct Record {
    all: Vec<Event>,
    /// The events that have not been written to the event file yet.
    unwritten: Vec<Event>,
}

/// The event log is global to the process, as the log output is.
static RECORD: Mutex<Record> = Mutex::new(Record { all: Vec::new(), unwritten: Vec::new() });
static ADDED: Notify = Notify::const_new();

/// Emits an event. `words` is the message of the log line.
pub(crate) fn emit(code: &str, member: Option<u64>, words: &str, detail: &str) {
    let member = member.map(|id| format!("{id:x}"));
    tracing::info!(event = code, "member-id" = member, detail, "{words}");
}

/// Like [`emit`], but emits the event as a warning, for a failure or a problem.
pub(crate) fn emit_warning(code: &str, member: Option<u64>, words: &str, detail: &str) {
    let member = member.map(|id| format!("{id:x}"));
    tracing::warn!(event = code, "member-id" = member, detail, "{words}");
}

/// Records the event that is described by the fields of a log line. This never waits for the disk.
pub(crate) fn record(fields: &Map<String, Value>, is_trouble: bool) {
    let text = |name| fields.get(name).and_then(Value::as_str).unwrap_or_default();
    let event = Event {
        is_trouble,
        member: text("member-id").to_owned(),
        cause: text("cause").to_owned(),
        term: fields.get("term").and_then(Value::as_u64).unwrap_or(0),
        ..Event::now(text("event"), text("detail"))
    };
    let Record { all, unwritten } = &mut *RECORD.lock();
    keep(all, event.clone());
    keep(unwritten, event);
    ADDED.notify_one();
}

/// The events of this member, the oldest first.
pub(crate) fn all() -> Vec<Event> {
    RECORD.lock().all.clone()
}

/// Reads the events of earlier runs, and records the event of this start. Blocks.
pub(crate) fn begin(member_dir: &Path, name: &str, id: u64) -> EventFile {
    let (file, earlier) = EventFile::open(member_dir);
    let last = earlier.last().cloned();
    let is_end = |event: &Event| [STOP, RESTORE].contains(&&event.code[..]);
    let is_orderly =
        earlier.iter().rfind(|event| event.is_start() || is_end(event)).is_none_or(is_end);
    // The restore command could not write to this member's log, so the restore is logged now.
    if let Some(Event { text, .. }) = last.filter(|event| event.code == RESTORE) {
        tracing::info!(detail = text, "the data of this member were restored");
    }
    let words = "started local member";
    let version = kelson_config::version::KELSON_VERSION;
    let start = format!("{name} ({id:x}) starts with Kelson {version}");
    if is_orderly {
        emit(START, None, words, &start);
    } else {
        emit_warning(CRASH, None, words, &format!("{start}, after it was killed or has crashed"));
    }
    let Record { all, unwritten } = &mut *RECORD.lock();
    // The takeover of etcd's data, or the election of a single voter, is emitted before the start
    // event although it is a part of the start. Move the start event to the front.
    if let Some(at) = unwritten.iter().position(|it| it.is_start()) {
        unwritten[at].unix_ms = unwritten[0].unix_ms;
        unwritten[..=at].rotate_right(1);
    }
    *all = earlier;
    unwritten.iter().for_each(|event| keep(all, event.clone()));
    file
}

/// Writes the events of a running member. A failure is only logged.
#[derive(Clone)]
pub(crate) struct EventFile {
    path: PathBuf,
    /// Whether the last write has failed. The lock keeps the lines in order.
    has_failed: Arc<Mutex<bool>>,
}

impl EventFile {
    /// Opens the event file, and returns it with the events that it already contains.
    fn open(member_dir: &Path) -> (Self, Vec<Event>) {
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

    /// Writes the events that are not in the file yet.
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
        let written = write_file(&self.path, &new);
        if let (Err(error), false) = (&written, *has_failed) {
            tracing::warn!(%error, "cannot write member/events; new events will be lost at the next restart");
        }
        *has_failed = written.is_err();
    }
}
