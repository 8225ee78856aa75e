//! openraft's state machine, built on `kelson_storage::Store`. It decodes and applies the commands
//! of each entry and passes each result to the waiting caller. Applying waits for the disk only if
//! the store's write queue is full or the entry concerns the members, and its result depends on no
//! clock. If writing the state fails, the process aborts.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use kelson_api::command::{Command, MembersChange, command::Op};
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{Member, TxnRequest};
use kelson_api::nested::decode_batch;
use kelson_storage::log::Log;
use kelson_storage::{LogId, Outcome, Reader, Rules, Store, failpoint};
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine};
use parking_lot::Mutex;

use crate::core::abort::abort;
use crate::core::background::blocking;
use crate::core::codec;
use crate::core::progress::Progress;
use crate::core::types::{
    Commands, Entry, Membership, Payload, RaftLogId, Snapshot, SnapshotHandle, SnapshotMeta,
    StoredMembership, TypeConfig, raft_log_id, storage_log_id,
};
use crate::peers::Peers;
use crate::storage::log_store::{Backlog, LogStore, READ_CHUNK_BYTES};
use crate::storage::waiters::Waiters;

/// Pause before the next check whether the store's write queue has room.
const ROOM_POLL: Duration = Duration::from_millis(10);

/// openraft, with Kelson's state machine.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// The store. Shutdown takes it out for the final checkpoint.
pub(crate) type SharedStore = Arc<Mutex<Option<Store>>>;

/// Applies log entries to the store.
pub struct StateMachine {
    pub(crate) store: SharedStore,
    pub(crate) log_store: LogStore,
    pub(crate) reader: Reader,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) peers: Peers,
    pub(crate) member_id: u64,
    pub(crate) is_simulated: bool,
}

impl StateMachine {
    fn state(&self) -> io::Result<(LogId, StoredMembership)> {
        let store = self.store.lock();
        let store = store.as_ref().ok_or_else(stopped)?;
        let membership = match store.membership() {
            None => StoredMembership::default(),
            Some((id, bytes)) => {
                let membership = codec::decode_membership(bytes).map_err(io::Error::other)?;
                StoredMembership::new(raft_log_id(id), membership)
            }
        };
        Ok((store.applied(), membership))
    }

    async fn apply_entry(&mut self, entry: Entry) -> io::Result<()> {
        let id = storage_log_id(&entry.log_id);
        let start = std::time::Instant::now();
        let step = Step::of(entry.payload)?;
        if let Step::Membership(membership, rows) = &step
            && let Some(change) = members_change(membership, rows.clone(), false)?
        {
            self.peers.replace_urls(&change);
            if rows.has_original() {
                let peers = self.peers.clone();
                let term = self.progress.voted_term();
                let writing = blocking(self.is_simulated, move || {
                    peers.moved().renew_for_change(id, &change, term)
                });
                writing.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
            }
        }
        if step.concerns_cluster() && !step.only_repeats(&self.reader) {
            self.log_store.save_commit(id).await?;
        }
        let mut store = self.store.lock();
        let store = store.as_mut().ok_or_else(stopped)?;
        // After a restart, the callers of this member's own commands are gone.
        let is_awaited =
            |it: &Command| it.origin == self.member_id && self.waiters.has_any(&[it.request_id]);
        let mut apply = || step.apply(id, store, is_awaited);
        // Run a long apply as blocking work, because heartbeats are handled on the same thread.
        let outcomes = if step.is_brief() { apply() } else { kelson_storage::blocking(apply) }?;
        // Advance the applied index before answering, so that a caller with a result sees an index
        // that covers it.
        self.progress.set_applied(id);
        match &step {
            Step::Commands(commands, _) => {
                let results = commands.iter().zip(outcomes);
                let ours = results.filter(|(command, _)| command.origin == self.member_id);
                let ours = ours.map(|(command, outcome)| (command.request_id, outcome));
                self.waiters.complete(ours, start);
            }
            Step::Membership(..) => self.note_removal(),
        }
        Ok(())
    }

    fn note_removal(&self) {
        if self.reader.removed_members().contains(&self.member_id) {
            self.peers.removed().send_replace(true);
        }
    }
}

/// A decoded entry.
enum Step {
    Commands(Vec<Command>, Rules),
    Membership(Membership, Commands),
}

impl Step {
    fn of(payload: Payload) -> io::Result<Step> {
        Ok(match payload {
            Payload::Blank => Step::Commands(Vec::new(), Rules::Kelson),
            Payload::Commands(batch) => {
                let commands = decode_batch(batch.0.clone()).map_err(io::Error::other)?.commands;
                // etcd's and Kelson's rules differ only for a permission grant, so other entries
                // skip the second decoding in `has_original`.
                let grants =
                    commands.iter().any(|it| matches!(it.op, Some(Op::RoleGrantPermission(_))));
                let is_etcds = grants && batch.has_original();
                Step::Commands(commands, if is_etcds { Rules::Etcd } else { Rules::Kelson })
            }
            Payload::Membership(membership, change) => Step::Membership(membership, change),
        })
    }

    /// Whether the time to apply the entry depends only on the entry's size, and not on the size of
    /// the store.
    fn is_brief(&self) -> bool {
        let Step::Commands(commands, _) = self else { return false };
        commands.iter().all(|command| match &command.op {
            Some(Op::Put(put)) => !put.ignore_value,
            Some(Op::LeaseGrant(_) | Op::LeaseCheckpoint(_)) => true,
            Some(Op::DeleteRange(deletion)) => deletion.range_end.is_empty(),
            Some(Op::Txn(txn)) => is_brief_txn(txn),
            _ => false,
        })
    }

    /// Whether the entry changes the membership or the information on which server (etcd or Kelson)
    /// a member runs. If a member loses such an entry from its state, it may be unable to elect a
    /// leader to commit the entry again.
    fn concerns_cluster(&self) -> bool {
        let Step::Commands(commands, _) = self else { return true };
        let mut ops = commands.iter().map(|command| &command.op);
        ops.any(|op| matches!(op, Some(Op::MemberPublish(_) | Op::ClusterVersionSet(_))))
    }

    /// Whether the entry adds no cluster information to the state. An example is the entry in which
    /// a restarted member publishes its unchanged attributes.
    fn only_repeats(&self, reader: &Reader) -> bool {
        let Step::Commands(commands, _) = self else { return false };
        commands.iter().all(|command| match &command.op {
            Some(Op::MemberPublish(new)) => {
                reader.storage_uuid(new.id).as_ref() == Some(&new.storage_uuid)
                    && reader.members().iter().any(|row| {
                        (row.id, &row.name, &row.client_ur_ls)
                            == (new.id, &new.name, &new.client_urls)
                    })
            }
            op => !matches!(op, Some(Op::ClusterVersionSet(_))),
        })
    }

    /// Applies the entry to `store`. Full responses are built only for the commands for which
    /// `is_awaited` is true.
    fn apply(
        &self,
        id: LogId,
        store: &mut Store,
        is_awaited: impl Fn(&Command) -> bool,
    ) -> io::Result<Vec<Outcome>> {
        match self {
            Step::Commands(commands, rules) => {
                failpoint::hit("beforeApplyOneEntryNormal");
                let outcomes = store.apply_for(id, commands, *rules, is_awaited);
                Ok(outcomes.unwrap_or_else(|e| abort("apply a log entry", &e)))
            }
            Step::Membership(membership, rows) => {
                failpoint::hit("beforeApplyOneConfChange");
                let change =
                    members_change(membership, rows.clone(), store.membership().is_none())?;
                let apply = match rows.has_original() {
                    true => Store::apply_etcd_membership,
                    false => Store::apply_membership,
                };
                apply(store, id, codec::encode_membership(membership), change.as_ref())
                    .unwrap_or_else(|e| abort("apply a membership", &e));
                Ok(Vec::new())
            }
        }
    }
}

fn is_brief_txn(txn: &TxnRequest) -> bool {
    txn.compare.iter().all(|compare| compare.range_end.is_empty())
        && txn.success.iter().chain(&txn.failure).all(|operation| match &operation.request {
            None => true,
            Some(Request::RequestPut(put)) => !put.ignore_value,
            Some(Request::RequestRange(range)) => range.range_end.is_empty(),
            Some(Request::RequestDeleteRange(deletion)) => deletion.range_end.is_empty(),
            Some(Request::RequestTxn(_)) => false,
        })
}

/// Applies the log up to `commit` before consensus starts. Blocks.
pub fn replay(log: &Log, store: &mut Store, reader: &Reader, commit: u64) -> io::Result<()> {
    while store.applied().index < commit {
        let from = store.applied().index + 1;
        let entries = log.read(from, commit + 1, READ_CHUNK_BYTES).map_err(io::Error::other)?;
        if entries.is_empty() {
            return Err(io::Error::other(format!("log entry {from} is missing")));
        }
        for entry in entries {
            while reader.is_writer_behind() {
                // Stop replaying if the disk is full. The member still has to start, because the
                // others may need its vote.
                if reader.disk_space().is_some_and(|space| space.is_short()) {
                    return Ok(());
                }
                std::thread::sleep(ROOM_POLL);
            }
            replay_entry(store, entry)?;
        }
    }
    Ok(())
}

/// Applies an entry whose result no caller is waiting for. This function blocks.
pub fn replay_entry(store: &mut Store, entry: kelson_storage::log::Entry) -> io::Result<()> {
    let id = entry.id;
    let entry = codec::decode_entry(entry).map_err(io::Error::other)?;
    Step::of(entry.payload)?.apply(id, store, |_| false).map(drop)
}

/// Returns the change of the members table that belongs to a membership entry. The bootstrap entry
/// is created by openraft and contains no such change, so its nodes become the first members.
pub fn members_change(
    membership: &Membership,
    change: Commands,
    first: bool,
) -> io::Result<Option<MembersChange>> {
    if !change.0.is_empty() {
        let batch = decode_batch(change.0).map_err(io::Error::other)?;
        return match batch.commands.into_iter().next().and_then(|command| command.op) {
            Some(Op::MembersChange(change)) => Ok(Some(change)),
            _ => Err(io::Error::other("a membership entry carries something else than members")),
        };
    }
    if !first {
        return Ok(None);
    }
    let voters: Vec<u64> = membership.voter_ids().collect();
    let put = membership.nodes().map(|(id, peer)| Member {
        id: *id,
        name: peer.name.clone(),
        peer_ur_ls: peer.peer_urls.clone(),
        client_ur_ls: Vec::new(),
        is_learner: !voters.contains(id),
    });
    Ok(Some(MembersChange { put: put.collect(), remove: Vec::new() }))
}

fn stopped() -> io::Error {
    io::Error::other("the store is shut down")
}

/// The local state as a snapshot.
pub(crate) fn snapshot_at(applied: LogId, membership: StoredMembership) -> Snapshot {
    let meta = SnapshotMeta { last_log_id: raft_log_id(applied), last_membership: membership };
    Snapshot { meta, snapshot: SnapshotHandle::Own }
}

/// Returns a snapshot of the state at the time when the builder was created, once it is durable.
pub struct SnapshotBuilder {
    pub(crate) applied: LogId,
    pub(crate) membership: StoredMembership,
    pub(crate) reader: Reader,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut durable = self.reader.durable_applied();
        durable.wait_for(|durable| *durable >= self.applied).await.map_err(io::Error::other)?;
        Ok(snapshot_at(self.applied, self.membership.clone()))
    }
}

/// Aborts the process if `apply` panics, because the state may contain a half-applied entry.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            abort("apply log entries", &"the state machine panicked");
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        let (applied, membership) = self.state()?;
        Ok((raft_log_id(applied), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + Send,
    {
        let _guard = AbortOnPanic;
        let mut backlog = Backlog::default();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            // Wait asynchronously for room in the write queue. `apply_entry` would wait too, but it
            // would block a worker thread.
            while self.reader.is_writer_behind() {
                tokio::time::sleep(ROOM_POLL).await;
            }
            self.apply_entry(backlog.complete(entry, &self.log_store)?).await?;
            if let Some(responder) = responder {
                responder.send(());
            }
            // Yield to other tasks during a long replay.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (applied, membership) = self.state().unwrap_or_default();
        SnapshotBuilder { applied, membership, reader: self.reader.clone() }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMeta,
        snapshot: SnapshotHandle,
    ) -> io::Result<()> {
        let SnapshotHandle::Received(received) = snapshot else {
            return Err(io::Error::other("the own state cannot be installed"));
        };
        let applied = received.applied();
        let store = self.store.clone();
        let peers = self.peers.clone();
        let installing = blocking(self.is_simulated, move || {
            let mut store = store.lock();
            let store = store.as_mut().ok_or_else(stopped)?;
            peers
                .moved()
                .renew_for_snapshot(applied, &received.members())
                .map_err(io::Error::other)?;
            store.install(*received).unwrap_or_else(|e| abort("install a snapshot", &e));
            io::Result::Ok(())
        });
        installing.await.unwrap_or_else(|e| abort("install a snapshot", &e))?;
        if let Some(second) = self.log_store.second_log.clone() {
            let renewing = blocking(self.is_simulated, move || second.renew_after_snapshot());
            renewing.await.unwrap_or_else(|e| abort("install a snapshot for etcd", &e));
        }
        self.progress.forget_membership(0);
        self.progress.set_applied(applied);
        self.note_removal();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let (applied, membership) = self.state()?;
        Ok((applied.index > 0).then(|| snapshot_at(applied, membership)))
    }
}

/// An encoded batch, for the tests.
#[cfg(test)]
fn batch_bytes(commands: Vec<Command>) -> bytes::Bytes {
    kelson_api::Message::encode_to_vec(&kelson_api::command::Batch { commands }).into()
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::core::types::Peer;

    fn membership() -> Membership {
        let peer = |name: &str| Peer { name: name.into(), peer_urls: vec!["http://h:1".into()] };
        let nodes = BTreeMap::from([(1, peer("one")), (2, peer("two"))]);
        Membership::new(vec![BTreeSet::from([1])], nodes).expect("the voter has a node")
    }

    #[test]
    fn bootstrap_members_come_from_the_nodes() {
        let change = members_change(&membership(), Commands::default(), true)
            .expect("nothing to decode")
            .expect("the first membership has members");
        let rows: Vec<_> = change.put.iter().map(|m| (m.id, &m.name[..], m.is_learner)).collect();
        assert_eq!(rows, [(1, "one", false), (2, "two", true)]);
        let later = members_change(&membership(), Commands::default(), false);
        assert_eq!(later.expect("nothing to decode"), None);
    }

    #[test]
    fn own_change_wins_and_strangers_are_refused() {
        let change = MembersChange { put: Vec::new(), remove: vec![9] };
        let op = Some(Op::MembersChange(change.clone()));
        let bytes = batch_bytes(vec![Command { op, ..Command::default() }]);
        let decoded = members_change(&membership(), Commands(bytes), true);
        assert_eq!(decoded.expect("well formed"), Some(change));
        let bytes = batch_bytes(vec![Command::default()]);
        assert!(members_change(&membership(), Commands(bytes), true).is_err());
    }
}
