//! The reserve beyond the quota. While the store is full, the writes that keep Kubernetes alive may
//! use this reserve, and all other writes are refused before they are proposed.
//!
//! The use of the reserve is read from the store instead of being counted: the total is the growth
//! of the data during the alarm, and a key holds its uncompacted revisions. A write that stores
//! nothing therefore uses nothing, and a compaction returns what it frees. The reserve is shared
//! among keys, because kube-apiserver writes all Leases through one connection.

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{PutRequest, TxnRequest};
use kelson_kubernetes::VitalWrite;
use kelson_raft::fair::{Capacity, Held};
use parking_lot::Mutex;

use crate::app::App;

/// Any vital write may use the first 1/`QUOTA_FRACTION` of the quota, and at least `BYTES_MIN`
/// bytes. 5,000 Kubernetes nodes write about 250 MB of Leases in ten minutes, and kube-apiserver
/// compacts each revision within that time.
const QUOTA_FRACTION: usize = 10;
const BYTES_MIN: usize = 16 << 20;
/// Once the keys fill this share of their memory, only the write that precedes a compaction is
/// admitted. Unit: percent.
const KEYS_FILL_MAX: i64 = 105;

/// The puts of a write.
#[derive(Clone, Copy)]
pub(crate) enum Puts<'a> {
    /// The write adds something other than keys.
    None,
    One(&'a PutRequest),
    /// The puts in both branches of a transaction.
    Txn(&'a TxnRequest),
}

impl Puts<'_> {
    fn are_all(self, is_admitted: &impl Fn(&PutRequest) -> bool) -> bool {
        match self {
            Self::None => false,
            Self::One(put) => is_admitted(put),
            Self::Txn(txn) => txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
                Some(Request::RequestPut(put)) => is_admitted(put),
                Some(Request::RequestTxn(nested)) => Puts::Txn(nested).are_all(is_admitted),
                _ => true,
            }),
        }
    }
}

/// The reserve during the current alarm. It holds the size of the store's data, in bytes, at the
/// first write during the alarm.
#[derive(Default)]
pub(super) struct Reserve(Mutex<Option<i64>>);

impl Reserve {
    /// Whether all `puts` keep Kubernetes alive and fit into the reserve. `pending_bytes` is the cost
    /// of this write and of the admitted writes that are not applied yet.
    pub(super) fn admits(&self, app: &App, puts: Puts<'_>, pending_bytes: i64) -> bool {
        let quota = usize::try_from(app.limits.quota_backend_bytes).unwrap_or(0);
        let common = (quota / QUOTA_FRACTION).max(BYTES_MIN);
        let data_bytes = app.reader.sizes().in_use;
        let growth = data_bytes + pending_bytes - *self.0.lock().get_or_insert(data_bytes);
        let total = usize::try_from(growth).unwrap_or(0);
        puts.are_all(&|put| {
            let kind = VitalWrite::of(&put.key, &put.value).filter(|_| !put.ignore_value);
            kind.is_some_and(|kind| {
                let held = app.reader.history_size(&put.key);
                let is_compaction = kind == VitalWrite::Compaction;
                // Only the first compaction needs a new key.
                (is_compaction || held.is_some() && app.reader.keys_fill() < KEYS_FILL_MAX)
                    && capacity(kind, common)
                        .admits(total, Held { connection: held.unwrap_or(0), client: 0 })
            })
        })
    }

    /// Makes the next alarm begin with the whole reserve.
    pub(super) fn reset(&self) {
        *self.0.lock() = None;
    }
}

/// Each kind of write has room that the less important kinds cannot take, however many keys they
/// write.
fn capacity(kind: VitalWrite, common: usize) -> Capacity {
    let reserve = match kind {
        VitalWrite::Deletion => common / 4,
        VitalWrite::LeaseRenewal => common,
        VitalWrite::Compaction => 2 * common,
    };
    Capacity { common, reserve }
}
