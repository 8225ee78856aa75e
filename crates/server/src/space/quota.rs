//! Admits writes: computes what a request costs, checks that it fits the quota and leaves the reserves of
//! memory and disk free, and raises the NOSPACE alarm if it does not. The alarm is a command in the log;
//! whether it refuses a write is decided when the write is applied.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, PutRequest, RequestOp, TxnRequest,
};
use kelson_raft::ProposeError;
use kelson_storage::put_memory;
use parking_lot::Mutex;

use super::{AlarmCauses, SpaceState};
use crate::app::App;

/// What a key costs in addition to its own bytes and its value. Unit: bytes.
const KEY_OVERHEAD: usize = 256;

/// What a lease costs.
pub(crate) const LEASE_COST: Cost = Cost { bytes: 64, memory: 640, kept: 0 };

/// A value that a put keeps is in memory as the old row, the new one, and twice in the checkpoint.
const KEPT_COPIES: i64 = 4;

/// A write takes its bytes in the log, in the state, and in the reserve for rewriting the state.
const DISK_COPIES: u64 = 3;

/// Writes may take this part of the measured room, within this time, before it is measured again.
const CREDIT_PART: i64 = 8;
const CREDIT_TIME: Duration = Duration::from_millis(100);

/// Longest wait of a write for others to end, and for the log and the checkpoint to give back what a burst has
/// taken. Clients wait for five seconds.
const WAIT_MAX: Duration = Duration::from_millis(2500);
const WAIT_STEP: Duration = Duration::from_millis(20);

/// The most that a request adds. Unit: bytes.
#[derive(Clone, Copy, Default, Debug, PartialEq, Eq)]
pub(crate) struct Cost {
    /// To the database, as etcd counts it.
    bytes: i64,
    /// To the memory that cannot be given back.
    memory: i64,
    /// The part of `memory` that `ignore_value` needs, only until the next checkpoint.
    kept: i64,
}

impl Cost {
    fn plus(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            memory: self.memory + other.memory,
            kept: self.kept + other.kept,
        }
    }
}

/// `size_of` tells the current size of a key with its value, which `ignore_value` writes again.
#[must_use]
pub(crate) fn put_cost(request: &PutRequest, size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let old = if request.ignore_value { size_of(&request.key) } else { 0 };
    let bytes = (KEY_OVERHEAD + request.key.len() + request.value.len() + old) as i64;
    let kept = KEPT_COPIES * old as i64;
    Cost { bytes, memory: put_memory(&request.key, bytes as usize) + kept, kept }
}

/// A transaction costs as much as its more expensive branch.
#[must_use]
pub(crate) fn txn_cost(request: &TxnRequest, size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let success = branch_cost(&request.success, size_of);
    let failure = branch_cost(&request.failure, size_of);
    Cost {
        bytes: success.bytes.max(failure.bytes),
        memory: success.memory.max(failure.memory),
        kept: success.kept.max(failure.kept),
    }
}

fn branch_cost(ops: &[RequestOp], size_of: &impl Fn(&[u8]) -> usize) -> Cost {
    let costs = ops.iter().map(|op| match &op.request {
        Some(Request::RequestPut(request)) => put_cost(request, size_of),
        Some(Request::RequestTxn(request)) => txn_cost(request, size_of),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => Cost::default(),
    });
    costs.fold(Cost::default(), Cost::plus)
}

/// What has no room for a write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lack {
    Quota,
    Memory,
    Disks,
}

/// The quota of this member.
pub(crate) struct Quota {
    app: App,
    state: Arc<SpaceState>,
    /// The cost of the admitted writes that have not ended.
    pending_bytes: AtomicI64,
    pending_memory: AtomicI64,
    /// How many more bytes fit the quota and the disk for certain, and until when.
    credit: Mutex<(i64, Instant)>,
}

/// An admitted write. Its cost counts until this is dropped, when the store counts it.
pub(crate) struct Admitted<'a> {
    quota: &'a Quota,
    cost: Cost,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.quota.pending_bytes.fetch_sub(self.cost.bytes, Ordering::Relaxed);
        self.quota.pending_memory.fetch_sub(self.cost.memory, Ordering::Relaxed);
    }
}

impl Quota {
    /// Creates the quota from the limits of `app`. All services share it.
    #[must_use]
    pub(crate) fn new(app: &App, state: Arc<SpaceState>) -> Self {
        Self {
            app: app.clone(),
            state,
            pending_bytes: 0.into(),
            pending_memory: 0.into(),
            credit: Mutex::new((0, Instant::now())),
        }
    }

    /// Admits a request of this cost, or raises this member's alarm.
    ///
    /// # Errors
    /// `NoSpace` if the request does not fit, or the reason why the alarm could not be raised.
    pub(crate) async fn admit(&self, cost: Cost) -> Result<Admitted<'_>, Error> {
        let (admitted, pending) = self.count(cost);
        if cost.bytes == 0
            || self.app.reader.keys_room() >= pending.memory && self.take_credit(cost.bytes)
        {
            return Ok(admitted);
        }
        drop(admitted);
        // In a box, because each write would otherwise copy the large state of this future.
        Box::pin(self.admit_measured(cost)).await
    }

    /// Also returns the cost of all pending writes with this one.
    fn count(&self, cost: Cost) -> (Admitted<'_>, Cost) {
        let bytes = self.pending_bytes.fetch_add(cost.bytes, Ordering::Relaxed);
        let memory = self.pending_memory.fetch_add(cost.memory, Ordering::Relaxed);
        (Admitted { quota: self, cost }, cost.plus(Cost { bytes, memory, kept: 0 }))
    }

    fn take_credit(&self, bytes: i64) -> bool {
        let now = Instant::now();
        let (left, until) = &mut *self.credit.lock();
        *left = left.saturating_sub(bytes);
        *left >= 0 && now < *until
    }

    async fn admit_measured(&self, cost: Cost) -> Result<Admitted<'_>, Error> {
        let app = &self.app;
        let deadline = Instant::now() + WAIT_MAX;
        let lack = loop {
            let quota_room = quota_room(app.limits.quota_backend_bytes, app.reader.charged_bytes());
            if quota_room < cost.bytes {
                break Lack::Quota;
            }
            let keys_room = app.reader.keys_room();
            if keys_room < cost.memory - cost.kept {
                break Lack::Memory;
            }
            // Smaller requests still fit, so this is no case for the alarm.
            if keys_room < cost.memory {
                return Err(Error::RequestTooLarge);
            }
            let disk_room = self.disk_room(cost).await;
            let is_last_try = Instant::now() >= deadline || has_alarm(app);
            let (admitted, pending) = self.count(cost);
            if disk_room >= pending.bytes && app.reader.keys_room() >= pending.memory {
                let credit = quota_room.min(disk_room - pending.bytes) / CREDIT_PART;
                *self.credit.lock() = (credit, Instant::now() + CREDIT_TIME);
                return Ok(admitted);
            }
            if is_last_try && disk_room < cost.bytes {
                break Lack::Disks;
            }
            // The writes before it may well fit, too.
            if is_last_try {
                return Err(if has_alarm(app) { Error::NoSpace } else { Error::TooManyRequests });
            }
            drop(admitted);
            tokio::time::sleep(WAIT_STEP).await;
        };
        if lack == Lack::Disks {
            raise_for_disks(app, &self.state.alarm_causes).await?;
        } else {
            self.state.alarm_causes.quota.store(true, Ordering::Relaxed);
            raise(app).await?;
        }
        Err(Error::NoSpace)
    }

    /// The cost in bytes for which there is disk space. The other members are asked only if this one has too
    /// little; otherwise they raise the alarm themselves.
    async fn disk_room(&self, cost: Cost) -> i64 {
        let wanted = self.pending_bytes.load(Ordering::Relaxed) + cost.bytes;
        let mut room = self.app.node.disk_room();
        if room / DISK_COPIES < wanted.unsigned_abs() {
            room = room.max(self.state.alarm_causes.survey.ask(&self.app.node).await.quorum);
        }
        (room / DISK_COPIES).cast_signed()
    }
}

/// How many bytes may be added. A limit of 0 or less means no quota.
fn quota_room(limit: i64, size: i64) -> i64 {
    if limit <= 0 { i64::MAX } else { limit.saturating_sub(size).saturating_sub(1) }
}

/// Whether any member's NOSPACE alarm is active.
pub(super) fn has_alarm(app: &App) -> bool {
    app.reader.alarms().iter().any(|on| on.alarm() == AlarmType::Nospace)
}

/// Raises this member's NOSPACE alarm because of full disks. `disk` ends it.
pub(super) async fn raise_for_disks(app: &App, causes: &AlarmCauses) -> Result<(), ProposeError> {
    causes.disks.store(true, Ordering::Relaxed);
    // Before the proposal, whose entry may be applied although its caller is gone.
    causes.only_disks.fetch_or(!is_raised(app), Ordering::Relaxed);
    raise(app).await
}

/// Whether this member's NOSPACE alarm is active.
pub(super) fn is_raised(app: &App) -> bool {
    let member_id = app.node.status().member_id;
    let alarm = AlarmType::Nospace as i32;
    app.reader.alarms().iter().any(|on| on.member_id == member_id && on.alarm == alarm)
}

/// Raises this member's NOSPACE alarm, unless it is active.
pub(super) async fn raise(app: &App) -> Result<(), ProposeError> {
    if is_raised(app) {
        return Ok(());
    }
    tracing::warn!(
        size = app.reader.sizes().total,
        quota = app.limits.quota_backend_bytes,
        keys_percent_of_memory = app.reader.keys_fill(),
        disk_room = app.node.disk_room(),
        "raising the NOSPACE alarm, which refuses writes: the database has reached its quota, its keys and \
         leases fill --memory-limit, or too many members have a full disk. Delete keys, revoke leases and \
         compact, or free disk space; the alarm then ends by itself"
    );
    set(app, AlarmAction::Activate).await
}

/// Raises or clears this member's NOSPACE alarm.
pub(super) async fn set(app: &App, action: AlarmAction) -> Result<(), ProposeError> {
    let member_id = app.node.status().member_id;
    let alarm = AlarmType::Nospace as i32;
    set_alarm(app, AlarmMember { member_id, alarm }, action).await
}

/// Clears the NOSPACE alarms of members that a restore or a removal has left behind. If the cause
/// remains, a member raises its own. Alarms that an operator has raised for other ids stay, as in etcd.
pub(super) async fn clear_orphans(app: &App) {
    for alarm in app.reader.alarms() {
        let is_unknown = alarm.member_id != 0
            && app.reader.members().iter().all(|row| row.id != alarm.member_id);
        let is_orphan = is_unknown && app.reader.restored_at().is_some()
            || app.reader.removed_members().contains(&alarm.member_id);
        if alarm.alarm() == AlarmType::Nospace
            && is_orphan
            && let Err(error) = set_alarm(app, alarm, AlarmAction::Deactivate).await
        {
            tracing::warn!(%error, "cannot clear the NOSPACE alarm of a former member yet");
        }
    }
}

/// Raises or clears an alarm.
pub(super) async fn set_alarm(
    app: &App,
    AlarmMember { member_id, alarm }: AlarmMember,
    action: AlarmAction,
) -> Result<(), ProposeError> {
    let request = AlarmRequest { action: action as i32, member_id, alarm };
    // The store refuses no alarm that a member sets itself.
    app.node.propose_urgent(Op::Alarm(request)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn put(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest {
            key: Bytes::from_static(key.as_bytes()),
            value: Bytes::from_static(value.as_bytes()),
            ..Default::default()
        }
    }

    fn op(request: Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn a_put_costs_its_bytes_and_a_fixed_share() {
        assert_eq!(put_cost(&put("", ""), &|_| 1000).bytes, 256);
        assert_eq!(put_cost(&put("abc", "12345"), &|_| 1000).bytes, 264);
        let keeping = PutRequest { ignore_value: true, ..put("abc", "") };
        assert_eq!(put_cost(&keeping, &|_| 1000).bytes, 1259);
    }

    #[test]
    fn a_transaction_costs_its_dearer_branch() {
        let nested = TxnRequest {
            failure: vec![op(Request::RequestPut(put("k", "v")))],
            ..Default::default()
        };
        let request = TxnRequest {
            compare: Vec::new(),
            success: vec![op(Request::RequestPut(put("a", "1"))), op(Request::RequestTxn(nested))],
            failure: vec![op(Request::RequestDeleteRange(Default::default()))],
        };
        assert_eq!(txn_cost(&request, &|_| 0).bytes, 2 * 258);
        let reading = TxnRequest {
            success: vec![op(Request::RequestRange(Default::default()))],
            ..Default::default()
        };
        assert_eq!(txn_cost(&reading, &|_| 0), Cost::default());
    }

    #[test]
    fn a_request_must_leave_the_size_below_the_quota() {
        assert_eq!(quota_room(1000, 742), 257);
        assert!(quota_room(1000, i64::MAX) < 0);
        assert_eq!([0, -1].map(|no_quota| quota_room(no_quota, i64::MAX)), [i64::MAX; 2]);
    }
}
