//! Writers that record which writes were acknowledged, and a check of the server's history after a
//! crash: it contains every acknowledged write and nothing that the writers did not send, revisions
//! never go back, and HashKV equals the hash of the history that a watcher receives.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Message;
use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::{Event, KeyValue, event::EventType};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::basics::TIMEOUT;

/// Pause of a steady writer after each attempt.
const STEADY_PAUSE: Duration = Duration::from_millis(150);

/// Outcome of one attempted write.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Fate {
    /// Acknowledged at this revision.
    Acked(i64),
    /// It failed for this reason, and may or may not have been applied.
    Unknown(String),
    /// Acknowledged at this revision, but only members that are lost for good had to have it.
    Forfeit(i64),
}

/// All attempts so far, by value. Every value is written only once.
#[derive(Default)]
pub struct Ledger {
    attempts: HashMap<String, (String, Fate)>,
    /// Highest acknowledged revision.
    highest: i64,
    counter: Arc<AtomicU64>,
    has_real_sizes: bool,
}

/// Key, value and outcome of one attempt.
type Attempt = (String, String, Fate);

impl Ledger {
    /// The writers of [`Ledger::start`] then also write values of 7 kB, and a few of 1 MiB.
    pub fn with_real_sizes() -> Self {
        Self { has_real_sizes: true, ..Self::default() }
    }

    /// Number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        self.attempts.values().filter(|(_, fate)| matches!(fate, Fate::Acked(_))).count()
    }

    /// Why each of the other attempts has failed.
    pub fn failures(&self) -> Vec<&str> {
        let reasons = self.attempts.values().filter_map(|(_, fate)| match fate {
            Fate::Unknown(reason) => Some(reason.as_str()),
            _ => None,
        });
        reasons.collect()
    }

    /// Starts writers that rotate through the endpoints and retry as etcd's client does, until
    /// [`Ledger::finish`] is called.
    pub fn start_retrying(&self, endpoints: &[String], writers: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (0..writers).map(|writer| {
            let clients = endpoints.iter().map(|endpoint| client(endpoint)).collect();
            tokio::spawn(write_retrying(clients, writer, self.counter.clone(), stop.clone()))
        });
        Load { tasks: tasks.collect(), stop }
    }

    /// Starts `writers` tasks that write until a write fails or [`Ledger::finish`] is called.
    pub fn start(&self, endpoint: &str, writers: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (0..writers)
            .map(|writer| {
                let counter = self.counter.clone();
                let size_of = if self.has_real_sizes { real_size } else { small_size };
                tokio::spawn(write(endpoint.to_string(), writer, counter, size_of, stop.clone()))
            })
            .collect();
        Load { stop, tasks }
    }

    /// Starts a light writer that goes on after failures, until [`Ledger::finish`] is called. Most
    /// of its values are small, some have 7 kB, and a few 1 MiB.
    pub fn start_steady(&self, endpoint: &str, writer: usize) -> Load {
        let stop = Arc::new(AtomicBool::new(false));
        let mut kv = client(endpoint);
        let counter = self.counter.clone();
        let is_over = stop.clone();
        let task = tokio::spawn(async move {
            let mut attempts = Vec::new();
            while !is_over.load(Ordering::Relaxed) {
                let number = counter.fetch_add(1, Ordering::Relaxed);
                attempts.push(attempt(&mut kv, writer, number, real_size(number)).await);
                tokio::time::sleep(STEADY_PAUSE).await;
            }
            attempts
        });
        Load { stop, tasks: vec![task] }
    }

    /// Makes one write, and returns its revision if it is acknowledged.
    pub async fn write_once(&mut self, endpoint: &str) -> Option<i64> {
        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        let (key, value, fate) = attempt(&mut client(endpoint), 0, number, 1).await;
        let revision = if let Fate::Acked(revision) = fate { Some(revision) } else { None };
        self.highest = self.highest.max(revision.unwrap_or(0));
        self.attempts.insert(value, (key, fate));
        revision
    }

    /// The revision of each acknowledged write, by the number with which its value begins.
    pub fn revisions(&self) -> HashMap<u64, i64> {
        let acked = self.attempts.iter().filter_map(|(value, (_, fate))| match fate {
            Fate::Acked(revision) => Some((value.split(':').next()?.parse().ok()?, *revision)),
            _ => None,
        });
        acked.collect()
    }

    /// The store goes back to a revision: the writes that were acknowledged after it must be gone.
    /// All writers must have finished.
    pub fn go_back_to(&mut self, revision: i64) {
        self.attempts.retain(|_, (_, fate)| match fate {
            Fate::Acked(at) | Fate::Forfeit(at) => *at <= revision,
            Fate::Unknown(_) => true,
        });
        self.highest = revision;
    }

    /// The writes that were acknowledged after a revision may be gone, but not be at another
    /// revision. All writers must have finished.
    pub fn forfeit_after(&mut self, revision: i64) {
        for (_, fate) in self.attempts.values_mut() {
            if let Fate::Acked(at) = *fate
                && at > revision
            {
                *fate = Fate::Forfeit(at);
            }
        }
        self.highest = revision;
    }

    /// Stops the writers and adds their attempts to the ledger.
    pub async fn finish(&mut self, load: Load) {
        load.halt();
        for task in load.tasks {
            for (key, value, fate) in task.await.expect("a writer does not panic") {
                if let Fate::Acked(revision) = fate {
                    self.highest = self.highest.max(revision);
                }
                self.attempts.insert(value, (key, fate));
            }
        }
    }

    /// Compares a running server with the ledger. `Err` describes the first violation.
    pub async fn check(&mut self, endpoint: &str) -> Result<(), String> {
        let (channel, revision) = connect(endpoint).await?;
        let events = history(&channel, revision).await?;
        if revision < self.highest {
            return Err(format!("revision went back: {revision} < {}", self.highest));
        }
        let mut seen: HashMap<&str, i64> = HashMap::new();
        let mut last = 1;
        for event in &events {
            let kv = event.kv.as_ref().ok_or("an event without kv")?;
            if kv.mod_revision < last || kv.mod_revision > last + 1 {
                return Err(format!("history jumps from {last} to {}", kv.mod_revision));
            }
            last = kv.mod_revision;
            let value = std::str::from_utf8(&kv.value).map_err(|_| "a foreign value")?;
            let Some((key, _)) = self.attempts.get(value) else {
                return Err(format!("phantom value {value:.40} at {last}"));
            };
            if key.as_bytes() != kv.key || seen.insert(value, last).is_some() {
                return Err(format!("value {value:.40} under a wrong key or twice"));
            }
        }
        // `last` may be greater than `revision`: an unanswered write can still be committed once a
        // majority is back.
        if last < revision {
            return Err(format!("revision {revision} but history ends at {last}"));
        }
        for (value, (key, fate)) in &self.attempts {
            let found = seen.get(value.as_str());
            if let (Fate::Acked(acked), _) | (Fate::Forfeit(acked), Some(_)) = (fate, found)
                && found != Some(acked)
            {
                return Err(format!("lost: {key}={value:.40} acked at {acked}, found {found:?}"));
            }
        }
        self.highest = last.max(revision);
        check_hash(&channel, &events).await
    }
}

/// Running writers.
pub struct Load {
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<Vec<Attempt>>>,
}

impl Load {
    /// Lets the writers begin no further write.
    pub fn halt(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Connects to a server, waits until it answers and returns its revision. `Err`: it did not answer
/// within [`TIMEOUT`].
async fn connect(endpoint: &str) -> Result<(Channel, i64), String> {
    let channel = Channel::from_shared(endpoint.to_string()).expect("a URL").connect_lazy();
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let mut kv = KvClient::new(channel.clone());
        let request = pb::RangeRequest { key: "ready".into(), ..Default::default() };
        match kv.range(request).await {
            Ok(answer) => {
                let revision = answer.into_inner().header.map_or(0, |header| header.revision);
                return Ok((channel, revision));
            }
            Err(status) if Instant::now() >= deadline => {
                return Err(format!("{endpoint} does not answer: {status}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// The sizes vary, so that records straddle pages.
fn small_size(number: u64) -> u64 {
    number % 900
}

fn real_size(number: u64) -> u64 {
    match number {
        _ if number % 1000 == 100 => 1 << 20,
        _ if number.is_multiple_of(11) => 7000,
        _ => number % 200,
    }
}

async fn write(
    endpoint: String,
    writer: usize,
    counter: Arc<AtomicU64>,
    size_of: fn(u64) -> u64,
    stop: Arc<AtomicBool>,
) -> Vec<Attempt> {
    let mut kv = client(&endpoint);
    let mut attempts = Vec::new();
    loop {
        let number = counter.fetch_add(1, Ordering::Relaxed);
        let (key, value, fate) = attempt(&mut kv, writer, number, size_of(number)).await;
        // If the server is gone, all further attempts would fail as well.
        let is_last = matches!(fate, Fate::Unknown(_)) || stop.load(Ordering::Relaxed);
        attempts.push((key, value, fate));
        if is_last {
            return attempts;
        }
    }
}

async fn write_retrying(
    mut clients: Vec<KvClient<Channel>>,
    writer: usize,
    counter: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
) -> Vec<Attempt> {
    let mut attempts = Vec::new();
    let mut at = writer;
    while !stop.load(Ordering::Relaxed) {
        let (key, value, put) = put_of(writer, counter.fetch_add(1, Ordering::Relaxed), 20);
        let answer = loop {
            at = (at + 1) % clients.len();
            match clients[at].put(put.clone()).await {
                Err(status) if is_unprocessed(&status) => {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                // Kelson returns this code only if it did not propose the write, so a retry is safe.
                Err(status) if status.code() == Code::DeadlineExceeded => {}
                answer => break answer,
            }
        };
        attempts.push((key, value, fate_of(answer)));
    }
    attempts
}

/// Returns whether etcd's own client would retry the write without telling its caller, because the
/// server certainly did not process it.
fn is_unprocessed(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    let mut texts = Vec::new();
    while let Some(error) = cause {
        texts.push(format!("{error:?}"));
        cause = error.source();
    }
    let text = texts.join("\n");
    // Refused connections, streams above the last one of a GOAWAY, and calls that were never sent.
    ["ConnectError", "ConnectionRefused", "GoAway", "REFUSED_STREAM", "Canceled", "ChannelClosed"]
        .iter()
        .any(|known| text.contains(known))
}

fn client(endpoint: &str) -> KvClient<Channel> {
    KvClient::new(Channel::from_shared(endpoint.to_owned()).expect("a URL").connect_lazy())
}

/// Writes the value with this number and `size` further bytes.
async fn attempt(kv: &mut KvClient<Channel>, writer: usize, number: u64, size: u64) -> Attempt {
    let (key, value, put) = put_of(writer, number, size);
    let answer = tokio::time::timeout(Duration::from_secs(10), kv.put(put)).await;
    (key, value, fate_of(answer.unwrap_or_else(|_| Err(Status::cancelled("no answer")))))
}

fn fate_of(answer: Result<tonic::Response<pb::PutResponse>, Status>) -> Fate {
    match answer {
        Ok(answer) => Fate::Acked(answer.into_inner().header.map_or(0, |header| header.revision)),
        Err(status) => Fate::Unknown(format!("{status:?}")),
    }
}

fn put_of(writer: usize, number: u64, size: u64) -> (String, String, pb::PutRequest) {
    // Few keys, so that each gets many versions.
    let key = format!("w{writer}/{}", number % 7);
    // The beginning of a long value does not compress, so that the files of values fill.
    let digest = |part| format!("{:08x}", crc32c::crc32c(format!("{part} {number}").as_bytes()));
    let own: String = (0..size.min(7000) / 1000 * 32).map(digest).collect();
    let value = format!("{number}:{own}{}", "v".repeat(size as usize - own.len()));
    let put = pb::PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..Default::default()
    };
    (key, value, put)
}

/// Returns every event from revision 2 up to `revision`, and maybe later ones.
async fn history(channel: &Channel, revision: i64) -> Result<Vec<Event>, String> {
    let mut events = Vec::new();
    if revision < 2 {
        return Ok(events);
    }
    let create = pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: 2,
        ..Default::default()
    };
    let (requests, outgoing) = mpsc::channel(1);
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    requests.send(pb::WatchRequest { request_union }).await.map_err(|e| e.to_string())?;
    let mut watch = WatchClient::new(channel.clone()).max_decoding_message_size(i32::MAX as usize);
    let mut stream = watch
        .watch(ReceiverStream::new(outgoing))
        .await
        .map_err(|e| format!("watch: {e}"))?
        .into_inner();
    let complete = |events: &Vec<Event>| {
        events
            .last()
            .and_then(|event| event.kv.as_ref())
            .is_some_and(|kv| kv.mod_revision >= revision)
    };
    while !complete(&events) {
        let message = tokio::time::timeout(Duration::from_secs(30), stream.message()).await;
        let response = message
            .map_err(|_| format!("the history stops after {} events", events.len()))?
            .map_err(|e| format!("watch: {e}"))?
            .ok_or("the watch ended")?;
        if response.canceled {
            return Err(format!("watch canceled: {response:?}"));
        }
        events.extend(response.events);
    }
    Ok(events)
}

/// Compares HashKV with the hash of the events, computed as etcd does without compaction.
async fn check_hash(channel: &Channel, events: &[Event]) -> Result<(), String> {
    let mut sub = 0;
    let mut last = 0;
    let mut hash = crc32c::crc32c(b"key");
    for event in events {
        let kv = event.kv.as_ref().ok_or("an event without kv")?;
        sub = if kv.mod_revision == last { sub + 1 } else { 0 };
        last = kv.mod_revision;
        let mut key = Vec::with_capacity(18);
        key.extend(kv.mod_revision.to_be_bytes());
        key.push(b'_');
        key.extend(i64::to_be_bytes(sub));
        let value = if event.r#type == EventType::Delete as i32 {
            key.push(b't');
            KeyValue { key: kv.key.clone(), ..Default::default() }.encode_to_vec()
        } else {
            kv.encode_to_vec()
        };
        hash = crc32c::crc32c_append(hash, &key);
        hash = crc32c::crc32c_append(hash, &value);
    }
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let answer = maintenance
        .hash_kv(pb::HashKvRequest { revision: last })
        .await
        .map_err(|e| format!("hashkv: {e}"))?
        .into_inner();
    if last > 0 && answer.hash != hash {
        return Err(format!("HashKV is {} but the history hashes to {hash}", answer.hash));
    }
    Ok(())
}
