//! Decides which old backups of a timeline may be removed. Backups are ordered by their positions,
//! never by a clock.

use std::time::Duration;

pub use super::keep::Keep;
use super::repository::Backup;
use super::utc::UtcTime;

const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;
/// From the Monday before 1 January 1970 until that day. Unit: seconds.
const SINCE_MONDAY: u64 = 3 * DAY;

/// What becomes of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It stays, with the changes after it.
    Stays,
    /// It stays for its hour, day or week.
    StaysAlone,
    Goes,
}

/// Orders the backups of one timeline.
pub(super) fn newest_first<'a>(own: impl Iterator<Item = &'a Backup>) -> Vec<&'a Backup> {
    let mut own: Vec<&Backup> = own.collect();
    own.sort_by_key(|backup| std::cmp::Reverse(backup.order()));
    own
}

/// Decides about backups, the newest first. A damaged one goes with those of its age, because the disk
/// may only be out of reach. One that was never verified goes once a good one follows it.
pub(super) fn fates(own: Vec<&Backup>, keep: Keep, now: UtcTime) -> Vec<(&Backup, Fate)> {
    let mut periods = [(HOUR, keep.hourly), (DAY, keep.daily), (7 * DAY, keep.weekly)]
        .map(|(length, count)| (length, count, None));
    let mut newer_good = 0;
    let mut age = Duration::ZERO;
    let mut later = now;
    // A backup is the base of the recovery points until the next good one, so that one's age counts.
    let mut is_in_span = true;
    let mut decide = |backup: &Backup| {
        let time = backup.found.time;
        let is_good = backup.found.good().is_some();
        age = age.saturating_add(later.since(time).min(keep.step));
        later = time;
        let mut stands_for_period = false;
        for (length, left, last) in periods.iter_mut().filter(|_| is_good) {
            let period = Some((time.seconds() + SINCE_MONDAY) / *length);
            if *left > 0 && *last != period {
                *left -= 1;
                *last = period;
                stands_for_period = true;
            }
        }
        let is_untested = backup.found.record.as_ref().is_some_and(|record| !record.verified);
        let fate = if is_untested && newer_good > 0 {
            Fate::Goes
        } else if newer_good < keep.count.max(1) || is_in_span {
            Fate::Stays
        } else if stands_for_period {
            Fate::StaysAlone
        } else {
            Fate::Goes
        };
        newer_good += usize::from(is_good);
        if is_good {
            is_in_span = age.min(now.since(time)) < keep.time;
        }
        fate
    };
    own.into_iter().map(|backup| (backup, decide(backup))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::tests::record;
    use crate::repository::tests::backup;

    fn found(time: &str, revision: i64, verified: bool) -> Backup {
        backup(record(time, revision, verified))
    }

    fn days(count: u64) -> Duration {
        Duration::from_secs(count * DAY)
    }

    fn with_fate(own: &[Backup], keep: Keep, now: &str, fate: Fate) -> Vec<i64> {
        let keep = Keep { step: days(2), ..keep };
        let all = fates(newest_first(own.iter()), keep, UtcTime::parse(now).expect("a time"))
            .into_iter()
            .rev();
        all.filter(|one| one.1 == fate).map(|(backup, _)| backup.found.revision).collect()
    }

    fn gone(own: &[Backup], count: usize) -> Vec<i64> {
        gone_after(own, count, 0)
    }

    /// What may go on 5 December, if younger ones than so many days stay.
    fn gone_after(own: &[Backup], count: usize, age: u64) -> Vec<i64> {
        with_fate(own, Keep { count, time: days(age), ..Keep::default() }, "2026-12-05", Fate::Goes)
    }

    fn four_days() -> Vec<Backup> {
        (1..=4).map(|day| found(&format!("2026-12-0{day}"), day, true)).collect()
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
    fn the_backups_of_a_span_stay_however_many_there_are() {
        let mut own = four_days();
        assert_eq!(gone_after(&own, 1, 3), [1], "the second is the base of its first day");
        assert_eq!(gone_after(&own, 3, 3), [1]);
        assert_eq!(gone_after(&own, 1, 30), [] as [i64; 0]);
        own.push(found("2026-12-04", 3, false));
        assert_eq!(gone_after(&own, 1, 30), [3], "a good one replaces it");
    }

    #[test]
    fn a_clock_that_jumps_ahead_makes_no_backup_old() {
        let mut own = four_days();
        own.extend([found("2027-01-14", 5, true), found("2027-01-15", 6, true)]);
        let keep = Keep { count: 1, time: days(30), ..Keep::default() };
        for now in ["2027-01-15", "2026-12-06"] {
            assert_eq!(with_fate(&own, keep, now, Fate::Goes), [] as [i64; 0], "{now}");
        }
    }

    #[test]
    fn the_last_backup_of_each_hour_day_and_week_stays() {
        // 6 December is a Sunday.
        let times = ["05 09:00", "06 09:00", "06 23:59", "07 08:00", "08 08:00", "08 09:00"];
        let times = times.into_iter().chain(["08 09:30", "08 10:00", "08 10:30"]);
        let own = times.zip(1..).map(|(time, at)| found(&format!("2026-12-{time}"), at, true));
        let own: Vec<Backup> = own.collect();
        let alone = |hourly, daily, weekly| {
            let keep = Keep { count: 1, hourly, daily, weekly, ..Keep::default() };
            with_fate(&own, keep, "2026-12-09", Fate::StaysAlone)
        };
        assert_eq!(alone(3, 0, 0), [5, 7]);
        assert_eq!(alone(0, 9, 0), [1, 3, 4]);
        assert_eq!(alone(2, 2, 9), [3, 4, 7]);
    }

    /// The disk may only be out of reach for a moment.
    #[test]
    fn a_damaged_backup_goes_only_with_those_of_its_age() {
        let mut own = four_days();
        own[1].found.problem = Some("it cannot be read".to_owned());
        assert_eq!(gone(&own, 3), [] as [i64; 0]);
        assert_eq!(gone(&own, 2), [1, 2]);
        own[3].found.problem = Some("it cannot be read".to_owned());
        assert_eq!(gone(&own, 1), [1, 2], "it replaces nothing");
    }
}
