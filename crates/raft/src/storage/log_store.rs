//! openraft's log storage, built on `kelson_storage::log`. It converts log ids and payloads and
//! passes on the completion callbacks. `append` runs on openraft's core task and never waits for
//! the disk.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::Stream;
use kelson_storage::log::{self, DoneCallback, Log, LogError};
use kelson_storage::{LogId, Reader, failpoint};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::core::codec;
use crate::core::config::CompletionHook;
use crate::core::error::StartError;
use crate::core::progress::Progress;
use crate::core::types::{
    Commands, Entry, Membership, Payload, RaftLogId, TypeConfig, Vote, raft_log_id, storage_log_id,
};
use crate::hooks::SecondLog;

/// Maximum bytes of entries read for one message to a peer or one step of applying.
pub const READ_CHUNK_BYTES: usize = 1024 * 1024;

/// The memberships known before the log is applied, each with its log id: the one in the state,
/// followed by those in later log entries. Blocks while it reads.
///
/// # Errors
/// The log cannot be read or contains invalid data.
pub fn memberships(log: &Log, reader: &Reader) -> Result<Vec<(LogId, Membership)>, StartError> {
    // Read the applied index first, so that a change that is applied concurrently is found twice
    // rather than missed.
    let applied = reader.applied().index;
    let mut found = Vec::new();
    if let Some((id, bytes)) = reader.membership() {
        found.push((id, codec::decode_membership(bytes)?));
    }
    let later = membership_entries(log, applied + 1)?;
    found.extend(later.into_iter().map(|(id, membership, _)| (id, membership)));
    Ok(found)
}

/// The entries from index `from` on that have a membership. Blocks while it reads.
pub fn membership_entries(
    log: &Log,
    from: u64,
) -> Result<Vec<(LogId, Membership, Commands)>, StartError> {
    let mut found = Vec::new();
    let end = log.last_id().index + 1;
    let mut from = log.first_index().max(from);
    while from < end {
        let entries = log.read(from, end, READ_CHUNK_BYTES)?;
        if entries.is_empty() {
            break;
        }
        from += entries.len() as u64;
        for entry in entries {
            let id = entry.id;
            if let Payload::Membership(membership, change) = codec::decode_entry(entry)?.payload {
                found.push((id, membership, change));
            }
        }
    }
    Ok(found)
}

/// Returns the commit index `known`, or a higher index if the log proves that the higher index is
/// committed: etcd proposes a membership change only after the previous change is committed. Blocks
/// while it reads.
pub fn implied_commit(log: &Log, known: u64) -> Result<u64, StartError> {
    Ok(match &membership_entries(log, known + 1)?[..] {
        [.., (before, ..), (_, _, last)] if last.has_original() => before.index,
        _ => known,
    })
}

/// Returns the index of the last membership change by an etcd at or after index `from`, or 0 if
/// there is none. Blocks while it reads.
pub fn last_etcd_change(log: &Log, from: u64) -> Result<u64, StartError> {
    let changes = membership_entries(log, from)?;
    let last = changes.iter().rfind(|(_, _, change)| change.has_original());
    Ok(last.map_or(0, |(id, _, _)| id.index))
}

/// Whether a member has never received entries or a snapshot from a leader. The bootstrap entry of
/// a cluster has term 0, so it does not count.
pub(crate) fn is_empty(log: &Log, reader: &Reader) -> bool {
    log.last_id().term == 0 && reader.members().is_empty()
}

/// Starts a log operation and waits until it is durable. Blocks.
pub fn run_durably(start: impl FnOnce(DoneCallback)) -> Result<(), LogError> {
    let (sender, receiver) = std::sync::mpsc::channel();
    // Sending cannot fail, because the receiver waits below.
    start(Box::new(move |result| drop(sender.send(result))));
    receiver.recv().unwrap_or(Err(LogError::Closed))
}

/// Blocks all writes of votes and entries to the log while the data directory still belongs to
/// etcd.
#[derive(Default)]
pub(crate) struct WriteBarrier {
    is_needed: watch::Sender<bool>,
    is_closed: watch::Sender<bool>,
}

impl WriteBarrier {
    /// Waits until consensus has a vote or an entry to write.
    pub(crate) async fn needed(&self) {
        drop(self.is_needed.subscribe().wait_for(|is_needed| *is_needed).await);
    }

    /// Makes the blocked write fail, so that consensus can shut down.
    pub(crate) fn close(&self) {
        self.is_closed.send_replace(true);
    }

    async fn refuse(&self) -> io::Error {
        self.is_needed.send_replace(true);
        drop(self.is_closed.subscribe().wait_for(|is_closed| *is_closed).await);
        io::Error::other("the member stops while its data still belong to etcd")
    }
}

/// Log and vote of this member. Clones share them.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    vote: Arc<Mutex<Option<Vote>>>,
    progress: Arc<Progress>,
    /// In a simulation, decides when the disk completes an operation.
    completion_hook: Option<CompletionHook>,
    barrier: Option<Arc<WriteBarrier>>,
    pub(crate) second_log: Option<Arc<dyn SecondLog>>,
}

impl LogStore {
    pub(crate) fn new(
        log: Log,
        vote: Option<Vote>,
        progress: Arc<Progress>,
        completion_hook: Option<CompletionHook>,
        barrier: Option<Arc<WriteBarrier>>,
    ) -> LogStore {
        let vote = Arc::new(Mutex::new(vote));
        LogStore { log, vote, progress, completion_hook, barrier, second_log: None }
    }

    /// Passes a completion callback through the simulation hook, if there is one.
    fn with_hook(&self, done: DoneCallback) -> DoneCallback {
        match &self.completion_hook {
            Some(hook) => hook(&self.log, done),
            None => done,
        }
    }

    /// Starts a log operation and waits until it is durable.
    async fn run_durably(&self, start: impl FnOnce(DoneCallback)) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        // Sending fails only if consensus has ended, and then no one waits for the result.
        start(self.with_hook(Box::new(move |result| drop(sender.send(result)))));
        let _blocked = self.progress.disk.block();
        let result = receiver.await;
        self.progress.disk.finished.fetch_add(1, Relaxed);
        match result {
            Ok(result) => result.map_err(io::Error::other),
            Err(_) => Err(io::Error::other("the log was shut down before the write was done")),
        }
    }

    /// Records on disk that an entry is committed, so that every later startup applies it before
    /// handling messages from other members.
    pub(crate) async fn save_commit(&self, id: LogId) -> io::Result<()> {
        self.second_log.iter().for_each(|second| second.commit(id.index));
        self.run_durably(|done| self.log.save_committed(id, done)).await?;
        self.progress.set_saved_commit(id.index);
        Ok(())
    }

    fn read(&self, from: u64, to: u64, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let entries = self.log.read(from, to, max_bytes).map_err(io::Error::other)?;
        entries.into_iter().map(|e| codec::decode_entry(e).map_err(io::Error::other)).collect()
    }

    /// Reads one chunk of the entries in `[from, to)`. Fails unless at least one entry is found.
    fn read_chunk(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        let chunk = Some(self.read(from, to, READ_CHUNK_BYTES)?).filter(|chunk| !chunk.is_empty());
        chunk.ok_or_else(|| io::Error::other(format!("log entry {from} is missing")))
    }

    /// Converts an openraft range to storage indexes `[from, to)`, limited to what the log holds.
    fn storage_range<R: RangeBounds<u64>>(&self, range: &R) -> (u64, u64) {
        let from = match range.start_bound() {
            Bound::Included(index) => index.saturating_add(1),
            Bound::Excluded(index) => index.saturating_add(2),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index.saturating_add(2),
            Bound::Excluded(index) => index.saturating_add(1),
            Bound::Unbounded => u64::MAX,
        };
        let first = self.log.first_index();
        let end = self.log.last_id().index.saturating_add(1).max(first);
        (from.clamp(first, end), to.clamp(first, end))
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let (mut from, to) = self.storage_range(&range);
        let mut entries = Vec::new();
        while from < to {
            let chunk = self.read_chunk(from, to)?;
            from += chunk.len() as u64;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(*self.vote.lock())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (from, to) = self.storage_range(&(start..end));
        if from < to { self.read(from, to, READ_CHUNK_BYTES) } else { Ok(Vec::new()) }
    }

    // openraft collects this whole stream before it applies the first entry, and after a restart
    // the range may be the whole log. To bound memory, only the entries of the first chunk include
    // their commands, and `Backlog` reads the remaining commands later.
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = io::Result<Entry>> + Send
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = self.storage_range(&range);
        let mut entries = Vec::new();
        while from + (entries.len() as u64) < to {
            let mut chunk = match self.read_chunk(from + entries.len() as u64, to) {
                Ok(chunk) => chunk,
                Err(error) => return futures::stream::iter(vec![Err(error)]),
            };
            if !entries.is_empty() {
                for entry in &mut chunk {
                    if let Payload::Commands(commands) = &mut entry.payload {
                        *commands = Commands::default();
                    }
                }
                tokio::task::yield_now().await;
            }
            entries.extend(chunk.into_iter().map(Ok));
        }
        futures::stream::iter(entries)
    }
}

/// Reads the commands that `entries_stream` has left out, a chunk at a time.
#[derive(Default)]
pub(crate) struct Backlog(std::vec::IntoIter<Entry>);

impl Backlog {
    pub(crate) fn complete(&mut self, entry: Entry, store: &LogStore) -> io::Result<Entry> {
        if entry.payload != Payload::Commands(Commands::default()) {
            return Ok(entry);
        }
        let is_same = |whole: &Entry| whole.log_id == entry.log_id;
        if let Some(whole) = self.0.find(is_same) {
            return Ok(whole);
        }
        let index = storage_log_id(&entry.log_id).index;
        self.0 = store.read_chunk(index, store.progress.committed().max(index) + 1)?.into_iter();
        self.0
            .find(is_same)
            .ok_or_else(|| io::Error::other(format!("log entry {index} has changed")))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let purged = self.log.purged();
        let last = self.log.last_id().max(purged);
        Ok(LogState { last_purged_log_id: raft_log_id(purged), last_log_id: raft_log_id(last) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if let Some(barrier) = &self.barrier {
            return Err(barrier.refuse().await);
        }
        self.second_log.iter().for_each(|second| second.vote(vote));
        let is_promised = self.vote.lock().is_some_and(|saved| saved.leader_id == vote.leader_id);
        *self.vote.lock() = Some(*vote);
        // If this is a vote for another member, this member must stop serving reads without a
        // quorum check before the vote can be sent.
        self.progress.set_vote(vote);
        let bytes = codec::encode_vote(vote);
        if is_promised {
            // The disk already has a vote for this term and candidate. Marking that vote as granted
            // by a quorum makes no new promise to any member, so there is no need to wait for the
            // fsync, and the log writes the vote before the leader's entries.
            self.log.save_vote(bytes, self.with_hook(Box::new(drop)));
            return Ok(());
        }
        self.progress.begin_vote_save();
        let saved = self.run_durably(|done| self.log.save_vote(bytes, done)).await;
        self.progress.end_vote_save();
        saved
    }

    // Only `save_commit` persists a commit index; for all other entries, a restarted member can
    // wait for a leader. The index is recorded in memory here, because this is where openraft
    // reports it first.
    async fn save_committed(&mut self, committed: Option<RaftLogId>) -> io::Result<()> {
        if let Some(id) = committed {
            self.progress.set_committed(storage_log_id(&id).index);
        }
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        if let Some(barrier) = &self.barrier {
            return Err(barrier.refuse().await);
        }
        self.second_log.iter().for_each(|second| second.commit(self.progress.committed()));
        let mut encoded = Vec::new();
        let mut last = None;
        let mut bytes = 0;
        for entry in entries {
            if let Payload::Membership(membership, change) = &entry.payload {
                let index = storage_log_id(&entry.log_id).index;
                if change.has_original() {
                    self.progress.note_etcd_change(index);
                }
                self.progress.set_membership(index, membership);
            }
            self.second_log.iter().for_each(|second| second.append(&entry));
            let entry: log::Entry = codec::encode_entry(&entry);
            bytes += entry.payload.len() as u64;
            last = Some(entry.id.index);
            encoded.push(entry);
        }
        if let Some(index) = last {
            self.progress.set_last_index(index);
        }
        let progress = Arc::clone(&self.progress);
        *progress.disk.last_append.lock() = Some(tokio::time::Instant::now());
        progress.disk.unsynced_bytes.fetch_add(bytes, Relaxed);
        let done = move |result: Result<(), LogError>| {
            progress.disk.unsynced_bytes.fetch_sub(bytes, Relaxed);
            progress.disk.finished.fetch_add(1, Relaxed);
            callback.io_completed(result.map_err(io::Error::other));
        };
        self.log.append(encoded, self.with_hook(Box::new(done)));
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<RaftLogId>) -> io::Result<()> {
        let index = last_log_id.map_or(0, |id| storage_log_id(&id).index);
        self.second_log.iter().for_each(|second| second.truncate_after(index));
        self.progress.forget_membership(index);
        self.run_durably(|done| self.log.truncate_after(index, done)).await?;
        self.progress.set_last_index(index);
        Ok(())
    }

    async fn purge(&mut self, log_id: RaftLogId) -> io::Result<()> {
        let upto = storage_log_id(&log_id);
        let is_replaced = upto.index > self.progress.last_index();
        // openraft's core task waits for this method, so do not wait for the fsync when purging
        // durable entries. If a crash undoes that purge, the log is merely longer.
        if self.log.id_at(upto.index) == Some(upto) && upto.index <= self.log.durable().index() {
            self.log.purge(upto, self.with_hook(Box::new(drop)));
        } else {
            self.run_durably(|done| self.log.purge(upto, done)).await?;
        }
        if is_replaced {
            failpoint::hit("raftAfterWALRelease");
        }
        // After a snapshot was installed, the log is empty and begins after the snapshot's index.
        self.progress.set_last_index(self.progress.last_index().max(upto.index));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use futures::TryStreamExt;

    use super::*;
    use crate::core::ids::{MemberId, Term};

    #[tokio::test]
    async fn a_backlog_is_applied_whole_but_never_in_memory_at_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let log = Log::open(log::LogOptions::new(dir.path(), [1; 16])).expect("a log").log;
        let written = Vec::from_iter((0..20).map(|index| Entry {
            log_id: RaftLogId::new_term_index(1, index),
            payload: Payload::Commands(Commands(vec![index as u8; READ_CHUNK_BYTES / 4].into())),
        }));
        let vote = codec::encode_vote(&Vote::new(1, 1));
        run_durably(|done| log.save_vote(vote, done)).expect("voted");
        run_durably(|done| log.append(written.iter().map(codec::encode_entry).collect(), done))
            .expect("appended");
        let progress = Progress::new(MemberId(1), Term(1), LogId::default(), log.last_id());
        progress.set_committed(20);
        let mut store = LogStore::new(log, None, Arc::new(progress), None, None);
        let held: Vec<Entry> = store.entries_stream(..).await.try_collect().await.expect("read");
        let bytes: usize = held.iter().map(|entry| codec::encode_entry(entry).payload.len()).sum();
        assert!(bytes <= 2 * READ_CHUNK_BYTES, "{bytes}");
        let mut backlog = Backlog::default();
        let applied = held.into_iter().map(|entry| backlog.complete(entry, &store).expect("read"));
        assert_eq!(Vec::from_iter(applied), written);
    }
}
