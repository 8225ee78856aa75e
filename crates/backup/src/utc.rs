//! Timestamps as they appear in the names and records of backups: in UTC, with a precision of
//! seconds.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use jiff::civil::{DateTime, datetime};
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

/// Times count from here. A `Timestamp` would end a day before the year 10000.
const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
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
        Self::parse_with_zone(text).map(|(time, _)| time)
    }

    /// Like [`Self::parse`], for a time in the past that a user gives. `None`: the text is no time.
    ///
    /// # Errors
    /// The time is in the future, or it has no zone and this machine does not run on UTC.
    #[must_use]
    pub fn parse_given(text: &str) -> Option<Result<Self, String>> {
        let (time, has_zone) = Self::parse_with_zone(text)?;
        Some(time.check_given((!has_zone).then(TimeZone::system), Self::now()))
    }

    /// `local` is the zone of the machine, if the time has named none.
    fn check_given(self, local: Option<TimeZone>, now: Self) -> Result<Self, String> {
        let instant = Timestamp::from_second(self.0.cast_signed()).unwrap_or(Timestamp::MAX);
        match local.map(|zone| zone.to_offset(instant)).filter(|offset| offset.seconds() != 0) {
            Some(offset) => Err(format!(
                "this machine does not run on UTC, so the time needs a zone: add {offset} for local time, or Z for UTC"
            )),
            None if self > now => {
                Err(format!("{self} is in the future: this machine's clock shows {now}"))
            }
            None => Ok(self),
        }
    }

    /// Also tells whether the text names a zone.
    fn parse_with_zone(text: &str) -> Option<(Self, bool)> {
        let text = text.trim();
        let in_utc = text.strip_suffix('Z').or_else(|| text.strip_suffix(" UTC"));
        let text = &in_utc.unwrap_or(text).replace('T', " ").replace(',', ".");
        // `18:30-05` could also mean five seconds, so an offset after the minutes needs all its digits.
        let with_offset = ["%F %T%.f %z", "%F %T%.f %:::z", "%F %R %z", "%F %R %:z"];
        let plain = ["%F %T%.f", "%F %R", "%F %H-%M-%S", "%F %H-%M", "%F"];
        let mut formats = with_offset.into_iter().chain(plain);
        let time = formats.find_map(|format| strtime::parse(format, text).ok())?;
        let offset = time.offset().map_or(0, |offset| i64::from(offset.seconds()));
        if in_utc.is_some() && offset != 0 {
            return None;
        }
        let local = time.to_datetime().ok()?.duration_since(EPOCH).as_secs();
        Some((
            Self::from_seconds((local - offset).try_into().ok()?)?,
            in_utc.is_some() || time.offset().is_some(),
        ))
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

impl fmt::Display for UtcTime {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = EPOCH.saturating_add(Duration::from_secs(self.0));
        write!(out, "{}", time.strftime("%FT%TZ"))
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
    fn a_given_time_is_neither_ambiguous_nor_in_the_future() {
        let now = UtcTime(1_798_137_005);
        let check = |text, hours| {
            let (time, has_zone) = UtcTime::parse_with_zone(text).expect(text);
            time.check_given((!has_zone).then(|| TimeZone::fixed(jiff::tz::offset(hours))), now)
        };
        for (text, hours) in [
            ("2026-12-24 18:30:05", 0),
            ("2026-12-24T18:30:05Z", 1),
            ("2026-12-24 19:30:05+01", -5),
        ] {
            assert_eq!(check(text, hours), Ok(now), "{text}");
        }
        assert!(
            check("2026-12-24 12:00", 1)
                .is_err_and(|refusal| refusal.contains("add +01 for local"))
        );
        assert!(
            check("2026-12-24T18:30:06Z", 0)
                .is_err_and(|refusal| refusal.contains("in the future"))
        );
    }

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
        assert_eq!(UtcTime::parse("2026-12-24 19:30+01:00"), Some(UtcTime(1_798_137_000)));
        assert_eq!(UtcTime::parse("2026-12-24 18-30"), Some(UtcTime(1_798_137_000)));
        let last = UtcTime(SECONDS_MAX - 1);
        assert_eq!(last.to_string(), "9999-12-31T23:59:59Z");
        assert_eq!(UtcTime::parse(&last.to_string()), Some(last));
        for text in ["", "yesterday", "2026-12", "2026-13-01", "2026-12-24T25:00", "1969-01-01"] {
            assert_eq!(UtcTime::parse(text), None, "{text}");
        }
        for clock in ["18:30-05", "18:30.5", "18:30:05+1", "18:30:05+01:00Z", "18:30 CET", "1:2+ä"]
        {
            assert_eq!(UtcTime::parse(&format!("2026-12-24 {clock}")), None, "{clock}");
        }
    }
}
