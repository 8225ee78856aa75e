//! Decides which old backups may go.

use std::time::Duration;

use super::folder::Found;
use super::record::Record;
use super::utc::UtcTime;

/// How many backups stay, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct Keep {
    /// The newest verified ones stay, however old they are.
    pub count: usize,
    /// Younger ones stay, however many there are.
    pub time: Duration,
}

/// The backups of a cluster that newer ones replace. The `keep.count` newest good ones stay, and so does
/// all that is newer than the last of them or younger than `keep.time`, except what was never verified and
/// has a good successor. While there are fewer good ones, a damaged one stays, too.
pub fn superseded(own: &[Found], keep: Keep, now: UtcTime) -> Vec<&Record> {
    let mut good: Vec<_> =
        own.iter().filter_map(|found| found.good()).map(Record::position).collect();
    good.sort_unstable_by(|left, right| right.cmp(left));
    let last_kept = good.get(keep.count.max(1) - 1);
    let records = own.iter().filter_map(|found| found.record.as_ref());
    let is_superseded = |record: &&Record| {
        let is_before = |other: Option<&_>| other.is_some_and(|other| record.position() < *other);
        let is_young = now.since(record.time) < keep.time;
        (is_before(last_kept) && !is_young) || (!record.verified && is_before(good.first()))
    };
    records.filter(is_superseded).collect()
}

#[cfg(test)]
mod tests {
    use super::super::record::tests::record;
    use super::*;

    fn found(time: &str, revision: i64, verified: bool) -> Found {
        let record = record(time, revision, verified);
        let path = record.name().into();
        Found { time: record.time, revision, path, record: Some(record), problem: None }
    }

    fn gone(own: &[Found], count: usize) -> Vec<i64> {
        gone_after(own, count, 0)
    }

    /// What may go on 5 December, if younger ones than so many days stay.
    fn gone_after(own: &[Found], count: usize, days: u64) -> Vec<i64> {
        let now = UtcTime::parse("2026-12-05").expect("a time");
        let keep = Keep { count, time: Duration::from_secs(days * 24 * 3600) };
        superseded(own, keep, now).iter().map(|record| record.revision).collect()
    }

    #[test]
    fn only_what_a_newer_verified_backup_replaces_may_go() {
        let mut own = vec![
            found("2026-12-01", 10, true),
            found("2026-12-02", 20, true),
            found("2026-12-03", 30, false),
        ];
        assert_eq!(gone(&own, 2), [] as [i64; 0]);
        assert_eq!(gone(&own, 1), [10], "the untested one replaces nothing");
        assert_eq!(gone(&own[2..], 1), [] as [i64; 0]);
        // The clock went back.
        own.push(found("2026-11-01", 40, true));
        assert_eq!(gone(&own, 2), [10, 30]);
        assert_eq!(gone(&own, 0), [10, 20, 30], "one always stays");
    }

    #[test]
    fn young_backups_stay_however_many_there_are() {
        let mut own: Vec<Found> =
            (1..=4).map(|day| found(&format!("2026-12-0{day}"), day, true)).collect();
        assert_eq!(gone_after(&own, 1, 3), [1, 2]);
        assert_eq!(gone_after(&own, 3, 3), [1]);
        assert_eq!(gone_after(&own, 1, 30), [] as [i64; 0]);
        own.push(found("2026-12-04", 3, false));
        assert_eq!(gone_after(&own, 1, 30), [3], "a good one replaces it");
    }

    /// The disk may only be out of reach for a moment.
    #[test]
    fn a_damaged_backup_goes_only_with_those_of_its_age() {
        let mut own: Vec<Found> =
            (1..=4).map(|day| found(&format!("2026-12-0{day}"), day, true)).collect();
        own[1].problem = Some("it cannot be read".to_owned());
        assert_eq!(gone(&own, 3), [] as [i64; 0]);
        assert_eq!(gone(&own, 2), [1, 2]);
        own[3].problem = Some("it cannot be read".to_owned());
        assert_eq!(gone(&own, 1), [1, 2], "it replaces nothing");
    }
}
