//! How often a task runs: after a fixed time, or by a cron line, whose times are in UTC.

use std::time::Duration;

use time::OffsetDateTime;

use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind, parse_duration, show_duration};

const DAY: u64 = 24 * 3600;

/// Days among which a day of every kind occurs, also 29 February around a year like 2100.
const ALL_KINDS: u64 = 9 * 366;

/// Runs that are looked at to find the longest pause between two. They cover a week of most lines.
const LOOK_AHEAD: usize = 200;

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
        let fields: Vec<&str> = text.split_whitespace().collect();
        let [minutes, hours, days, months, weekdays] = fields[..] else {
            return Err("a cron line has five fields: minute hour day month weekday".to_owned());
        };
        let week = numbers(weekdays, 0, 7)?;
        let cron = Self {
            text: fields.join(" "),
            minutes: numbers(minutes, 0, 59)?,
            hours: numbers(hours, 0, 23)?,
            days: numbers(days, 1, 31)?,
            months: numbers(months, 1, 12)?,
            // Sunday is 0 and 7.
            weekdays: week | (week >> 7),
            is_either_day: !days.starts_with('*') && !weekdays.starts_with('*'),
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

/// Reads a field such as `*`, `5`, `1-5`, `*/15` or `0,30`.
fn numbers(field: &str, min: u64, max: u64) -> Result<u64, String> {
    let wrong = || format!("\"{field}\" is not from {min} to {max}, nor a list of such numbers");
    let number = |text: &str| {
        let number = text.parse().ok().filter(|number| (min..=max).contains(number));
        number.ok_or_else(wrong)
    };
    let mut set = 0;
    for part in field.split(',') {
        let (range, step) = part.split_once('/').map_or((part, None), |(a, b)| (a, Some(b)));
        let step = step.map_or(Ok(1), |step| step.parse::<usize>().map_err(|_| wrong()))?;
        let (first, last) = match range.split_once('-') {
            Some((first, last)) => (number(first)?, number(last)?),
            None if range == "*" => (min, max),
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
        match parse_duration(text) {
            Some(interval) => Ok(Self::Every(interval)),
            None if text.trim().contains(' ') => Ok(Cron::parse(text).map(Self::Cron)?),
            None => Err("parse error".into()),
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
        let (date, clock) = (numbers(date), numbers(clock));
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
    }

    #[test]
    fn a_run_is_due_once_its_time_has_passed() {
        let (now, hours) =
            (seconds("26-12-24 12:00"), |hours: u64| Duration::from_secs(hours * 3600));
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
