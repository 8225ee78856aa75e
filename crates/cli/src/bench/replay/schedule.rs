//! The schedule of the operations in a replay. The start times are fixed in advance, and do not
//! depend on the responses of the store.

use std::time::Duration;

use futures::future::join_all;
use kelson_api::etcdserverpb::StatusRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::channel::Channel;
use super::model::{APISERVERS, EVENTS, LEASES, NODES, POD_EVENTS, PODS, QUIET, RENEWAL, REPORT};
use super::state::{CALL_MAX, Replay};

/// Most unanswered calls of one sort. Further ones count as failed.
const WAITING_MAX: usize = 10_000;
/// Each apiserver makes so many consistent reads per second, and asks for the status so often.
const READ_RATE: f64 = 10.0;
const PROBE_RATE: f64 = 1.0 / 30.0;
/// Time between two looks at whether the watchers have seen all writes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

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
            for (kind, channel) in self.watched(server) {
                listed.extend(self.list_first(channel, kind).await.map(|at| (server, kind, at)));
            }
            listed
        };
        join_all((0..APISERVERS).map(start)).await.concat()
    }

    fn watched(&self, server: usize) -> impl Iterator<Item = (usize, &Channel)> {
        self.channels[server].iter().enumerate().filter(|(kind, _)| *kind != EVENTS)
    }

    /// Plays until the end, and until the watchers have seen all writes or are given up. Each call is a
    /// task of its own, so that a response wakes nothing else.
    pub(super) async fn play(
        &'static self,
        listed: Vec<(usize, usize, i64)>,
        times: Times,
        prefix: String,
    ) {
        let mut watches = JoinSet::new();
        for &(server, kind, revision) in &listed {
            let behind = &self.behind[server][kind];
            watches.spawn(self.watch(&self.channels[server][kind], kind, revision, behind));
        }
        let revision = listed.iter().map(|(_, _, revision)| *revision).min().unwrap_or(1);
        let mut work = JoinSet::new();
        work.spawn(self.write_all(times));
        work.spawn(self.read_all(times));
        work.spawn(async move { self.compact_all(times, &prefix, revision).await });
        for server in 0..APISERVERS {
            work.spawn(self.check_cache(server, times));
        }
        work.join_all().await;
        wait_for_zero(|| self.unseen.lock().len()).await;
        let unseen = self.unseen.lock().values().map(|(_, watchers)| *watchers as u64).sum();
        if unseen > 0 {
            self.tally.lock().errors.insert("an event has not arrived".to_owned(), unseen);
        }
    }

    /// Starts `call` at a fixed rate with its number and its time, and waits for the last one.
    async fn every<F>(&self, rate: f64, times: Times, call: impl Fn(u64, Instant) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let mut waiting = JoinSet::new();
        for number in 0.. {
            let planned = times.start + Duration::from_secs_f64(number as f64 / rate);
            if planned >= times.end {
                break;
            }
            if planned > Instant::now() {
                sleep_until(planned).await;
            }
            while let Some(ended) = waiting.try_join_next() {
                ended.unwrap_or_else(|error| self.fail(error));
            }
            match waiting.len() < WAITING_MAX {
                true => drop(waiting.spawn(call(number, planned))),
                false => self.fail("not sent: too many calls are not answered"),
            }
        }
        waiting.join_all().await;
    }

    async fn write_all(&'static self, times: Times) {
        let count = |kind: usize| self.model.kinds[kind].count;
        let nodes = count(NODES);
        let replaced = self.model.replaced;
        let update =
            |kind| move |number, planned| self.change((kind, number % nodes), false, planned);
        let event = |number, planned| self.add_event(count(EVENTS) + number, planned);
        tokio::join!(
            self.every(nodes as f64 / RENEWAL, times, update(LEASES)),
            self.every(nodes as f64 / REPORT, times, update(NODES)),
            self.every(replaced, times, |pod, planned| self.change((PODS, pod), true, planned)),
            self.every(replaced, times, |pod, planned| self.start_pod(count(PODS) + pod, planned)),
            self.every(replaced * POD_EVENTS, times, event),
        );
    }

    async fn read_all(&'static self, times: Times) {
        let read = |number: u64, planned| async move {
            let server = number as usize % APISERVERS;
            let kind = [PODS, QUIET][number as usize % 2];
            if self.read_revision(&self.channels[server][kind], kind).await.is_some() {
                self.time("read of the revision", planned);
                self.behind[server][kind].notify_one();
            }
        };
        let probe = |number: u64, planned| async move {
            if self.call(self.channel(PODS, number), StatusRequest {}).await.is_some() {
                self.time("status", planned);
            }
        };
        let all = APISERVERS as f64;
        tokio::join!(
            self.every(READ_RATE * all, times, read),
            self.every(PROBE_RATE * all, times, probe),
        );
    }

    async fn compact_all(&self, times: Times, prefix: &str, mut revision: i64) {
        let key = format!("{prefix}compact_rev_key");
        for planned in planned_times(times, times.cycle) {
            sleep_until(planned).await;
            revision = self.compact(&key, revision, planned).await.unwrap_or(revision);
        }
    }

    /// The apiservers check their caches after one, one and a quarter, and one and a half cycles.
    async fn check_cache(&self, server: usize, times: Times) {
        for planned in planned_times(times, times.cycle + times.cycle / 4 * server as u32) {
            sleep_until(planned).await;
            for (kind, channel) in self.watched(server) {
                self.list_pages(channel, kind).await;
            }
        }
    }
}

fn planned_times(times: Times, interval: Duration) -> impl Iterator<Item = Instant> {
    (1..).map(move |number| times.start + interval * number).take_while(move |at| *at < times.end)
}

/// Gives up when `left` has not fallen for [`CALL_MAX`].
async fn wait_for_zero(left: impl Fn() -> usize) {
    let mut lowest = left();
    let mut since = Instant::now();
    while lowest > 0 && since.elapsed() < CALL_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        if left() < lowest {
            lowest = left();
            since = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Watchers that are minutes behind have lost nothing.
    #[tokio::test(start_paused = true)]
    async fn the_wait_for_events_lasts_while_they_arrive() {
        for (lost, seconds) in [(0, 300), (1, 300 + CALL_MAX.as_secs())] {
            let start = Instant::now();
            let delayed = || 10_usize.saturating_sub(start.elapsed().as_secs() as usize / 30);
            wait_for_zero(|| lost + delayed()).await;
            assert_eq!(start.elapsed().as_secs(), seconds);
        }
    }
}
