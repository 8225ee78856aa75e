//! Tracks the clients of this member and limits the resources that they use. `call` follows one RPC
//! through the layers, and `window` aggregates the RPCs of the last minutes. `budget` limits the
//! memory that each `client` uses, and `stalls` aborts the responses of slow readers when their
//! memory is needed. `throttle` slows large responses down while they delay other requests. `audit`
//! logs who has changed what.

pub(crate) mod audit;
pub(crate) mod blocking;
pub(crate) mod budget;
pub(crate) mod call;
pub(crate) mod client;
pub(crate) mod job;
pub(crate) mod latency;
pub(crate) mod limited;
pub(crate) mod remote;
mod share;
pub(crate) mod stalls;
pub(crate) mod throttle;
mod traces;
pub(crate) mod window;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use kelson_api::etcdserverpb::AlarmType;
use kelson_config::Config;
use kelson_raft::Node;
use kelson_storage::Reader;
use parking_lot::Mutex;

use audit::Audit;
use budget::{Budget, ConnectionBudget};
use call::Call;
use client::{Client, ClientName};
use remote::Remote;
use stalls::Stalls;
use throttle::Throttle;
use traces::Tracer;
use window::Window;

/// How often [`Activity::tick`] has to be called.
pub(crate) const TICK: Duration = Duration::from_secs(1);

/// The maximum number of clients that are tracked separately. All further clients share one entry.
const CLIENTS_MAX: usize = 16_384;

/// The statistics and the limits of all clients of one member.
#[derive(Default)]
pub(crate) struct Activity {
    /// The limits that all clients share.
    pub budget: Arc<Budget>,
    /// The calls of the last minutes.
    pub window: Window,
    /// The responses that are blocked because their clients are not reading.
    pub stalls: Stalls,
    pub(crate) throttle: Throttle,
    /// Whether the store's data changed between the two most recent ticks.
    pub(crate) is_written: AtomicBool,
    /// The audit log, if `--audit-log` is set.
    pub(crate) audit: Option<Audit>,
    pub(crate) tracer: Option<Tracer>,
    clients: Mutex<HashMap<ClientName, Arc<Client>>>,
}

impl Activity {
    /// Creates the state from the flags. This must be called inside the Tokio runtime.
    #[must_use]
    pub(crate) fn new(config: &Config) -> Self {
        // `serve` always sets the limit.
        let limit = Some(config.memory_limit.0).filter(|limit| *limit > 0);
        let budget = Arc::new(limit.map_or_else(Budget::default, Budget::new));
        Self { budget, tracer: Tracer::start(config), ..Self::default() }
    }

    /// Begins a call on a connection. `header` looks up a request header by name.
    pub(crate) fn begin<'a>(
        &self,
        remote: &Arc<Remote>,
        header: impl Fn(&str) -> Option<&'a [u8]>,
    ) -> Arc<Call> {
        let client = remote.client.get_or_init(|| {
            let agent = header("user-agent").or_else(|| header("grpcgateway-user-agent"));
            self.client(remote.name(agent.unwrap_or_default()))
        });
        let connection_budget = self.connection_budget(remote);
        connection_budget.client.get_or_init(|| Arc::clone(client));
        let call = Call::new(Arc::clone(client), remote.address, Arc::clone(connection_budget));
        if let Some(tracer) = &self.tracer {
            call.notes().trace = tracer.choose(header("traceparent"));
        }
        Arc::new(call)
    }

    /// Returns the connection's part of the budget, and creates it on first use.
    pub(crate) fn connection_budget<'a>(&self, remote: &'a Remote) -> &'a Arc<ConnectionBudget> {
        remote
            .connection_budget
            .get_or_init(|| ConnectionBudget::new(&self.budget, Some(Arc::clone(&remote.closing))))
    }

    fn client(&self, name: ClientName) -> Arc<Client> {
        let mut clients = self.clients.lock();
        let has_room = clients.len() < CLIENTS_MAX || clients.contains_key(&name);
        let entry = clients.entry(if has_room { name } else { ClientName::default() });
        Arc::clone(entry.or_insert_with_key(|name| {
            Arc::new(Client { name: name.clone(), ..Client::default() })
        }))
    }

    /// Returns the clients that are connected or were connected recently.
    pub(crate) fn clients(&self) -> Vec<Arc<Client>> {
        self.clients.lock().values().cloned().collect()
    }

    /// Calls [`Activity::tick`] with the state of the store, until the future is dropped.
    pub(crate) async fn run(self: Arc<Self>, node: Node, reader: Reader) {
        let mut ticker = node.ticker(TICK);
        loop {
            let before = reader.revision();
            self.budget.needs_login.store(reader.is_auth_enabled(), Relaxed);
            ticker.tick().await;
            let is_out_of_space = reader.alarms().iter().any(|on| on.alarm() == AlarmType::Nospace);
            self.stalls.compacted.store(reader.compacted(), Relaxed);
            self.stalls.is_out_of_space.store(is_out_of_space, Relaxed);
            self.tick(reader.sizes().in_use.unsigned_abs(), reader.revision() != before);
        }
    }

    /// Advances the statistics and the timeouts by one tick. `store_bytes` is the size of the
    /// stored data, and `is_written` is whether the data has changed since the previous tick.
    pub(crate) fn tick(&self, store_bytes: u64, is_written: bool) {
        self.is_written.store(is_written, Relaxed);
        self.window.tick();
        self.stalls.tick(&self.budget);
        self.clients
            .lock()
            .retain(|_, client| client.share.tick(store_bytes) || Arc::strong_count(client) > 1);
    }
}
