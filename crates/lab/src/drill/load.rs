//! Clients that write continuously and record which writes were acknowledged. Each write has its
//! own key, so a lost write leaves a gap. The service counts as unavailable while no write is
//! acknowledged. Another client watches all keys.
//!
//! Drills ship to users, so they cannot use the ledger of the test kit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::{HashKvRequest, PutRequest};
use kelson_client::{CallError, Client, ClientOptions, Connector, TlsOptions};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::follower::{View, all_keys, follow};

/// All keys of the load begin with this.
pub(super) const PREFIX: &str = "load/";
/// What must happen in the end has this long.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// Clients that write, each one key after the other.
const WRITERS: usize = 3;
/// This many new writes show that the service goes on.
const WRITES: usize = 30;
/// Pause of a client between two writes.
const PAUSE: Duration = Duration::from_millis(20);
/// After this long without an answer, a client switches to the next member.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// A shorter time without an acknowledged write is not an outage: the machine may be busy.
const OUTAGE_MIN: Duration = Duration::from_millis(500);
/// Source: etcd's Go client.
const SEND_MAX: usize = 2 << 20;
/// After this long without an answer, a request is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(2);

/// What the clients know.
struct Ledger {
    /// Revision of each acknowledged write, by its key.
    acknowledged: BTreeMap<String, i64>,
    /// Writes that a restore has undone.
    undone: BTreeSet<String>,
    /// Newest revision that each client has seen.
    newest: [i64; WRITERS],
    /// Time of the last acknowledged write.
    last: Instant,
    /// Since the last observation began: the failed writes, and the highest latency.
    failed: usize,
    slowest: Duration,
    away: Duration,
    longest: Duration,
    problem: Option<String>,
}

/// The running clients. Dropping this ends them.
pub(super) struct Load {
    ledger: Arc<Mutex<Ledger>>,
    members: Arc<Mutex<Vec<Client>>>,
    writers: JoinSet<()>,
    view: Arc<Mutex<View>>,
    follower: JoinSet<()>,
}

/// What the clients have found.
#[derive(Clone, Debug, Default)]
pub(super) struct Findings {
    /// Acknowledged writes that must be there.
    pub(super) acknowledged: usize,
    /// Of these, how many a member lacks; `None` if the members could not be compared.
    pub(super) lost: Option<usize>,
    /// Acknowledged writes that a restore has undone.
    pub(super) undone: usize,
    /// How long no write was acknowledged, in all outages together.
    pub(super) away: Duration,
    /// The longest outage.
    pub(super) longest: Duration,
    /// How long the drill took.
    pub(super) took: Duration,
}

/// Returns a client of one member.
///
/// # Errors
/// The certificates cannot be used.
pub(super) async fn client(url: &str, tls: &TlsOptions) -> Result<Client, String> {
    let options = ClientOptions {
        endpoints: vec![url.to_owned()],
        tls: tls.clone(),
        login: None,
        dial_timeout: ANSWER_WITHIN,
        ping_interval: ANSWER_WITHIN,
        ping_timeout: ANSWER_WITHIN,
        send_max: SEND_MAX,
        receive_max: usize::MAX,
    };
    let connector = Connector::new(tls.clone()).map_err(|error| error.to_string())?;
    Client::open(options, connector, None).await.map_err(|error| error.to_string())
}

impl Load {
    /// Starts the clients.
    pub(super) fn start(members: Vec<Client>) -> Load {
        let ledger = Arc::new(Mutex::new(Ledger::new()));
        let members = Arc::new(Mutex::new(members));
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            writers.spawn(write(writer, Arc::clone(&ledger), Arc::clone(&members)));
        }
        let view = Arc::new(Mutex::new(View::default()));
        let mut follower = JoinSet::new();
        follower.spawn(follow(PREFIX, Arc::clone(&view), Arc::clone(&members)));
        Load { ledger, members, writers, view, follower }
    }

    /// The members have other addresses now.
    pub(super) fn switch_to(&self, members: Vec<Client>) {
        *self.members.lock() = members;
    }

    /// Waits until new writes are acknowledged.
    ///
    /// # Errors
    /// The service does not come back.
    pub(super) async fn goes_on(&self) -> Result<(), String> {
        let count = || self.ledger.lock().acknowledged.len();
        // Each client may have a write in progress, which does not count.
        let wanted = count() + WRITES;
        let until = Instant::now() + TIMEOUT;
        while count() < wanted {
            if Instant::now() > until {
                return Err(format!("no write was acknowledged for {} s", TIMEOUT.as_secs()));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Says what the clients notice within this time.
    pub(super) async fn observe(&self, time: Duration) -> String {
        let take = || {
            let mut ledger = self.ledger.lock();
            (
                ledger.acknowledged.len(),
                std::mem::take(&mut ledger.failed),
                std::mem::take(&mut ledger.slowest),
            )
        };
        let (before, ..) = take();
        sleep(time).await;
        let (after, failed, slowest) = take();
        format!(
            "Clients noticed: {} writes succeeded, {failed} failed, and the slowest took {} ms.",
            after - before,
            slowest.as_millis()
        )
    }

    /// All data have gone back to this revision. No member may run.
    pub(super) fn goes_back_to(&self, revision: i64) {
        let mut ledger = self.ledger.lock();
        let Ledger { acknowledged, undone, .. } = &mut *ledger;
        let newer = acknowledged.iter().filter(|(_, written)| **written > revision);
        undone.extend(newer.map(|(key, _)| key.clone()));
        acknowledged.retain(|_, written| *written <= revision);
    }

    /// Ends the clients, and compares what they know with what each member has. The result is an
    /// error if a promise is broken.
    pub(super) async fn check(mut self) -> (Findings, Result<(), String>) {
        self.writers.shutdown().await;
        let members = self.members.lock().clone();
        let (acknowledged, undone, problem, mut findings) = {
            let mut ledger = self.ledger.lock();
            ledger.count_outage();
            let findings = Findings {
                acknowledged: ledger.acknowledged.len(),
                lost: None,
                undone: ledger.undone.len(),
                away: ledger.away,
                longest: ledger.longest,
                took: Duration::ZERO,
            };
            let Ledger { acknowledged, undone, problem, .. } = &mut *ledger;
            (std::mem::take(acknowledged), std::mem::take(undone), problem.take(), findings)
        };
        let mut checked = compare(&members, &acknowledged, &undone, &mut findings.lost).await;
        if checked.is_ok() {
            checked = self.check_follower(&members[0]).await;
        }
        self.follower.shutdown().await;
        (findings, problem.map_or(checked, Err))
    }

    /// Waits until the follower has the keys that a member has.
    async fn check_follower(&self, member: &Client) -> Result<(), String> {
        let until = Instant::now() + TIMEOUT;
        loop {
            let stored = answer(|| member.call(all_keys(PREFIX))).await?;
            let stored: BTreeMap<_, _> =
                stored.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
            if let Some(result) = self.view.lock().compare(&stored, Instant::now() > until) {
                return result;
            }
            sleep(PAUSE).await;
        }
    }
}

impl Ledger {
    fn new() -> Ledger {
        Ledger {
            acknowledged: BTreeMap::new(),
            undone: BTreeSet::new(),
            newest: [0; WRITERS],
            last: Instant::now(),
            failed: 0,
            slowest: Duration::ZERO,
            away: Duration::ZERO,
            longest: Duration::ZERO,
            problem: None,
        }
    }

    fn acknowledge(&mut self, writer: usize, key: String, revision: i64) {
        if revision <= self.newest[writer] && self.problem.is_none() {
            self.problem = Some(format!(
                "revisions have gone back: {key} has revision {revision}, after {}",
                self.newest[writer]
            ));
        }
        self.newest[writer] = revision;
        self.acknowledged.insert(key, revision);
        self.count_outage();
        self.last = Instant::now();
    }

    fn count_outage(&mut self) {
        let silent = self.last.elapsed();
        if silent >= OUTAGE_MIN {
            self.away += silent;
            self.longest = self.longest.max(silent);
        }
    }
}

async fn write(writer: usize, ledger: Arc<Mutex<Ledger>>, members: Arc<Mutex<Vec<Client>>>) {
    let mut member = writer;
    for number in 0..=u32::MAX {
        let key = format!("{PREFIX}{writer}/{number:06}");
        let client = {
            let members = members.lock();
            members[member % members.len()].clone()
        };
        let request =
            PutRequest { key: key.clone().into(), value: key.clone().into(), ..Default::default() };
        let begun = Instant::now();
        // Without an answer, nobody knows whether the write has an effect. So it may be there or not,
        // and the next one has another key.
        match timeout(ANSWER_WITHIN, client.call(request)).await {
            Ok(Ok(response)) => {
                let revision = response.header.map_or(0, |header| header.revision);
                ledger.lock().acknowledge(writer, key, revision);
            }
            _ => {
                member += 1;
                ledger.lock().failed += 1;
            }
        }
        {
            let mut ledger = ledger.lock();
            ledger.slowest = ledger.slowest.max(begun.elapsed());
        }
        sleep(PAUSE).await;
    }
}

/// Repeats a request until a member answers.
pub(super) async fn answer<T, F>(mut ask: impl FnMut() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, CallError>>,
{
    let until = Instant::now() + TIMEOUT;
    loop {
        let error = match timeout(REPEAT_AFTER, ask()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it does not answer".to_owned(),
        };
        if Instant::now() > until {
            return Err(error);
        }
        sleep(PAUSE).await;
    }
}

/// Compares each member with the ledger, and then all members with each other.
async fn compare(
    members: &[Client],
    acknowledged: &BTreeMap<String, i64>,
    undone: &BTreeSet<String>,
    lost: &mut Option<usize>,
) -> Result<(), String> {
    let mut revision = 0;
    for (number, member) in (1..).zip(members) {
        let read = answer(|| member.call(all_keys(PREFIX))).await;
        let read = read.map_err(|error| format!("m{number} cannot be read: {error}"))?;
        revision = revision.max(read.header.map_or(0, |header| header.revision));
        let found = read.kvs.iter().map(|kv| (&kv.key[..], kv.mod_revision)).collect();
        let missing = missing(acknowledged, &found);
        if let Some(first) = missing.first() {
            *lost = Some(missing.len());
            return Err(format!("m{number} lacks {} acknowledged writes: {first}", missing.len()));
        }
        if let Some(key) = undone.iter().find(|key| found.contains_key(key.as_bytes())) {
            return Err(format!("m{number} still has {key}, which is newer than the backup"));
        }
    }
    *lost = Some(0);
    let mut hashes = Vec::new();
    for member in members {
        let hash = answer(|| member.call(HashKvRequest { revision })).await?;
        hashes.push(hash.hash);
    }
    match hashes.windows(2).all(|pair| pair[0] == pair[1]) {
        true => Ok(()),
        false => Err(format!("the members differ: their hashes are {hashes:?}")),
    }
}

/// The acknowledged writes that a member lacks, or has with another revision.
fn missing<'a>(
    acknowledged: &'a BTreeMap<String, i64>,
    found: &BTreeMap<&[u8], i64>,
) -> Vec<&'a String> {
    let is_missing = |(key, written): &(&String, &i64)| found.get(key.as_bytes()) != Some(written);
    acknowledged.iter().filter(is_missing).map(|(key, _)| key).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_is_found() {
        let acknowledged = BTreeMap::from([("a".to_owned(), 2), ("b".to_owned(), 3)]);
        let found = |b| BTreeMap::from([(&b"a"[..], 2), (b, 3), (b"unknown", 4)]);
        assert!(missing(&acknowledged, &found(b"b")).is_empty());
        assert_eq!(missing(&acknowledged, &found(b"c")), ["b"]);
        let changed = BTreeMap::from([(&b"a"[..], 2), (b"b", 5)]);
        assert_eq!(missing(&acknowledged, &changed), ["b"]);
    }

    #[test]
    fn revisions_must_not_go_back() {
        let mut ledger = Ledger::new();
        ledger.acknowledge(0, "a".to_owned(), 7);
        ledger.acknowledge(1, "b".to_owned(), 6);
        assert_eq!(ledger.problem, None);
        ledger.acknowledge(0, "c".to_owned(), 6);
        assert!(ledger.problem.is_some_and(|problem| problem.contains("have gone back")));
    }
}
