//! Records the puts and deletes of one command under one new revision, in the index, the feed and
//! the delta of the entry. The caller has checked the command.

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use parking_lot::RwLockWriteGuard;

use super::feed::deletion;
use super::index::{Index, IndexEntry, Lookup};
use super::span::KeySpan;
use super::state::{RequestError, State, count};
use super::walk::{FoundRow, KeyWalk, read_row};
use crate::base::handle::Wait;
use crate::base::row::{self, RowFields};
use crate::base::types::{Delta, Fatal, FeedEvent, MetaChange, RevisionKey, Row};

/// Memory overhead of a row in the persister's queue, in addition to its length. Unit: bytes.
const ROW_COST: usize = 96;
/// The approximate limit on the bytes of previous values that one command reads from the page
/// cache, to provide `prev_kv` in watch events. Watchers read any further previous values
/// themselves. Unit: bytes.
const UNCOMPRESSED_MAX: usize = 1 << 20;

/// The maximum number of events of one revision in the feed is the memory limit for keys divided by
/// this number. An event takes about 400 bytes, so one revision takes at most a tenth of that
/// limit. Unit: bytes.
const KEY_BYTES_PER_EVENT: i64 = 4096;
const EVENTS_MIN: i64 = 16_384;
/// A log entry is passed to the persister in parts of at most `PART_ROWS` rows and about
/// `PART_BYTES` bytes.
const PART_ROWS: usize = 4096;
const PART_BYTES: usize = 16 << 20;

/// The changes of a put; `None` keeps the current value or lease.
pub(crate) struct Put<'a> {
    pub(crate) value: Option<&'a [u8]>,
    pub(crate) lease: Option<i64>,
    /// True if the client has requested the previous key-value pair.
    pub(crate) wants_prev: bool,
}

/// The state of a key before a change.
#[derive(Default)]
struct Previous {
    /// The previous key-value pair, or `None` if the key did not exist.
    kv: Option<KeyValue>,
    /// True if `kv` lacks its value, because the value is not loaded and the change does not need
    /// it.
    lacks_value: bool,
    /// True if the current command has already changed the key.
    is_changed_again: bool,
}

impl Previous {
    /// Returns the previous key-value pair, or `None` if the key did not exist or its value was not
    /// read.
    fn whole(self) -> Option<KeyValue> {
        self.kv.filter(|_| !self.lacks_value)
    }
}

/// Records the changes of one command. The index and the feed change together under the index lock,
/// because `count_keys` combines the two.
pub(crate) struct CommandWriter<'a> {
    pub(crate) state: &'a State,
    pub(crate) delta: &'a mut Delta,
    scratch: &'a mut Vec<u8>,
    /// True if a client of this member waits for the reply to the command.
    pub(crate) is_awaited: bool,
    /// Store revision before the command.
    revision_before: i64,
    /// Number of puts and deletes that the command has made so far.
    changes: i64,
    /// Number of bytes of previous values that this command has read from the page cache. See
    /// `UNCOMPRESSED_MAX`.
    uncompressed: usize,
}

impl<'a> CommandWriter<'a> {
    pub(crate) fn new(
        state: &'a State,
        delta: &'a mut Delta,
        scratch: &'a mut Vec<u8>,
        is_awaited: bool,
    ) -> Self {
        Self {
            state,
            delta,
            scratch,
            is_awaited,
            revision_before: state.current(),
            changes: 0,
            uncompressed: 0,
        }
    }

    /// Returns the revision that the command currently sees. This is the new revision once the
    /// command has changed a key, and the previous store revision until then.
    pub(crate) fn revision(&self) -> i64 {
        self.revision_before + i64::from(self.changes > 0)
    }

    /// The store revision before the command.
    pub(crate) fn revision_before(&self) -> i64 {
        self.revision_before
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.changes > 0
    }

    /// Makes the changes visible to readers, if there are any. Returns the store revision.
    pub(crate) fn publish(mut self) -> Result<i64, Fatal> {
        if self.changes == 0 {
            return Ok(self.revision_before);
        }
        count(&self.state.counters.events, self.changes.cast_unsigned());
        if self.changes >= self.events_max() {
            self.flush_rows(self.revision())?;
        }
        Ok(self.state.feed.publish())
    }

    /// Moves the store to a higher revision without changing a key, and compacts all earlier
    /// revisions.
    pub(crate) fn jump_to(&mut self, revision: i64) {
        let _readers_wait = self.state.index.write();
        self.delta.meta.push(MetaChange::ScheduledCompaction(revision));
        // The compaction is scheduled before the feed is emptied, so that a reader that misses an
        // event in the feed finds its revision compacted.
        self.state.compaction.schedule_jump(revision);
        self.state.feed.restart(revision);
        self.revision_before = revision;
    }

    /// Writes a mark, which is a cluster-wide value that is stored under a reserved member id in
    /// the table of storage UUIDs. An empty value removes the mark.
    pub(crate) fn set_mark(&mut self, mark: u64, value: &[u8]) {
        let value = Bytes::copy_from_slice(value);
        let uuids = &mut self.state.cluster.write().uuids;
        match value.is_empty() {
            true => uuids.remove(&mark),
            false => uuids.insert(mark, value.clone()),
        };
        self.delta.meta.push(MetaChange::MemberUuid(mark, value));
    }

    /// Puts a key. Returns the previous key-value pair if `put` requests it.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        put: &Put<'_>,
    ) -> Result<Option<KeyValue>, RequestError> {
        count(&self.state.counters.puts, 1);
        let at = self.next_revision_key();
        let (mut index, lookup, old) = self.look_up(key, put.wants_prev || put.value.is_none())?;
        let before = old.kv.as_ref();
        let old_lease = before.map_or(0, |kv| kv.lease);
        let lease = put.lease.unwrap_or(old_lease);
        let fields = RowFields {
            key,
            value: put.value.or(before.map(|kv| kv.value.as_ref())).unwrap_or_default(),
            create_revision: before.map_or(at.main, |kv| kv.create_revision),
            mod_revision: at.main,
            version: before.map_or(0, |kv| kv.version) + 1,
            lease,
        };
        count(&self.state.counters.put_bytes, (key.len() + fields.value.len()) as u64);
        let row = row::encode(self.scratch, &fields);
        let bytes = row::share(&row);
        let kv = row::key_value_of(&bytes).expect("encoded above");
        let is_changed_again = old.is_changed_again;
        let prev_kv = old.whole();
        let event = FeedEvent { kind: EventType::Put, kv, prev_kv: prev_kv.clone() };
        index.record_at(lookup, key, IndexEntry::new(row, at, false));
        self.state.feed.stage(event, is_changed_again);
        drop(index);
        self.add_row(Row { key: at, tombstone: false, kv: bytes })?;
        if lease != old_lease {
            self.state.leases.write().reattach(key, old_lease, lease);
        }
        Ok(prev_kv.filter(|_| put.wants_prev))
    }

    /// Deletes a key, and returns whether it existed. If `prev_kvs` is given, the previous
    /// key-value pair is appended to it.
    pub(crate) fn delete(
        &mut self,
        key: &[u8],
        prev_kvs: Option<&mut Vec<KeyValue>>,
    ) -> Result<bool, RequestError> {
        let at = self.next_revision_key();
        let (mut index, lookup, old) = self.look_up(key, prev_kvs.is_some())?;
        let Some(lease) = old.kv.as_ref().map(|kv| kv.lease) else { return Ok(false) };
        let row = row::encode_tombstone(self.scratch, key);
        let bytes = row::share(&row);
        let kv = deletion(bytes.slice(row.len() - key.len()..), at.main);
        let is_changed_again = old.is_changed_again;
        let prev_kv = old.whole();
        let event = FeedEvent { kind: EventType::Delete, kv, prev_kv: prev_kv.clone() };
        index.record_at(lookup, key, IndexEntry::new(row, at, true));
        self.state.feed.stage(event, is_changed_again);
        drop(index);
        self.add_row(Row { key: at, tombstone: true, kv: bytes })?;
        if lease != 0 {
            self.state.leases.write().reattach(key, lease, 0);
        }
        if let Some(prev_kvs) = prev_kvs {
            prev_kvs.extend(prev_kv);
        }
        Ok(true)
    }

    /// Deletes all keys of a span in key order. Returns their number, and their previous states if
    /// `wants_prev`.
    pub(crate) fn delete_range(
        &mut self,
        span: KeySpan,
        wants_prev: bool,
    ) -> Result<(i64, Vec<KeyValue>), RequestError> {
        let mut prev_kvs = Vec::new();
        let mut delete = |writer: &mut Self, key: &[u8]| {
            writer.delete(key, wants_prev.then_some(&mut prev_kvs)).map(i64::from)
        };
        if let Some(key) = span.single() {
            let deleted = delete(self, key)?;
            return Ok((deleted, prev_kvs));
        }
        let mut deleted = 0;
        let mut walk = KeyWalk::new(span, self.revision_before + 1);
        let mut found = Vec::new();
        while !walk.is_done() {
            walk.step(self.state, usize::MAX, &mut found)?;
            for found in found.drain(..) {
                let FoundRow::Newest(entry) = found else { continue };
                deleted += delete(self, entry.key())?;
            }
        }
        Ok((deleted, prev_kvs))
    }

    /// Revokes a lease: deletes its keys in key order, then the lease.
    pub(crate) fn revoke(&mut self, lease: i64) -> Result<(), RequestError> {
        if !self.state.leases.read().contains(lease) {
            return Err(Error::LeaseNotFound.into());
        }
        let mut last: Option<Bytes> = None;
        loop {
            let next = self.state.leases.read().next_key(lease, last.as_deref());
            let Some(key) = next else { break };
            self.delete(&key, None)?;
            last = Some(key);
        }
        // The metrics follow etcd, which deletes the keys of a lease one by one in a single
        // transaction.
        count(&self.state.counters.deletes, self.changes.cast_unsigned());
        count(&self.state.counters.txns, u64::from(self.changes > 1));
        self.state.leases.write().remove(lease);
        Ok(())
    }

    fn next_revision_key(&self) -> RevisionKey {
        RevisionKey { main: self.revision_before + 1, sub: self.changes }
    }

    /// Locks the index for a change of a key. Returns the lock guard, the position of the key in
    /// the index, and the previous state of the key. The previous value is read from disk only if
    /// the change needs it, and the lock is released during that read.
    fn look_up(
        &mut self,
        key: &[u8],
        needs_value: bool,
    ) -> Result<(RwLockWriteGuard<'a, Index>, Lookup, Previous), RequestError> {
        let state = self.state;
        let mut whole = None;
        loop {
            let index = state.index.write();
            let (entry, lookup) = index.find(key);
            let Some(entry) = entry else { return Ok((index, lookup, Previous::default())) };
            let is_changed_again = entry.main() > self.revision_before;
            if !entry.is_live() {
                let old = Previous { is_changed_again, ..Previous::default() };
                return Ok((index, lookup, old));
            }
            if whole.is_none()
                && !entry.is_loaded()
                && (needs_value || self.uncompressed < UNCOMPRESSED_MAX)
            {
                whole = entry.in_memory(Wait::Never);
                self.uncompressed += whole.as_ref().map_or(0, |kv| kv.value.len());
            }
            let lacks_value = !entry.is_loaded() && whole.is_none();
            if !lacks_value || !needs_value {
                if lacks_value {
                    state.memory.record_missing_prev_value(self.revision_before + 1);
                }
                let kv = whole.or_else(|| Some(entry.key_value()));
                return Ok((index, lookup, Previous { kv, lacks_value, is_changed_again }));
            }
            // Only this thread changes keys, so the key stays the same meanwhile.
            let at = entry.at();
            drop(index);
            whole = Some(read_row(self.state, at, self.revision_before)?);
        }
    }

    fn add_row(&mut self, row: Row) -> Result<(), Fatal> {
        self.delta.bytes += row.kv.len() + ROW_COST;
        self.delta.rows.push(row);
        self.changes += 1;
        let overflows = self.changes == self.events_max();
        if overflows || self.delta.rows.len() >= PART_ROWS || self.delta.bytes >= PART_BYTES {
            self.flush_rows(self.revision_before)?;
            // This lets the feed drop the earlier revisions of the current log entry. Otherwise it
            // would have to keep all of them, for example when one entry revokes many leases.
            self.state.feed.hand_over(self.revision_before);
        }
        if overflows {
            self.state.memory.record_missing_prev_value(self.revision_before + 1);
            self.state.feed.overflow();
        }
        Ok(())
    }

    /// Passes the rows that have been collected so far to the persister, which then has all rows up
    /// to revision `complete`.
    fn flush_rows(&mut self, complete: i64) -> Result<(), Fatal> {
        let rows = std::mem::take(&mut self.delta.rows);
        let bytes = std::mem::take(&mut self.delta.bytes);
        self.delta.earlier_rows += rows.len();
        let part = Delta { id: self.delta.id, rows, bytes, is_part: true, ..Delta::default() };
        // Watchers are woken first, because the push may block.
        self.state.feed.announce();
        self.state.persister().push_up_to(part, complete)
    }

    /// Returns the number of changes at which a revision becomes too large for the feed (the
    /// in-memory ring of recent revisions).
    fn events_max(&self) -> i64 {
        (self.state.memory.keys_max / KEY_BYTES_PER_EVENT).max(EVENTS_MIN)
    }
}
