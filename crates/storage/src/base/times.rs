//! Histograms of durations for the metrics endpoint, and the log lines about slow commands.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kelson_api::Message;
use kelson_api::command::Command;
use kelson_api::command::command::Op;
use kelson_api::etcdserverpb::TxnRequest;
use kelson_api::etcdserverpb::request_op::Request;

use super::types::Reply;

/// A histogram of durations. Each of the `N` bucket bounds is twice the previous bound.
pub(crate) struct AtomicHistogram<const N: usize> {
    first: Duration,
    nanos: AtomicU64,
    /// The number of durations in each bucket; the counts are not cumulative. Durations above the
    /// last bound are counted only in `total`.
    buckets: [AtomicU64; N],
    total: AtomicU64,
}

/// A snapshot of an `AtomicHistogram`.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DurationHistogram {
    /// Upper bound of each bucket in seconds, and the number of durations in that bucket alone.
    pub buckets: Vec<(f64, u64)>,
    /// Number of all durations, including those above the last bound.
    pub count: u64,
    /// Sum of all durations. Unit: seconds.
    pub seconds: f64,
}

impl<const N: usize> AtomicHistogram<N> {
    /// Creates an empty histogram. `first` is the upper bound of the smallest bucket.
    pub(crate) fn new(first: Duration) -> Self {
        let buckets = std::array::from_fn(|_| AtomicU64::new(0));
        Self { first, nanos: AtomicU64::new(0), buckets, total: AtomicU64::new(0) }
    }

    pub(crate) fn add(&self, took: Duration) {
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
        self.total.fetch_add(1, Ordering::Relaxed);
        let mut bound = self.first;
        for bucket in &self.buckets {
            if took <= bound {
                bucket.fetch_add(1, Ordering::Relaxed);
                return;
            }
            bound *= 2;
        }
    }

    pub(crate) fn read(&self) -> DurationHistogram {
        let mut bound = self.first.as_secs_f64();
        let buckets = self.buckets.iter().map(|bucket| {
            let row = (bound, bucket.load(Ordering::Relaxed));
            bound *= 2.0;
            row
        });
        DurationHistogram {
            buckets: buckets.collect(),
            count: self.total.load(Ordering::Relaxed),
            seconds: self.nanos.load(Ordering::Relaxed) as f64 / 1e9,
        }
    }
}

/// Kinds of commands, with etcd's names.
const KINDS: [&str; 24] = [
    "Put",
    "DeleteRange",
    "Txn",
    "Compaction",
    "LeaseGrant",
    "LeaseRevoke",
    "LeaseCheckpoint",
    "Alarm",
    "ClusterMemberChange",
    "ClusterMemberAttrSet",
    "ClusterVersionSet",
    "AuthEnable",
    "AuthDisable",
    "Authenticate",
    "AuthUserAdd",
    "AuthUserDelete",
    "AuthUserChangePassword",
    "AuthUserGrantRole",
    "AuthUserRevokeRole",
    "AuthRoleAdd",
    "AuthRoleDelete",
    "AuthRoleGrantPermission",
    "AuthRoleRevokePermission",
    "Unknown",
];

fn kind(command: &Command) -> usize {
    match command.op {
        Some(Op::Put(_)) => 0,
        Some(Op::DeleteRange(_)) => 1,
        Some(Op::Txn(_)) => 2,
        Some(Op::Compaction(_)) => 3,
        Some(Op::LeaseGrant(_)) => 4,
        Some(Op::LeaseRevoke(_)) => 5,
        Some(Op::LeaseCheckpoint(_)) => 6,
        Some(Op::Alarm(_)) => 7,
        Some(Op::MembersChange(_)) => 8,
        Some(Op::MemberPublish(_)) => 9,
        Some(Op::ClusterVersionSet(_)) => 10,
        Some(Op::AuthEnable(_)) => 11,
        Some(Op::AuthDisable(_)) => 12,
        Some(Op::Login(_)) => 13,
        Some(Op::UserAdd(_)) => 14,
        Some(Op::UserDelete(_)) => 15,
        Some(Op::UserChangePassword(_)) => 16,
        Some(Op::UserGrantRole(_)) => 17,
        Some(Op::UserRevokeRole(_)) => 18,
        Some(Op::RoleAdd(_)) => 19,
        Some(Op::RoleDelete(_)) => 20,
        Some(Op::RoleGrantPermission(_)) => 21,
        Some(Op::RoleRevokePermission(_)) => 22,
        Some(Op::RaiseRevision(_)) | None => 23,
    }
}

fn first_range(op: &Op) -> Option<(&Bytes, &Bytes)> {
    match op {
        Op::Put(put) => Some((&put.key, &NO_END)),
        Op::DeleteRange(deletion) => Some((&deletion.key, &deletion.range_end)),
        Op::Txn(txn) => first_range_of(txn),
        _ => None,
    }
}

static NO_END: Bytes = Bytes::new();

/// Returns the key and the range end that identify a transaction in logs and reports. They come
/// from the transaction's first comparison, or else from its first success operation.
#[must_use]
pub fn first_range_of(txn: &TxnRequest) -> Option<(&Bytes, &Bytes)> {
    if let Some(compare) = txn.compare.first() {
        return Some((&compare.key, &compare.range_end));
    }
    match txn.success.first()?.request.as_ref()? {
        Request::RequestRange(range) => Some((&range.key, &range.range_end)),
        Request::RequestPut(put) => Some((&put.key, &NO_END)),
        Request::RequestDeleteRange(deletion) => Some((&deletion.key, &deletion.range_end)),
        Request::RequestTxn(nested) => first_range_of(nested),
    }
}

/// Formats a key range for the log line about a slow request, in the same format as etcd. Long keys
/// are truncated.
#[must_use]
pub fn logged_range(key: &[u8], range_end: &[u8]) -> String {
    let quoted = |bytes: &[u8]| {
        let mut text = String::new();
        for chunk in bytes[..bytes.len().min(256)].utf8_chunks() {
            text += &chunk.valid().replace('\\', "\\\\").replace('"', "\\\"");
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        text
    };
    match range_end {
        [] => format!("key:\"{}\"", quoted(key)),
        _ => format!("key:\"{}\" range_end:\"{}\"", quoted(key), quoted(range_end)),
    }
}

fn reply_bytes(reply: &Reply) -> usize {
    match reply {
        Reply::Put(response) => response.encoded_len(),
        Reply::DeleteRange(response) => response.encoded_len(),
        Reply::Txn(response) => response.encoded_len(),
        _ => 0,
    }
}

/// Durations of applied commands, by kind and result.
pub(crate) struct ApplyTimes {
    by_kind: Vec<[AtomicHistogram<20>; 2]>,
    /// Commands that take longer than this to apply are counted and logged as slow. Zero disables
    /// the check.
    slow: Duration,
    slow_count: AtomicU64,
}

impl ApplyTimes {
    pub(crate) fn new(slow: Duration) -> Self {
        let times = || AtomicHistogram::new(Duration::from_micros(100));
        let by_kind = KINDS.iter().map(|_| [times(), times()]).collect();
        Self { by_kind, slow, slow_count: AtomicU64::new(0) }
    }

    /// Records the duration of a command that began at `start` and has just finished, and returns
    /// the current time. `reply` is `None` if the command failed.
    pub(crate) fn add(&self, command: &Command, reply: Option<&Reply>, start: Instant) -> Instant {
        let now = Instant::now();
        let took = now.saturating_duration_since(start);
        let kind = kind(command);
        self.by_kind[kind][usize::from(reply.is_some())].add(took);
        if took > self.slow && !self.slow.is_zero() {
            self.slow_count.fetch_add(1, Ordering::Relaxed);
            let keys = command.op.as_ref().and_then(first_range);
            tracing::warn!(
                op = KINDS[kind],
                ?took,
                expected = ?self.slow,
                "expected-duration" = ?self.slow,
                request = keys.map(|(key, range_end)| logged_range(key, range_end)),
                response = format!("size:{}", reply.map_or(0, reply_bytes)),
                "apply request took too long"
            );
        }
        now
    }
}

/// Durations of applied commands and of compactions.
pub(crate) struct StateTimes {
    pub(crate) apply: ApplyTimes,
    /// Durations for which compactions held the index lock.
    pub(crate) index_compaction: AtomicHistogram<14>,
    /// The durations of whole compactions, each measured until its last batch of rows was queued
    /// for removal.
    pub(crate) compaction: AtomicHistogram<14>,
    /// The time at which the last compaction finished, in seconds since 1970, or 0 if none has
    /// finished since the store was opened.
    last_compaction: AtomicI64,
    /// TTLs of granted leases.
    lease_ttls: AtomicHistogram<24>,
}

/// Durations and counters of the state for the metrics endpoint.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreTimes {
    /// Durations of applied commands: etcd's name of the kind, whether the command succeeded, and
    /// the histogram. Kinds that never occurred are left out.
    pub apply: Vec<(&'static str, bool, DurationHistogram)>,
    /// The number of commands that took longer than [`crate::Options::slow_apply`].
    pub slow_applies: u64,
    /// Durations for which compactions held the index lock.
    pub index_compaction: DurationHistogram,
    /// The durations of whole compactions, each measured until its last batch of rows was queued
    /// for removal.
    pub compaction: DurationHistogram,
    /// The time at which the last compaction finished, in seconds since 1970, or 0 if none has
    /// finished since the store was opened.
    pub last_compaction: i64,
    /// TTLs of granted leases.
    pub lease_ttls: DurationHistogram,
}

impl StoreTimes {
    /// Returns the number of successfully applied commands of one kind. `kind` is etcd's name for
    /// the command, such as `Put`.
    #[must_use]
    pub fn applied(&self, kind: &str) -> u64 {
        let mut rows = self.apply.iter();
        rows.find(|(op, is_success, _)| *op == kind && *is_success).map_or(0, |row| row.2.count)
    }
}

impl StateTimes {
    pub(crate) fn new(slow_apply: Duration) -> Self {
        Self {
            apply: ApplyTimes::new(slow_apply),
            index_compaction: AtomicHistogram::new(Duration::from_micros(500)),
            compaction: AtomicHistogram::new(Duration::from_millis(100)),
            last_compaction: AtomicI64::new(0),
            lease_ttls: AtomicHistogram::new(Duration::from_secs(1)),
        }
    }

    /// Records the TTL of a granted lease. Unit: seconds.
    pub(crate) fn granted(&self, ttl: i64) {
        self.lease_ttls.add(Duration::from_secs(u64::try_from(ttl).unwrap_or(0)));
    }

    /// Records a compaction that began at `start` and has just finished.
    pub(crate) fn compacted(&self, revision: i64, start: Instant) {
        let took = start.elapsed();
        tracing::info!("compact-revision" = revision, ?took, "finished scheduled compaction");
        self.compaction.add(took);
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let seconds = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        self.last_compaction.store(seconds, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> StoreTimes {
        let kinds = KINDS.iter().zip(&self.apply.by_kind);
        let rows = kinds.flat_map(|(&kind, [failed, succeeded])| {
            [(kind, false, failed.read()), (kind, true, succeeded.read())]
        });
        StoreTimes {
            apply: rows.filter(|(_, _, times)| times.count > 0).collect(),
            slow_applies: self.apply.slow_count.load(Ordering::Relaxed),
            index_compaction: self.index_compaction.read(),
            compaction: self.compaction.read(),
            last_compaction: self.last_compaction.load(Ordering::Relaxed),
            lease_ttls: self.lease_ttls.read(),
        }
    }
}

#[cfg(test)]
mod tests {
    use kelson_api::etcdserverpb::PutRequest;

    use super::*;

    #[test]
    fn a_duration_counts_in_the_first_bucket_that_holds_it() {
        let times = AtomicHistogram::<3>::new(Duration::from_millis(1));
        for millis in [0, 1, 2, 3, 4, 5, 100] {
            times.add(Duration::from_millis(millis));
        }
        let read = times.read();
        assert_eq!(read.buckets, [(0.001, 2), (0.002, 1), (0.004, 2)]);
        assert_eq!(read.count, 7);
        assert!((read.seconds - 0.115).abs() < 1e-9);
    }

    #[test]
    fn a_logged_range_is_text_of_a_limited_length() {
        let range = logged_range("größe\"\\".as_bytes(), b"\xff");
        assert_eq!(range, r#"key:"größe\"\\" range_end:"\xff""#);
        assert_eq!(logged_range(&[b'k'; 1000], b"").len(), 256 + 6);
    }

    #[test]
    fn commands_count_by_kind_and_result_and_slow_ones_twice() {
        let times = StateTimes::new(Duration::from_secs(20));
        let put = Command { op: Some(Op::Put(PutRequest::default())), ..Command::default() };
        times.apply.add(&put, Some(&Reply::Auth), Instant::now());
        let long_ago = Instant::now().checked_sub(Duration::from_secs(30)).expect("uptime");
        times.apply.add(&put, None, long_ago);
        let read = times.read();
        let rows: Vec<_> =
            read.apply.iter().map(|(op, ok, times)| (*op, *ok, times.count)).collect();
        assert_eq!(rows, [("Put", false, 1), ("Put", true, 1)]);
        assert_eq!(read.slow_applies, 1);
        let unlimited = ApplyTimes::new(Duration::ZERO);
        unlimited.add(&put, None, long_ago);
        assert_eq!(unlimited.slow_count.load(Ordering::Relaxed), 0);
    }
}
