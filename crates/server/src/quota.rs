//! Keeps the store within its quota: computes what a request costs, checks whether it fits, and
//! raises the NOSPACE alarm if it does not. The alarm is a command in the log; whether it refuses a
//! write is decided when the write is applied.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Instant;

use kelson_api::Error;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::alarm_request::AlarmAction;
use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmType, PutRequest, RequestOp, TxnRequest,
};
use kelson_raft::ProposeError;
use kelson_storage::Sizes;

use crate::app::App;

/// What a key costs in addition to its own bytes and its value. Unit: bytes.
const KEY_OVERHEAD: usize = 256;

/// What a lease costs. Unit: bytes.
pub(crate) const LEASE_COST: i64 = 64;

/// For how long a measured size on disk is reused. Measuring walks a directory, and the files grow
/// only at checkpoints anyway. Unit: milliseconds.
const SAMPLE_MS: u64 = 500;

/// Bytes that a put adds.
#[must_use]
pub(crate) fn put_cost(request: &PutRequest) -> i64 {
    let bytes = KEY_OVERHEAD + request.key.len() + request.value.len();
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Most bytes that a transaction can add: those of its more expensive branch.
#[must_use]
pub(crate) fn txn_cost(request: &TxnRequest) -> i64 {
    branch_cost(&request.success).max(branch_cost(&request.failure))
}

fn branch_cost(ops: &[RequestOp]) -> i64 {
    let costs = ops.iter().map(|op| match &op.request {
        Some(Request::RequestPut(request)) => put_cost(request),
        Some(Request::RequestTxn(request)) => txn_cost(request),
        Some(Request::RequestRange(_) | Request::RequestDeleteRange(_)) | None => 0,
    });
    costs.fold(0, i64::saturating_add)
}

/// The quota of this member.
pub(crate) struct Quota {
    app: App,
    size: CachedSize,
}

impl Quota {
    /// Creates the quota from the limits of `app`. All services share it, so that they measure the
    /// disk only once.
    #[must_use]
    pub(crate) fn new(app: &App) -> Self {
        Self { app: app.clone(), size: CachedSize::new() }
    }

    /// Admits a request of this cost, or raises this member's alarm.
    ///
    /// # Errors
    /// `NoSpace` if the request does not fit, or the reason why the alarm could not be raised.
    pub(crate) async fn admit(&self, cost: i64) -> Result<(), Error> {
        // 0 or less means no quota.
        let limit = self.app.limits.quota_backend_bytes;
        let measure = || charged(self.app.reader.sizes());
        let has_memory = cost == 0 || self.app.reader.keys_fill() < 100;
        // A defragmentation may have freed space since the last measurement.
        let has_disk = limit <= 0
            || fits(limit, self.size.get(measure), cost)
            || !is_raised(&self.app) && fits(limit, self.size.remeasure(measure), cost);
        if has_memory && has_disk {
            return Ok(());
        }
        self.app.alarm_causes.quota.store(true, Ordering::Relaxed);
        raise(&self.app).await?;
        Err(Error::NoSpace)
    }
}

/// A number that is expensive to measure and may be slightly out of date.
struct CachedSize {
    start: Instant,
    /// When the next caller measures again. Unit: milliseconds after `start`.
    due: AtomicU64,
    value: OnceLock<AtomicI64>,
}

impl CachedSize {
    fn new() -> Self {
        Self { start: Instant::now(), due: AtomicU64::new(SAMPLE_MS), value: OnceLock::new() }
    }

    fn get(&self, measure: impl Fn() -> i64) -> i64 {
        let value = self.value.get_or_init(|| AtomicI64::new(measure()));
        let now = u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let due = self.due.load(Ordering::Relaxed);
        if now >= due {
            let next = now.saturating_add(SAMPLE_MS);
            let moved =
                self.due.compare_exchange(due, next, Ordering::Relaxed, Ordering::Relaxed).is_ok();
            // The caller that moves the time forward measures; the others use the old value.
            if moved {
                value.store(measure(), Ordering::Relaxed);
            }
        }
        value.load(Ordering::Relaxed)
    }

    fn remeasure(&self, measure: impl Fn() -> i64) -> i64 {
        let size = measure();
        self.value.get_or_init(|| AtomicI64::new(size)).store(size, Ordering::Relaxed);
        size
    }
}

/// What counts against the quota. Space that the files have yet to give back does not, up to half of them.
pub(super) fn charged(sizes: Sizes) -> i64 {
    sizes.in_use.clamp(sizes.total / 2, sizes.total)
}

fn fits(limit: i64, size: i64, cost: i64) -> bool {
    limit <= 0 || cost == 0 || size.saturating_add(cost) < limit
}

/// Whether this member's NOSPACE alarm is active.
pub(super) fn is_raised(app: &App) -> bool {
    let (member_id, alarm) = (app.node.status().member_id, AlarmType::Nospace as i32);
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
        "raising the NOSPACE alarm, which refuses writes: the database has reached its quota, its keys \
         fill --memory-limit, or too many members have a full disk. Delete keys and compact, or free \
         disk space; the alarm then ends by itself"
    );
    set(app, AlarmAction::Activate).await
}

/// Raises or clears this member's NOSPACE alarm.
pub(super) async fn set(app: &App, action: AlarmAction) -> Result<(), ProposeError> {
    let (member_id, alarm) = (app.node.status().member_id, AlarmType::Nospace as i32);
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
        assert_eq!(put_cost(&put("", "")), 256);
        assert_eq!(put_cost(&put("abc", "12345")), 264);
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
        assert_eq!(txn_cost(&request), 2 * 258);
        let reading = TxnRequest {
            success: vec![op(Request::RequestRange(Default::default()))],
            ..Default::default()
        };
        assert_eq!(txn_cost(&reading), 0);
    }

    #[test]
    fn the_size_is_looked_up_once_per_interval() {
        let looked = std::cell::Cell::new(0);
        let measure = || {
            looked.set(looked.get() + 1);
            looked.get()
        };
        let mut sampled = CachedSize::new();
        assert_eq!((sampled.get(measure), sampled.get(measure)), (1, 1));
        // Makes the next call measure again, as after the interval.
        sampled.due = AtomicU64::new(0);
        assert_eq!(sampled.get(measure), 2);
        assert!(sampled.due.load(Ordering::Relaxed) >= SAMPLE_MS);
    }

    /// A defragmentation may have made the state smaller since the last measurement.
    #[test]
    fn a_size_that_refuses_is_looked_up_again() {
        let sampled = CachedSize::new();
        assert_eq!(sampled.get(|| 900), 900);
        assert_eq!(sampled.get(|| 100), 900, "not old enough");
        assert_eq!(sampled.remeasure(|| 100), 100);
        assert_eq!(sampled.get(|| 500), 100, "what was found stays known");
    }

    #[test]
    fn a_request_must_leave_the_size_below_the_quota() {
        assert!(fits(1000, 742, 257));
        assert!(!fits(1000, 743, 257));
        assert!(fits(1000, 5000, 0), "what adds nothing always fits");
        assert!(fits(0, i64::MAX, 257), "no quota");
        assert!(fits(-1, i64::MAX, 257), "no quota");
        assert!(!fits(1000, i64::MAX, 257));
    }
}
