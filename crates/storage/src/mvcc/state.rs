//! The state that results from the applied log, shared by the writer and all readers. Each part has
//! its own lock, which is held for microseconds. Code that needs several locks takes them in the
//! order of the fields.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::{AlarmMember, AlarmType, Member};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use super::alarms::public_alarm;
use super::auth::Auth;
use super::auth::tokens::Tokens;
use super::feed::Feed;
use super::index::Index;
use super::journal::{Journal, mix};
use super::lease::Leases;
use super::memory::MemoryLimit;
use super::schedule::CompactionSchedule;
use crate::backend::chain::HashChainHistory;
use crate::backend::generation::StateDir;
use crate::backend::persist::{PersistConfig, Persister};
use crate::base::blocking::blocking;
use crate::base::times::StateTimes;
use crate::base::types::{Fatal, LogId, Position, etcd_mark};
use crate::wal::DurableIndex;

/// Why a read or a command failed.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// The request is not valid in the current state.
    Refused(Error),
    /// A storage operation has failed, and this member cannot continue.
    Storage(Fatal),
}

impl From<Error> for RequestError {
    fn from(error: Error) -> Self {
        Self::Refused(error)
    }
}

impl From<Fatal> for RequestError {
    fn from(fatal: Fatal) -> Self {
        Self::Storage(fatal)
    }
}

/// The in-memory state of the store, which the writer and all readers share.
pub(crate) struct State {
    /// Held while a snapshot is being loaded, during which `index` and `leases` are empty.
    pub(super) loading: Mutex<()>,
    /// True while a snapshot is being loaded. This flag changes only while both `index` and
    /// `leases` are locked for writing.
    pub(super) is_loading: AtomicBool,
    /// The key index. It is empty while a snapshot is being loaded, so a read that needs the keys
    /// must use [`State::loaded_index`].
    pub(crate) index: RwLock<Index>,
    pub(crate) memory: MemoryLimit,
    pub(crate) leases: RwLock<Leases>,
    pub(crate) cluster: RwLock<ClusterState>,
    pub(crate) auth: RwLock<Auth>,
    pub(crate) tokens: Tokens,
    pub(crate) feed: Feed,
    pub(crate) compaction: CompactionSchedule,
    pub(crate) persister: RwLock<Arc<Persister>>,
    pub(crate) applied: RwLock<LogId>,
    pub(crate) chains: RwLock<HashChainHistory>,
    /// The log position of the last state received from another member; (0, 0) if there was none.
    pub(crate) installed: RwLock<LogId>,
    /// Changes when a lease is granted or revoked.
    pub(crate) lease_changes: watch::Sender<u64>,
    pub(crate) journal: Mutex<Journal>,
    pub(crate) counters: StoreCounters,
    pub(crate) times: StateTimes,
    pub(crate) storage: StorageConfig,
}

/// Where and how the state is stored, which is needed to install another state.
pub(crate) struct StorageConfig {
    pub(crate) state_dir: StateDir,
    pub(crate) persist: PersistConfig,
    pub(crate) durable: DurableIndex,
}

impl State {
    /// The newest revision that readers may see.
    pub(crate) fn current(&self) -> i64 {
        self.feed.current()
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.is_loading.load(Ordering::Relaxed)
    }

    /// Locks the index for reading. Waits while another state is being loaded.
    pub(crate) fn loaded_index(&self) -> RwLockReadGuard<'_, Index> {
        self.loaded(&self.index)
    }

    /// Locks the leases for reading. Waits while another state is being loaded.
    pub(crate) fn loaded_leases(&self) -> RwLockReadGuard<'_, Leases> {
        self.loaded(&self.leases)
    }

    fn loaded<'a, T>(&self, part: &'a RwLock<T>) -> RwLockReadGuard<'a, T> {
        loop {
            let guard = part.read();
            if !self.is_loading() {
                return guard;
            }
            drop(guard);
            blocking(|| drop(self.loading.lock()));
        }
    }

    /// Recomputes the memory and disk costs that the admission check for writes reads.
    pub(super) fn update_costs(&self) {
        let index = self.index.read();
        if !self.is_loading() {
            let others = self.leases.read().memory + self.persister.read().leaves_memory();
            self.memory.set_costs(index.costs(), others);
        }
    }

    pub(crate) fn persister(&self) -> Arc<Persister> {
        self.persister.read().clone()
    }

    /// In a simulation, waits until all background work is done.
    pub(crate) fn wait_until_idle(&self) {
        if self.storage.persist.synchronous {
            self.compaction.wait_until_idle();
            self.persister().wait_until_idle();
        }
    }

    /// Returns a digest of the leases, users and roles. The auth revision stands in for users and
    /// roles, because each change of a user or role increments it.
    pub(super) fn tables_digest(&self) -> u64 {
        let leases = self.leases.read().digest;
        let auth = self.auth.read();
        mix([leases, auth.revision, auth.is_enabled.into()])
    }

    /// Restarts the journal at the position of the state that was just loaded.
    pub(super) fn restart_journal(&self) {
        let start = Position { revision: self.current(), entry: self.applied.read().index };
        let digest = self.tables_digest();
        self.journal.lock().restart(start, digest);
    }

    pub(crate) fn announce_lease_change(&self) {
        self.lease_changes.send_modify(|moves| *moves += 1);
    }
}

/// The parts of the replicated state other than keys, leases and users.
#[derive(Default)]
pub(crate) struct ClusterState {
    /// The active alarms as pairs of alarm type and member id, in the order in which alarms are
    /// listed.
    pub(crate) alarms: BTreeSet<(i32, u64)>,
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) removed: BTreeSet<u64>,
    /// Identity of each member's data directory.
    pub(crate) uuids: BTreeMap<u64, Bytes>,
    pub(crate) version: Option<String>,
    pub(crate) membership: Option<(LogId, Bytes)>,
}

impl ClusterState {
    /// Returns the active alarms of one type as clients see them, or all of them for the type NONE.
    pub(crate) fn alarms(&self, kind: i32) -> Vec<AlarmMember> {
        let all = self.stored_alarms().map(public_alarm).map(|it| (it.alarm, it.member_id));
        let wanted = all.filter(|(alarm, _)| kind == AlarmType::None as i32 || *alarm == kind);
        let distinct = BTreeSet::from_iter(wanted).into_iter();
        distinct.map(|(alarm, member_id)| AlarmMember { member_id, alarm }).collect()
    }

    pub(crate) fn stored_alarms(&self) -> impl Iterator<Item = AlarmMember> {
        self.alarms.iter().map(|&(alarm, member_id)| AlarmMember { member_id, alarm })
    }

    /// Whether any member has an alarm of this stored type.
    pub(crate) fn has_alarm(&self, kind: i32) -> bool {
        self.alarms.range((kind, 0)..=(kind, u64::MAX)).next().is_some()
    }

    /// See [`Reader::etcd_members`](crate::Reader::etcd_members).
    pub(crate) fn etcd_members(&self) -> impl Iterator<Item = u64> {
        let mark = self.membership.as_ref().map(|(at, _)| etcd_mark(*at));
        let is_open = mark.is_some_and(|(id, mark)| self.uuids.get(&id) == Some(&mark));
        let members = self.members.values();
        let members = members.filter(move |member| is_open || !member.client_ur_ls.is_empty());
        members.map(|member| member.id).filter(|id| !self.uuids.contains_key(id))
    }

    /// All members by ascending id.
    pub(crate) fn members(&self) -> Vec<Member> {
        self.members.values().cloned().collect()
    }
}

/// Operation counters since the store was opened. They are used only for metrics.
#[derive(Default)]
pub(crate) struct StoreCounters {
    pub(crate) puts: AtomicU64,
    pub(crate) put_bytes: AtomicU64,
    pub(crate) deletes: AtomicU64,
    pub(crate) ranges: AtomicU64,
    pub(crate) txns: AtomicU64,
    pub(crate) events: AtomicU64,
    pub(crate) compactions: AtomicU64,
    pub(crate) compacted_rows: AtomicU64,
    pub(crate) disk_reads: AtomicU64,
}

/// Adds to a counter. Relaxed ordering is enough, because no other data depends on the counter.
pub(crate) fn count(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}
