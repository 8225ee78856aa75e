//! The one budget for the memory that clients cause: requests, streams, queues and responses. Each
//! connection has a `ConnectionBudget`, and each allocation has a `Reservation` for as long as it exists.
//!
//! Nobody waits while there is room. Each `Use` has a ceiling, so that what can wait leaves room for
//! what cannot. Above it, only connections with less than an even share get more.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kelson_api::Error;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;

use super::job::Job;

/// A response is large from this size on, and so is a connection. Unit: bytes.
pub(crate) const LARGE: usize = 256 << 10;
/// Responses are sent in chunks of this size. One that fits into a chunk needs no reservation. Unit: bytes.
pub(crate) const CHUNK: usize = 16 << 10;
/// A connection may always have this much. Unit: bytes.
pub(crate) const SMALL: usize = 64 << 10;

/// All bounds below are fractions of `--memory-limit`, in so many parts. Clients hold at most 12 of them.
const PARTS: u64 = 32;
/// A higher limit counts as this one.
const LIMIT_MAX: u64 = 128 << 30;
/// Longest wait for memory, and how often the first waiter of each connection looks for room.
const WAIT_MAX: Duration = Duration::from_secs(60);
const WAIT_STEP: Duration = Duration::from_millis(5);

/// What memory is held for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// Rows and events on their way to a client. They can be read later instead.
    Response,
    /// The same for clients that lag. It is a part of `Response`, so that they delay no prompt client.
    Backlog,
    /// Streams and watchers. They stay however long their client is silent.
    Stream,
    /// A stream of renewals.
    Lease,
    /// What has arrived, and the queues of a connection.
    Transfer,
}

impl Use {
    /// How full the budget may be. Unit: 32nds of the limit.
    fn ceiling(self) -> usize {
        match self {
            Self::Response | Self::Backlog | Self::Stream | Self::Lease => 9,
            Self::Transfer => 10,
        }
    }
}

/// What all responses may hold, and all streams. Idle streams never give their memory back, so they
/// must leave room for responses. Unit: 32nds of the limit.
const RESPONSES: usize = 7;
const STREAMS: usize = 6;
const BACKLOG: usize = 3;
/// What is shared evenly.
const SHARED: usize = 6;

/// What is held, in bytes.
#[derive(Default)]
struct Sums {
    all: AtomicUsize,
    responses: AtomicUsize,
    backlog: AtomicUsize,
    streams: AtomicUsize,
    leases: AtomicUsize,
    without_login: AtomicUsize,
}

/// Lets a response leave the values uncounted that it shares with the store, until it is dropped.
pub(crate) type Sharing = Arc<u64>;

/// The memory of all clients.
pub(crate) struct Budget {
    /// An eighth of the memory limit, which one connection may hold beside others that want as much.
    pub bytes: usize,
    sums: Sums,
    /// One handle for each call that waits for memory, and this one.
    waiting: Arc<()>,
    /// The connections that have been large since the last tick.
    large: Mutex<Vec<Weak<ConnectionBudget>>>,
    /// The bytes that had been written to the store when the oldest [`Sharing`] began.
    sharing: Mutex<Weak<u64>>,
    /// Somebody has found no room since the last tick.
    is_short: AtomicBool,
    pub(crate) needs_login: AtomicBool,
    /// Calls that were refused or ended.
    pub refusals: AtomicU64,
}

impl Default for Budget {
    fn default() -> Self {
        Self::new(u64::MAX)
    }
}

impl Budget {
    pub(crate) fn new(memory_limit: u64) -> Self {
        Self {
            bytes: (memory_limit.min(LIMIT_MAX) / PARTS * 4) as usize,
            sums: Sums::default(),
            waiting: Arc::default(),
            large: Mutex::default(),
            sharing: Mutex::default(),
            is_short: AtomicBool::new(false),
            needs_login: AtomicBool::new(false),
            refusals: AtomicU64::new(0),
        }
    }

    /// Memory that responses hold. Unit: bytes.
    pub(crate) fn reserved(&self) -> usize {
        self.sums.responses.load(Relaxed)
    }

    /// All memory in the budget. Unit: bytes.
    pub(crate) fn held(&self) -> usize {
        self.sums.all.load(Relaxed)
    }

    /// Number of calls that wait for memory.
    pub(crate) fn waiting(&self) -> usize {
        Arc::strong_count(&self.waiting) - 1
    }

    /// Counts a refusal. Code and text are those that etcd's clients know for an overload.
    pub(crate) fn refuse(&self) -> Status {
        self.refusals.fetch_add(1, Relaxed);
        Status::resource_exhausted(Error::TooManyRequests.text())
    }

    /// Lets a response share values, unless much was written since the oldest such response began. All
    /// of them together then keep no more than the store had at that time, and half a budget.
    pub(crate) fn share_values(&self, written: u64) -> Option<Sharing> {
        let mut oldest = self.sharing.lock();
        let sharing = oldest.upgrade().unwrap_or_else(|| Arc::new(written));
        *oldest = Arc::downgrade(&sharing);
        (written.saturating_sub(*sharing) <= self.parts(2) as u64).then_some(sharing)
    }

    fn parts(&self, number: usize) -> usize {
        self.bytes / 4 * number
    }

    /// Whether memory was lacking since the last call.
    pub(super) fn take_shortage(&self) -> bool {
        self.is_short.swap(false, Relaxed) || self.held() > self.parts(Use::Transfer.ceiling())
    }

    /// Returns the large connections, and takes the small ones off the list.
    pub(super) fn large_connections(&self) -> Vec<Arc<ConnectionBudget>> {
        let mut large = self.large.lock();
        let mut connections: Vec<_> = large.iter().filter_map(Weak::upgrade).collect();
        connections.retain(|connection_budget| {
            let is_large = connection_budget.held.load(Relaxed) >= LARGE;
            connection_budget.is_listed.store(is_large, Relaxed);
            is_large
        });
        *large = connections.iter().map(Arc::downgrade).collect();
        connections
    }
}

/// One connection's part of the budget.
#[derive(Default)]
pub(crate) struct ConnectionBudget {
    pub(crate) budget: Arc<Budget>,
    held: AtomicUsize,
    /// The part of `held` that is only needed until the client has sent or taken it.
    pub(super) in_transit: AtomicUsize,
    is_listed: AtomicBool,
    /// A call of the connection has named a user.
    pub(crate) has_login: AtomicBool,
    /// The client has sent or taken a part of a message since the last tick.
    pub(super) has_moved: AtomicBool,
    /// How often it has done so.
    moves: AtomicU64,
    pub(super) silent_ticks: AtomicU64,
    /// Closes the connection; `None` if there is none.
    pub(super) closing: Option<Arc<Notify>>,
    /// Its calls wait for memory in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
}

impl ConnectionBudget {
    pub(crate) fn new(budget: &Arc<Budget>, closing: Option<Arc<Notify>>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), closing, ..Self::default() })
    }

    /// Notes that the client has sent or taken a part of a message.
    pub(crate) fn note_progress(&self) {
        self.has_moved.store(true, Relaxed);
        self.moves.fetch_add(1, Relaxed);
    }

    /// Whether the connection holds more than any may.
    pub(crate) fn exceeds_minimum(&self) -> bool {
        self.held.load(Relaxed) > SMALL
    }

    /// A reservation of no bytes.
    pub(crate) fn reserve(self: &Arc<Self>, purpose: Use) -> Reservation {
        self.reserve_for(purpose, self.has_login.load(Relaxed))
    }

    /// As [`ConnectionBudget::reserve`], for a call that has a login or not, whatever the other calls
    /// of its connection have.
    pub(crate) fn reserve_for(self: &Arc<Self>, purpose: Use, has_login: bool) -> Reservation {
        let lacks_login = !has_login && self.budget.needs_login.load(Relaxed);
        Reservation { connection_budget: Arc::clone(self), purpose, lacks_login, bytes: 0 }
    }

    /// A reservation of `bytes`, if there is room.
    pub(crate) fn try_reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.reserve(purpose);
        reservation.try_set(bytes).then_some(reservation)
    }

    /// Waits until there is room for `bytes`.
    ///
    /// # Errors
    /// A refusal, after [`WAIT_MAX`].
    pub(crate) async fn wait_for(
        self: &Arc<Self>,
        purpose: Use,
        bytes: usize,
    ) -> Result<Reservation, Status> {
        self.wait(purpose, bytes, false).await
    }

    /// The same for a stream, whose client may read others first. It waits as long as the connection moves.
    ///
    /// # Errors
    /// A refusal, after [`WAIT_MAX`] without progress.
    pub(crate) async fn wait_in_turn(
        self: &Arc<Self>,
        bytes: usize,
    ) -> Result<Reservation, Status> {
        self.wait(Use::Response, bytes, true).await
    }

    async fn wait(
        self: &Arc<Self>,
        purpose: Use,
        bytes: usize,
        is_patient: bool,
    ) -> Result<Reservation, Status> {
        let mut reservation = self.reserve(purpose);
        if reservation.try_set(bytes) {
            return Ok(reservation);
        }
        let connection_budget = Arc::clone(self);
        let waiting = Arc::clone(&self.budget.waiting);
        let room = async move {
            let _waiting = waiting;
            let _first = connection_budget.queue.lock().await;
            while !reservation.try_set(bytes) {
                tokio::time::sleep(WAIT_STEP).await;
            }
            reservation
        };
        let this = Arc::clone(self);
        let in_time = async move {
            let mut room = std::pin::pin!(room);
            loop {
                let moves = this.moves.load(Relaxed);
                match tokio::time::timeout(WAIT_MAX, &mut room).await {
                    Ok(reservation) => return Ok(reservation),
                    Err(_) if is_patient && this.moves.load(Relaxed) != moves => {}
                    Err(_) => return Err(this.budget.refuse()),
                }
            }
        };
        Job::spawn(in_time).await?
    }
}

/// Memory in the budget, until it is dropped.
pub(crate) struct Reservation {
    connection_budget: Arc<ConnectionBudget>,
    purpose: Use,
    lacks_login: bool,
    bytes: usize,
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size, whether there is room or not. This is for memory that exists already.
    pub(crate) fn set(&mut self, bytes: usize) {
        let Self { connection_budget, purpose, .. } = &*self;
        // A response counts for at most half of what its kind may hold. So none is impossible, and no single
        // slow reader makes another one wait.
        let is_response = matches!(purpose, Use::Response | Use::Backlog);
        let most = match purpose {
            Use::Response => connection_budget.budget.parts(RESPONSES) / 2,
            Use::Backlog => connection_budget.budget.parts(BACKLOG) / 2,
            _ => usize::MAX,
        };
        let sums = &connection_budget.budget.sums;
        let bytes = bytes.min(most);
        let change = bytes.wrapping_sub(self.bytes);
        if change == 0 {
            return;
        }
        for (is_part, sum) in [
            (true, &sums.all),
            (true, &connection_budget.held),
            (is_response, &sums.responses),
            (*purpose == Use::Backlog, &sums.backlog),
            (*purpose == Use::Stream, &sums.streams),
            (*purpose == Use::Lease, &sums.leases),
            (self.lacks_login, &sums.without_login),
            (is_response || *purpose == Use::Transfer, &connection_budget.in_transit),
        ] {
            if is_part {
                let before = sum.fetch_add(change, Relaxed);
                assert!(
                    before >= self.bytes,
                    "a sum of the budget includes each of its reservations"
                );
            }
        }
        if connection_budget.held.load(Relaxed) >= LARGE
            && !connection_budget.is_listed.swap(true, Relaxed)
        {
            connection_budget.budget.large.lock().push(Arc::downgrade(connection_budget));
        }
        self.bytes = bytes;
    }

    /// Changes the size if there is room. Returns whether there was.
    #[must_use]
    pub(crate) fn try_set(&mut self, bytes: usize) -> bool {
        let before = self.bytes;
        // Counted first, so that two threads cannot both take the last room.
        self.set(bytes);
        let fits = self.bytes <= before || self.is_within_limits();
        if !fits {
            self.set(before);
        }
        fits
    }

    /// Whether the budget, as it is, has room for this kind of reservation.
    pub(crate) fn is_within_limits(&self) -> bool {
        let ConnectionBudget { budget, held, closing, .. } = &*self.connection_budget;
        let sums = &budget.sums;
        let own = held.load(Relaxed);
        let is_below = |sum: &AtomicUsize, parts| sum.load(Relaxed) <= budget.parts(parts);
        if own <= SMALL {
            return true;
        }
        // Connections with no more than an even share get one part more of each bound.
        let extra = || {
            let even_share = budget.parts(SHARED) / budget.large.lock().len().max(1);
            usize::from(closing.is_some() && own <= even_share.min(budget.bytes))
        };
        if self.lacks_login && !is_below(&sums.without_login, 3) {
            let is_modest = own <= budget.bytes / 16;
            if !is_modest || !is_below(&sums.without_login, 4) {
                return false;
            }
        }
        let has_room = |extra: usize| match self.purpose {
            // One response is always possible.
            Use::Response | Use::Backlog if sums.responses.load(Relaxed) <= self.bytes => true,
            Use::Lease if is_below(&sums.leases, 1) => true,
            Use::Backlog
                if sums.backlog.load(Relaxed) > self.bytes
                    && !is_below(&sums.backlog, BACKLOG + extra) =>
            {
                false
            }
            Use::Response | Use::Backlog if !is_below(&sums.responses, RESPONSES + extra) => false,
            Use::Stream if !is_below(&sums.streams, STREAMS + extra) => false,
            purpose => is_below(&sums.all, purpose.ceiling() + extra),
        };
        if has_room(0) {
            return true;
        }
        budget.is_short.store(true, Relaxed);
        has_room(extra())
    }
}

impl std::fmt::Debug for Reservation {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "a reservation of {} bytes", self.bytes)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    fn connections<const N: usize>() -> [Arc<ConnectionBudget>; N] {
        let budget = Arc::new(Budget::new(512 << 20));
        std::array::from_fn(|_| ConnectionBudget::new(&budget, Some(Arc::default())))
    }

    fn all_it_gets(connection_budget: &Arc<ConnectionBudget>, purpose: Use) -> Vec<Reservation> {
        std::iter::from_fn(|| connection_budget.try_reserve(purpose, MIB)).collect()
    }

    #[test]
    fn lagging_clients_leave_room_for_prompt_ones() {
        let budget = Arc::new(Budget::new(512 << 20));
        let reservation = |purpose, bytes| {
            ConnectionBudget::new(&budget, Some(Arc::default())).try_reserve(purpose, bytes)
        };
        let lagging = Vec::from_iter(std::iter::from_fn(|| reservation(Use::Backlog, LARGE)));
        assert!(lagging.len() > 100 && reservation(Use::Response, 16 << 20).is_some());
    }

    #[test]
    fn one_connection_may_use_all_room_and_is_refused_first() {
        let [large, modest] = connections();
        let held = all_it_gets(&large, Use::Response);
        assert_eq!(held.len(), 112);
        assert!(modest.try_reserve(Use::Response, 16 * MIB).is_some());
        assert!(large.try_reserve(Use::Transfer, 20 * MIB).is_some(), "its writes go on");
        drop(held);
        assert!(large.try_reserve(Use::Response, usize::MAX).is_some(), "no size is impossible");
        assert_eq!(large.budget.held(), 0);
    }

    #[test]
    fn no_mix_of_connections_exceeds_the_budget_or_stops_leases() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let connections = connections::<40>();
            let mut reservations = Vec::new();
            let budget = &connections[0].budget;
            for _ in 0..3000 {
                let purpose = [Use::Response, Use::Stream, Use::Transfer][random.usize(..3)];
                let connection_budget = &connections[random.usize(..40)];
                let bytes = 1 << random.u32(12..24);
                reservations.extend(connection_budget.try_reserve(purpose, bytes));
                if random.u8(..4) == 0 && !reservations.is_empty() {
                    reservations.swap_remove(random.usize(..reservations.len()));
                }
                assert!(budget.held() <= budget.parts(12) + 40 * SMALL, "seed {seed}");
                assert!(connection_budget.try_reserve(Use::Lease, 4096).is_some(), "seed {seed}");
            }
            assert!(budget.held() > 2 * budget.bytes, "seed {seed} has not filled the budget");
        }
    }

    #[test]
    fn idle_streams_leave_room_for_responses() {
        let [proxy, other] = connections();
        let _streams = all_it_gets(&proxy, Use::Stream);
        assert!(proxy.try_reserve(Use::Response, usize::MAX).is_some());
        let responses = all_it_gets(&proxy, Use::Response);
        assert_eq!(responses.len(), 48);
        assert!(other.try_reserve(Use::Response, 2 * MIB).is_some());
    }

    #[test]
    fn values_are_shared_only_while_little_was_written_beside_a_response() {
        let budget = Budget::new(512 << 20);
        let oldest = budget.share_values(5 << 30).expect("the first");
        let later = budget.share_values((5 << 30) + (32 << 20)).expect("half a budget later");
        drop(oldest);
        assert!(budget.share_values((5 << 30) + (33 << 20)).is_none());
        drop(later);
        assert!(budget.share_values(6 << 30).is_some());
    }

    #[test]
    fn callers_without_a_login_get_a_third() {
        let [stranger, other, user] = connections();
        user.budget.needs_login.store(true, Relaxed);
        user.has_login.store(true, Relaxed);
        let held = all_it_gets(&stranger, Use::Stream);
        assert_eq!(held.len(), 48);
        assert!(other.try_reserve(Use::Transfer, 5 * MIB).is_none());
        assert!(
            other.try_reserve(Use::Transfer, 2 * MIB).is_some(),
            "its first call may be a long put"
        );
        assert_eq!(all_it_gets(&user, Use::Transfer).len(), 112);
    }
}
