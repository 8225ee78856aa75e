//! Who calls this member and what that costs. `call` follows one call through the layers, and `window`
//! sums up the calls of the last minutes. `budget` limits the memory that each `client`
//! causes, and `stalls` ends responses that nobody reads when their memory is needed. `throttle` makes
//! large responses give way. `audit` logs who has changed what.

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

/// Most clients that are told apart. Further ones count as one.
const CLIENTS_MAX: usize = 16_384;

/// What the clients of one member do.
#[derive(Default)]
pub(crate) struct Activity {
    /// The limits that all clients share.
    pub budget: Arc<Budget>,
    /// The calls of the last minutes.
    pub window: Window,
    /// The responses that wait for their clients.
    pub stalls: Stalls,
    pub(crate) throttle: Throttle,
    /// Whether the data have changed during the last tick.
    pub(crate) is_written: AtomicBool,
    /// Where the changes of callers are logged.
    pub(crate) audit: Option<Audit>,
    pub(crate) tracer: Option<Tracer>,
    clients: Mutex<HashMap<ClientName, Arc<Client>>>,
}

impl Activity {
    /// Reads the flags. Call it inside the runtime.
    #[must_use]
    pub(crate) fn new(config: &Config) -> Self {
        // `serve` always sets the limit.
        let limit = Some(config.memory_limit.0).filter(|limit| *limit > 0);
        let budget = Arc::new(limit.map_or_else(Budget::default, Budget::new));
        Self { budget, tracer: Tracer::start(config), ..Self::default() }
    }

    /// Begins a call on a connection. Takes the header with a given name from `header`.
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

    /// A connection's part of the budget.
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

    /// The clients that are connected or were so lately.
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

    /// Lets time pass. `store_bytes` is the size of the data, and `is_written` says whether they have
    /// changed since the last call.
    pub(crate) fn tick(&self, store_bytes: u64, is_written: bool) {
        self.is_written.store(is_written, Relaxed);
        self.window.tick();
        self.stalls.tick(&self.budget);
        self.clients
            .lock()
            .retain(|_, client| client.share.tick(store_bytes) || Arc::strong_count(client) > 1);
    }
}
