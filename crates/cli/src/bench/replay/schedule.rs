//! When a replay does what. The moments are fixed beforehand, whatever the store answers.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{join_all, pending};
use futures::stream::FuturesUnordered;
use kelson_api::etcdserverpb::StatusRequest;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use super::model::{APISERVERS, EVENTS, LEASES, NODES, POD_EVENTS, PODS, QUIET, RENEWAL, REPORT};
use super::state::{CALL_MAX, Replay};
use super::writes::EventLease;

/// Most unanswered calls of one sort. Further ones count as failed.
const WAITING_MAX: usize = 10_000;
/// Each apiserver makes so many consistent reads per second, and asks for the status so often.
const READ_RATE: f64 = 10.0;
const PROBE_RATE: f64 = 1.0 / 30.0;
/// Time between two looks at whether the watchers have seen all writes.
const LOOK: Duration = Duration::from_millis(20);

/// The times of a run.
#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) start: Instant,
    pub(super) end: Instant,
    /// Between two compactions.
    pub(super) cycle: Duration,
}

impl Replay {
    /// Lets each apiserver list what it watches. Returns these kinds with their apiserver and revision.
    pub(super) async fn start_apiservers(&self) -> Vec<(usize, usize, i64)> {
        let start = async |server: usize| {
            let mut listed = Vec::new();
            for (kind, client) in self.watched(server) {
                listed.extend(self.list_first(client, kind).await.map(|at| (server, kind, at)));
            }
            listed
        };
        join_all((0..APISERVERS).map(start)).await.concat()
    }

    fn watched(&self, server: usize) -> impl Iterator<Item = (usize, &kelson_client::Client)> {
        self.clients[server].iter().enumerate().filter(|(kind, _)| *kind != EVENTS)
    }

    /// Plays until the end, and until the watchers have seen all writes or are given up.
    pub(super) async fn play(
        self: &Arc<Self>,
        listed: &[(usize, usize, i64)],
        times: Times,
        prefix: &str,
    ) {
        let behind: [[Notify; 2]; APISERVERS] = Default::default();
        let never = Notify::new();
        let watches = listed.iter().map(|&(server, kind, revision)| {
            let read = [PODS, QUIET].iter().position(|it| *it == kind);
            let behind = read.map_or(&never, |at| &behind[server][at]);
            self.watch(&self.clients[server][kind], kind, revision, behind)
        });
        let watches = watches.collect::<FuturesUnordered<_>>().count();
        let revision = listed.iter().map(|(_, _, revision)| *revision).min().unwrap_or(1);
        let work = async {
            tokio::join!(
                self.write_all(times),
                self.read_all(times, &behind),
                self.compact_all(times, prefix, revision),
                join_all((0..APISERVERS).map(|server| self.check_cache_aside(server, times))),
            );
            let given_up = Instant::now() + CALL_MAX;
            while !self.unseen.lock().is_empty() && Instant::now() < given_up {
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            () = work => {}
            () = async { watches.await; pending().await } => {}
        }
        let unseen = self.unseen.lock().values().map(|(_, watchers)| *watchers as u64).sum();
        if unseen > 0 {
            self.tally.lock().errors.insert("an event has not arrived".to_owned(), unseen);
        }
    }

    /// Starts `call` at a fixed rate with its number and its moment, and waits for the last one.
    async fn every<F: Future>(&self, rate: f64, times: Times, call: impl Fn(u64, Instant) -> F) {
        let mut waiting = FuturesUnordered::new();
        for number in 0.. {
            let planned = times.start + Duration::from_secs_f64(number as f64 / rate);
            if planned >= times.end {
                break;
            }
            let mut due = std::pin::pin!(sleep_until(planned));
            loop {
                tokio::select! {
                    biased;
                    Some(_) = waiting.next() => {}
                    () = &mut due => break,
                }
            }
            match waiting.len() < WAITING_MAX {
                true => waiting.push(call(number, planned)),
                false => self.fail("not sent: too many calls are not answered"),
            }
        }
        waiting.count().await;
    }

    async fn write_all(&self, times: Times) {
        let count = |kind: usize| self.model.kinds[kind].count;
        let (nodes, replaced) = (count(NODES), self.model.replaced);
        let update =
            |kind| move |number, planned| self.change((kind, number % nodes), false, planned);
        let leases: [EventLease; APISERVERS] = Default::default();
        let event = |number, planned| {
            let object = count(EVENTS) + number;
            self.add_event(object, &leases[object as usize % APISERVERS], planned)
        };
        tokio::join!(
            self.every(nodes as f64 / RENEWAL, times, update(LEASES)),
            self.every(nodes as f64 / REPORT, times, update(NODES)),
            self.every(replaced, times, |pod, planned| self.change((PODS, pod), true, planned)),
            self.every(replaced, times, |pod, planned| self.start_pod(count(PODS) + pod, planned)),
            self.every(replaced * POD_EVENTS, times, event),
        );
    }

    async fn read_all(&self, times: Times, behind: &[[Notify; 2]; APISERVERS]) {
        let read = async |number: u64, planned| {
            let (server, at) = (number as usize % APISERVERS, number as usize % 2);
            let kind = [PODS, QUIET][at];
            if self.read_revision(&self.clients[server][kind], kind).await.is_some() {
                self.time("read of the revision", planned);
                behind[server][at].notify_one();
            }
        };
        let probe = async |number: u64, planned| {
            if self.call(self.client(PODS, number), StatusRequest {}).await.is_some() {
                self.time("status", planned);
            }
        };
        let all = APISERVERS as f64;
        tokio::join!(
            self.every(READ_RATE * all, times, &read),
            self.every(PROBE_RATE * all, times, &probe),
        );
    }

    async fn compact_all(&self, times: Times, prefix: &str, mut revision: i64) {
        let key = format!("{prefix}compact_rev_key");
        for planned in moments(times, times.cycle) {
            sleep_until(planned).await;
            revision = self.compact(&key, revision, planned).await.unwrap_or(revision);
        }
    }

    /// Runs [`Self::check_cache`] on a thread of its own. A page of pods has 100 MB, and the time to check
    /// it would otherwise count as a delay of the writes.
    async fn check_cache_aside(self: &Arc<Self>, server: usize, times: Times) {
        let (replay, (_running, dropped)) = (Arc::clone(self), oneshot::channel::<()>());
        let check = async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                () = replay.check_cache(server, times) => {}
            }
        };
        if let Err(error) = spawn_blocking(|| Handle::current().block_on(check)).await {
            self.fail(error);
        }
    }

    /// The apiservers check their caches after one, one and a quarter, and one and a half cycles.
    async fn check_cache(&self, server: usize, times: Times) {
        for planned in moments(times, times.cycle + times.cycle / 4 * server as u32) {
            sleep_until(planned).await;
            for (kind, client) in self.watched(server) {
                self.list_pages(client, kind).await;
            }
        }
    }
}

fn moments(times: Times, interval: Duration) -> impl Iterator<Item = Instant> {
    (1..).map(move |number| times.start + interval * number).take_while(move |at| *at < times.end)
}
