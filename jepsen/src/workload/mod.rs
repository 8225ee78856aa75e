//! The load on the cluster. Each client talks to one member, runs one operation at a time, never
//! retries and records every outcome. The submodules contain the workloads, which choose the calls.
//!
//! It is apart from `kelson bench`, because the checker must not depend on the binary that it checks.

mod append;
mod cache;
mod compact;
mod kube;
mod lease;
mod lock;
mod members;
mod mixed;
mod range;
mod register;
mod set;
mod sidewatch;
mod txn;
mod watch;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kelson_random::Rng;
use parking_lot::{Mutex, RwLock};
use strum::{IntoStaticStr, VariantArray};

use crate::call::Range;
use crate::client::{Answer, Client, Refusal};
use crate::cluster::Target;
use crate::history::{Call, Clock, Detail, Note, Op, Outcome, Recorder};
use crate::plan::Plan;
use crate::watcher::Watchers;

pub(crate) use compact::PREFIX as COMPACTED;
pub(crate) use kube::REGISTRY;
pub(crate) use lock::{FENCED, LOCK, PLAIN, fence};
pub(crate) use set::SETS;
pub(crate) use txn::{ACCOUNTS, BANK, START, balance};
pub(crate) use watch::PREFIX as WATCHED;

/// The available workloads.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, IntoStaticStr, VariantArray,
)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum Workload {
    /// Puts, transactions, compares, deletes and reads of a few keys, and reads of all keys.
    #[default]
    Mixed,
    /// Puts, reads and compares of single keys. Few clients use a key at the same time, so that the
    /// linearizability check can decide every key.
    Register,
    /// Unique elements added to one value; none may get lost.
    Set,
    /// Transactions that read lists and append to them.
    Append,
    /// Reads of ranges with all options, also at past revisions and page by page.
    Range,
    /// Transfers between accounts, and transactions with many operations.
    Txn,
    /// Watchers with various options, which start and stop during the run.
    Watch,
    /// Leases that are renewed, revoked or left to expire, and their keys.
    Lease,
    /// A lock built from a lease and a key, and writes guarded by it.
    Lock,
    /// The access patterns of kube-apiserver.
    Kube,
    /// Compaction, and reads around the compacted revision.
    Compact,
    /// Adding and removing members through the client API.
    Members,
}

impl Workload {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Member flags that the workload needs to reach its cases.
    pub(crate) fn flags(self) -> &'static [&'static str] {
        match self {
            // The default progress interval is ten minutes. A watch response is split at 512 KiB
            // above the maximum request size.
            Self::Watch => {
                &["--watch-progress-notify-interval=500ms", "--max-request-bytes=850000"]
            }
            Self::Kube => &["--watch-progress-notify-interval=500ms"],
            // With the check on, the members would refuse most changes while a fault is in force.
            Self::Members => &["--strict-reconfig-check=false"],
            _ => &[],
        }
    }

    /// Creates the script of one client, counted from 0.
    pub(crate) fn script(self, keys: u64, client: usize) -> Box<dyn Script> {
        match self {
            Self::Mixed => Box::new(mixed::Mixed { keys }),
            Self::Register => Box::new(register::Register { keys }),
            Self::Set => Box::new(set::Set::default()),
            Self::Append => Box::new(append::Append::default()),
            Self::Range => Box::new(range::Ranges::default()),
            Self::Txn => Box::new(txn::Txns::default()),
            Self::Watch => Box::new(watch::Watch),
            Self::Lease => Box::new(lease::Leases::default()),
            Self::Lock => Box::new(lock::Lock::default()),
            Self::Kube => Box::new(kube::Kube::default()),
            Self::Compact => Box::new(compact::Compact),
            Self::Members => Box::new(members::Members { keys, admin: client == 0, learner: None }),
        }
    }
}

/// The behavior of one client in a workload: it chooses calls and learns from their results. It
/// sends nothing itself, so the self-test can generate histories with the same code.
pub(crate) trait Script: Send {
    /// Chooses the next call. Every value that the call writes must begin with the draw's unique
    /// value.
    fn draw(&mut self, draw: &mut Draw<'_>) -> Call;

    /// Receives the result of the last call.
    fn learn(&mut self, op: &Op, board: &mut Board);
}

/// What a client can use to choose a call.
pub(crate) struct Draw<'a> {
    pub(crate) rng: &'a mut Rng,
    pub(crate) board: &'a mut Board,
    /// Unique for each call.
    pub(crate) value: String,
}

/// Information that the clients of a run share to choose their calls. No check relies on it.
#[derive(Debug, Default)]
pub(crate) struct Board {
    /// Newest known mod revision of each key, so that some compares succeed. Limited by the number
    /// of keys.
    seen: HashMap<String, i64>,
    /// Newest revision in any answer.
    pub(crate) revision: i64,
    /// Newest revision that any watcher received. Clients do not compact beyond it, so that no
    /// event is lost to all watchers.
    pub(crate) watched: i64,
    /// Newest revision that was certainly compacted.
    compacted: i64,
    /// Number of the current set.
    set: u64,
    /// The lists in use.
    lists: Vec<String>,
    /// Number of lists created so far.
    lists_made: u64,
    /// Number of learners that clients have tried to add.
    learners: usize,
    /// Notes to be recorded by the caller of the script.
    pub(crate) notes: Vec<Note>,
}

impl Board {
    /// Remembers the revisions that an answer contains.
    pub(crate) fn note(&mut self, op: &Op) {
        if op.outcome != Outcome::Ok {
            return;
        }
        self.revision = self.revision.max(op.revision);
        for row in op.shown() {
            self.seen.insert(row.key.clone(), row.modified);
        }
        if op.wrote() {
            for (key, _) in op.call.puts() {
                self.seen.insert(key.to_owned(), op.revision);
            }
            if let Call::Delete { key } = &op.call {
                self.seen.insert(key.clone(), 0);
            }
        }
    }

    /// The newest known mod revision of a key, or 0.
    fn modified(&self, key: &str) -> i64 {
        self.seen.get(key).copied().unwrap_or(0)
    }

    /// A revision to compact to: up to 60 revisions old, and already received by a watcher.
    fn old_revision(&self, rng: &mut Rng) -> i64 {
        (self.revision - rng.below(60) as i64).min(self.watched).max(1)
    }
}

/// State shared by all clients of a run.
pub(crate) struct Load {
    pub(crate) clock: Clock,
    pub(crate) ops: Recorder<Op>,
    pub(crate) notes: Recorder<Note>,
    /// The members that clients currently use.
    pub(crate) members: RwLock<Vec<usize>>,
    pub(crate) seed: u64,
    /// Sends linearizable reads as serializable ones, to prove that the checks notice.
    local_reads: bool,
    /// etcd may omit a previous value that was compacted; Kelson always sends it.
    previous_may_be_gone: bool,
    processes: AtomicU64,
    board: Mutex<Board>,
    stop: AtomicBool,
}

/// Size and rate of the load.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) workload: Workload,
    pub(crate) clients: usize,
    pub(crate) keys: u64,
    /// Upper limit for all clients together. Unit: operations per second.
    pub(crate) rate: u64,
    /// A call without an answer in this time has an unknown outcome.
    pub(crate) timeout: Duration,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            workload: Workload::Mixed,
            clients: 10,
            keys: 15,
            rate: 300,
            timeout: Duration::from_secs(2),
        }
    }
}

impl Load {
    pub(crate) fn new(
        clock: Clock,
        ops: Recorder<Op>,
        notes: Recorder<Note>,
        members: Vec<usize>,
        plan: &Plan,
    ) -> Self {
        Self {
            clock,
            ops,
            notes,
            members: RwLock::new(members),
            seed: plan.seed,
            local_reads: plan.local_reads,
            previous_may_be_gone: plan.target == Target::Etcd || plan.etcd_members > 0,
            processes: AtomicU64::new(1),
            board: Mutex::default(),
            stop: AtomicBool::new(false),
        }
    }

    /// Returns an unused process number.
    pub(crate) fn process(&self) -> u64 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    /// Performs one call and records its outcome.
    pub(crate) async fn perform(
        &self,
        client: &Client,
        process: u64,
        member: usize,
        call: Call,
    ) -> Op {
        let start = self.clock.now();
        let answer = match as_serializable(&call).filter(|_| self.local_reads) {
            Some(weaker) => client.call(&weaker).await,
            None => client.call(&call).await,
        };
        self.record(process, member, call, start, answer)
    }

    /// Records a call that has just ended.
    pub(crate) fn record(
        &self,
        process: u64,
        member: usize,
        call: Call,
        start: u64,
        answer: Result<Answer, Refusal>,
    ) -> Op {
        let end = self.clock.now();
        let op = match answer {
            Ok(answer) => Op {
                process,
                member,
                call,
                start,
                end,
                outcome: Outcome::Ok,
                error: None,
                revision: answer.revision,
                succeeded: answer.succeeded,
                rows: answer.rows,
                detail: answer.detail,
            },
            Err(refusal) => Op {
                process,
                member,
                call,
                start,
                end,
                outcome: refusal.outcome,
                error: Some(refusal.text),
                revision: 0,
                succeeded: false,
                rows: Vec::new(),
                detail: Detail::default(),
            },
        };
        self.ops.add(op.clone());
        op
    }

    /// Passes a result to the script and records the notes that it makes.
    fn learn(&self, script: &mut dyn Script, op: &Op) {
        let mut board = self.board.lock();
        script.learn(op, &mut board);
        board.notes.drain(..).for_each(|note| self.notes.add(note));
    }

    /// True once the clients should stop.
    pub(crate) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// Stops each client after its current operation.
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// The serializable form of a read, for `local_reads`.
fn as_serializable(call: &Call) -> Option<Call> {
    match call {
        Call::Get { key, .. } => Some(Call::Get { key: key.clone(), serializable: true }),
        Call::List { .. } => Some(Call::List { serializable: true }),
        Call::Range(range) => Some(Call::Range(Range { serializable: true, ..range.clone() })),
        _ => None,
    }
}

/// Starts the clients and the other tasks of the workload. The tasks end after [`Load::stop`].
pub(crate) fn start(
    load: &Arc<Load>,
    watchers: &Arc<Watchers>,
    shape: Shape,
) -> Vec<tokio::task::JoinHandle<()>> {
    let mut tasks: Vec<_> =
        (0..shape.clients).map(|index| tokio::spawn(client(load.clone(), shape, index))).collect();
    tasks.push(tokio::spawn(copy_watch_progress(load.clone(), watchers.clone())));
    match shape.workload {
        Workload::Watch | Workload::Compact => {
            let workload = shape.workload;
            let keep_watching =
                |number| sidewatch::keep_watching(load.clone(), watchers.clone(), workload, number);
            tasks.extend((0..WANDERERS).map(|number| tokio::spawn(keep_watching(number))));
        }
        Workload::Kube => {
            let members = load.members.read().clone();
            let keep = |member| cache::keep(load.clone(), watchers.clone(), member);
            tasks.extend(members.into_iter().map(|member| tokio::spawn(keep(member))));
        }
        _ => {}
    }
    tasks
}

/// Number of watcher tasks that open one stream after another, each stream with up to three
/// watches.
const WANDERERS: u64 = 6;

/// Copies the progress of the watchers to the board.
async fn copy_watch_progress(load: Arc<Load>, watchers: Arc<Watchers>) {
    while !load.stopped() {
        load.board.lock().watched = watchers.newest();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn client(load: Arc<Load>, shape: Shape, index: usize) {
    let mut rng = Rng::fork(load.seed, index as u64);
    let mut script = shape.workload.script(shape.keys, index);
    let mut process = load.process();
    let mut number = 0;
    let mut connection: Option<(usize, Client)> = None;
    let pause = Duration::from_secs(1) * shape.clients as u32 / shape.rate.max(1) as u32;
    while !load.stopped() {
        // 0.5 to 1.5 times the mean, so that the clients do not send in lockstep.
        tokio::time::sleep(pause.mul_f64(0.5 + rng.below(1000) as f64 / 1000.0)).await;
        let member = {
            let members = load.members.read();
            members[index % members.len()]
        };
        let (at, client) =
            connection.take().unwrap_or_else(|| (member, Client::new(member, shape.timeout)));
        number += 1;
        let value = format!("{process}.{number}");
        let call = {
            let board = &mut load.board.lock();
            script.draw(&mut Draw { rng: &mut rng, board, value })
        };
        let op = load.perform(&client, process, at, call).await;
        load.learn(&mut *script, &op);
        match op.outcome {
            // The client may have to move, because its member was removed from the cluster during
            // the call.
            Outcome::Ok if at == member => connection = Some((at, client)),
            Outcome::Ok => {}
            // Connect again, because the old connection may be waiting in a long TCP backoff.
            Outcome::Fail => tokio::time::sleep(Duration::from_millis(50)).await,
            Outcome::Unknown => process = load.process(),
        }
    }
}
