//! The reserve beyond the quota. While the store is full, the writes that keep Kubernetes alive are
//! charged to this reserve, and all other writes are refused before they are proposed.

use std::collections::HashMap;

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, TxnRequest};
use kelson_kubernetes::is_vital_write;
use kelson_raft::fair::{Capacity, Flow, Held};
use kelson_storage::StoreMaintenance;
use parking_lot::Mutex;

use super::cost::Cost;
use crate::app::App;

/// One connection may write 1/`QUOTA_FRACTION` of the quota into the reserve, and at least
/// `BYTES_MIN` bytes. 5,000 Kubernetes nodes write about 250 MB of Leases in ten minutes, and
/// kube-apiserver compacts each revision within that time.
const QUOTA_FRACTION: usize = 10;
const BYTES_MIN: usize = 16 << 20;
/// The reserve admits no more writes once the keys fill this share of their memory. Unit: percent.
const KEYS_FILL_MAX: i64 = 105;

/// Whether Kubernetes needs this put to stay alive, so that it may use the reserve beyond the
/// quota.
pub(crate) fn is_vital_put(put: &PutRequest) -> bool {
    !put.ignore_value && is_vital_write(&put.key, &put.value)
}

/// Whether every put in both branches of a transaction may use the reserve beyond the quota.
pub(crate) fn is_vital_txn(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestPut(put)) => is_vital_put(put),
        Some(Request::RequestTxn(nested)) => is_vital_txn(nested),
        _ => true,
    })
}

/// The bytes that this member's clients have written into the reserve beyond the quota during the
/// current NOSPACE alarm.
#[derive(Default)]
struct Spending {
    /// The size of the store's data when the reserve was first used during this alarm. Unit: bytes.
    initial_bytes: i64,
    /// The revision of the latest compaction whose freed space was credited back to the reserve.
    compaction: i64,
    total: usize,
    by_connection: HashMap<Flow, usize>,
    by_client: HashMap<usize, usize>,
}

impl Spending {
    fn spend(&mut self, capacity: Capacity, flow: Flow, bytes: usize) -> bool {
        let held = Held {
            connection: self.by_connection.get(&flow).copied().unwrap_or(0),
            client: self.by_client.get(&flow.client).copied().unwrap_or(0),
        };
        let is_admitted = capacity.admits(self.total + bytes, held);
        if is_admitted {
            self.total += bytes;
            self.by_connection.insert(flow, held.connection + bytes);
            self.by_client.insert(flow.client, held.client + bytes);
        }
        is_admitted
    }

    /// After a compaction, credits the freed space back to the reserve: only the growth of the data
    /// since `initial_bytes` still counts as spent.
    fn refund(&mut self, compaction: i64, data_bytes: i64) {
        if compaction != self.compaction {
            let growth = usize::try_from(data_bytes - self.initial_bytes).unwrap_or(0);
            let total = self.total.min(growth);
            *self =
                Self { initial_bytes: self.initial_bytes, compaction, total, ..Self::default() };
        }
    }
}

/// This member's reserve beyond the quota, with the amount that has been spent during the current
/// alarm.
#[derive(Default)]
pub(super) struct Reserve(Mutex<Option<Spending>>);

impl Reserve {
    /// Charges the cost of a vital write (one that keeps Kubernetes alive) to the reserve. Returns
    /// false if the connection may use no more of the reserve.
    pub(super) fn spend(&self, app: &App, flow: Flow, cost: Cost) -> bool {
        if app.reader.keys_fill() >= KEYS_FILL_MAX {
            return false;
        }
        let quota = usize::try_from(app.limits.quota_backend_bytes).unwrap_or(0);
        let common = (quota / QUOTA_FRACTION).max(BYTES_MIN);
        let compaction = StoreMaintenance::of(&app.reader).finished_compaction();
        let data_bytes = app.reader.sizes().in_use;
        let mut spending = self.0.lock();
        let spending = spending
            .get_or_insert_with(|| Spending { initial_bytes: data_bytes, ..Spending::default() });
        spending.refund(compaction, data_bytes);
        spending.spend(Capacity { common, reserve: common }, flow, cost.bytes as usize)
    }

    /// Forgets the spending, so that the next alarm begins with the whole reserve.
    pub(super) fn reset(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_cannot_spend_the_part_of_others_and_only_removed_growth_is_refunded() {
        let capacity = Capacity { common: 1000, reserve: 1000 };
        let [looping, compactor] = [1, 2].map(|connection| Flow { client: 1, connection });
        let mut spending = Spending { initial_bytes: 5000, ..Spending::default() };
        let spend_all = |spending: &mut Spending| {
            std::iter::from_fn(|| spending.spend(capacity, looping, 10).then_some(10))
                .sum::<usize>()
        };
        assert_eq!(spend_all(&mut spending), 1000);
        assert!(spending.spend(capacity, compactor, 10));
        spending.refund(1, 5600);
        assert_eq!(spend_all(&mut spending), 400);
        spending.refund(2, 4000);
        assert_eq!(spend_all(&mut spending), 1000);
    }
}
