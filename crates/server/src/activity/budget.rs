//! Limits on what is expensive: memory for large responses, open streams, and the speed of a client
//! that reads the store over and over. One client gets at most half of the memory and of the streams.
//! Small calls never wait for any of this.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::Duration;

use kelson_api::Error;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;

/// A response is large from this size on. Unit: bytes.
pub const LARGE: usize = 256 << 10;

/// The budget is `--memory-limit` divided by this, within the two sizes below.
const MEMORY_PART: u64 = 8;
const BYTES_MIN: u64 = 64 << 20;
const BYTES_MAX: u64 = 16 << 30;
/// The budget allows one stream for this many of its bytes, but no fewer than the second number.
const STREAM_BYTES: usize = 8 << 10;
const STREAMS_MIN: usize = 32_768;
/// Longest wait for memory.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// A client may read the store this many times per minute at full speed, and at least the size below.
/// A kube-apiserver that starts reads it once.
const FREE_READS: u64 = 2;
const FREE_BYTES_MIN: u64 = 512 << 20;
const TICKS_PER_MINUTE: u64 = 60;
/// What all clients beyond that get together, per processor. Unit: bytes per second.
const SLOW_RATE: f64 = (8 << 20) as f64;
/// All clients are slowed down while they ask for this many times that size at once, as in the first
/// moment of a loop. Three kube-apiservers that start together ask for less.
const CROWD_FACTOR: u64 = 2;

/// What all clients share.
pub struct Budget {
    /// Memory for large responses. Responses that nobody reads get the same again.
    pub bytes: usize,
    /// One permit per KiB.
    memory: Arc<Semaphore>,
    /// The share of all greedy clients together. They are slow, so they hold memory for long.
    greedy_memory: Arc<Semaphore>,
    /// One handle for each call that waits for memory, and this one.
    waiting: Arc<()>,
    streams: AtomicUsize,
    /// Bytes in the send queues of all connections.
    pub(crate) queued: AtomicUsize,
    free_bytes: AtomicU64,
    /// Expected size of the large responses that wait for memory or have it.
    demand: AtomicU64,
    /// Without writes there is nobody to make way for.
    is_written: AtomicBool,
    slow_rate: f64,
    /// When the next bytes of a slowed client may leave.
    slow_turn: Mutex<Instant>,
    /// Calls that were refused or ended.
    pub refusals: AtomicU64,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

impl Budget {
    pub(super) fn new(memory_limit: u64) -> Self {
        let bytes = (memory_limit / MEMORY_PART).clamp(BYTES_MIN, BYTES_MAX) as usize;
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            bytes,
            memory: Arc::new(Semaphore::new(bytes >> 10)),
            greedy_memory: Arc::new(Semaphore::new((bytes / 2) >> 10)),
            waiting: Arc::default(),
            streams: AtomicUsize::new(0),
            queued: AtomicUsize::new(0),
            free_bytes: AtomicU64::new(FREE_BYTES_MIN),
            demand: AtomicU64::new(0),
            is_written: AtomicBool::new(false),
            slow_rate: SLOW_RATE * processors as f64,
            slow_turn: Mutex::new(Instant::now()),
            refusals: AtomicU64::new(0),
        }
    }

    pub(super) fn tick(&self, store_bytes: u64, is_written: bool) {
        self.free_bytes.store((FREE_READS * store_bytes).max(FREE_BYTES_MIN), Relaxed);
        self.is_written.store(is_written, Relaxed);
    }

    /// Memory that large responses have reserved. Unit: bytes.
    pub fn reserved(&self) -> usize {
        ((self.bytes >> 10) - self.memory.available_permits()) << 10
    }

    /// Number of calls that wait for memory.
    pub fn waiting(&self) -> usize {
        Arc::strong_count(&self.waiting) - 1
    }

    /// Counts a refusal. Code and text are those that etcd's clients know for an overload.
    pub(crate) fn refuse(&self) -> Status {
        self.refusals.fetch_add(1, Relaxed);
        Status::resource_exhausted(Error::TooManyRequests.text())
    }
}

/// What one client holds of the budget.
pub struct Share {
    pub(crate) budget: Arc<Budget>,
    memory: Arc<Semaphore>,
    streams: AtomicUsize,
    /// Bytes of large responses that time has not paid off yet.
    debt: AtomicU64,
}

/// Memory for one response, until it is dropped.
pub(crate) struct Reservation([OwnedSemaphorePermit; 2], Option<Demand>);

/// The part of one response in the demand of all, until it is dropped.
struct Demand(Arc<Budget>, u64);

impl Drop for Demand {
    fn drop(&mut self) {
        self.0.demand.fetch_sub(self.1, Relaxed);
    }
}

/// The place of one stream, until it is dropped.
pub(crate) struct StreamPlace(Arc<Share>);

impl Drop for StreamPlace {
    fn drop(&mut self) {
        self.0.streams.fetch_sub(1, Relaxed);
        self.0.budget.streams.fetch_sub(1, Relaxed);
    }
}

impl Share {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        let memory = Arc::new(Semaphore::new((budget.bytes / 2) >> 10));
        Self { budget, memory, streams: AtomicUsize::new(0), debt: AtomicU64::new(0) }
    }

    /// A response that is larger than the share takes all of it, so that no list is impossible.
    fn permits(&self, bytes: usize) -> u32 {
        (bytes.min(self.budget.bytes / 2) >> 10) as u32
    }

    fn own_memory(&self) -> &Arc<Semaphore> {
        if self.is_greedy() { &self.budget.greedy_memory } else { &self.memory }
    }

    /// Waits for memory: first behind the client's own calls, then behind those of all.
    pub(crate) async fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        let _waiting = Arc::clone(&self.budget.waiting);
        let take = |from| Arc::<Semaphore>::clone(from).acquire_many_owned(self.permits(bytes));
        let both = async {
            self.budget.demand.fetch_add(bytes as u64, Relaxed);
            let demand = Demand(Arc::clone(&self.budget), bytes as u64);
            let own = take(self.own_memory()).await.ok()?;
            Some(Reservation([own, take(&self.budget.memory).await.ok()?], Some(demand)))
        };
        tokio::time::timeout(WAIT_MAX, both)
            .await
            .ok()
            .flatten()
            .ok_or_else(|| self.budget.refuse())
    }

    /// Makes a reservation cover `bytes`, if that needs no waiting.
    pub(crate) fn try_extend(
        &self,
        held: Option<Reservation>,
        bytes: usize,
    ) -> Option<Reservation> {
        let has = held.as_ref().map_or(0, |held| held.0[0].num_permits() as u32);
        let missing = self.permits(bytes).saturating_sub(has);
        let take = |from| Arc::<Semaphore>::clone(from).try_acquire_many_owned(missing).ok();
        let own = held.as_ref().map_or(self.own_memory(), |held| held.0[0].semaphore());
        let mut both = [take(own)?, take(&self.budget.memory)?];
        let Some(Reservation(old, demand)) = held else { return Some(Reservation(both, None)) };
        for (new, old) in both.iter_mut().zip(old) {
            new.merge(old);
        }
        Some(Reservation(both, demand))
    }

    pub(crate) fn open_stream(self: &Arc<Self>) -> Result<StreamPlace, Status> {
        let most = (self.budget.bytes / STREAM_BYTES).max(STREAMS_MIN);
        let (own, all) =
            (self.streams.fetch_add(1, Relaxed), self.budget.streams.fetch_add(1, Relaxed));
        let place = StreamPlace(Arc::clone(self));
        if own < most / 2 && all < most { Ok(place) } else { Err(self.budget.refuse()) }
    }

    /// Number of the client's open streams.
    pub fn streams(&self) -> usize {
        self.streams.load(Relaxed)
    }

    /// Whether the client has read more than it may at full speed.
    pub fn is_greedy(&self) -> bool {
        self.debt.load(Relaxed) > self.budget.free_bytes.load(Relaxed)
    }

    /// Counts a large response before it is sent.
    pub(crate) fn charge(&self, bytes: usize) {
        self.debt.fetch_add(bytes as u64, Relaxed);
    }

    /// Whether the client's large responses have to make way for writes.
    pub(crate) fn is_slowed(&self) -> bool {
        let Budget { demand, free_bytes, is_written, .. } = &*self.budget;
        let is_crowded = demand.load(Relaxed) > CROWD_FACTOR * free_bytes.load(Relaxed);
        is_written.load(Relaxed) && (is_crowded || self.is_greedy())
    }

    /// When the next `bytes` of a large response may leave; `None` = now.
    pub(crate) fn turn(&self, bytes: usize) -> Option<Instant> {
        if !self.is_slowed() {
            return None;
        }
        let mut next = self.budget.slow_turn.lock();
        let turn = Instant::now().max(*next);
        *next = turn + Duration::from_secs_f64(bytes as f64 / self.budget.slow_rate);
        Some(turn)
    }

    /// Pays off debt, so that a client has its full speed again within a minute. Returns whether any
    /// is left.
    pub(super) fn tick(&self) -> bool {
        let free = self.budget.free_bytes.load(Relaxed);
        let pay = |debt: u64| {
            (debt > 0).then(|| debt.min(2 * free).saturating_sub(free / TICKS_PER_MINUTE))
        };
        self.debt.fetch_update(Relaxed, Relaxed, pay).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shares() -> [Arc<Share>; 3] {
        let budget = Arc::new(Budget::new(0));
        std::array::from_fn(|_| Arc::new(Share::new(Arc::clone(&budget))))
    }

    #[test]
    fn a_client_gets_half_of_the_memory_and_of_the_streams() {
        let [greedy, other, third] = shares();
        let held =
            greedy.try_extend(greedy.try_extend(None, LARGE), usize::MAX).expect("its share");
        assert!(greedy.try_extend(None, LARGE).is_none());
        let _rest = other.try_extend(None, usize::MAX).expect("the other half");
        assert!(third.try_extend(None, LARGE).is_none());
        drop(held);
        assert!(third.try_extend(None, LARGE).is_some());

        let streams: Vec<_> = std::iter::from_fn(|| greedy.open_stream().ok()).collect();
        assert_eq!((streams.len(), greedy.streams()), (STREAMS_MIN / 2, STREAMS_MIN / 2));
        assert!(other.open_stream().is_ok());
    }

    #[test]
    fn greedy_clients_leave_half_of_the_memory() {
        let [one, other, modest] = shares();
        one.charge(100 << 30);
        other.charge(100 << 30);
        let _held = one.try_extend(None, usize::MAX).expect("one half");
        assert!(other.try_extend(None, LARGE).is_none());
        assert!(modest.try_extend(None, usize::MAX).is_some());
    }

    #[tokio::test]
    async fn a_crowd_is_slowed_before_it_has_read_anything() {
        let [one, other, third] = shares();
        one.budget.tick(1 << 30, true);
        let _first = one.reserve(2 << 30).await.expect("its share");
        let _second = other.reserve(2 << 30).await.expect("the other half");
        assert!(!one.is_slowed());
        let mut waiting = Box::pin(third.reserve(1 << 30));
        assert!(futures::poll!(&mut waiting).is_pending());
        assert!(one.is_slowed() && !one.is_greedy());
        drop(waiting);
        assert!(!one.is_slowed());
    }

    #[test]
    fn only_a_greedy_client_makes_way_and_only_for_writes() {
        let [greedy, modest, _] = shares();
        greedy.budget.tick(1 << 30, false);
        greedy.charge(100 << 30);
        modest.charge(2 << 30);
        assert_eq!(greedy.turn(LARGE), None);
        greedy.budget.tick(1 << 30, true);
        assert!(greedy.turn(LARGE) < greedy.turn(LARGE));
        assert_eq!(modest.turn(LARGE), None);
        (0..=TICKS_PER_MINUTE).for_each(|_| assert!(greedy.tick()));
        assert_eq!(greedy.turn(LARGE), None);
    }
}
