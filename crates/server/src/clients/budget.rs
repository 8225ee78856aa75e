//! The single budget for all memory that clients cause the member to hold: requests, streams,
//! queues and responses. Each connection has a `ConnectionBudget`, and each allocation has a
//! `Reservation` for as long as it exists.
//!
//! No call waits while the budget has room. Each `Use` has a ceiling, so that allocations that can
//! wait leave room for allocations that cannot. Above each ceiling lies a reserve for the
//! connections that hold little memory (see `kelson_raft::fair`).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use kelson_api::Error;
use kelson_raft::fair::{Capacity, Flow, Held};
use kelson_storage::kind_and_group;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;

use super::client::Client;
use super::job::Job;
use super::limited::{Limit, Limited};

/// A response, or the memory that a connection holds, counts as large from this size on. Unit:
/// bytes.
pub(crate) const LARGE: usize = 256 << 10;
/// Responses are sent in chunks of this size. A response that fits into a chunk needs no
/// reservation. Unit: bytes.
pub(crate) const CHUNK: usize = 16 << 10;
/// A connection may always hold this much memory, even if the budget is exhausted. Unit: bytes.
pub(crate) const SMALL: usize = 64 << 10;

/// `--memory-limit` is divided into this many parts, and the bounds below are numbers of parts. All
/// clients together hold at most 12 parts.
const PARTS: u64 = 32;
/// A higher memory limit is capped at this value. Unit: bytes.
const LIMIT_MAX: u64 = 128 << 30;
/// The longest wait for memory, and the interval at which the first waiting call of each connection
/// retries.
const WAIT_MAX: Duration = Duration::from_secs(60);
const WAIT_STEP: Duration = Duration::from_millis(5);

/// The purpose of a reservation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// Keys and events that are being sent to a client. If memory is short, they can be read from
    /// the store later instead.
    Response,
    /// Responses for clients that lag behind. These may use only a part of the memory for
    /// `Response`, so that they do not delay clients that keep up.
    Backlog,
    /// Streams and watchers. Their memory stays reserved however long the client is idle.
    Stream,
    /// A stream of lease renewals.
    Lease,
    /// Received request data, and the queues of a connection.
    Transfer,
}

impl Use {
    /// The total use of the budget up to which a reservation of this kind is granted. Unit: 32nds
    /// of the memory limit.
    fn ceiling(self) -> usize {
        match self {
            Self::Response | Self::Backlog | Self::Stream | Self::Lease => 9,
            Self::Transfer => 10,
        }
    }
}

/// The limits for all responses, for all streams and for all backlogs. Idle streams never release
/// their memory, so they must leave room for responses. Unit: 32nds of the memory limit.
const RESPONSES: usize = 7;
const STREAMS: usize = 6;
const BACKLOG: usize = 3;

/// The reserved bytes, in total and by category.
#[derive(Default)]
struct Sums {
    all: AtomicUsize,
    responses: AtomicUsize,
    backlog: AtomicUsize,
    streams: AtomicUsize,
    leases: AtomicUsize,
    without_login: AtomicUsize,
}

/// A token that lets a response share values with the store without charging them to the budget. It
/// holds the store's cumulative count of written bytes at the token's creation.
pub(crate) type Sharing = Arc<u64>;

/// The memory budget that all clients share.
pub(crate) struct Budget {
    /// An eighth of the memory limit. One connection may hold this much even while other
    /// connections demand as much.
    pub bytes: usize,
    sums: Sums,
    /// Each call that waits for memory holds a clone of this handle, so the reference count gives
    /// the number of waiting calls.
    waiting: Arc<()>,
    /// The connections that have held at least [`LARGE`] bytes since the previous tick.
    large: Mutex<Vec<Weak<ConnectionBudget>>>,
    /// The [`Sharing`] token, alive while any response shares values with the store. It holds the
    /// store's cumulative count of written bytes from when that sharing began.
    sharing: Mutex<Weak<u64>>,
    /// Whether a reservation has found the budget full, apart from its reserve, since the previous
    /// tick.
    is_short: AtomicBool,
    pub(crate) needs_login: AtomicBool,
    /// The number of calls that were refused or aborted.
    pub refusals: AtomicU64,
    /// The clients whose calls were delayed or refused.
    pub(crate) limited: Limited,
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
            limited: Limited::default(),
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

    /// Allows a response to share values with the store, unless much data was written since the
    /// oldest sharing response began. All sharing responses together therefore retain at most the
    /// store's contents at that time, plus half of `bytes`. `written` is the store's cumulative
    /// count of written bytes.
    pub(crate) fn share_values(&self, written: u64) -> Option<Sharing> {
        let mut oldest = self.sharing.lock();
        let sharing = oldest.upgrade().unwrap_or_else(|| Arc::new(written));
        *oldest = Arc::downgrade(&sharing);
        (written.saturating_sub(*sharing) <= self.parts(2) as u64).then_some(sharing)
    }

    fn parts(&self, number: usize) -> usize {
        self.bytes / 4 * number
    }

    /// Returns whether memory has been short since the previous call, and resets the flag.
    pub(super) fn take_shortage(&self) -> bool {
        self.is_short.swap(false, Relaxed) || self.held() > self.parts(Use::Transfer.ceiling())
    }

    /// Returns the connections that hold at least [`LARGE`] bytes, and removes all others from the
    /// list.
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
    /// The client that the connection belongs to. It is known from the first call on.
    pub(super) client: OnceLock<Arc<Client>>,
    /// The key prefix to report if a call is delayed or refused before it has named a key.
    last_prefix: Mutex<Vec<u8>>,
    /// The duration of the connection's last long read, as an estimate for its next one. Unit:
    /// microseconds.
    pub(super) read_micros: AtomicUsize,
    held: AtomicUsize,
    /// The part of `held` that is needed only until the client has finished sending a request or
    /// reading a response.
    pub(super) in_transit: AtomicUsize,
    is_listed: AtomicBool,
    /// Whether a call on this connection has identified a user.
    pub(crate) has_login: AtomicBool,
    /// Whether the client has sent or read a part of a message since the previous tick.
    pub(super) has_progressed: AtomicBool,
    /// How many times the client has sent or read a part of a message.
    progress_count: AtomicU64,
    pub(super) silent_ticks: AtomicU64,
    /// Notifying this closes the connection. It is `None` for a budget that belongs to no
    /// connection.
    pub(super) closing: Option<Arc<Notify>>,
    /// Makes the calls of the connection wait for memory in the order of their arrival.
    queue: tokio::sync::Mutex<()>,
}

impl ConnectionBudget {
    pub(crate) fn new(budget: &Arc<Budget>, closing: Option<Arc<Notify>>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), closing, ..Self::default() })
    }

    /// Identifies the connection and its client in a fair queue.
    pub(crate) fn flow(&self) -> Flow {
        let client = self.client.get().map_or(0, |client| Arc::as_ptr(client).addr());
        Flow { client, connection: std::ptr::from_ref(self).addr() }
    }

    /// Remembers the prefix of `key` for reports of limited calls. An empty key changes nothing.
    pub(crate) fn note_prefix(&self, key: &[u8]) {
        if !key.is_empty() {
            kind_and_group(key).0.clone_into(&mut self.last_prefix.lock());
        }
    }

    /// Reports a call on `key` that was delayed or refused.
    pub(crate) fn report(&self, limit: Limit, key: &[u8]) {
        self.note_prefix(key);
        if let Some(client) = self.client.get() {
            let prefix = self.last_prefix.lock().clone();
            self.budget.limited.count(client, &prefix, limit);
        }
    }

    /// Counts a refusal for lack of memory. Returns the error that etcd's clients recognize as
    /// overload.
    pub(crate) fn refuse(&self) -> Status {
        self.budget.refusals.fetch_add(1, Relaxed);
        self.report(Limit::MemoryRefusal, &[]);
        Status::resource_exhausted(Error::TooManyRequests.text())
    }

    /// Records that the client has sent or read a part of a message.
    pub(crate) fn note_progress(&self) {
        self.has_progressed.store(true, Relaxed);
        self.progress_count.fetch_add(1, Relaxed);
    }

    /// Whether the connection holds more than the [`SMALL`] amount that every connection is
    /// guaranteed.
    pub(crate) fn exceeds_minimum(&self) -> bool {
        self.held.load(Relaxed) > SMALL
    }

    /// Creates an empty reservation.
    pub(crate) fn reserve(self: &Arc<Self>, purpose: Use) -> Reservation {
        self.reserve_for(purpose, self.has_login.load(Relaxed))
    }

    /// Like [`ConnectionBudget::reserve`], but `has_login` states whether this call is
    /// authenticated, regardless of the other calls on the connection.
    pub(crate) fn reserve_for(self: &Arc<Self>, purpose: Use, has_login: bool) -> Reservation {
        let lacks_login = !has_login && self.budget.needs_login.load(Relaxed);
        Reservation {
            connection_budget: Arc::clone(self),
            purpose,
            lacks_login,
            bytes: 0,
            client_bytes: 0,
        }
    }

    /// Reserves `bytes`. Returns `None` if the budget has no room.
    pub(crate) fn try_reserve(self: &Arc<Self>, purpose: Use, bytes: usize) -> Option<Reservation> {
        let mut reservation = self.reserve(purpose);
        reservation.try_set(bytes).then_some(reservation)
    }

    /// Waits until there is room for `bytes`, and reserves them.
    ///
    /// # Errors
    /// The call is refused after waiting for [`WAIT_MAX`].
    pub(crate) async fn wait_for(
        self: &Arc<Self>,
        purpose: Use,
        bytes: usize,
    ) -> Result<Reservation, Status> {
        self.wait(purpose, bytes, false).await
    }

    /// Like [`ConnectionBudget::wait_for`], but for a stream, whose client may read other streams
    /// first. The wait continues as long as the client sends or reads any data.
    ///
    /// # Errors
    /// The call is refused after [`WAIT_MAX`] without progress on the connection.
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
                let progress_count = this.progress_count.load(Relaxed);
                match tokio::time::timeout(WAIT_MAX, &mut room).await {
                    Ok(reservation) => return Ok(reservation),
                    Err(_) if is_patient && this.progress_count.load(Relaxed) != progress_count => {
                    }
                    Err(_) => return Err(this.refuse()),
                }
            }
        };
        Job::spawn(in_time).await?
    }
}

/// An amount of memory that is charged to the budget until this value is dropped.
pub(crate) struct Reservation {
    connection_budget: Arc<ConnectionBudget>,
    purpose: Use,
    lacks_login: bool,
    bytes: usize,
    /// The part of `bytes` that is charged to the client. The client is unknown before the
    /// connection's first call.
    client_bytes: usize,
}

impl Reservation {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the size, whether there is room or not. This is for memory that exists already.
    pub(crate) fn set(&mut self, bytes: usize) {
        let Self { connection_budget, purpose, .. } = &*self;
        // A response is charged at most half of the limit for its kind. This way a response of any
        // size can be sent, and a single slow reader cannot make another reader wait.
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
        if let Some(client) = connection_budget.client.get() {
            client.held.fetch_add(bytes.wrapping_sub(self.client_bytes), Relaxed);
            self.client_bytes = bytes;
        }
        self.bytes = bytes;
    }

    /// Changes the size if the budget has room. Returns whether the size was changed.
    #[must_use]
    pub(crate) fn try_set(&mut self, bytes: usize) -> bool {
        let before = self.bytes;
        // The new size is charged before the check, so that two threads cannot both take the last
        // free bytes.
        self.set(bytes);
        let fits = self.bytes <= before || self.has_room_after(self.bytes - before);
        if !fits {
            self.set(before);
        }
        fits
    }

    /// Whether the budget currently has room for this kind of reservation.
    pub(crate) fn is_within_limits(&self) -> bool {
        self.has_room_after(0)
    }

    /// Whether the budget has room for this reservation, which has just grown by `growth` bytes.
    fn has_room_after(&self, growth: usize) -> bool {
        let ConnectionBudget { budget, held, closing, client, .. } = &*self.connection_budget;
        let sums = &budget.sums;
        let own = held.load(Relaxed);
        let is_below = |sum: &AtomicUsize, parts| sum.load(Relaxed) <= budget.parts(parts);
        if own <= SMALL {
            return true;
        }
        if self.lacks_login && !is_below(&sums.without_login, 3) {
            let is_modest = own <= budget.bytes / 16;
            if !is_modest || !is_below(&sums.without_login, 4) {
                return false;
            }
        }
        let of_client = client.get().map_or(own, |client| client.held.load(Relaxed));
        let before = Held {
            connection: own.saturating_sub(growth),
            client: of_client.saturating_sub(growth),
        };
        let has_room = |reserve: usize| {
            let admits = |sum: &AtomicUsize, parts| {
                Capacity { common: budget.parts(parts), reserve }.admits(sum.load(Relaxed), before)
            };
            match self.purpose {
                // A response is always admitted if it is the only one.
                Use::Response | Use::Backlog if sums.responses.load(Relaxed) <= self.bytes => true,
                Use::Lease if is_below(&sums.leases, 1) => true,
                Use::Backlog
                    if sums.backlog.load(Relaxed) > self.bytes
                        && !admits(&sums.backlog, BACKLOG) =>
                {
                    false
                }
                Use::Response | Use::Backlog if !admits(&sums.responses, RESPONSES) => false,
                Use::Stream if !admits(&sums.streams, STREAMS) => false,
                purpose => admits(&sums.all, purpose.ceiling()),
            }
        };
        if has_room(0) {
            return true;
        }
        budget.is_short.store(true, Relaxed);
        // The watch hub has a budget without a connection, and gets no part of the reserve.
        closing.is_some() && has_room(budget.parts(1))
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
    fn leaked_streams_leave_room_for_a_modest_connection() {
        let [modest, leakers @ ..] = connections::<11>();
        let _watchers = modest.try_reserve(Use::Stream, 100 << 10).expect("room");
        let leak = |leaker| {
            std::iter::from_fn(move || ConnectionBudget::try_reserve(leaker, Use::Stream, 4096))
        };
        let _leaked = Vec::from_iter(leakers.iter().flat_map(leak));
        assert!(modest.try_reserve(Use::Stream, 4096).is_some());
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
