//! Keepalive pings, which detect whether an idle client is still reachable.

use std::time::{Duration, Instant};

/// Pings a client that has been silent for some time, and gives it up if it does not react.
#[derive(Debug)]
pub(crate) struct Keepalive {
    /// Silence before a ping; `None` = never ping.
    interval: Option<Duration>,
    timeout: Duration,
    heard: Instant,
    asked: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Silence {
    /// It is not time yet.
    Short,
    /// Ping the client now.
    Ask,
    /// The client does not react.
    Dead,
}

impl Keepalive {
    pub(crate) fn new(rules: Option<(Duration, Duration)>, now: Instant) -> Self {
        let (interval, timeout) = rules.unzip();
        Self { interval, timeout: timeout.unwrap_or_default(), heard: now, asked: None }
    }

    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard = now;
        self.asked = None;
    }

    /// When to call [`Keepalive::check`].
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let interval = self.interval?;
        // A time that is too far away to be computed never comes.
        match self.asked {
            Some(asked) => asked.checked_add(self.timeout),
            None => self.heard.checked_add(interval),
        }
    }

    pub(crate) fn check(&mut self, now: Instant) -> Silence {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return Silence::Short;
        }
        if self.asked.is_some() {
            return Silence::Dead;
        }
        self.asked = Some(now);
        Silence::Ask
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_client_is_asked_and_then_given_up() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let rules = Some((Duration::from_secs(10), Duration::from_secs(2)));
        let mut keepalive = Keepalive::new(rules, start);
        assert_eq!(keepalive.check(at(9)), Silence::Short);
        assert_eq!(keepalive.check(at(10)), Silence::Ask);
        assert_eq!(keepalive.check(at(11)), Silence::Short);
        keepalive.heard(at(11));
        assert_eq!(keepalive.deadline(), Some(at(21)));
        assert_eq!(keepalive.check(at(21)), Silence::Ask);
        assert_eq!(keepalive.check(at(23)), Silence::Dead);
        assert_eq!(Keepalive::new(None, start).deadline(), None);
    }
}
