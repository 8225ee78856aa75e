//! Points in time as backups name them: in UTC, with seconds.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use time::{Date, Month, OffsetDateTime};

/// The beginning of the year 10000. Unit: seconds since 1970.
const SECONDS_MAX: u64 = 253_402_300_800;

/// A point in time. Unit: seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct UtcTime(u64);

impl UtcTime {
    /// The time of the wall clock.
    pub fn now() -> Self {
        Self(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
    }

    /// Reads `2026-12-24T18:30:05Z`. A space may stand for `T`, dashes for colons, and the `Z`, the
    /// seconds and the whole time of day may be missing. An offset such as `+01:00` may stand for the `Z`.
    /// A fraction of a second is dropped.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let in_utc = text.strip_suffix('Z').or_else(|| text.strip_suffix(" UTC"));
        let text = in_utc.unwrap_or(text);
        let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "0:0"));
        let (clock, offset) = split_offset(clock)?;
        if in_utc.is_some() && offset != 0 {
            return None;
        }
        let (clock, fraction) = clock.split_once(['.', ',']).unwrap_or((clock, ""));
        if !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let [year, month, day] = numbers(date)?[..] else { return None };
        let (hour, minute, second) = match numbers(clock)?[..] {
            [hour, minute] if fraction.is_empty() => (hour, minute, 0),
            [hour, minute, second] => (hour, minute, second),
            _ => return None,
        };
        let byte = |number: u16| u8::try_from(number).ok();
        let month = Month::try_from(byte(month)?).ok()?;
        let date = Date::from_calendar_date(i32::from(year), month, byte(day)?).ok()?;
        let time = date.with_hms(byte(hour)?, byte(minute)?, byte(second)?).ok()?;
        Self::from_seconds(u64::try_from(time.assume_utc().unix_timestamp() - offset).ok()?)
    }

    /// `None`: the year has more than four digits.
    pub fn from_seconds(seconds: u64) -> Option<Self> {
        (seconds < SECONDS_MAX).then_some(Self(seconds))
    }

    /// Seconds since 1970.
    pub fn seconds(self) -> u64 {
        self.0
    }

    /// The time since an earlier point; zero if that is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_secs(self.0.saturating_sub(earlier.0))
    }

    /// The time between two points, whichever is earlier.
    pub fn distance(self, other: Self) -> Duration {
        Duration::from_secs(self.0.abs_diff(other.0))
    }

    /// The text for names of files, which has no colons.
    pub(super) fn in_file_name(self) -> String {
        self.to_string().replace(':', "-")
    }
}

/// Takes an offset such as `+01:00` or `-0500` from the end of a time of day, and returns it in seconds. In a
/// time without colons, dashes stand for them.
fn split_offset(clock: &str) -> Option<(&str, i64)> {
    let is_sign = |letter| letter == '+' || (letter == '-' && clock.contains(':'));
    let Some(at) = clock.find(is_sign) else { return Some((clock, 0)) };
    let (clock, offset) = clock.split_at(at);
    let clock = clock.trim_end();
    let mut digits = offset[1..].replacen(':', "", 1);
    // `18:30-05` could also mean five seconds.
    if digits.len() == 2 && (offset.starts_with('+') || clock.matches(':').count() == 2) {
        digits += "00";
    }
    let is_number = digits.len() == 4 && digits.bytes().all(|byte| byte.is_ascii_digit());
    let number = digits.parse::<i64>().ok().filter(|_| is_number)?;
    let hours = number / 100;
    let minutes = number % 100;
    let sign = if offset.starts_with('-') { -1 } else { 1 };
    (hours < 24 && minutes < 60).then_some((clock, sign * (hours * 60 + minutes) * 60))
}

fn numbers(text: &str) -> Option<Vec<u16>> {
    text.split(['-', ':']).map(|part| part.parse().ok()).collect()
}

impl fmt::Display for UtcTime {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = OffsetDateTime::from(UNIX_EPOCH + Duration::from_secs(self.0));
        let (year, month, day) = time.to_calendar_date();
        let (hour, minute, second) = time.to_hms();
        let month = u8::from(month);
        write!(out, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
    }
}

impl From<UtcTime> for String {
    fn from(time: UtcTime) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for UtcTime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| format!("{text:?} is not a time"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_read_as_they_are_written_and_shorter() {
        let time = UtcTime(1_798_137_005);
        assert_eq!(time.to_string(), "2026-12-24T18:30:05Z");
        assert_eq!(UtcTime::parse(&time.in_file_name()), Some(time));
        for text in [
            "2026-12-24T18:30:05Z",
            "2026-12-24 18:30:05",
            "2026-12-24T18:30:05.987654Z",
            "2026-12-24T18:30:05+00:00",
            "2026-12-25T00:00:05,5+05:30",
            "2026-12-24 13:30:05 -0500",
            "2026-12-24 19:30:05+01",
            "2026-12-24 18:30:05.1 +0000 UTC",
        ] {
            assert_eq!(UtcTime::parse(text), Some(time), "{text}");
        }
        assert_eq!(UtcTime::parse("2026-12-24 18:30"), Some(UtcTime(1_798_137_000)));
        assert_eq!(UtcTime::parse("2026-12-24"), Some(UtcTime(1_798_070_400)));
        for text in ["", "yesterday", "2026-12", "2026-13-01", "2026-12-24T25:00", "1969-01-01"] {
            assert_eq!(UtcTime::parse(text), None, "{text}");
        }
        for clock in ["18:30-05", "18:30.5", "18:30:05+1", "18:30:05+01:00Z", "18:30 CET", "1:2+ä"]
        {
            assert_eq!(UtcTime::parse(&format!("2026-12-24 {clock}")), None, "{clock}");
        }
    }
}
