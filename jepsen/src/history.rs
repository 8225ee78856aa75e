//! The record of a run: every operation with its times and answer, and everything the watchers
//! received. Clients and watchers write it; the checks read it, either from memory or, for `jepsen
//! check`, from the files.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::Path;
use std::time::Instant;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use crate::call::{Call, MemberRow, Part, Row};
use crate::call::{Range, covers, is_zero};

/// One operation of one client process. A process runs one operation at a time. After an operation
/// with an unknown outcome the client continues under a new process number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Op {
    pub(crate) process: u64,
    /// The member that received the request, counted from 1.
    pub(crate) member: usize,
    pub(crate) call: Call,
    /// Time since the run began. Unit: nanoseconds.
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) outcome: Outcome,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<String>,
    /// Revision in the header of the answer; 0 if there was no answer.
    #[serde(default)]
    pub(crate) revision: i64,
    /// True if the compare held, if the delete found its key, and for plain writes.
    #[serde(default)]
    pub(crate) succeeded: bool,
    /// What a read returned. For a failed compare, the key as the else branch read it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) rows: Vec<Row>,
    #[serde(default, skip_serializing_if = "Detail::is_empty")]
    pub(crate) detail: Detail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    Ok,
    /// The operation certainly had no effect.
    Fail,
    /// The operation may have taken effect, or may still do so.
    Unknown,
}

/// Fields of an answer that only some calls have.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Detail {
    /// Number of keys in the range, including those left out of the answer.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) count: i64,
    /// The limit cut off part of the range.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) more: bool,
    /// One entry per operation in the branch that a transaction took.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) parts: Vec<Part>,
    /// The lease that was granted.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) lease: i64,
    /// TTL granted or remaining. Unit: seconds.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) ttl: i64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) members: Vec<MemberRow>,
    /// The member that was added.
    #[serde(skip_serializing_if = "is_nobody")]
    pub(crate) id: u64,
}

impl Detail {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn is_nobody(id: &u64) -> bool {
    *id == 0
}

impl Op {
    /// True if the answer shows that the operation created a revision.
    pub(crate) fn wrote(&self) -> bool {
        self.outcome == Outcome::Ok
            && match &self.call {
                Call::Txn(_) => changed(&self.detail.parts),
                call => call.is_write() && self.succeeded,
            }
    }

    /// All rows in the answer, including those of nested transactions.
    pub(crate) fn shown(&self) -> Vec<&Row> {
        let mut rows: Vec<&Row> = self.rows.iter().collect();
        show(&self.detail.parts, &mut rows);
        rows
    }
}

/// True if one of the operations changed a key.
pub(crate) fn changed(parts: &[Part]) -> bool {
    parts.iter().any(|part| match part {
        Part::Put => true,
        Part::Delete { rows } => !rows.is_empty(),
        Part::Range { .. } => false,
        Part::Txn { parts, .. } => changed(parts),
    })
}

fn show<'a>(parts: &'a [Part], into: &mut Vec<&'a Row>) {
    for part in parts {
        match part {
            Part::Put => {}
            Part::Delete { rows } | Part::Range { rows, .. } => into.extend(rows),
            Part::Txn { parts, .. } => show(parts, into),
        }
    }
}

/// One message of one watch stream. A watcher that lost its stream continues on a new one, which
/// gets a new number.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WatchRecord {
    pub(crate) stream: u64,
    pub(crate) member: usize,
    pub(crate) at: u64,
    #[serde(flatten)]
    pub(crate) what: WatchWhat,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "kebab-case")]
pub(crate) enum WatchWhat {
    /// The client asked for all events from this revision on.
    Started {
        from: i64,
        #[serde(default, skip_serializing_if = "Spec::is_base")]
        spec: Spec,
    },
    /// One response with events.
    Events {
        revision: i64,
        events: Vec<Event>,
        /// More fragments of the same response follow.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        more: bool,
    },
    /// A response without events, which promises that all events up to this revision were sent.
    Progress {
        revision: i64,
    },
    /// The requested events are compacted; this is the oldest revision that can still be watched.
    Compacted {
        revision: i64,
    },
    Ended {
        error: String,
    },
}

/// The parameters of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) key: String,
    /// Empty for a single key.
    pub(crate) end: String,
    pub(crate) no_put: bool,
    pub(crate) no_delete: bool,
    pub(crate) prev_kv: bool,
    pub(crate) progress: bool,
    pub(crate) fragment: bool,
}

impl Default for Spec {
    /// All keys, with deletes and previous values. The checks build their log from streams with
    /// this spec.
    fn default() -> Self {
        let all = Range::prefix(crate::call::PREFIX);
        Self {
            key: all.key,
            end: all.end,
            no_put: false,
            no_delete: false,
            prev_kv: true,
            progress: true,
            fragment: false,
        }
    }
}

impl Spec {
    pub(crate) fn is_base(&self) -> bool {
        *self == Self::default()
    }

    /// True if the watch should deliver this event.
    pub(crate) fn wants(&self, event: &Event) -> bool {
        let kind = if event.put.is_some() { self.no_put } else { self.no_delete };
        !kind && covers(&self.key, &self.end, &event.key)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) revision: i64,
    pub(crate) key: String,
    /// The key-value pair after a put; none for a delete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) put: Option<Row>,
    /// The previous key-value pair, if the event contains it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<Row>,
}

/// What a workload recorded in addition to its operations.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "note", rename_all = "kebab-case")]
pub(crate) enum Note {
    Lists(ListTxn),
    /// The contents of a cache, built from a list and a watch, when it reached this revision.
    Cache {
        member: usize,
        at: u64,
        revision: i64,
        rows: Vec<Row>,
    },
    /// An event that did not fit the contents of the cache.
    CacheBroken {
        member: usize,
        at: u64,
        text: String,
    },
    /// An event from etcd had no previous value. That is allowed only if the previous value was
    /// compacted.
    PreviousGone {
        member: usize,
        at: u64,
        revision: i64,
        key: String,
    },
}

/// A transaction on lists. It takes two operations on the store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListTxn {
    pub(crate) process: u64,
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) outcome: Outcome,
    pub(crate) mops: Vec<Mop>,
}

/// One step of a list transaction: either an append or a read with its result.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Mop {
    pub(crate) key: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) append: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) read: Option<Vec<String>>,
}

/// The state of one member at the end of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Final {
    pub(crate) member: usize,
    /// The revision at which all members were compared.
    pub(crate) revision: i64,
    pub(crate) hash: u32,
    pub(crate) compacted: i64,
    /// All keys at that revision, from a serializable read on this member.
    pub(crate) rows: Vec<Row>,
    /// The newest revision that this member's watcher received.
    pub(crate) watched: i64,
}

/// A file with this name in the run directory marks a sparse history, see [`History::sparse`].
pub(crate) const SPARSE: &str = "sparse";

/// Everything that the checks examine.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    pub(crate) ops: Vec<Op>,
    pub(crate) watches: Vec<WatchRecord>,
    pub(crate) finals: Vec<Final>,
    pub(crate) notes: Vec<Note>,
    /// Observed leaders, in order of time.
    pub(crate) leaders: Vec<Sighting>,
    /// Clients also wrote keys that no watcher covers, so the log may lack revisions.
    pub(crate) sparse: bool,
}

impl History {
    /// Reads the files of a run directory.
    pub(crate) fn load(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            ops: load_lines(&dir.join("history.jsonl"))?,
            watches: load_lines(&dir.join("watch.jsonl"))?,
            finals: load_lines(&dir.join("finals.jsonl"))?,
            notes: load_lines(&dir.join("notes.jsonl"))?,
            leaders: load_lines(&dir.join("leaders.jsonl"))?,
            sparse: dir.join(SPARSE).exists(),
        })
    }
}

pub(crate) fn load_lines<T: DeserializeOwned>(path: &Path) -> io::Result<Vec<T>> {
    let name = path.display();
    let file = File::open(path).map_err(|error| io::Error::other(format!("{name}: {error}")))?;
    let mut rows = Vec::new();
    for (number, line) in BufReader::new(file).lines().enumerate() {
        let row = serde_json::from_str(&line?)
            .map_err(|error| io::Error::other(format!("{name}:{}: {error}", number + 1)))?;
        rows.push(row);
    }
    Ok(rows)
}

/// Collects records from all clients, in memory and in a file. An operation takes about 300 bytes
/// of memory, so at the limited rate of the workload a run can last for hours.
pub(crate) struct Recorder<T> {
    inner: Mutex<(Vec<T>, BufWriter<File>)>,
}

impl<T: Serialize + Clone> Recorder<T> {
    pub(crate) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { inner: Mutex::new((Vec::new(), BufWriter::new(File::create(path)?))) })
    }

    pub(crate) fn add(&self, record: T) {
        let mut line = serde_json::to_vec(&record).expect("records are plain data");
        line.push(b'\n');
        let mut inner = self.inner.lock();
        // Without its record a run proves nothing, so the harness panics.
        inner.1.write_all(&line).expect("the run directory takes the history");
        inner.0.push(record);
    }

    /// Flushes the file and returns a copy of all records so far.
    pub(crate) fn all(&self) -> io::Result<Vec<T>> {
        let mut inner = self.inner.lock();
        inner.1.flush()?;
        Ok(inner.0.clone())
    }

    /// Calls `look` with the records, without copying them.
    pub(crate) fn with<R>(&self, look: impl FnOnce(&[T]) -> R) -> R {
        look(&self.inner.lock().0)
    }
}

/// The clock of a run. It counts from the start of the run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock(Instant);

impl Clock {
    pub(crate) fn start() -> Self {
        Self(Instant::now())
    }

    pub(crate) fn now(&self) -> u64 {
        self.0.elapsed().as_nanos() as u64
    }

    pub(crate) fn seconds(&self) -> f64 {
        self.0.elapsed().as_secs_f64()
    }
}

/// The leader and term that a member reported, recorded when they change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub(crate) at: u64,
    /// The member that reported it.
    pub(crate) member: usize,
    pub(crate) term: u64,
    /// Member id of the leader, or 0 if the member knows none.
    pub(crate) leader: u64,
}

/// Whether a client may resume after the header of this response. etcd, which is also tested, cuts
/// history after 1000 revisions, counted before its filters, and still names the newest one.
pub(crate) fn header_is_position(spec: &Spec, events: &[Event]) -> bool {
    !spec.no_put
        && !spec.no_delete
        && events.chunk_by(|a, b| a.revision == b.revision).count() != 1000
}
