//! The schedule of a periodic task: either a fixed interval, or a cron expression whose times are
//! in UTC. A cron expression has the same meaning as in a Kubernetes CronJob.

use std::time::Duration;

use croner::parser::{CronParser, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind, parse_long_duration, show_duration};

const DAY: u64 = 24 * 3600;

/// Days with runs that are looked at to find the longest pause between two runs. They cover a year.
const LOOK_AHEAD: usize = 367;

/// How often a task runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interval {
    /// A fixed time after the last run.
    Every(Duration),
    /// At the times of a cron line.
    Cron(Box<Cron>),
}

/// `minute hour day month weekday`, as it was written and parsed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    text: String,
    times: croner::Cron,
}

impl Interval {
    /// How long the next run may wait if the last one was `age` ago; zero if it is due. `now` is in
    /// seconds since 1970.
    #[must_use]
    pub fn rest(&self, age: Duration, now: u64) -> Duration {
        match self {
            Self::Every(interval) => interval.saturating_sub(age),
            Self::Cron(cron) => {
                let next = cron.next(now.saturating_sub(age.as_secs())).unwrap_or(now);
                Duration::from_secs(next.saturating_sub(now))
            }
        }
    }

    /// The longest pause between two of the next runs.
    #[must_use]
    pub fn longest(&self, now: u64) -> Duration {
        match self {
            Self::Every(interval) => *interval,
            Self::Cron(cron) => Duration::from_secs(cron.longest(now).unwrap_or(DAY)),
        }
    }
}

impl Cron {
    fn parse(text: &str) -> Result<Self, String> {
        const NAMES: &str = "@hourly @daily @midnight @weekly @monthly @yearly @annually";
        if text.starts_with('@') && !NAMES.split(' ').any(|name| name == text) {
            return Err("expected @hourly, @daily, @weekly, @monthly or @yearly".to_owned());
        }
        if text.contains("TZ=") {
            return Err("a cron line is always in UTC".to_owned());
        }
        let fields = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed);
        // Kubernetes takes steps such as `0/6`, and `@midnight`.
        let times = fields.sloppy_ranges(true).build().parse(&text.replace("@midnight", "@daily"));
        let cron = Self {
            text: text.split_whitespace().collect::<Vec<_>>().join(" "),
            times: times
                .map_err(|error| format!("expected minute hour day month weekday: {error}"))?,
        };
        match cron.next(0) {
            Some(_) => Ok(cron),
            None => Err(format!("the date in \"{text}\" never occurs")),
        }
    }

    /// The longest pause in the year from `now`. Each day with runs has them at the same times.
    fn longest(&self, now: u64) -> Option<u64> {
        let first = self.next((now - now % DAY).saturating_sub(1))?;
        let runs = std::iter::successors(Some(first), |time| self.next(*time));
        let one_day = Vec::from_iter(runs.take_while(|time| time / DAY == first / DAY));
        let span = one_day.last()? - first;
        let mornings = std::iter::successors(Some(first), |time| self.next(time + span));
        let mornings = Vec::from_iter(mornings.take(LOOK_AHEAD));
        let nights = mornings.windows(2).map(|pair| pair[1] - pair[0] - span);
        one_day.windows(2).map(|pair| pair[1] - pair[0]).chain(nights).max()
    }

    /// The first time after another one. Both are in seconds since 1970.
    fn next(&self, after: u64) -> Option<u64> {
        let after = Timestamp::from_second(after.try_into().ok()?).ok()?;
        let next = self.times.find_next_occurrence(&after.to_zoned_datetime(TimeZone::UTC), false);
        next.ok()?.timestamp().as_second().try_into().ok()
    }
}

impl FlagValue for Interval {
    const KIND: ValueKind = ValueKind::Duration;
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let text = text.trim();
        match text.strip_prefix("@every ") {
            None if text.starts_with('@') || text.contains(char::is_whitespace) => {
                Ok(Self::Cron(Box::new(Cron::parse(text)?)))
            }
            every => parse_long_duration(every.unwrap_or(text).trim()).map(Self::Every),
        }
    }
    fn show(&self) -> String {
        match self {
            Self::Every(interval) => show_duration(*interval),
            Self::Cron(cron) => cron.text.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(text: &str) -> u64 {
        let time = format!("20{text}Z").parse::<Timestamp>().expect("a time");
        time.as_second().cast_unsigned()
    }

    #[test]
    fn a_cron_line_names_the_next_time() {
        // 24 December 2026 is a Thursday.
        for (line, after, next) in [
            ("30 2 * * *", "26-12-24 02:29", "26-12-24 02:30"),
            ("30 2 * * *", "26-12-24 02:30", "26-12-25 02:30"),
            ("*/15 8-17 * * 1-5", "26-12-25 17:45", "26-12-28 08:00"),
            ("0 0 29 2 *", "26-12-24 00:00", "28-02-29 00:00"),
            ("0 0 * * 7", "26-12-24 00:00", "26-12-27 00:00"),
            ("5,10 0 1 * 1", "26-12-24 00:00", "26-12-28 00:05"),
            ("0 0/6 * * *", "26-12-24 00:00", "26-12-24 06:00"),
            ("0 0 ? * 1/2", "26-12-25 00:00", "26-12-28 00:00"),
            ("0 0 */2 * MON", "26-12-24 00:00", "26-12-25 00:00"),
            ("0 3 * Feb-MAR mon-fri", "26-12-24 00:00", "27-02-01 03:00"),
            ("@daily", "26-12-24 00:00", "26-12-25 00:00"),
            ("@midnight", "26-12-24 00:00", "26-12-25 00:00"),
            ("@weekly", "26-12-24 00:00", "26-12-27 00:00"),
        ] {
            let Ok(Interval::Cron(cron)) = Interval::parse(line) else { panic!("{line}") };
            assert_eq!(cron.next(seconds(after)), Some(seconds(next)), "{line} after {after}");
            assert_eq!(Interval::Cron(cron).show(), line);
        }
        for wrong in
            ["* * * *", "60 * * * *", "a * * * *", "*/0 * * * *", "5-1 * * * *", "0 0 31 2 *"]
        {
            assert!(Interval::parse(wrong).is_err(), "{wrong}");
        }
        for (wrong, hint) in [("@reboot", "@daily"), ("CRON_TZ=CET 0 2 * * *", "UTC")] {
            assert!(Interval::parse(wrong).expect_err(wrong).to_string().contains(hint), "{wrong}");
        }
        assert_eq!(Interval::parse("@every 90m"), Interval::parse("1h30m"));
        assert_eq!(Interval::parse("1w1d12h"), Interval::parse("204h"));
    }

    #[test]
    fn a_run_is_due_once_its_time_has_passed() {
        let now = seconds("26-12-24 12:00");
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        let daily = Interval::parse("0 2 * * *").expect("a cron line");
        assert_eq!(daily.rest(hours(9), now), hours(14), "it ran at 3:00");
        assert_eq!(daily.rest(hours(11), now), Duration::ZERO, "it ran at 1:00");
        let workdays = Interval::parse("0 8 * * 1-5").expect("a cron line");
        assert_eq!(workdays.longest(now), hours(3 * 24));
        // Frequent runs once hid the weekend, and an alert fired on each one.
        for (line, minutes) in [
            ("*/5 8-17 * * 1-5", 62 * 60 + 5),
            ("* * 1-20 * *", 11 * 24 * 60 + 1),
            ("0 0,23 * * *", 23 * 60),
        ] {
            let longest =
                |day: u64| Interval::parse(line).expect(line).longest(now + day * DAY).as_secs();
            assert_eq!([0, 3, 5].map(longest), [minutes * 60; 3], "{line}");
        }
        let hourly = Interval::parse("1h").expect("a duration");
        assert_eq!(hourly.rest(hours(2), now), Duration::ZERO);
        assert_eq!((hourly.rest(hours(0), now), hourly.longest(now)), (hours(1), hours(1)));
    }
}
