//! Admits writes: checks that a write fits the quota, and leaves the reserves of memory and disk
//! free. If a write does not fit, this module has the NOSPACE alarm raised before it refuses the
//! write.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use kelson_api::Error;
use kelson_storage::NOSPACE_WITH_RESERVE;
use parking_lot::Mutex;

use super::cost::{Cost, KEY_OVERHEAD};
use super::reserve::Puts;
use super::state::{Lack, SpaceState, has_alarm};
use crate::app::App;

/// A write takes its size on disk this many times: in the log, in the state, and in the reserve for
/// a defragmentation.
const DISK_COPIES: u64 = 3;

/// After the free room is measured, writes may use 1/`CREDIT_PART` of it, for at most
/// `CREDIT_TIME`, before it is measured again.
const CREDIT_PART: i64 = 8;
const CREDIT_TIME: Duration = Duration::from_millis(100);

/// The longest time that a write waits for other writes to end, and for the log and the checkpoint
/// to release the disk space that a burst has taken. This is less than the five seconds after which
/// clients time out.
const WAIT_MAX: Duration = Duration::from_millis(2500);
const WAIT_STEP: Duration = Duration::from_millis(20);

/// The quota of this member.
pub(crate) struct Quota {
    app: App,
    state: Arc<SpaceState>,
    /// The cost of the admitted writes that have not ended.
    pending_bytes: AtomicI64,
    pending_memory: AtomicI64,
    /// The number of further bytes that certainly fit the quota and the disk, and the time until
    /// which that holds.
    credit: Mutex<(i64, Instant)>,
}

/// An admitted write. Its cost counts as pending until this value is dropped. By then, the store
/// includes the write.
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

    /// Admits a write of this cost. If the store is full, its `puts` decide whether the write may use
    /// the reserve beyond the quota.
    ///
    /// # Errors
    /// `NoSpace` if the write does not fit, or the reason why the alarm could not be raised.
    pub(crate) async fn admit(&self, cost: Cost, puts: Puts<'_>) -> Result<Admitted<'_>, Error> {
        let (admitted, pending) = self.count(cost);
        let reader = &self.app.reader;
        if cost.bytes == 0
            || reader.keys_room() >= pending.memory
                && self.take_credit(cost.bytes)
                && !reader.has_alarm(NOSPACE_WITH_RESERVE)
        {
            return Ok(admitted);
        }
        drop(admitted);
        // The future is boxed, because each write would otherwise copy its large state.
        Box::pin(self.admit_measured(cost, puts)).await
    }

    /// Counts a write as pending. Also returns the total cost of the pending writes, including this
    /// one.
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

    async fn admit_measured(&self, cost: Cost, puts: Puts<'_>) -> Result<Admitted<'_>, Error> {
        let app = &self.app;
        let deadline = Instant::now() + WAIT_MAX;
        let mut uses_reserve = false;
        loop {
            let quota_room = quota_room(app.limits.quota_backend_bytes, app.reader.charged_bytes());
            let keys_room = app.reader.keys_room();
            let is_full = quota_room < cost.bytes || keys_room < cost.memory - cost.kept;
            if is_full {
                self.state.raise_alarm(app, Lack::Store).await?;
            }
            let has_reserve = app.reader.has_alarm(NOSPACE_WITH_RESERVE);
            if (is_full || has_reserve) && !uses_reserve {
                let growth = self.pending_bytes.load(Ordering::Relaxed) + cost.bytes;
                uses_reserve = has_reserve && self.state.reserve.admits(app, puts, growth);
                if !uses_reserve {
                    return Err(Error::NoSpace);
                }
            }
            // Smaller requests still fit, so this refusal does not raise the alarm.
            if !uses_reserve && keys_room < cost.memory {
                return Err(Error::RequestTooLarge);
            }
            let disk_room = self.disk_room(cost).await;
            let is_last_try = Instant::now() >= deadline || has_alarm(app);
            let (admitted, pending) = self.count(cost);
            if disk_room >= pending.bytes
                && (uses_reserve || app.reader.keys_room() >= pending.memory)
            {
                let credit = quota_room.min(disk_room - pending.bytes) / CREDIT_PART;
                *self.credit.lock() = (credit, Instant::now() + CREDIT_TIME);
                return Ok(admitted);
            }
            drop(admitted);
            if is_last_try && disk_room < cost.bytes {
                self.state.raise_alarm(app, Lack::Disks).await?;
                return Err(Error::NoSpace);
            }
            // The write would fit without the other pending writes, so it raises no alarm.
            if is_last_try {
                return Err(if has_alarm(app) { Error::NoSpace } else { Error::TooManyRequests });
            }
            tokio::time::sleep(WAIT_STEP).await;
        }
    }

    /// The largest cost for which there is disk space. The other members are asked only if this
    /// member has too little space. If only the others lack space, they raise the alarm themselves.
    async fn disk_room(&self, cost: Cost) -> i64 {
        let wanted = self.pending_bytes.load(Ordering::Relaxed) + cost.bytes;
        let mut room = self.app.node.disk_room();
        if room / DISK_COPIES < wanted.unsigned_abs() {
            room = room.max(self.state.survey.ask(&self.app.node).await.quorum);
        }
        (room / DISK_COPIES).cast_signed()
    }
}

/// How many bytes may be added. A limit of 0 or less means no quota.
fn quota_room(limit: i64, size: i64) -> i64 {
    if limit <= 0 { i64::MAX } else { limit.saturating_sub(size).saturating_sub(1) }
}

/// Whether the quota has no room for even the smallest write.
pub(crate) fn is_full(app: &App) -> bool {
    quota_room(app.limits.quota_backend_bytes, app.reader.charged_bytes()) <= KEY_OVERHEAD as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_must_leave_the_size_below_the_quota() {
        assert_eq!(quota_room(1000, 742), 257);
        assert!(quota_room(1000, i64::MAX) < 0);
        assert_eq!([0, -1].map(|no_quota| quota_room(no_quota, i64::MAX)), [i64::MAX; 2]);
    }
}
