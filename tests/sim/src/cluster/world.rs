//! The members of a simulated cluster. Each one is a host of turmoil; this module contains what a
//! host runs from its start to its end, and the data that hosts and driver share.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use kelson_api::command::{MemberPublish, command::Op};
use kelson_raft::{MemberChange, Node, NodeConfig, StartError};
use kelson_random::Rng;
use kelson_storage::{Options, Reader};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::clients::Client;
use super::disk::LogDisk;
use super::history::{History, Shown};
use super::{Flaw, Run, net, throttle};

/// Number of clients per member.
const CLIENTS: u64 = 2;

/// The name and the peer URLs of each member.
pub(super) type Cluster = Vec<(String, Vec<String>)>;

/// A job for a member, to be run on its own runtime.
pub(super) type Job = Box<dyn FnOnce(Node) -> Pin<Box<dyn Future<Output = ()> + Send>> + Send>;

/// A task from the driver for a running member.
pub(super) enum Task {
    Add(String),
    /// With the name under which to count the change if it succeeds.
    Change(MemberChange, &'static str),
    /// Runs beside all other tasks.
    Do(Job),
    /// The last task: a write and a linearizable read.
    Finish,
}

/// The place of one member, which exists whether the member runs or not.
pub(super) struct Slot {
    pub(super) dir: PathBuf,
    pub(super) disk: LogDisk,
    pub(super) life: u64,
    /// A change resets the connections that the member has opened.
    pub(super) resets: watch::Sender<()>,
    /// The initial cluster in the member's configuration.
    pub(super) cluster: Cluster,
    pub(super) is_joining: bool,
    /// The member should be running unless a fault keeps it down.
    pub(super) is_wanted: bool,
    pub(super) is_up: bool,
    pub(super) running: Option<Running>,
    pub(super) has_finished: bool,
    /// The member starts with `--force-new-cluster`.
    pub(super) is_forced: bool,
    /// The member has lost data, so it may refuse to start.
    pub(super) has_lost: bool,
    /// Why the member refused to start or ended its process.
    pub(super) refusal: Option<String>,
    /// The runtime that runs the member's tasks.
    pub(super) runtime: Option<tokio::runtime::Id>,
}

pub(super) struct Running {
    pub(super) node: Node,
    pub(super) reader: Reader,
    pub(super) shown: Shown,
    pub(super) tasks: mpsc::UnboundedSender<Task>,
}

/// The data that hosts and driver share.
pub(super) struct World {
    pub(super) run: Run,
    pub(super) slots: Vec<Mutex<Slot>>,
    pub(super) history: Arc<Mutex<History>>,
    /// The initial cluster for the spare member, set when it has been added.
    pub(super) joined: Mutex<Option<Cluster>>,
    /// Number of faults that happened, by kind.
    pub(super) counts: Mutex<BTreeMap<&'static str, u64>>,
    /// A fault waits for a state transfer to interrupt.
    pub(super) awaits_transfer: Arc<AtomicBool>,
}

impl World {
    pub(super) fn count(&self, kind: &'static str) {
        *self.counts.lock().entry(kind).or_default() += 1;
    }
}

pub(super) fn name(member: usize) -> String {
    format!("m{member}")
}

pub(super) fn url(member: usize) -> String {
    format!("http://{}:2380", name(member))
}

/// Runs a member from its start to its end.
pub(super) async fn live(world: Arc<World>, member: usize) -> turmoil::Result {
    world.slots[member].lock().runtime = Some(tokio::runtime::Handle::current().id());
    let Some((node, reader)) = start(&world, member).await else {
        return std::future::pending().await;
    };
    let (tasks, waiting) = mpsc::unbounded_channel();
    world.history.lock().born(member, &node.status());
    let life = {
        let mut slot = world.slots[member].lock();
        let shown = Shown::default();
        let node = node.clone();
        let reader = reader.clone();
        slot.running = Some(Running { node, reader, shown, tasks });
        slot.life
    };
    let client = |number: u64| Client {
        name: format!("m{member}.{life}.{number}"),
        rng: Rng::fork(world.run.seed, 300 + (member as u64 * 1_000 + life) * 10 + number),
        node: node.clone(),
        reader: reader.clone(),
        history: world.history.clone(),
        reads_locally: world.run.flaw == Some(Flaw::LocalReads),
        lease: None,
    };
    tokio::spawn(publish(node.clone(), member));
    if world.run.flaw == Some(Flaw::Panic) {
        tokio::spawn(end_badly());
    }
    tokio::spawn(work(world.clone(), member, client(CLIENTS), waiting));
    for number in 0..CLIENTS {
        tokio::spawn(client(number).run(world.run.seconds * 1_000));
    }
    if world.run.walk.is_some() {
        tokio::spawn(client(CLIENTS + 1).probe_between());
        // A member whose peer URL changes can be reached at both addresses.
        let moved = net::serve(node.peer_routes(), net::MOVED_PORT);
        tokio::task::spawn_local(async { moved.await.map_err(|error| error.to_string()) });
    }
    if world.run.is_mixed {
        net::serve_with_etcd(node.clone()).await?;
    }
    net::serve(node.peer_routes(), net::PORT).await?;
    std::future::pending().await
}

async fn start(world: &Arc<World>, member: usize) -> Option<(Node, Reader)> {
    let config = {
        let slot = world.slots[member].lock();
        if !slot.is_wanted {
            return None;
        }
        config(world, member, &slot)
    };
    loop {
        match kelson_member::start(config.clone()).await {
            Ok((node, reader, _)) => return Some((node, reader)),
            // No other member is reachable yet, or the one that answered has not yet applied the
            // addition of this member.
            Err(StartError::NoClusterInfo(_) | StartError::OtherCluster(_))
                if config.initial_state_existing =>
            {
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            Err(error) if error.is_data_loss() && world.slots[member].lock().has_lost => {
                // The directory has a random name, and a seed must always give the same trace.
                let dir = world.slots[member].lock().dir.display().to_string();
                let refusal = error.to_string().replace(&dir, "DIR");
                world.history.lock().say(&format!("m{member} refuses: {refusal}"));
                world.slots[member].lock().refusal = Some(error.to_string());
                return None;
            }
            Err(error) => {
                let text = format!("member {member} does not start: {error}");
                world.history.lock().violate(text);
                return None;
            }
        }
    }
}

fn config(world: &World, member: usize, slot: &Slot) -> NodeConfig {
    let storage = Options {
        checkpoint_bytes: 12 << 10,
        // Checkpoints are triggered by size only, never by time.
        checkpoint_interval: Duration::from_secs(1_000_000),
        compaction_sleep: Duration::ZERO,
        sled_cache_bytes: 1 << 20,
        synchronous: true,
        ..Options::new(&slot.dir)
    };
    let own = slot.cluster.iter().find(|(known, _)| *known == name(member));
    let stream = 200_000 + member as u64 * 1_000 + slot.life;
    NodeConfig {
        name: name(member),
        initial_cluster: slot.cluster.clone(),
        advertise_peer_urls: own.map_or_else(Vec::new, |(_, urls)| urls.clone()),
        initial_state_existing: slot.is_joining,
        heartbeat_interval: Duration::from_millis(50),
        election_timeout: Duration::from_millis(500),
        sole_voter_wait: Duration::from_millis(500),
        max_request_bytes: 16 << 10,
        // The members that follow the rules of etcd have no keys, so they send and take no snapshots.
        snapshot_catchup_entries: if world.run.is_mixed { u64::MAX } else { 40 },
        max_learners: if world.run.is_mixed { world.slots.len() } else { 1 },
        log_segment_bytes: 64 << 10,
        connect: throttle::connector(
            net::resettable_connector(slot.resets.clone()),
            world.awaits_transfer.clone(),
        ),
        force_new_cluster: slot.is_forced,
        simulated: Some(slot.disk.for_a_life(Rng::fork(world.run.seed, stream))),
        storage,
        ..NodeConfig::with_defaults(&slot.dir)
    }
}

async fn publish(node: Node, member: usize) {
    let publish = MemberPublish {
        id: node.status().member_id,
        name: name(member),
        storage_uuid: bytes::Bytes::copy_from_slice(&node.storage_uuid()),
        ..MemberPublish::default()
    };
    while node.propose(Op::MemberPublish(publish.clone())).await.is_err() {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Flaw: panics in a task that no other task waits for.
async fn end_badly() {
    tokio::time::sleep(Duration::from_secs(1)).await;
    panic!("planted");
}

/// Carries out the tasks from the driver. The last one uses a client of its own.
async fn work(
    world: Arc<World>,
    member: usize,
    client: Client,
    mut waiting: mpsc::UnboundedReceiver<Task>,
) {
    let node = client.node.clone();
    while let Some(task) = waiting.recv().await {
        match task {
            Task::Add(url) => {
                let peer_urls = vec![url];
                let add = MemberChange::Add { peer_urls: peer_urls.clone(), is_learner: true };
                let result = node.change_members(add).await;
                if result.is_ok() {
                    world.count("add");
                }
                world.history.lock().say(&format!("m{member} add: {result:?}"));
                let rows = node.reader().members();
                if rows.iter().any(|row| row.peer_ur_ls == peer_urls) {
                    let spare = (name(world.run.members), peer_urls.clone());
                    let others = rows.into_iter().filter(|row| row.peer_ur_ls != peer_urls);
                    let mut cluster: Vec<_> =
                        others.map(|row| (row.name, row.peer_ur_ls)).collect();
                    cluster.push(spare);
                    *world.joined.lock() = Some(cluster);
                }
            }
            Task::Change(change, kind) => {
                let result = node.change_members(change).await;
                if result.is_ok() {
                    world.count(kind);
                }
                world.history.lock().say(&format!("m{member} change: {result:?}"));
            }
            Task::Do(job) => drop(tokio::spawn(job(node.clone()))),
            Task::Finish => {
                client.finish().await;
                world.slots[member].lock().has_finished = true;
                return;
            }
        }
    }
}
