//! The only writer of the state. It applies log entries in memory and hands the changes of each
//! entry (its delta) to the persister, which writes them to disk. It waits for the disk only when
//! the persister's queue is full.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::Instant;

use bytes::Bytes;
use kelson_api::command::{Command, MembersChange};
use parking_lot::RwLock;
use tokio::sync::watch;

use super::apply::{apply, change_members};
use super::auth::tokens::Tokens;
use super::compact::{self, CompactionThrottle};
use super::feed::Feed;
use super::index::Index;
use super::journal::{JournalRecord, TableChange};
use super::lease::Leases;
use super::load::{LoadedState, Loader};
use super::memory::MemoryLimit;
use super::reader::Reader;
use super::schedule::CompactionSchedule;
use super::state::{State, StorageConfig, StoreCounters};
use super::unload::Unloader;
use super::view::next_revision_key;
use crate::backend::chain::HashChainHistory;
use crate::backend::persist::Persister;
use crate::base::failpoint;
use crate::base::options::Options;
use crate::base::times::StateTimes;
use crate::base::types::{
    Delta, Fatal, HashChain, LogId, MetaChange, Outcome, Position, RevisionKey, Rules, etcd_mark,
};

/// Memory of a `Delta` (the changes of one log entry) without its rows. Unit: bytes.
const DELTA_COST: usize = 128;
/// The scratch buffer is freed after a log entry if it has grown beyond this size. Unit: bytes.
const SCRATCH_MAX: usize = 1 << 20;
/// Limits on the rows and bytes of one step when the rows of a large entry are read back for the
/// hash chain.
const SCAN_ROWS: usize = 4096;
const SCAN_BYTES: usize = 1 << 20;

/// Where the eviction of values from memory runs.
enum Unloading {
    Thread(JoinHandle<()>),
    /// In a simulation there is no background thread, and the store evicts values after each entry.
    Inline(Unloader),
    Stopped,
}

/// Applies the log to the state. Each member has one `Store`, which raft's state machine owns.
pub struct Store {
    state: Arc<State>,
    scratch: Vec<u8>,
    /// The store revision before the entry that is being applied.
    revision_before: i64,
    compactor: Option<JoinHandle<()>>,
    unloading: Unloading,
    /// The thread that frees a replaced state.
    retiring: Option<JoinHandle<()>>,
}

impl Store {
    /// The last applied entry.
    pub fn applied(&self) -> LogId {
        *self.state.applied.read()
    }

    /// Returns the log position of the last state received from another member, or (0, 0) if there
    /// was none. The position is stored atomically with that state. If the state is ahead of the
    /// log and its applied position equals this position, the member crashed right after the
    /// installation, and the log must still be purged up to this position.
    pub fn installed(&self) -> LogId {
        *self.state.installed.read()
    }

    /// The last applied raft membership, encoded by the raft crate, and the log position of that
    /// change.
    pub fn membership(&self) -> Option<(LogId, Bytes)> {
        self.state.cluster.read().membership.clone()
    }

    /// Applies one entry. An entry without commands only advances the applied position. Each
    /// command is atomic, and readers see its changes when this method returns. The changes of the
    /// entry become durable together, later. Blocks while the persister's queue is full.
    ///
    /// # Errors
    /// This member cannot continue; the caller ends the process.
    pub fn apply(&mut self, id: LogId, commands: &[Command]) -> Result<Vec<Outcome>, Fatal> {
        self.apply_for(id, commands, Rules::Kelson, |_| true)
    }

    /// Like [`Store::apply`], but a reply contains key-value pairs only if `is_awaited` returns
    /// true for its command. These pairs can take any amount of memory, and only the member that
    /// serves the client has reserved memory for them.
    ///
    /// # Errors
    /// As `apply`.
    pub fn apply_for(
        &mut self,
        id: LogId,
        commands: &[Command],
        rules: Rules,
        is_awaited: impl Fn(&Command) -> bool,
    ) -> Result<Vec<Outcome>, Fatal> {
        let mut delta = Delta { rules, ..self.begin(id)? };
        let mut outcomes = Vec::with_capacity(commands.len());
        // The time is only for metrics: no reply and no row depends on it.
        let mut start = Instant::now();
        let mut records = Vec::new();
        for command in commands {
            let known = delta.meta.len();
            let before = self.state.current();
            let outcome =
                apply(&self.state, command, is_awaited(command), &mut delta, &mut self.scratch)?;
            if delta.meta.len() > known {
                // If the command created a revision, its table changes get the position of that
                // revision. So the removal of a lease has the same position as the deletion of its
                // keys.
                let entry = if outcome.revision > before { 0 } else { id.index };
                let at = Position { revision: outcome.revision, entry };
                let digest = self.state.tables_digest();
                let changes = delta.meta[known..].iter().filter_map(|it| TableChange::of(it, at));
                records.extend(changes.map(|change| (change, digest)));
            }
            start = self.state.times.apply.add(command, outcome.result.as_ref().ok(), start);
            outcomes.push(outcome);
        }
        self.finish(delta, records)?;
        Ok(outcomes)
    }

    /// Applies a membership entry: the membership in raft's encoding, and the change of the members
    /// table.
    ///
    /// # Errors
    /// As `apply`.
    pub fn apply_membership(
        &mut self,
        id: LogId,
        membership: Bytes,
        change: Option<&MembersChange>,
    ) -> Result<(), Fatal> {
        let delta = self.begin(id)?;
        self.set_membership(delta, membership, change)
    }

    /// Like [`Store::apply_membership`], but for an entry that etcd can also apply. After such an
    /// entry, any member that has not yet published its attributes may be running etcd.
    ///
    /// # Errors
    /// As [`Store::apply_membership`].
    pub fn apply_etcd_membership(
        &mut self,
        id: LogId,
        membership: Bytes,
        change: Option<&MembersChange>,
    ) -> Result<(), Fatal> {
        let mut delta = self.begin(id)?;
        let (row, mark) = etcd_mark(id);
        delta.meta.push(MetaChange::MemberUuid(row, mark.clone()));
        let mut cluster = self.state.cluster.write();
        // The `etcd_mark` row and the membership are updated under one lock, so that no reader sees
        // a mark that does not match the membership.
        cluster.uuids.insert(row, mark);
        cluster.membership = Some((id, membership.clone()));
        drop(cluster);
        self.set_membership(delta, membership, change)
    }

    /// Raises the store revision on disk by recording a compaction at `revision`. This takes effect
    /// when the state is next opened, because the revision of a loaded state is never below its
    /// compaction revision.
    pub(crate) fn bump_revision_on_disk(&mut self, id: LogId, revision: i64) -> Result<(), Fatal> {
        let mut delta = self.begin(id)?;
        delta.meta.push(MetaChange::ScheduledCompaction(revision));
        self.finish(delta, Vec::new())
    }

    fn set_membership(
        &mut self,
        mut delta: Delta,
        membership: Bytes,
        change: Option<&MembersChange>,
    ) -> Result<(), Fatal> {
        let id = delta.id;
        // Copied, because the bytes may be a slice of a whole log batch and would keep it in
        // memory.
        let membership = Bytes::copy_from_slice(&membership);
        self.state.cluster.write().membership = Some((id, membership.clone()));
        delta.bytes += membership.len();
        delta.meta.push(MetaChange::Membership(id, membership));
        if let Some(change) = change {
            change_members(&self.state, &mut delta, change);
        }
        self.finish(delta, Vec::new())
    }

    fn begin(&mut self, id: LogId) -> Result<Delta, Fatal> {
        let applied = self.applied();
        if id.index <= applied.index {
            let text = format!("entry {} comes after entry {}", id.index, applied.index);
            return Err(Fatal(text));
        }
        self.revision_before = self.state.current();
        Ok(Delta { id, bytes: DELTA_COST, ..Delta::default() })
    }

    /// Computes the hash chain after the entry whose last delta is `last`. The hash of an entry
    /// begins with its total number of rows, so the rows that were flushed in earlier parts of the
    /// entry have to be read back from the persister.
    fn chain_after(&self, last: &Delta) -> Result<HashChain, Fatal> {
        let mut hasher = self.state.chains.read().newest().begin_entry(last);
        let mut from = RevisionKey { main: self.revision_before + 1, sub: 0 };
        let mut missing = last.earlier_rows;
        while missing > 0 {
            let rows = self.state.persister().scan(from, missing.min(SCAN_ROWS), SCAN_BYTES)?;
            let lost = || Fatal(format!("{missing} rows of entry {} are lost", last.id.index));
            from = next_revision_key(rows.last().ok_or_else(lost)?.key);
            missing -= rows.len();
            hasher.add(&rows);
        }
        Ok(hasher.finish(last))
    }

    fn finish(&mut self, mut delta: Delta, records: Vec<JournalRecord>) -> Result<(), Fatal> {
        let id = delta.id;
        // Watchers are woken before the delta is pushed to the persister, because the push may
        // block.
        self.state.feed.announce();
        let chain = self.chain_after(&delta)?;
        delta.chain = chain;
        failpoint::hit("beforeWritebackBuf");
        self.state.persister().push_up_to(delta, self.state.current())?;
        self.state.feed.hand_over(self.state.current());
        self.state.update_costs();
        failpoint::hit("afterWritebackBuf");
        let end = Position { revision: self.state.current(), entry: id.index };
        self.state.journal.lock().add(records, end);
        *self.state.applied.write() = id;
        self.state.chains.write().push(id.index, chain);
        if self.scratch.capacity() > SCRATCH_MAX {
            self.scratch = Vec::new();
        }
        self.state.wait_until_idle();
        if let Unloading::Inline(unloader) = &mut self.unloading {
            unloader.work(&self.state);
        }
        Ok(())
    }

    /// Returns a watch channel with the last entry whose changes are on disk. The log may be purged
    /// up to that entry.
    pub fn durable_applied(&self) -> watch::Receiver<LogId> {
        self.state.persister().durable_watch()
    }

    /// Replaces the whole state by a newer state, which `load` reads. `load` receives a loader with
    /// the memory limits of the store. The old keys and leases are freed before the load, so reads of keys and
    /// leases wait until it has finished. Readers, the feed and all watch channels stay valid. A
    /// reader in the middle of a walk either continues in the new state, which has the same
    /// history, or gets the error that its revision is compacted.
    ///
    /// # Errors
    /// The load has failed, so that neither state is in memory, or a thread cannot be started. The
    /// member cannot continue.
    pub(crate) fn replace(
        &mut self,
        load: impl FnOnce(Loader) -> Result<(LoadedState, Persister), Fatal>,
    ) -> Result<(), Fatal> {
        let state = self.state.clone();
        let loading = state.loading.lock();
        let unloaded: (Index, Leases) = {
            let mut index = state.index.write();
            let mut leases = state.leases.write();
            state.is_loading.store(true, Ordering::Relaxed);
            (index.take_keys(), std::mem::take(&mut leases))
        };
        drop(unloaded);
        let loader = Loader::new(state.memory.loading_max(), state.memory.keys_max);
        let (mut loaded, persister) = match load(loader) {
            Ok(loaded) => loaded,
            Err(fatal) => {
                // The lock is never released, so that readers stay blocked until the caller has
                // ended the process.
                std::mem::forget(loading);
                return Err(fatal);
            }
        };
        let old = {
            // The parts are swapped under the index lock, so a reader that holds that lock sees all
            // parts of the same state.
            let mut index = state.index.write();
            loaded.report_unloaded_values(&state.memory);
            std::mem::swap(&mut *index, &mut loaded.index);
            std::mem::swap(&mut *state.leases.write(), &mut loaded.leases);
            std::mem::swap(&mut *state.cluster.write(), &mut loaded.cluster);
            let mut auth = state.auth.write();
            state.tokens.carry_over(&auth, &loaded.auth);
            std::mem::swap(&mut *auth, &mut loaded.auth);
            drop(auth);
            // The compaction revision is updated before the persister is replaced. A reader that
            // misses a row in the new persister must then find that the row is compacted.
            state.compaction.restart(loaded.scheduled, loaded.finished);
            let old = std::mem::replace(&mut *state.persister.write(), Arc::new(persister));
            old.retire(loaded.applied, loaded.revision, loaded.finished);
            // `installed` is set first, so that a reader that sees the new applied position can
            // also see that entries were skipped.
            *state.installed.write() = loaded.installed;
            *state.applied.write() = loaded.applied;
            *state.chains.write() = HashChainHistory::new(loaded.chain, loaded.applied.index);
            // The feed is restarted last, because that wakes watchers, which then read the history.
            state.feed.restart(loaded.revision);
            let _leases = state.leases.write();
            state.is_loading.store(false, Ordering::Relaxed);
            old
        };
        drop(loading);
        state.update_costs();
        state.restart_journal();
        state.announce_lease_change();
        self.free_in_background(move || drop((old, loaded)))?;
        if self.state.storage.persist.synchronous {
            // In a simulation the files of the old state must disappear at the same point of every
            // run.
            self.join_retiring();
        }
        self.state.wait_until_idle();
        Ok(())
    }

    /// Runs `free` on a separate thread, because freeing memory and files may take a long time.
    /// Each such thread joins the previous thread before it ends.
    fn free_in_background(&mut self, free: impl FnOnce() + Send + 'static) -> Result<(), Fatal> {
        let earlier = self.retiring.take();
        let thread = std::thread::Builder::new().name("state-retire".into()).spawn(move || {
            free();
            // If the earlier thread panicked, the panic hook has already reported it.
            let _ = earlier.map(JoinHandle::join);
        });
        let thread = thread.map_err(|error| Fatal(format!("cannot start a thread: {error}")))?;
        self.retiring = Some(thread);
        Ok(())
    }

    /// The state that readers share.
    pub(crate) fn state(&self) -> &Arc<State> {
        &self.state
    }

    /// Makes a final checkpoint and ends the background threads. Readers can still read what is in
    /// memory.
    pub fn shutdown(mut self) {
        self.close();
    }

    fn join_retiring(&mut self) {
        if let Some(retiring) = self.retiring.take()
            && retiring.join().is_err()
        {
            tracing::error!("the thread that frees a replaced state panicked");
        }
    }

    fn close(&mut self) {
        self.state.compaction.stop();
        self.state.memory.stop();
        if let Unloading::Thread(unloader) =
            std::mem::replace(&mut self.unloading, Unloading::Stopped)
            && unloader.join().is_err()
        {
            tracing::error!("the thread that takes values out of memory panicked");
        }
        self.join_retiring();
        if let Some(compactor) = self.compactor.take() {
            // The persister is shut down first, because the compaction thread may be waiting for
            // the persister, which may be waiting for disk space.
            self.state.persister().shutdown();
            if compactor.join().is_err() {
                tracing::error!("the compaction thread panicked");
            }
        }
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close();
    }
}

/// Builds the store and its reader from a loaded state, starts the background threads, and resumes
/// an unfinished compaction.
///
/// # Errors
/// The compaction thread cannot be started.
pub(crate) fn assemble(
    loaded: LoadedState,
    persister: Arc<Persister>,
    storage: StorageConfig,
    options: &Options,
) -> Result<(Store, Reader), Fatal> {
    let memory = MemoryLimit::new(options.index_bytes(), options.keys_bytes);
    loaded.report_unloaded_values(&memory);
    let state = Arc::new(State {
        loading: Default::default(),
        is_loading: false.into(),
        index: RwLock::new(loaded.index),
        memory,
        leases: RwLock::new(loaded.leases),
        cluster: RwLock::new(loaded.cluster),
        auth: RwLock::new(loaded.auth),
        tokens: Tokens::default(),
        feed: Feed::new(loaded.revision, options.recent_bytes),
        compaction: CompactionSchedule::new(loaded.scheduled, loaded.finished),
        persister: RwLock::new(persister),
        applied: RwLock::new(loaded.applied),
        chains: RwLock::new(HashChainHistory::new(loaded.chain, loaded.applied.index)),
        installed: RwLock::new(loaded.installed),
        lease_changes: watch::Sender::new(0),
        journal: Default::default(),
        counters: StoreCounters::default(),
        times: StateTimes::new(options.slow_apply),
        storage,
    });
    state.restart_journal();
    state.update_costs();
    let throttle = CompactionThrottle {
        batch_limit: options.compaction_batch_limit,
        sleep: options.compaction_sleep,
    };
    let shared = state.clone();
    let compactor = std::thread::Builder::new()
        .name("compactor".into())
        .spawn(move || compact::run(&shared, throttle))
        .map_err(|error| Fatal(format!("cannot start the compaction thread: {error}")))?;
    let unloader = Unloader::default();
    let unloading = if state.storage.persist.synchronous {
        Unloading::Inline(unloader)
    } else {
        let shared = state.clone();
        let thread = std::thread::Builder::new().name("unloader".into());
        let thread = thread.spawn(move || unloader.run(&shared));
        Unloading::Thread(thread.map_err(|error| Fatal(format!("cannot start a thread: {error}")))?)
    };
    let reader = Reader::new(state.clone());
    state.wait_until_idle();
    let compactor = Some(compactor);
    Ok((
        Store {
            state,
            scratch: Vec::new(),
            revision_before: 0,
            compactor,
            unloading,
            retiring: None,
        },
        reader,
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use kelson_api::command::command::Op;
    use kelson_api::etcdserverpb::{CompactionRequest, PutRequest};

    use super::*;
    use crate::backend::engine::faulty::FaultyBackend;
    use crate::backend::generation::StateDir;
    use crate::backend::keys::Tables;
    use crate::backend::persist::{PersistConfig, PersisterStart};
    use crate::wal::DurableIndex;

    const TIMEOUT: Duration = Duration::from_secs(30);

    /// If closing the store waited for the blocked compaction, a member with a full disk could not
    /// stop.
    #[test]
    fn a_store_on_a_full_disk_can_be_closed_during_a_compaction() {
        let temp = tempfile::tempdir().expect("a directory");
        let path = temp.path().to_owned();
        let state_dir = StateDir { path, cache_bytes: 1, claimed: Arc::default() };
        let (durable, _publisher) = DurableIndex::manual(u64::MAX);
        // The next checkpoint is always due.
        let persist = PersistConfig {
            checkpoint_bytes: 1,
            checkpoint_interval: Duration::ZERO,
            written_bytes: u64::MAX,
            synchronous: false,
            state_dir: Some(state_dir.clone()),
        };
        // The backend reports a huge flush size, so every checkpoint after the first one appears to
        // need more space than any disk has.
        let backend = Box::new(FaultyBackend::default());
        backend.flushes_write(u64::MAX / 2);
        let persister =
            Persister::start(backend, persist.clone(), durable.clone(), PersisterStart::empty());
        let persister = Arc::new(persister.expect("threads start"));
        let options = Options {
            compaction_batch_limit: 1,
            compaction_sleep: Duration::ZERO,
            ..Options::new(temp.path())
        };
        let loaded = Loader::new(i64::MAX, i64::MAX).finish(Tables::default());
        let storage = StorageConfig { state_dir, persist, durable };
        let (mut store, _reader) =
            assemble(loaded, persister.clone(), storage, &options).expect("threads start");
        let put = PutRequest { key: Bytes::from_static(b"key"), ..PutRequest::default() };
        let compaction = CompactionRequest { revision: 21, physical: false };
        let ops = std::iter::repeat_n(Op::Put(put), 20).chain([Op::Compaction(compaction)]);
        for (index, op) in (1..).zip(ops) {
            let command = Command { op: Some(op), ..Command::default() };
            let outcomes = store.apply(LogId { term: 1, index }, &[command]).expect("open");
            assert!(outcomes[0].result.is_ok(), "{outcomes:?}");
        }
        let until = Instant::now() + TIMEOUT;
        while !persister.is_removal_blocked() {
            assert!(Instant::now() < until, "the compaction waits for the writer");
            std::thread::sleep(Duration::from_millis(1));
        }
        let (closed, wait) = sync_channel(1);
        std::thread::spawn(move || {
            store.shutdown();
            let _ = closed.send(());
        });
        wait.recv_timeout(TIMEOUT).expect("the store closes");
    }
}
