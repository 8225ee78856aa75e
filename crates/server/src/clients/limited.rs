//! Records which clients have had calls delayed or refused, for `doctor`, the event log and a
//! metric.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kelson_report::text::shortened;
use parking_lot::Mutex;

use super::client::Client;
use crate::events::{LIMITED, emit_warning};

/// A call counts as delayed if it has waited this long behind other calls of its own client.
pub(crate) const DELAY_MIN: Duration = Duration::from_millis(100);
/// A client's row is dropped when none of its calls was delayed or refused for this long.
const ROW_LIFETIME: Duration = Duration::from_secs(300);
/// The maximum number of rows, which also bounds the number of series of the metric.
const ROWS_MAX: usize = 32;
/// The minimum time between two events about limited clients in the event log.
const EVENT_INTERVAL: Duration = Duration::from_secs(1);

/// Whether a call was delayed or refused, and for lack of which resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Limit {
    ReplicationDelay,
    ReplicationRefusal,
    ReadDelay,
    MemoryRefusal,
    SpaceRefusal,
}

impl Limit {
    /// The outcome and the resource, as reports and the metric name them.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::ReplicationDelay => ("delayed", "throughput"),
            Self::ReplicationRefusal => ("refused", "throughput"),
            Self::ReadDelay => ("delayed", "read threads"),
            Self::MemoryRefusal => ("refused", "memory"),
            Self::SpaceRefusal => ("refused", "space"),
        }
    }
}

/// The delayed or refused calls of one client on one key prefix.
#[derive(Clone)]
pub(crate) struct Row {
    pub(crate) client: Arc<Client>,
    /// The prefix, escaped for display. It is empty if no call has named a key.
    pub(crate) prefix: String,
    pub(crate) limit: Limit,
    pub(crate) calls: u64,
    pub(crate) last_call: Instant,
    has_event: bool,
}

#[derive(Default)]
struct Table {
    rows: Vec<Row>,
    last_event: Option<Instant>,
}

/// The clients whose calls were delayed or refused in the last few minutes.
#[derive(Default)]
pub(crate) struct Limited(Mutex<Table>);

impl Limited {
    /// Counts a delayed or refused call. If the table is full, the row with the fewest calls is
    /// evicted.
    pub(super) fn count(&self, client: &Arc<Client>, prefix: &[u8], limit: Limit) {
        let prefix = shortened(prefix);
        let now = Instant::now();
        let mut table = self.0.lock();
        let Table { rows, last_event } = &mut *table;
        rows.retain(|row| now < row.last_call + ROW_LIFETIME);
        let is_same = |row: &Row| {
            Arc::ptr_eq(&row.client, client) && row.limit == limit && row.prefix == prefix
        };
        let position = rows.iter().position(is_same).unwrap_or_else(|| {
            rows.sort_by_key(|row| std::cmp::Reverse(row.calls));
            rows.truncate(ROWS_MAX - 1);
            let client = Arc::clone(client);
            let prefix = prefix.clone();
            rows.push(Row { client, prefix, limit, calls: 0, last_call: now, has_event: false });
            rows.len() - 1
        });
        let row = &mut rows[position];
        row.calls += 1;
        row.last_call = now;
        if row.has_event || last_event.is_some_and(|last| now < last + EVENT_INTERVAL) {
            return;
        }
        row.has_event = true;
        *last_event = Some(now);
        drop(table);
        let (outcome, resource) = limit.names();
        let name = &client.name;
        let detail =
            format!("Calls of {name} on \"{prefix}\" are {outcome} for lack of {resource}");
        emit_warning(LIMITED, None, "limiting a client", &detail);
    }

    /// Returns the rows of the clients whose calls were delayed or refused within [`ROW_LIFETIME`].
    pub(crate) fn rows(&self) -> Vec<Row> {
        let mut table = self.0.lock();
        table.rows.retain(|row| row.last_call.elapsed() < ROW_LIFETIME);
        table.rows.clone()
    }
}
