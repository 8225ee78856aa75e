//! Group commit for a member that is short of CPU. A replication round costs several times as much
//! CPU as a single write in it, so writes that arrive one by one wait a few milliseconds and share
//! a round.
//!
//! Each member measures the delay from its last append. The leader waits a little longer than its
//! followers, so that their batches reach it just before it starts the next round.
//!
//! Clients that wait for each response gain nothing from a delay. A group is therefore also
//! released as soon as the pending writes reach the recent number of concurrent writes, because no
//! client is then left that could join it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::core::progress::Progress;

/// The time from the previous append until the next group of writes is released for appending, on a
/// follower and on the leader.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(3);
const LEADER_INTERVAL: Duration = Duration::from_millis(5);
/// The number of concurrent writes is estimated again after `MISSES_MAX` consecutive groups have
/// timed out without reaching the estimate. `EQUAL_MISSES_MAX` such groups are enough if they have
/// equal numbers of writes, which indicates a fixed set of clients.
const MISSES_MAX: usize = 32;
const EQUAL_MISSES_MAX: usize = 3;
/// A group with this many writes or bytes is released immediately.
const GROUP_WRITES: usize = 32;
const GROUP_BYTES: usize = 256 << 10;

pub(crate) struct GroupCommit {
    pub(crate) is_enabled: AtomicBool,
    progress: Arc<Progress>,
    state: Mutex<State>,
    released: Notify,
    /// The queued appends of batches that followers have forwarded. `None` once the member stops.
    forwarded: Mutex<Option<Vec<BoxFuture<'static, ()>>>>,
    has_forwarded: Notify,
}

#[derive(Default)]
struct State {
    /// The number of writes that await a response. `concurrency` is the recent maximum of this
    /// number.
    pending: usize,
    concurrency: usize,
    /// The value of `pending` for each group that has timed out since `concurrency` was last
    /// reached.
    misses: Vec<usize>,
    group: Option<Group>,
    last_release: Option<Instant>,
}

impl State {
    fn note_miss(&mut self) {
        self.misses.push(self.pending);
        if self.misses.ends_with(&[self.pending; EQUAL_MISSES_MAX]) {
            self.concurrency = self.pending;
            self.misses.clear();
        } else if self.misses.len() >= MISSES_MAX {
            self.concurrency = self.misses.drain(..).max().unwrap_or(0);
        }
    }
}

struct Group {
    since: Instant,
    writes: usize,
    bytes: usize,
    is_complete: bool,
}

/// A guard that counts writes as pending until it is dropped.
pub(crate) struct Pending<'a>(&'a GroupCommit, usize);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.state.lock().pending -= self.1;
    }
}

impl GroupCommit {
    pub(crate) fn new(progress: Arc<Progress>) -> Self {
        Self {
            is_enabled: AtomicBool::new(false),
            progress,
            state: Mutex::default(),
            released: Notify::new(),
            forwarded: Mutex::new(Some(Vec::new())),
            has_forwarded: Notify::new(),
        }
    }

    /// Adds writes to the next group. Returns `None` if group commit is disabled.
    pub(crate) fn join(&self, writes: usize, bytes: usize) -> Option<Pending<'_>> {
        if !self.is_enabled.load(Relaxed) {
            return None;
        }
        let State { pending, concurrency, misses, group, .. } = &mut *self.state.lock();
        let new = || Group { since: Instant::now(), writes: 0, bytes: 0, is_complete: false };
        let group = group.get_or_insert_with(new);
        group.writes += writes;
        group.bytes += bytes;
        *pending += writes;
        let has_everybody = *pending >= *concurrency;
        if has_everybody {
            *concurrency = *pending;
            misses.clear();
        }
        let is_full = group.writes >= GROUP_WRITES || group.bytes >= GROUP_BYTES;
        if (has_everybody || is_full) && !std::mem::replace(&mut group.is_complete, true) {
            self.released.notify_waiters();
        }
        Some(Pending(self, writes))
    }

    /// Waits until the current group is released.
    pub(crate) async fn wait(&self) {
        let Some(since) = self.state.lock().group.as_ref().map(|group| group.since) else { return };
        loop {
            let released = self.released.notified();
            let Some(deadline) = self.release_or_deadline(since) else { return };
            timeout_at(deadline, released).await.ok();
        }
    }

    fn release_or_deadline(&self, since: Instant) -> Option<Instant> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if !state.group.as_ref().filter(|group| group.since == since)?.is_complete {
            let is_leader = self.progress.leading_term() > 0;
            let interval = if is_leader { LEADER_INTERVAL } else { FOLLOWER_INTERVAL };
            let last = state.last_release.max(*self.progress.disk.last_append.lock());
            let deadline = last.map(|last| (last + interval).min(since + LEADER_INTERVAL));
            if deadline > Some(now) {
                return deadline;
            }
            state.note_miss();
        }
        state.group = None;
        state.last_release = Some(now);
        self.released.notify_waiters();
        None
    }

    /// Runs the append of a forwarded batch when its group is released. Returns `None` if the
    /// member is stopping.
    pub(crate) async fn append_forwarded<T: Send + 'static>(
        &self,
        append: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        if !self.is_enabled.load(Relaxed) {
            return Some(append.await);
        }
        let (sender, result) = oneshot::channel();
        self.forwarded.lock().as_mut()?.push(append.map(|it| drop(sender.send(it))).boxed());
        self.has_forwarded.notify_one();
        result.await.ok()
    }

    /// Runs the appends of forwarded batches in the same task as `own`, which appends this member's
    /// own writes. openraft combines appends into one replication round only if a single task
    /// submits them consecutively.
    pub(crate) async fn run_beside(&self, own: impl Future<Output = ()>) {
        let forwarded = async {
            loop {
                if self.forwarded.lock().as_ref().is_none_or(Vec::is_empty) {
                    self.has_forwarded.notified().await;
                    continue;
                }
                self.wait().await;
                let appends = self.forwarded.lock().replace(Vec::new());
                for append in appends.into_iter().flatten() {
                    append.await;
                }
            }
        };
        tokio::select! {
            biased;
            () = forwarded => {}
            () = own => {}
        }
        self.forwarded.lock().take();
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;
    use crate::core::ids::{MemberId, Term};

    const MS: Duration = Duration::from_millis(1);

    /// Returns an enabled `GroupCommit` that has just seen many concurrent writes.
    async fn after_a_burst() -> GroupCommit {
        let progress = Progress::new(MemberId(1), Term(0), Default::default(), Default::default());
        let group = GroupCommit::new(Arc::new(progress));
        group.is_enabled.store(true, Relaxed);
        group.join(1000, 0);
        group.wait().await;
        group
    }

    /// Performs one write. Returns the time at which its group was released, and how long it
    /// waited.
    async fn write(group: &GroupCommit, bytes: usize) -> (Instant, Duration) {
        let _pending = group.join(1, bytes);
        let start = Instant::now();
        group.wait().await;
        let left = (Instant::now(), start.elapsed());
        sleep(MS).await;
        left
    }

    #[tokio::test(start_paused = true)]
    async fn independent_writes_share_rounds_only_if_it_is_enabled() {
        for (is_enabled, rounds) in [(true, 300..450), (false, 600..1000)] {
            let group = &after_a_burst().await;
            let mut random = fastrand::Rng::with_seed(1);
            group.is_enabled.store(is_enabled, Relaxed);
            let arrivals = (0..1500).map(|_| sleep(MS * random.u32(..1000)));
            let left = join_all(arrivals.map(|it| it.then(|()| write(group, 0)))).await;
            assert!(left.iter().all(|(_, waited)| *waited <= LEADER_INTERVAL));
            let times = std::collections::BTreeSet::from_iter(left.iter().map(|(at, _)| *at));
            assert!(rounds.contains(&times.len()), "{} rounds", times.len());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clients_that_wait_for_each_response_are_soon_not_delayed() {
        for clients in [1, 2, 7, 31] {
            let group = after_a_burst().await;
            for round in 0..20 {
                let left = join_all((0..clients).map(|_| write(&group, 0))).await;
                let is_delayed = left.iter().any(|(_, waited)| !waited.is_zero());
                assert_eq!(is_delayed, round < EQUAL_MISSES_MAX, "{clients} clients, {round}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_group_and_a_write_after_silence_leave_at_once() {
        let group = after_a_burst().await;
        assert!(write(&group, GROUP_BYTES).await.1.is_zero());
        assert!(join_all((0..GROUP_WRITES).map(|_| write(&group, 0))).await[0].1.is_zero());
        sleep(LEADER_INTERVAL).await;
        assert!(write(&group, 0).await.1.is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn a_forwarded_batch_is_appended_or_refused_at_the_stop() {
        for (running, result) in [(LEADER_INTERVAL * 2, Some(7)), (MS, None)] {
            let group = after_a_burst().await;
            let _pending = group.join(1, 0);
            let append = || group.append_forwarded(async { 7 });
            assert_eq!(tokio::join!(append(), group.run_beside(sleep(running))).0, result);
            assert_eq!(append().await, None);
        }
    }
}
