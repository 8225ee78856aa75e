//! Draws the latency over the duration of a replay, and marks the lists and compactions.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::bench::chart::{Axis, Band, Line, Scale, svg_with_bands};
use crate::bench::histogram::Histogram;

pub(super) const WRITE: &str = "write";
pub(super) const WATCH_DELAY: &str = "watch delay";
/// From the planned start of a write until the client sends it.
pub(super) const CLIENT_DELAY: &str = "client delay";
pub(super) const PAGED_LIST: &str = "all pods in pages";
pub(super) const COMPACTION: &str = "compaction";

const LINES: [&str; 3] = [WRITE, WATCH_DELAY, CLIENT_DELAY];
const BANDS: [&str; 2] = [PAGED_LIST, COMPACTION];
/// An interval has a second, or more in a run that would otherwise have more of them.
const INTERVALS_MAX: u32 = 1000;

pub(super) struct Timeline {
    start: Instant,
    interval: Duration,
    intervals: Vec<[Histogram; LINES.len()]>,
    bands: [Vec<(f64, f64)>; BANDS.len()],
}

impl Timeline {
    pub(super) fn new(start: Instant, duration: Duration) -> Timeline {
        let interval = (duration / INTERVALS_MAX).max(Duration::from_secs(1));
        Timeline { start, interval, intervals: Vec::new(), bands: Default::default() }
    }

    pub(super) fn add(&mut self, name: &str, planned: Instant, took: Duration) {
        let since = planned.saturating_duration_since(self.start);
        if let Some(line) = LINES.iter().position(|line| *line == name) {
            let at = since.div_duration_f64(self.interval) as usize;
            if self.intervals.len() <= at {
                self.intervals.resize_with(at + 1, Default::default);
            }
            self.intervals[at][line].add(took);
        } else if let Some(band) = BANDS.iter().position(|band| *band == name) {
            self.bands[band].push((since.as_secs_f64(), (since + took).as_secs_f64()));
        }
    }

    /// Seconds with the p99 of the calls that were planned then, in milliseconds.
    fn points(&self, line: usize) -> Vec<(f64, f64)> {
        let all = self.intervals.iter().enumerate().filter(|(_, it)| it[line].count() > 0);
        let seconds = |at: usize| self.interval.as_secs_f64() * at as f64;
        all.map(|(at, it)| (seconds(at), it[line].quantile(0.99) * 1e3)).collect()
    }

    pub(super) fn json(&self) -> Value {
        let lines = LINES.iter().enumerate().map(|(at, name)| (*name, json!(self.points(at))));
        let bands = BANDS.iter().zip(&self.bands).map(|(name, spans)| (*name, json!(spans)));
        json!({"p99_ms": Value::from_iter(lines), "seconds": Value::from_iter(bands)})
    }

    pub(super) fn svg(&self, title: &str) -> String {
        let line = |(at, name): (usize, &str)| Line { name: name.into(), points: self.points(at) };
        let band = |(name, spans): (&str, _)| Band { name: name.into(), spans };
        let x = Axis { title: "seconds".to_owned(), scale: Scale::Linear };
        let y = Axis { title: "p99 latency, ms".to_owned(), scale: Scale::Log };
        let lines = Vec::from_iter(LINES.into_iter().enumerate().map(line));
        let bands = Vec::from_iter(BANDS.into_iter().zip(self.bands.clone()).map(band));
        svg_with_bands(title, &x, &y, &lines, &bands)
    }
}
