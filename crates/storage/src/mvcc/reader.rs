//! Reads of the state, from any number of threads. A reader never changes the state, does not wait
//! for consensus, and sees each revision either completely or not at all. Methods that may read the
//! disk say so; call them on a blocking thread.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmType, Member, RangeRequest, RangeResponse, TxnRequest, TxnResponse,
};
use kelson_api::mvccpb::KeyValue;
use kelson_api::mvccpb::event::EventType;
use kelson_api::{Error, Message};
use tokio::sync::watch;

use super::compact::{RevisionPin, ticket};
use super::feed::{Feed, deletion};
use super::range::range;
use super::state::{RequestError, State, count};
use super::txn::{self, TxnTarget};
use super::usage::Usage;
use super::view::next_revision_key;
use super::walk::{find, read_row};
use crate::backend::disk_space::DiskSpace;
use crate::backend::engine::Values;
use crate::backend::persist::Scan;
use crate::base::row;
use crate::base::times::StoreTimes;
use crate::base::types::{
    Changes, CompactionTicket, ETCD_MARK, Fatal, FeedEvent, GrantedLease, LeaseRow, LogId,
    RESTORE_MARK, RevisionEvents, RevisionKey, Row, Sizes, Stats,
};

/// Rows of history read from disk in one batch.
const SCAN_ROWS: usize = 1000;
/// The events of a huge revision take more memory than this. Unit: bytes.
pub(super) const HUGE_REVISION: usize = 8 << 20;

/// Reads the state. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub(crate) state: Arc<State>,
}

impl Reader {
    pub(crate) fn new(state: Arc<State>) -> Self {
        Self { state }
    }

    /// The store revision.
    pub fn revision(&self) -> i64 {
        self.state.current()
    }

    /// The compaction revision: reads below it fail. -1 = never compacted.
    pub fn compacted(&self) -> i64 {
        self.state.compaction.compacted()
    }

    /// The last log entry applied.
    pub fn applied(&self) -> LogId {
        *self.state.applied.read()
    }

    /// The log position of the last state received from another member; (0, 0) if there was none.
    pub fn installed(&self) -> LogId {
        *self.state.installed.read()
    }

    /// The hash chain right after the entry at `index`. It depends on all entries up to there and
    /// on everything they changed. `None` unless the entry is one of the last 4096 that this member
    /// applied since its start. If two members have equal `chain_since` but different answers here,
    /// their states differ.
    pub fn chain_at(&self, index: u64) -> Option<u64> {
        self.state.chains.read().hash_at(index)
    }

    /// Index of the entry after which the hash chain begins: 0, unless the state was imported from
    /// etcd or written by a version without a hash chain. Chains with different beginnings cannot
    /// be compared.
    pub fn chain_since(&self) -> u64 {
        self.state.chains.read().newest().since
    }

    /// The last log entry whose changes are on disk, as a watch channel.
    pub fn durable_applied(&self) -> watch::Receiver<LogId> {
        self.state.persister().durable_watch()
    }

    /// Whether so many changes wait to be written that [`Store::apply`] blocks.
    ///
    /// [`Store::apply`]: crate::Store::apply
    pub fn is_writer_behind(&self) -> bool {
        self.state.persister().is_full()
    }

    /// Answers a range request. Also returns the store revision at the time of the read. May read
    /// the disk and take long unless `is_quick`.
    ///
    /// # Errors
    /// `Compacted`, `FutureRevision`; `Stopped` if this member is failing.
    pub fn range(&self, request: &RangeRequest) -> Result<(RangeResponse, i64), Error> {
        count(&self.state.counters.ranges, 1);
        self.at_newest(request.revision, |current| range(&self.state, request, current))
    }

    /// Runs a read at the newest revision. A compaction may overtake it. If the client asked for no
    /// specific revision, the read then starts again, because the client could not have avoided the
    /// error.
    pub(super) fn at_newest<T>(
        &self,
        requested: i64,
        read: impl Fn(i64) -> Result<T, RequestError>,
    ) -> Result<(T, i64), Error> {
        loop {
            let current = self.revision();
            match read(current) {
                Ok(answer) => return Ok((answer, current)),
                Err(RequestError::Refused(Error::Compacted))
                    if requested <= 0 && current < self.compacted() => {}
                Err(failure) => return Err(client_error(failure)),
            }
        }
    }

    /// Answers a read-only transaction. Also returns the store revision at the time of the read.
    /// May read the disk and take long unless `is_quick_txn`.
    ///
    /// # Errors
    /// As `range`.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<(TxnResponse, i64), Error> {
        self.at_newest(0, |revision| {
            let branch = txn::select_branch(&self.state, request, revision)?;
            txn::check(&self.state, request, &branch, revision)?;
            branch.count_read(&self.state, request);
            txn::run(&mut TxnTarget::ReadOnly(&self.state, revision), request, &branch)
        })
    }

    /// The history from a revision on: up to `max_revisions` revisions or about `max_bytes`, but at
    /// least one revision if there is any. Reads the disk if the feed does not go back that far.
    ///
    /// # Errors
    /// `Compacted` if `from` is below the compaction revision; `Stopped` if this member is failing.
    pub fn changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
    ) -> Result<Changes, Error> {
        let mut changes = self.changes_of(from, max_revisions, max_bytes, &|_| true)?;
        let completed = changes.batches.iter_mut().try_for_each(|batch| self.complete(batch));
        completed.map_err(client_error)?;
        self.state.compaction.check_readable(from)?;
        Ok(changes)
    }

    /// As [`Reader::changes`], but the disk is read only for the events whose keys are `wanted`. Other
    /// events may be left out, and any event may lack its `prev_kv`.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn changes_of(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_below(usize::MAX, from, max_revisions, max_bytes, wanted)
    }

    /// As [`Reader::changes_of`], but a read of the disk ends before a huge revision, even if that is the
    /// first one. [`Reader::pin_events`] reads such a revision.
    ///
    /// # Errors
    /// As [`Reader::changes`].
    pub fn bounded_changes(
        &self,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        self.changes_below(HUGE_REVISION, from, max_revisions, max_bytes, wanted)
    }

    fn changes_below(
        &self,
        revision_max: usize,
        from: i64,
        max_revisions: usize,
        max_bytes: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Changes, Error> {
        let store_revision = self.revision();
        self.state.compaction.check_readable(from)?;
        let (batches, next) = match self.state.feed.slice(from, max_revisions, max_bytes) {
            Some(batches) => {
                let next = batches.last().map_or(from, |last| last.revision + 1);
                (batches, next)
            }
            None => {
                let span = i64::try_from(max_revisions.max(1)).unwrap_or(i64::MAX);
                let until = self.state.feed.first().min(from.max(2).saturating_add(span));
                self.history(from..until, max_bytes, revision_max, wanted).map_err(client_error)?
            }
        };
        self.state.compaction.check_readable(from)?;
        Ok(Changes { batches, next, store_revision })
    }

    /// Adds the previous values that are missing.
    fn complete(&self, batch: &mut Arc<RevisionEvents>) -> Result<(), RequestError> {
        let revision = batch.revision;
        if !batch.events.iter().any(FeedEvent::lacks_prev_kv) {
            return Ok(());
        }
        for event in Arc::make_mut(batch).events.iter_mut().filter(|event| event.lacks_prev_kv()) {
            event.prev_kv = self.previous_value(&event.kv.key, revision)?;
        }
        Ok(())
    }

    /// Reads the events of these revisions whose keys are wanted, and tells where the next read begins.
    /// The persister has all of them.
    pub(super) fn history(
        &self,
        revisions: Range<i64>,
        max_bytes: usize,
        revision_max: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(Vec<Arc<RevisionEvents>>, i64), RequestError> {
        let persister = self.state.persister();
        count(&self.state.counters.disk_reads, 1);
        let mut batches: Vec<RevisionEvents> = Vec::new();
        let mut next_key = RevisionKey { main: revisions.start.max(0), sub: 0 };
        let mut bytes = 0;
        let mut revision_bytes = 0;
        let next = 'reading: loop {
            let (rows, _) = persister.scan_with(Scan {
                from: next_key,
                rows: SCAN_ROWS,
                bytes: max_bytes,
                values: Values::Skip,
                wants_compressed: false,
            })?;
            let Some(last) = rows.last() else { break revisions.end };
            next_key = next_revision_key(last.key);
            for row in &rows {
                let revision = row.key.main;
                let is_next = batches.last().is_some_and(|batch| batch.revision != revision);
                if revision >= revisions.end || is_next && bytes >= max_bytes {
                    break 'reading revision.min(revisions.end);
                }
                let Some(event) = self.event(row, revisions.start, wanted)? else { continue };
                let len = event.kv.encoded_len();
                bytes += len;
                revision_bytes =
                    len + size_of::<FeedEvent>() + if is_next { 0 } else { revision_bytes };
                if revision_bytes > revision_max {
                    batches.retain(|batch| batch.revision < revision);
                    break 'reading revision;
                }
                match batches.last_mut() {
                    Some(batch) if !is_next => batch.events.push(event),
                    _ => batches.push(RevisionEvents { revision, events: vec![event] }),
                }
            }
        };
        Ok((batches.into_iter().map(Arc::new).collect(), next))
    }

    /// The event of a row that may lack its value, for a read that begins at `from`.
    pub(super) fn event(
        &self,
        row: &Row,
        from: i64,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<Option<FeedEvent>, RequestError> {
        let revision = row.key.main;
        let damaged = || Fatal(format!("row {revision}.{} is damaged on disk", row.key.sub));
        let kv = row::key_value_of(&row.kv).ok_or_else(damaged)?;
        if !wanted(&kv.key) {
            return Ok(None);
        }
        let (kind, kv) = match row.tombstone {
            true => (EventType::Delete, deletion(kv.key, revision)),
            false if kv.value.is_empty() => (EventType::Put, read_row(&self.state, row.key, from)?),
            false => (EventType::Put, kv),
        };
        Ok(Some(FeedEvent { kind, kv, prev_kv: None }))
    }

    fn previous_value(&self, key: &[u8], revision: i64) -> Result<Option<KeyValue>, RequestError> {
        if revision <= self.compacted() {
            return Ok(None);
        }
        match find(&self.state, key, revision - 1) {
            Err(RequestError::Refused(Error::Compacted)) => Ok(None),
            other => other,
        }
    }

    /// The key before a revision, which watchers of that revision get as `prev_kv`. `None` if the
    /// key did not exist, that revision is compacted, or this member is failing. May read the disk.
    pub fn kv_before(&self, key: &[u8], revision: i64) -> Option<KeyValue> {
        self.previous_value(key, revision).unwrap_or_else(|failure| {
            let error = client_error(failure);
            tracing::warn!(%error, revision, "cannot read a previous value");
            None
        })
    }

    /// The feed of recent revisions.
    pub fn feed(&self) -> &Feed {
        &self.state.feed
    }

    /// One lease.
    pub fn lease(&self, id: i64) -> Option<LeaseRow> {
        self.state.loaded_leases().get(id)
    }

    /// Whether there is any lease.
    pub fn has_leases(&self) -> bool {
        !self.state.leases.read().is_empty()
    }

    /// All leases by ascending id.
    pub fn leases(&self) -> Vec<LeaseRow> {
        self.state.loaded_leases().rows()
    }

    /// One lease, with the number that identifies its grant.
    pub fn granted_lease(&self, id: i64) -> Option<GrantedLease> {
        self.state.loaded_leases().granted(id)
    }

    /// All leases by ascending id, with the numbers that identify their grants.
    pub fn granted_leases(&self) -> Vec<GrantedLease> {
        self.state.loaded_leases().all_granted()
    }

    /// The ids of the leases that were granted or have ended since the last call, by any reader; `None` if any
    /// lease may have.
    pub fn take_changed_leases(&self) -> Option<Vec<i64>> {
        self.state.leases.write().take_changed()
    }

    /// The keys attached to a lease, in key order.
    pub fn lease_keys(&self, id: i64) -> Vec<Bytes> {
        self.state.loaded_leases().keys(id)
    }

    /// The memory of what [`Reader::lease_keys`] returns. Unit: bytes.
    pub fn lease_keys_memory(&self, id: i64) -> usize {
        self.state.loaded_leases().keys_memory(id)
    }

    /// A watch channel that changes each time a lease is granted or revoked.
    pub fn lease_changes(&self) -> watch::Receiver<u64> {
        self.state.lease_changes.subscribe()
    }

    /// All active alarms.
    pub fn alarms(&self) -> Vec<AlarmMember> {
        self.state.cluster.read().alarms(AlarmType::None as i32)
    }

    /// All members by ascending id.
    pub fn members(&self) -> Vec<Member> {
        self.state.cluster.read().members()
    }

    /// Ids of removed members, which can never be used again.
    pub fn removed_members(&self) -> Vec<u64> {
        self.state.cluster.read().removed.iter().copied().collect()
    }

    /// The revision at which the cluster was restored. Earlier versions and etcd do not record it.
    pub fn restored_at(&self) -> Option<i64> {
        Some(i64::from_be_bytes(self.storage_uuid(RESTORE_MARK)?[..].try_into().ok()?))
    }

    /// Whether the state comes from a restore or from an etcd, or was ever shared with one.
    pub fn is_imported(&self) -> bool {
        self.storage_uuid(ETCD_MARK).is_some()
    }

    /// Ids of the members that are no learners.
    pub fn voters(&self) -> Vec<u64> {
        let cluster = self.state.cluster.read();
        cluster.members.values().filter(|row| !row.is_learner).map(|row| row.id).collect()
    }

    /// Whether a member has published client URLs.
    pub fn has_served(&self, member: u64) -> bool {
        self.state
            .cluster
            .read()
            .members
            .get(&member)
            .is_some_and(|row| !row.client_ur_ls.is_empty())
    }

    /// Identity of a member's data directory, if it has published one.
    pub fn storage_uuid(&self, member: u64) -> Option<Bytes> {
        self.state.cluster.read().uuids.get(&member).cloned()
    }

    /// Ids of the members that run etcd or may do so. They have published no data directory, but
    /// themselves, or nothing in a cluster whose members were last set in a way that etcd shares.
    pub fn etcd_members(&self) -> Vec<u64> {
        self.state.cluster.read().etcd_members().collect()
    }

    /// Whether there are [`Reader::etcd_members`]. Each new log entry must then have a form for etcd.
    pub fn is_mixed(&self) -> bool {
        self.state.cluster.read().etcd_members().next().is_some()
    }

    /// The last applied raft membership, and the log position of that change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.state.cluster.read().membership.clone()
    }

    /// The cluster version that the members agreed on.
    pub fn cluster_version(&self) -> Option<String> {
        self.state.cluster.read().version.clone()
    }

    /// Bytes on disk, and bytes in use by the rows of keys and members.
    pub fn sizes(&self) -> Sizes {
        let on_disk = self.state.persister().footprint().files_bytes;
        let members = self.members().iter().map(Message::encoded_len).sum::<usize>();
        let members = i64::try_from(members).unwrap_or(i64::MAX);
        let in_use = self.state.index.read().in_use().saturating_add(members);
        Sizes { total: i64::try_from(on_disk).unwrap_or(i64::MAX), in_use }
    }

    /// What counts against the quota: the files, without the space that compactions have freed in them, but
    /// at least half of them. Unit: bytes.
    pub fn charged_bytes(&self) -> i64 {
        let Sizes { total, in_use } = self.sizes();
        let unused = self.state.persister().footprint().unused_bytes.cast_signed();
        in_use.min(total - unused).clamp(total / 2, total)
    }

    /// Memory of keys, their revisions, leases, and the values that are in memory. Unit: bytes.
    pub fn keys_memory(&self) -> i64 {
        let index = self.state.index.read().memory();
        let leases = self.state.leases.read().memory;
        index + leases + self.state.persister().leaves_memory()
    }

    /// Whether all newest values are on the heap, so that responses share them with the store.
    pub fn has_all_values(&self) -> bool {
        !self.state.memory.is_partial() || self.state.index.read().unloaded() == 0
    }

    /// How much of its room is taken by what cannot leave memory: keys, revisions and leases.
    /// At 100, the store must not grow. Unit: percent.
    pub fn keys_fill(&self) -> i64 {
        self.state.memory.keys_fill()
    }

    /// What is left of that room; negative if it is exceeded. Unit: bytes.
    pub fn keys_room(&self) -> i64 {
        self.state.memory.keys_room()
    }

    /// Free space on the file system of the state, and the reserve that writes must leave of it; `None` if
    /// the file system does not report it.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        self.state.persister().disk_space(self.state.memory.deletion_disk())
    }

    /// Whether the state cannot catch up for lack of disk space: a checkpoint waits for it, or another
    /// member's state has not fitted beside this one.
    pub fn lacks_disk_space(&self) -> bool {
        self.state.persister().lacks_room()
            || self.state.was_transfer_refused.load(Ordering::Relaxed)
    }

    /// Durations of the checkpoints since the last call.
    pub fn take_checkpoints(&self) -> Vec<Duration> {
        self.state.persister().take_checkpoints()
    }

    /// The figures by prefix, as a copy.
    pub fn usage(&self) -> Usage {
        self.state.index.read().usage().clone()
    }

    /// The size of a key with its newest value, or 0. Reads no disk. Unit: bytes.
    pub fn size_of(&self, key: &[u8]) -> usize {
        self.state.index.read().get(key).map_or(0, |entry| entry.size() as usize)
    }

    /// Number of keys that exist at the store revision.
    pub fn key_count(&self) -> u64 {
        self.state.index.read().live()
    }

    /// Keeps the rows of a revision on disk until the pin is dropped.
    ///
    /// # Errors
    /// `Compacted` if they may already be gone.
    pub fn pin(&self, revision: i64) -> Result<RevisionPin, Error> {
        RevisionPin::new(self.state.clone(), revision)
    }

    /// A ticket that is finished once the rows of all compactions so far are removed.
    pub fn compaction_ticket(&self) -> CompactionTicket {
        ticket(&self.state, self.compacted())
    }

    /// Number of pins that currently keep old revisions on disk.
    pub fn open_pins(&self) -> usize {
        self.state.compaction.open_pins()
    }

    /// Durations of commands and compactions since the start.
    pub fn times(&self) -> StoreTimes {
        self.state.times.read()
    }

    /// Counters since the start.
    pub fn stats(&self) -> Stats {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &self.state.counters;
        Stats {
            puts: read(&counters.puts),
            put_bytes: read(&counters.put_bytes),
            deletes: read(&counters.deletes),
            ranges: read(&counters.ranges),
            txns: read(&counters.txns),
            events: read(&counters.events),
            compactions: read(&counters.compactions),
            compacted_rows: read(&counters.compacted_rows),
            disk_reads: read(&counters.disk_reads),
        }
    }
}

/// The error that a client gets when a read fails. A failing member answers that it is stopping, so
/// that the client tries another member.
pub(super) fn client_error(failure: RequestError) -> Error {
    match failure {
        RequestError::Refused(error) => error,
        RequestError::Storage(fatal) => {
            tracing::error!(%fatal, "a read failed");
            Error::Stopped
        }
    }
}
