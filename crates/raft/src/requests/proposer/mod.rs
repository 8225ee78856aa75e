//! Accepts commands and brings them into the log. Admitted commands wait in a bounded fair queue,
//! so that the connections of clients share each round of replication by bytes. One task batches
//! the commands into entries, and appends the entries to the local log if this member leads, or
//! else forwards them to the leader. A batch consists of the commands that arrived while earlier
//! entries were in flight, or while `group_commit` waited. Results do not pass through this task:
//! after the local apply, `waiters` delivers each result to its caller by request id.

mod attempt;
mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use kelson_api::command::{AuthInfo, Batch, Command, command::Op};
use kelson_api::{Error, Message};
use kelson_storage::Reader;
use kelson_storage::log::Log;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};

use self::attempt::Attempt;
use self::queue::{COMMAND_COST, CommandQueue, ENTRIES_IN_FLIGHT, QueuedCommand};
use crate::core::binaries::Binaries;
use crate::core::ids::Term;
use crate::core::progress::Progress;
use crate::core::propose_error::ProposeError;
use crate::core::types::{CallbackResponder, Commands, CommittedLeaderId, TypeConfig};
use crate::fair::{Capacity, Flow, Held};
use crate::hooks::EntryOf;
use crate::requests::forward::Forwarder;
use crate::requests::group_commit::GroupCommit;
use crate::requests::reads::ReadBarriers;
use crate::storage::state_machine::Raft;
use crate::storage::status::Status;
use crate::storage::waiters::{ProposalResult, Waiters};

/// The maximum number of queued commands. At full speed, the member needs about four seconds to
/// process `common` commands.
const QUEUE: Capacity = Capacity { common: 65_536, reserve: 16_384 };
/// Maximum total size in bytes of the commands that wait to be applied. It also limits each
/// request.
pub(crate) const BYTES_IN_FLIGHT: usize = 256 * 1024 * 1024;
const IN_FLIGHT: Capacity = Capacity { common: BYTES_IN_FLIGHT, reserve: BYTES_IN_FLIGHT / 4 };
/// Clients are refused when more than this number of committed entries is not yet applied. The
/// number is etcd's.
const APPLY_GAP: u64 = 5_000;
/// The interval at which callers are checked for an expired deadline.
const EXPIRE_EVERY: Duration = Duration::from_millis(100);
/// Pause after an entry was refused because the assumed leader does not lead.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// The error if the member stops before the outcome of a command is known.
const STOPPED: ProposeError = ProposeError::Unknown(Error::Stopped);

/// The source of a command. The default is this member itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct Source {
    /// The client whose permissions are checked. With `None`, no permissions are checked.
    pub(crate) auth_info: Option<AuthInfo>,
    pub(crate) flow: Flow,
    /// The estimated time to apply the command, from `Reader::apply_cost`. The unit is the time to
    /// replicate one byte.
    pub(crate) apply_cost: usize,
}

/// Limits from the configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProposerLimits {
    /// Maximum size of an encoded command in bytes.
    pub(crate) max_request_bytes: usize,
    /// How long a caller waits for its result.
    pub(crate) timeout: Duration,
}

#[derive(Default)]
struct Queue {
    commands: CommandQueue,
    is_closed: bool,
}

/// State shared by the callers and the batching task.
pub struct Proposer {
    member_id: u64,
    limits: ProposerLimits,
    pub(crate) entry_of: EntryOf,
    queue: Mutex<Queue>,
    arrived: Notify,
    pub(crate) group: GroupCommit,
    bytes_in_flight: AtomicUsize,
    /// Whether an entry was refused since the previous batch was built.
    was_refused: AtomicBool,
    failed: AtomicU64,
    /// The number of commands that were lost with a leader and proposed again.
    pub(crate) retried: AtomicU64,
    /// The last term whose lost proposals were retried.
    retried_term: AtomicU64,
    next_request_id: AtomicU64,
    waiters: Arc<Waiters>,
    progress: Arc<Progress>,
    log: Log,
    status: watch::Receiver<Status>,
}

/// Accounts for the bytes of a forwarded batch while it is in flight on the leader.
pub struct ForwardedBytes {
    proposer: Arc<Proposer>,
    bytes: usize,
}

impl Drop for ForwardedBytes {
    fn drop(&mut self) {
        self.proposer.bytes_in_flight.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Removes the caller from `waiters` when its future is dropped.
struct WaiterGuard<'a> {
    waiters: &'a Waiters,
    request_id: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.waiters.remove(self.request_id);
    }
}

/// First request id of this process. Ids start at a random number and count up, because entries
/// from before a restart may be applied again while new callers wait, and their ids must not match
/// those of the new callers. The clock would not be enough: a restored machine, or one without a
/// battery-backed clock, may show the same time at each start.
pub fn first_request_id() -> u64 {
    let since_epoch = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let random = getrandom::u64().unwrap_or_else(|_| since_epoch().as_nanos() as u64);
    // Dropping two bits makes the varint of each request id one byte shorter in the log.
    (random >> 2).max(1)
}

impl Proposer {
    pub(crate) fn new(
        member_id: u64,
        limits: ProposerLimits,
        entry_of: EntryOf,
        waiters: Arc<Waiters>,
        progress: Arc<Progress>,
        log: Log,
        status: watch::Receiver<Status>,
    ) -> Arc<Proposer> {
        Arc::new(Proposer {
            member_id,
            limits,
            entry_of,
            queue: Mutex::default(),
            arrived: Notify::new(),
            group: GroupCommit::new(progress.clone()),
            bytes_in_flight: AtomicUsize::new(0),
            was_refused: AtomicBool::new(false),
            failed: AtomicU64::new(0),
            retried: AtomicU64::new(0),
            retried_term: AtomicU64::new(0),
            next_request_id: AtomicU64::new(first_request_id()),
            waiters,
            progress,
            log,
            status,
        })
    }

    /// Puts a command into the log and returns its result after the local apply.
    ///
    /// Cancel safe: a command whose future is dropped while it is queued is not proposed. After
    /// that its outcome is unknown.
    pub(crate) async fn propose(&self, source: Source, op: Op) -> ProposalResult {
        let result = self.propose_uncounted(source, op).await;
        if result.is_err() {
            self.failed.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Like `propose`, but the command bypasses the queue, and is appended only to this member's
    /// log and only while this member leads `term`. The command is never forwarded or queued again.
    /// Use it for decisions that only the current leader may make.
    pub(crate) async fn propose_as_leader(
        &self,
        raft: &Raft,
        binaries: &Binaries,
        op: Op,
        Term(term): Term,
    ) -> ProposalResult {
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let command = Command { request_id, origin: self.member_id, auth_info: None, op: Some(op) };
        let admitted = self.admit(command.encoded_len(), true);
        admitted.map_err(ProposeError::NotProposed)?;
        let deadline = Instant::now() + self.limits.timeout;
        let leader_changes = self.status.borrow().leader_changes;
        let mut answer = self.waiters.add(request_id, deadline, leader_changes);
        let _waiter_guard = WaiterGuard { waiters: &self.waiters, request_id };
        self.waiters.mark_proposed(&mut vec![request_id], |id| *id);
        let entry = match binaries.is_mixed() {
            true => {
                (self.entry_of)(&binaries.reader, &command).map_err(ProposeError::NotProposed)?
            }
            false => Commands(Batch { commands: vec![command] }.encode_to_vec().into()),
        };
        let (sender, write_result) = tokio::sync::oneshot::channel();
        // Sending fails only if the caller is gone.
        let responder = CallbackResponder::new(move |result: ClientWriteResult<TypeConfig>| {
            drop(sender.send(result.map(|_| ())));
        });
        let leader = CommittedLeaderId::new(term);
        let writing = raft.write(entry).with_leader(leader).responder(responder);
        writing.await.map_err(|_| STOPPED)?;
        tokio::select! {
            biased;
            outcome = &mut answer => outcome.unwrap_or(Err(STOPPED)),
            result = write_result => match result {
                Ok(Err(ClientWriteError::ForwardToLeader(_))) => {
                    Err(ProposeError::NotProposed(Error::NotLeader))
                }
                Ok(Err(_)) => Err(ProposeError::Unknown(Error::TimeoutLeaderFailure)),
                Ok(Ok(())) | Err(_) => answer.await.unwrap_or(Err(STOPPED)),
            },
        }
    }

    /// The number of proposals that wait for their result, and of those that failed since start.
    pub(crate) fn pending_and_failed(&self) -> (u64, u64) {
        (self.waiters.len() as u64, self.failed.load(Ordering::Relaxed))
    }

    /// Whether a client has queued more than one round of replication can carry, and the connection
    /// `flow`, whose last command had `bytes` bytes, is among those that cause this backlog.
    pub(crate) fn is_backlogged(&self, flow: Flow, bytes: usize) -> bool {
        self.queue.lock().commands.is_backlogged(flow, bytes)
    }

    async fn propose_uncounted(&self, source: Source, op: Op) -> ProposalResult {
        let Source { auth_info, flow, apply_cost } = source;
        let frees_resources = matches!(op, Op::LeaseRevoke(_) | Op::Compaction(_) | Op::Alarm(_));
        let request_id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let command = Command { request_id, origin: self.member_id, auth_info, op: Some(op) };
        let bytes = command.encoded_len();
        self.admit(bytes, frees_resources).map_err(ProposeError::NotProposed)?;
        let deadline = Instant::now() + self.limits.timeout;
        let leader_changes = self.status.borrow().leader_changes;
        let answer = self.waiters.add(request_id, deadline, leader_changes);
        let _waiter_guard = WaiterGuard { waiters: &self.waiters, request_id };
        let _pending = self.group.join(1, bytes);
        let queued = self.enqueue(flow, QueuedCommand { command, bytes, apply_cost });
        queued.map_err(ProposeError::NotProposed)?;
        // The sender is dropped without an answer only when the member stops.
        answer.await.unwrap_or(Err(STOPPED))
    }

    /// Whether this member's disk is so full that it may soon accept no more entries.
    pub(crate) fn is_short_of_disk(&self, reader: &Reader) -> bool {
        self.disk_room(reader) == 0
    }

    /// The free bytes on this member's disk, not counting the reserve that client writes must leave
    /// free.
    pub(crate) fn disk_room(&self, reader: &Reader) -> u64 {
        if !self.log.can_grow() {
            return 0;
        }
        reader
            .disk_space()
            .map_or(u64::MAX, |space| space.free_bytes.saturating_sub(space.wanted_bytes))
    }

    fn admit(&self, bytes: usize, frees_resources: bool) -> Result<(), Error> {
        if bytes > self.limits.max_request_bytes {
            return Err(Error::RequestTooLarge);
        }
        if !self.log.can_grow() {
            return Err(Error::NoSpace);
        }
        if self.progress.disk.is_exhausted() {
            return Err(Error::NoLeader);
        }
        // As in etcd, the limit is higher for commands that free resources.
        let gap_limit = if frees_resources { 2 * APPLY_GAP } else { APPLY_GAP };
        let gap = self.progress.committed().saturating_sub(self.progress.applied());
        if gap > gap_limit { Err(Error::TooManyRequests) } else { Ok(()) }
    }

    fn enqueue(&self, flow: Flow, queued: QueuedCommand) -> Result<(), Error> {
        let bytes = queued.bytes;
        {
            let Queue { commands, is_closed } = &mut *self.queue.lock();
            if *is_closed {
                return Err(Error::Stopped);
            }
            let held = commands.backlog(flow);
            let held_commands = Held {
                connection: held.connection / COMMAND_COST,
                client: held.client / COMMAND_COST,
            };
            let in_flight = self.bytes_in_flight.load(Ordering::Relaxed) + bytes;
            if !IN_FLIGHT.admits(in_flight, held)
                || !QUEUE.admits(commands.count() + 1, held_commands)
            {
                return Err(Error::TooManyRequests);
            }
            commands.push(flow, queued);
            self.bytes_in_flight.fetch_add(bytes, Ordering::Relaxed);
        }
        self.arrived.notify_one();
        Ok(())
    }

    /// Refuses new commands, and fails all commands that still wait for their result.
    pub(crate) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.arrived.notify_one();
        self.waiters.fail_all(Error::Stopped);
    }

    /// Batches commands into entries until [`Proposer::close`].
    pub(crate) async fn run(
        self: Arc<Self>,
        raft: Raft,
        binaries: Binaries,
        forwarder: Forwarder,
        reads: Arc<ReadBarriers>,
    ) {
        self.group.run_beside(self.clone().run_batching(raft, binaries, forwarder, reads)).await;
    }

    async fn run_batching(
        self: Arc<Self>,
        raft: Raft,
        binaries: Binaries,
        forwarder: Forwarder,
        reads: Arc<ReadBarriers>,
    ) {
        let window = Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT));
        let mut status = self.status.clone();
        while !self.is_closed() {
            let permit = window.clone().acquire_owned().await;
            let permit = permit.expect("the window is never closed");
            // Propose nothing without a leader. Callers that time out here get an error that allows
            // a safe retry.
            while status.borrow_and_update().leader.is_none() {
                if self.is_closed() || status.changed().await.is_err() {
                    return;
                }
            }
            if self.was_refused.swap(false, Ordering::Relaxed) {
                tokio::time::sleep(REFUSED_PAUSE).await;
            }
            let Some(batch) = self.wait_for_batch().await else { continue };
            // The leader may have changed while this task waited for work. A member that does not
            // lead refuses the batch, which then returns to the queue.
            let (leader, is_leader, term) = {
                let status = status.borrow();
                (status.leader, status.is_leader, Term(status.term))
            };
            let is_mixed = binaries.is_mixed();
            let (batch, entries) = if is_mixed {
                self.entries_for_etcd(&binaries.reader, batch)
            } else {
                (batch, Vec::new())
            };
            let attempt = |batch| Attempt::new(&self, &binaries.reader, term, batch);
            match leader {
                _ if batch.is_empty() => {}
                Some(leader) if !is_leader => {
                    tokio::spawn(attempt(batch).forward(
                        forwarder.clone(),
                        reads.clone(),
                        leader,
                        permit,
                    ));
                }
                _ if is_mixed => {
                    let permit = Arc::new(permit);
                    for (queued, entry) in batch.into_iter().zip(entries) {
                        attempt(vec![queued]).append(&raft, Some(entry), permit.clone()).await;
                    }
                }
                _ => attempt(batch).append(&raft, None, permit).await,
            }
        }
    }

    /// Converts the commands to entries that etcd can apply. Returns the converted commands and the
    /// entry of each. A command that cannot be converted fails.
    fn entries_for_etcd(
        &self,
        reader: &Reader,
        mut batch: Vec<QueuedCommand>,
    ) -> (Vec<QueuedCommand>, Vec<Commands>) {
        let mut entries = Vec::new();
        batch.retain(|queued| {
            let made = (self.entry_of)(reader, &queued.command).map(|entry| entries.push(entry));
            made.map_err(|error| {
                self.bytes_in_flight.fetch_sub(queued.bytes, Ordering::Relaxed);
                let id = [queued.command.request_id].into_iter();
                self.waiters.fail(id, ProposeError::NotProposed(error));
            })
            .is_ok()
        });
        (batch, entries)
    }

    /// Waits for commands and returns the next batch. Returns `None` if the proposer was closed, or
    /// if an earlier batch was refused. The caller must then pause and look up the leader again,
    /// instead of resending the refused batch immediately.
    async fn wait_for_batch(&self) -> Option<Vec<QueuedCommand>> {
        while !self.is_closed() {
            self.group.wait().await;
            if let Some(batch) = self.next_batch() {
                return Some(batch);
            }
            self.arrived.notified().await;
            if self.was_refused.load(Ordering::Relaxed) {
                return None;
            }
        }
        None
    }

    /// Reserves capacity for a batch from a follower, until the returned value is dropped.
    ///
    /// # Errors
    /// `NoSpace`, `TooManyRequests`: the batch must not enter the log.
    pub fn admit_forwarded(self: &Arc<Self>, bytes: usize) -> Result<ForwardedBytes, Error> {
        if !self.log.can_grow() {
            return Err(Error::NoSpace);
        }
        let gap = self.progress.committed().saturating_sub(self.progress.applied());
        let in_flight = self.bytes_in_flight.load(Ordering::Relaxed);
        // The limits are twice those for local callers, because the follower has already admitted
        // the commands.
        if gap > 2 * APPLY_GAP || in_flight.saturating_add(bytes) > 2 * BYTES_IN_FLIGHT {
            return Err(Error::TooManyRequests);
        }
        self.bytes_in_flight.fetch_add(bytes, Ordering::Relaxed);
        Ok(ForwardedBytes { proposer: self.clone(), bytes })
    }

    /// Fails callers whose deadline has passed, until [`Proposer::close`].
    pub(crate) async fn expire(self: Arc<Self>) {
        let mut ticker = self.progress.clock.ticker(EXPIRE_EVERY);
        while !self.is_closed() {
            let next = self.waiters.expire(Instant::now(), self.status.borrow().leader_changes);
            // Without callers the ticker may idle, because the deadline of a new caller is several
            // seconds away.
            ticker.tick_or_idle(next.is_none()).await;
        }
    }

    fn is_closed(&self) -> bool {
        self.queue.lock().is_closed
    }

    /// Takes the next batch of commands. Commands whose callers no
    /// longer wait are dropped.
    fn next_batch(&self) -> Option<Vec<QueuedCommand>> {
        loop {
            let mut batch = self.queue.lock().commands.take_batch();
            if batch.is_empty() {
                return None;
            }
            let bytes: usize = batch.iter().map(|queued| queued.bytes).sum();
            self.waiters
                .mark_proposed(&mut batch, |queued: &QueuedCommand| queued.command.request_id);
            let kept: usize = batch.iter().map(|queued| queued.bytes).sum();
            self.bytes_in_flight.fetch_sub(bytes - kept, Ordering::Relaxed);
            if !batch.is_empty() {
                return Some(batch);
            }
        }
    }

    /// Puts commands that were not appended to any log back at the head of the queue, for the next
    /// leader.
    fn requeue(&self, batch: Batch) {
        self.waiters.mark_unproposed(batch.commands.iter().map(|command| command.request_id));
        let mut queue = self.queue.lock();
        for command in batch.commands.into_iter().rev() {
            let bytes = command.encoded_len();
            self.bytes_in_flight.fetch_add(bytes, Ordering::Relaxed);
            queue.commands.push_front(QueuedCommand { command, bytes, apply_cost: 0 });
        }
        drop(queue);
        self.was_refused.store(true, Ordering::Relaxed);
        // Wake the batching task, because no further command may arrive to wake it.
        self.arrived.notify_one();
    }
}

#[cfg(test)]
mod tests;
