//! How often a task runs: after a fixed time, or by a cron line, whose times are in UTC. A line means
//! what it means in a CronJob of Kubernetes.

use std::time::Duration;

use time::OffsetDateTime;

use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind, parse_long_duration, show_duration};

const DAY: u64 = 24 * 3600;

/// Days among which a day of every kind occurs, also 29 February around a year like 2100.
const ALL_KINDS: u64 = 9 * 366;

/// Runs that are looked at to find the longest pause between two. They cover a week of most lines.
const LOOK_AHEAD: usize = 200;

const MONTHS: &str = "jan feb mar apr may jun jul aug sep oct nov dec";
const WEEKDAYS: &str = "sun mon tue wed thu fri sat";

/// How often a task runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Interval {
    /// A fixed time after the last run.
    Every(Duration),
    /// At the times of a cron line.
    Cron(Cron),
}

/// `minute hour day month weekday`: each a set of numbers, with one bit for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cron {
    text: String,
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Both days and weekdays are restricted. One of them is then enough.
    is_either_day: bool,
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
            Self::Cron(cron) => {
                let next = std::iter::successors(cron.next(now), |time| cron.next(*time));
                let next: Vec<u64> = next.take(LOOK_AHEAD).collect();
                let pauses = next.windows(2).map(|pair| pair[1] - pair[0]);
                Duration::from_secs(pauses.max().unwrap_or(DAY))
            }
        }
    }
}

impl Cron {
    fn parse(text: &str) -> Result<Self, String> {
        let line = match text {
            "@hourly" => "0 * * * *",
            "@daily" | "@midnight" => "0 0 * * *",
            "@weekly" => "0 0 * * 0",
            "@monthly" => "0 0 1 * *",
            "@yearly" | "@annually" => "0 0 1 1 *",
            _ if text.starts_with('@') => {
                return Err("expected @hourly, @daily, @weekly, @monthly or @yearly".to_owned());
            }
            _ if text.contains("TZ=") => return Err("a cron line is always in UTC".to_owned()),
            line => line,
        };
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err("a cron line has five fields: minute hour day month weekday".to_owned());
        };
        let is_open =
            |field: &str| field.split(',').any(|part| matches!(part, "*" | "?" | "*/1" | "?/1"));
        let week = numbers(weekdays, 0, 6, WEEKDAYS)?;
        let cron = Self {
            text: text.split_whitespace().collect::<Vec<_>>().join(" "),
            minutes: numbers(minutes, 0, 59, "")?,
            hours: numbers(hours, 0, 23, "")?,
            days: numbers(days, 1, 31, "")?,
            months: numbers(months, 1, 12, MONTHS)?,
            weekdays: week | (week >> 7),
            is_either_day: !is_open(days) && !is_open(weekdays),
        };
        match cron.next(0) {
            Some(_) => Ok(cron),
            None => Err(format!("there is no day such as in \"{text}\"")),
        }
    }

    /// The first time after another one. Both are in seconds since 1970.
    fn next(&self, after: u64) -> Option<u64> {
        let today = after / DAY;
        (today..today + ALL_KINDS).filter(|day| self.has_day(*day)).find_map(|day| {
            let minutes = (0..24 * 60)
                .filter(|minute| has(self.hours, minute / 60) && has(self.minutes, minute % 60));
            minutes.map(|minute| day * DAY + minute * 60).find(|time| *time > after)
        })
    }

    /// `day` counts from 1970-01-01, a Thursday.
    fn has_day(&self, day: u64) -> bool {
        let Ok(seconds) = i64::try_from(day * DAY) else { return false };
        let Ok(date) = OffsetDateTime::from_unix_timestamp(seconds) else { return false };
        let is_day = has(self.days, u64::from(date.day()));
        let is_weekday = has(self.weekdays, (day + 4) % 7);
        has(self.months, u64::from(u8::from(date.month())))
            && if self.is_either_day { is_day || is_weekday } else { is_day && is_weekday }
    }
}

fn has(set: u64, number: u64) -> bool {
    (set >> number) & 1 == 1
}

/// Reads a field such as `*`, `5`, `mon-fri`, `*/15`, `0/6` or `0,30`. The first of `names` is `min`.
fn numbers(field: &str, min: u64, max: u64, names: &str) -> Result<u64, String> {
    // Sunday is also 7.
    let most = max + u64::from(names == WEEKDAYS);
    let wrong = || format!("\"{field}\" is not from {min} to {most}, nor a list of such numbers");
    let number = |text: &str| {
        let mut named = names.split_whitespace().zip(min..);
        let named = named.find(|(name, _)| name.eq_ignore_ascii_case(text));
        let number = named.map(|(_, number)| number).or_else(|| text.parse().ok());
        number.filter(|number| (min..=most).contains(number)).ok_or_else(wrong)
    };
    let mut set = 0;
    for part in field.split(',') {
        let (range, step) = part.split_once('/').map_or((part, None), |(a, b)| (a, Some(b)));
        let step = step.map_or(Ok(1), |step| step.parse::<usize>().map_err(|_| wrong()))?;
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None if range == "*" || range == "?" => (min, max),
            None if part.contains('/') => (number(range)?, max.max(number(range)?)),
            None => (number(range)?, number(range)?),
        };
        if step == 0 || first > last {
            return Err(wrong());
        }
        (first..=last).step_by(step).for_each(|number| set |= 1 << number);
    }
    Ok(set)
}

impl FlagValue for Interval {
    const KIND: ValueKind = ValueKind::Duration;
    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let text = text.trim();
        match text.strip_prefix("@every ") {
            None if text.starts_with('@') || text.contains(char::is_whitespace) => {
                Ok(Cron::parse(text).map(Self::Cron)?)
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
        let [date, clock] = text.split(' ').collect::<Vec<_>>()[..] else { panic!("{text}") };
        let numbers = |text: &str| -> Vec<u8> {
            text.split(['-', ':']).map(|part| part.parse().expect("a number")).collect()
        };
        let date = numbers(date);
        let clock = numbers(clock);
        let month = time::Month::try_from(date[1]).expect("a month");
        let day = time::Date::from_calendar_date(2000 + i32::from(date[0]), month, date[2]);
        let time = day.expect("a day").with_hms(clock[0], clock[1], 0).expect("a time");
        time.assume_utc().unix_timestamp().cast_unsigned()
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
        let hourly = Interval::parse("1h").expect("a duration");
        assert_eq!(hourly.rest(hours(2), now), Duration::ZERO);
        assert_eq!((hourly.rest(hours(0), now), hourly.longest(now)), (hours(1), hours(1)));
    }
}
