//! Finds the deletions of a key or of a prefix. Each revision that deletes such keys is one
//! deletion. The deletion of a Kubernetes object begins with the put that marks the object, or its
//! namespace, as terminating.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::fmt;

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::mvccpb::KeyValue;
use kelson_kubernetes::{ObjectKey, Value};

use super::block::{Block, TimeIndexEntry};
use super::file::ChangeFile;
use crate::backend::Backend;
use crate::error::BackupError;
use crate::utc::UtcTime;

/// Most deletions that a list shows.
const LISTED_MAX: usize = 20;

/// A revision, and when it was made.
pub(super) type At = (i64, Option<UtcTime>);

/// The last revision of the last file that is damaged or has another key, and its error.
type Unread = Option<(i64, BackupError)>;

/// The deletion of one key, or of several.
#[derive(Debug)]
pub(super) struct Deletion {
    /// Where it began.
    pub(super) first: At,
    /// Where it ended, or the last that is known of it.
    pub(super) last: At,
    /// The last change before it, if that cannot be read and may have begun it.
    pub(super) hidden: Option<At>,
    has_ended: bool,
    /// One of its keys.
    key: Bytes,
    count: u64,
}

/// The deletions of one timeline among which a user has to choose.
#[derive(Debug)]
pub struct Deletions {
    pub(super) timeline: String,
    pub(super) found: Vec<Deletion>,
}

/// What the changes so far have shown.
#[derive(Default)]
struct Search {
    /// By the revision with which each began.
    found: BTreeMap<i64, Deletion>,
    /// The objects that are terminating, each with the put that has marked it.
    terminating: HashMap<Vec<u8>, At>,
    /// The objects whose last change is encrypted at rest, each with that change.
    opaque: HashMap<Vec<u8>, At>,
    /// All revisions up to here have been read. Two leaders may have saved the same ones.
    read: i64,
}

impl Search {
    fn read_block(&mut self, block: &Block, until: i64, is_meant: &dyn Fn(&[u8]) -> bool) {
        let new = self.read + 1..=until;
        for row in block.rows.iter().filter(|row| new.contains(&row.revision)) {
            let Ok(kv) = KeyValue::decode(row.kv.clone()) else { continue };
            let object = ObjectKey::parse(&kv.key);
            if !is_meant(&kv.key) && !object.as_ref().is_some_and(ObjectKey::is_namespace) {
                continue;
            }
            let entry =
                block.marks.get(block.marks.partition_point(|it| it.revision < row.revision));
            let at = (row.revision, entry.and_then(TimeIndexEntry::utc));
            if row.tombstone {
                if is_meant(&kv.key) {
                    self.add(&kv.key, at, true);
                }
                self.terminating.remove(&kv.key[..]);
                self.opaque.remove(&kv.key[..]);
            } else if object.is_some() {
                self.note_put(&kv, at);
            }
        }
        self.read = self.read.max(block.last.min(until));
    }

    fn note_put(&mut self, kv: &KeyValue, at: At) {
        let value = Value::of(&kv.value);
        match value.is_terminating() {
            true => _ = self.terminating.entry(kv.key.to_vec()).or_insert(at),
            false => _ = self.terminating.remove(&kv.key[..]),
        }
        match value == Value::Opaque && kv.version > 1 {
            true => self.opaque.insert(kv.key.to_vec(), at),
            false => self.opaque.remove(&kv.key[..]),
        };
    }

    fn add(&mut self, key: &[u8], at: At, has_ended: bool) {
        let namespace = ObjectKey::parse(key).and_then(|parts| parts.namespace_key());
        let keys = std::iter::once(key).chain(namespace.as_ref().map(String::as_bytes));
        let first = keys.filter_map(|key| self.terminating.get(key).copied()).fold(at, At::min);
        let key = Bytes::copy_from_slice(key);
        let hidden = self.opaque.get(&key[..]).copied().filter(|_| first == at);
        let deletion = Deletion { first, last: at, hidden, has_ended, key, count: 0 };
        let deletion = self.found.entry(first.0).or_insert(deletion);
        deletion.count += 1;
        deletion.last = deletion.last.max(at);
        deletion.hidden = deletion.hidden.into_iter().chain(hidden).min();
    }
}

impl Deletion {
    /// All deletions in the files of one timeline, the oldest first.
    pub(super) fn find_all(
        backend: &Backend,
        mut files: Vec<&ChangeFile>,
        key: &[u8],
        is_prefix: bool,
    ) -> Result<(Vec<Self>, Unread), BackupError> {
        let is_meant = |other: &[u8]| if is_prefix { other.starts_with(key) } else { other == key };
        let mut search = Search::default();
        let mut unread = None;
        files.sort_by_key(|file| file.from);
        for file in files {
            if file.to.revision <= search.read.max(file.from.revision) {
                continue;
            }
            // Not beyond the name, because the recovery points are made from the names.
            let read_block = |block: Block| search.read_block(&block, file.to.revision, &is_meant);
            match file.blocks(backend).and_then(|blocks| blocks.collect::<Result<Vec<_>, _>>()) {
                Ok(blocks) => blocks.into_iter().for_each(read_block),
                Err(error) if error.is_lasting() => unread = Some((file.to.revision, error)),
                Err(error) => return Err(error),
            }
        }
        let unfinished = search.terminating.iter().filter(|(key, _)| is_meant(key));
        let unfinished = BTreeMap::from_iter(unfinished.map(|(key, at)| (key.clone(), *at)));
        unfinished.into_iter().for_each(|(key, at)| search.add(&key, at, false));
        Ok((search.found.into_values().collect(), unread))
    }
}

/// What to do about a deletion that may have begun with this change, which cannot be read.
pub(super) fn advice_if_hidden((revision, time): At) -> String {
    // A recovery point may have the changes of a second or two after its time.
    let earlier = time.and_then(|time| UtcTime::from_seconds(time.seconds().saturating_sub(3)));
    format!(
        "encryption at rest hides when its deletion began. If the deletion began with the \
         preceding change, {}, choose --to-revision {}{}. With restore-keys, also name the key",
        when((revision, time)),
        revision - 1,
        earlier.map(|time| format!(" or --to-time {time}")).unwrap_or_default()
    )
}

fn when((revision, time): At) -> String {
    match time {
        Some(time) => format!("revision {revision} at {time}"),
        None => format!("revision {revision}"),
    }
}

impl fmt::Display for Deletion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key.escape_ascii();
        let last = when(self.last);
        match (self.has_ended, self.count - 1) {
            (false, _) => {
                return write!(out, "{key} has been terminating since {}", when(self.first));
            }
            (true, 0) => write!(out, "{key} was deleted by {last}")?,
            (true, more) => {
                write!(out, "{key} and {more} more with the prefix were deleted by {last}")?
            }
        }
        if self.first.0 < self.last.0 {
            write!(out, "; its deletion began with {}", when(self.first))?;
        }
        Ok(())
    }
}

impl Deletions {
    /// The question to the user. `command` makes a command line of the flags for a recovery point.
    pub fn list(&self, command: impl Fn(&str) -> String) -> String {
        let mut listed = Vec::from_iter(&self.found);
        listed.sort_by_key(|deletion| Reverse((deletion.count, deletion.first)));
        listed.truncate(LISTED_MAX);
        listed.sort_by_key(|deletion| deletion.first);
        let mut text = format!("{} deletions fit --before-delete: choose one", self.found.len());
        if listed.len() < self.found.len() {
            text += &format!(" of the {LISTED_MAX} largest, or use a longer prefix or --to-time");
        }
        for Deletion { first, count, key, hidden, .. } in listed {
            let time = first.1.map_or("at an unknown time".to_owned(), |time| time.to_string());
            let keys =
                if *count == 1 { "1 key,".to_owned() } else { format!("{count} keys, such as") };
            let doubt = if hidden.is_some() {
                " (encrypted at rest: its deletion may have begun earlier)"
            } else {
                ""
            };
            let flags = format!("--timeline={} --to-revision={}", self.timeline, first.0 - 1);
            text += &format!(
                "\n  {time}: {keys} {}{doubt}\n    {}",
                key.escape_ascii(),
                command(&flags)
            );
        }
        text
    }
}
