//! Fair sharing of a resource among clients, and among the connections of each client.
//!
//! Work that can wait goes through a [`FairQueue`]. A request that cannot wait is accepted or refused by
//! [`Capacity::admits`]. Neither limits a connection while no other connection needs the resource.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};

use foldhash::fast::RandomState;

/// A connection may use the reserve only while its holdings are at most the unused reserve divided
/// by this number.
const CONNECTION_FRACTION: usize = 16;
/// The size of the reserve divided by this number is kept for light clients. A client counts as
/// light while it holds no more than the unused reserve.
const CLIENT_FRACTION: usize = 4;

/// Identifies the connection that work comes from, and the client that the connection belongs to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Flow {
    /// A number that all connections of the client have in common.
    pub client: usize,
    /// A number that no other open connection has.
    pub connection: usize,
}

impl Flow {
    /// The flow of the member's own work, which comes from no client.
    pub const MEMBER: Self = Self { client: 0, connection: 0 };
}

/// How much of a resource a connection holds, and how much all connections of its client hold together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// The amount that the connection holds.
    pub connection: usize,
    /// The amount that all connections of the client hold, including this connection.
    pub client: usize,
}

/// The size of a resource.
#[derive(Clone, Copy, Debug)]
pub struct Capacity {
    /// The part of the resource that any connection may use, however much it already holds.
    pub common: usize,
    /// An additional amount, which only connections with small holdings may use.
    pub reserve: usize,
}

impl Capacity {
    /// Whether a connection may take more of the resource. `held` is the amount that it already
    /// has, and `total` is the resulting use by all connections.
    ///
    /// The threshold for the reserve falls as the reserve fills, as with the dynamic thresholds of
    /// shared packet buffers. Each greedy connection therefore stops at a fraction of the reserve
    /// left by the earlier connections.
    #[must_use]
    pub fn admits(self, total: usize, held: Held) -> bool {
        let Some(left) = self.common.saturating_add(self.reserve).checked_sub(total) else {
            return false;
        };
        total <= self.common
            || held.connection <= left / CONNECTION_FRACTION
                && (held.client <= left || left > self.reserve / CLIENT_FRACTION)
    }
}

/// The position of an item in a [`FairQueue`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    /// The item's virtual finish time. Items are served in the order of this time.
    finish: u128,
    arrival: u64,
}

struct Queued<T> {
    flow: Flow,
    cost: usize,
    item: T,
}

/// The queued items of one connection.
struct ConnectionBacklog {
    cost: usize,
    /// The virtual finish time of the last item.
    finish: u128,
}

/// The queued items of one client.
#[derive(Default)]
struct ClientBacklog {
    cost: usize,
    connections: usize,
}

/// A queue with self-clocked fair queueing. Each client with queued items gets the same share of the total cost,
/// and its connections divide that share. The items of one connection keep their order.
pub struct FairQueue<T> {
    items: BTreeMap<Ticket, Queued<T>>,
    connections: HashMap<Flow, ConnectionBacklog, RandomState>,
    clients: HashMap<usize, ClientBacklog, RandomState>,
    /// The virtual time: the finish time of the last item that was served.
    now: u128,
    arrivals: u64,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self {
            items: BTreeMap::new(),
            connections: HashMap::default(),
            clients: HashMap::default(),
            now: 0,
            arrivals: 0,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adds an item. A cost of 0 counts as 1.
    pub fn push(&mut self, flow: Flow, cost: usize, item: T) -> Ticket {
        let cost = cost.max(1);
        let client = self.clients.entry(flow.client).or_default();
        let connection = self.connections.entry(flow).or_insert_with(|| {
            client.connections += 1;
            ConnectionBacklog { cost: 0, finish: 0 }
        });
        client.cost += cost;
        connection.cost += cost;
        // The cost is weighted by the number of the client's connections, so that a client cannot
        // increase its share by opening more connections.
        connection.finish =
            connection.finish.max(self.now) + cost as u128 * client.connections as u128;
        self.arrivals += 1;
        let ticket = Ticket { finish: connection.finish, arrival: self.arrivals };
        self.items.insert(ticket, Queued { flow, cost, item });
        ticket
    }

    /// The items in the order in which they will be served, each with its ticket and its flow.
    pub fn iter(&self) -> impl Iterator<Item = (Ticket, Flow, &T)> {
        self.items.iter().map(|(ticket, queued)| (*ticket, queued.flow, &queued.item))
    }

    /// Takes an item out in order to serve it.
    pub fn take(&mut self, ticket: Ticket) -> Option<T> {
        self.now = self.now.max(ticket.finish);
        self.cancel(ticket)
    }

    /// Takes an item out without serving it.
    pub fn cancel(&mut self, ticket: Ticket) -> Option<T> {
        let Queued { flow, cost, item } = self.items.remove(&ticket)?;
        if let (Entry::Occupied(mut connection), Entry::Occupied(mut client)) =
            (self.connections.entry(flow), self.clients.entry(flow.client))
        {
            connection.get_mut().cost -= cost;
            client.get_mut().cost -= cost;
            if connection.get().cost == 0 {
                connection.remove();
                client.get_mut().connections -= 1;
            }
            if client.get().cost == 0 {
                client.remove();
            }
        }
        Some(item)
    }

    /// The cost of the queued items of a connection and of its client.
    #[must_use]
    pub fn backlog(&self, flow: Flow) -> Held {
        Held {
            connection: self.connections.get(&flow).map_or(0, |backlog| backlog.cost),
            client: self.clients.get(&flow.client).map_or(0, |backlog| backlog.cost),
        }
    }

    /// Whether a connection's queued items and one more item of `cost` amount to at least half the
    /// mean backlog of its client's connections.
    #[must_use]
    pub fn is_heavy(&self, flow: Flow, cost: usize) -> bool {
        let own = self.backlog(flow).connection + cost;
        self.clients
            .get(&flow.client)
            .is_none_or(|client| 2 * own * client.connections >= client.cost)
    }

    /// The number of queued items.
    #[must_use]
    pub fn count(&self) -> usize {
        self.items.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(client: usize, connection: usize) -> Flow {
        Flow { client, connection }
    }

    fn pop<T>(queue: &mut FairQueue<T>) -> Option<T> {
        let (ticket, ..) = queue.iter().next()?;
        queue.take(ticket)
    }

    #[test]
    fn a_small_item_passes_the_backlog_of_other_connections() {
        for modest in [flow(1, 1000), flow(2, 1000)] {
            let mut queue = FairQueue::default();
            for number in 0..500 {
                queue.push(flow(1, number % 50), 200_000, "large");
            }
            (0..100).for_each(|_| assert!(pop(&mut queue).is_some()));
            queue.push(modest, 1000, "small");
            let before = std::iter::from_fn(|| pop(&mut queue)).position(|item| item == "small");
            assert!(before <= Some(2), "{before:?}");
        }
    }

    #[test]
    fn clients_get_equal_shares_whatever_their_connections_and_costs() {
        let mut queue = FairQueue::default();
        for number in 0..10_000 {
            queue.push(flow(1, number % 100), 10, (0, 10));
            queue.push(flow(2, 100), 70, (1, 70));
        }
        let mut served = [0_usize; 2];
        for (client, cost) in std::iter::from_fn(|| pop(&mut queue)).take(5000) {
            served[client] += cost;
        }
        assert!(served[0].abs_diff(served[1]) < served[0] / 20, "{served:?}");
    }

    #[test]
    fn each_connection_keeps_its_order_and_an_empty_queue_keeps_no_state() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut queue = FairQueue::default();
        let mut last = [0; 8];
        let mut serve = |(connection, number): (usize, u32)| {
            assert!(std::mem::replace(&mut last[connection], number) < number);
        };
        for number in 1..5000 {
            let connection = random.usize(..8);
            let cost = random.usize(..1000);
            let ticket = queue.push(flow(connection % 3, connection), cost, (connection, number));
            match random.u8(..4) {
                0 => assert!(queue.cancel(ticket).is_some()),
                1 | 2 => pop(&mut queue).into_iter().for_each(&mut serve),
                _ => {}
            }
        }
        std::iter::from_fn(|| pop(&mut queue)).for_each(serve);
        assert!(queue.connections.is_empty() && queue.clients.is_empty());
    }

    #[test]
    fn greedy_connections_leave_room_for_a_modest_one() {
        let capacity = Capacity { common: 48_000, reserve: 8000 };
        // After a few greedy connections, a light connection is admitted even if it has the same
        // client. After many, a light connection of another client is still admitted.
        for (connections, client_of_modest) in [(15, usize::MAX), (1000, 100)] {
            let mut total = 0;
            for _ in 0..connections {
                let mut held = Held { connection: 0, client: total };
                while capacity.admits(total + 1, held) {
                    total += 1;
                    held = Held { connection: held.connection + 1, client: total };
                }
            }
            assert!(total > capacity.common);
            assert!(capacity.admits(total + 1, Held { connection: 100, client: client_of_modest }));
        }
    }
}
