//! The retention settings, which are stored in the record of each backup.

use std::fmt;
use std::time::Duration;

/// Which backups stay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Keep {
    /// The newest verified ones stay, however old they are. One always does.
    pub count: usize,
    /// Each recovery point that is younger stays, however many backups that takes.
    pub time: Duration,
    /// From one backup to the next, no more than this time counts as age: the clock may have jumped.
    pub step: Duration,
    /// The last backup of so many hours that have one stays, without the changes after it.
    pub hourly: usize,
    /// The same for days in UTC.
    pub daily: usize,
    /// The same for weeks, which begin on Monday.
    pub weekly: usize,
}

impl Keep {
    /// Keeps all that either of the two keeps.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            count: self.count.max(other.count),
            time: self.time.max(other.time),
            step: self.step.min(other.step),
            hourly: self.hourly.max(other.hourly),
            daily: self.daily.max(other.daily),
            weekly: self.weekly.max(other.weekly),
        }
    }
}

impl fmt::Display for Keep {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { count, time, hourly, daily, weekly, .. } = self;
        let hours = time.as_secs_f64() / 3600.0;
        write!(
            out,
            "{count} backups, {hours:.1} h, {hourly} hourly, {daily} daily and {weekly} weekly"
        )
    }
}
