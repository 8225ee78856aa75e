//! Progress responses: answers to the client's progress requests, and notifications to idle
//! watchers and after reads. This module only decides whether to send such a response. The hub's
//! answer comes through the same queue as the events, so all events up to its revision have been
//! handled before the answer arrives.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use kelson_api::etcdserverpb::WatchResponse;
use tokio::time::{Interval, MissedTickBehavior};

use super::{NO_WATCH_ID, WatchStream};
use crate::watch::subscription::{HubRequest, ProgressOrigin};
use crate::watch::{WatchReply, WatchSource, WatcherKey};

/// Shortest time between two progress ticks, whatever the flag says.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Handles the hub's answer to a progress request. The client gets a response if all its
    /// watchers have received everything up to `position`.
    pub(super) fn answer_progress_request(&mut self, position: i64) {
        let all_synced = self.watchers.iter().all(|watcher| watcher.is_synced(position));
        if all_synced && self.watchers.len() > 0 {
            self.send_progress(NO_WATCH_ID, position);
        }
    }

    /// Sends a notification to each watcher that was idle at the latest tick of the progress timer
    /// and has received everything up to `position`.
    pub(super) fn notify_idle_watchers(&mut self, position: i64) {
        let mut idle = Vec::new();
        for watcher in self.watchers.iter_mut().filter(|watcher| watcher.was_idle) {
            watcher.was_idle = false;
            if !watcher.is_active && watcher.is_synced(position) {
                watcher.notified_revision = position;
                idle.push(watcher.watch_id);
            }
        }
        idle.sort_unstable();
        for watch_id in idle {
            self.send_progress(watch_id, position);
        }
    }

    /// Sends a progress notification to each of the given watchers that is synced and has not been
    /// notified of `position` yet.
    pub(super) fn notify_after_read(&mut self, watcher_keys: &[WatcherKey], position: i64) {
        for watcher_key in watcher_keys {
            let Some(watcher) = self.watchers.get_mut(*watcher_key) else { continue };
            if watcher.notified_revision < position && watcher.is_synced(position) {
                watcher.notified_revision = position;
                let watch_id = watcher.watch_id;
                self.send_progress(watch_id, position);
            }
        }
    }

    fn send_progress(&mut self, watch_id: i64, position: i64) {
        let header = Some(self.source.header(position));
        let progress = WatchResponse { header, watch_id, ..Default::default() };
        self.ready.push_back(WatchReply::bare(progress));
    }

    pub(super) fn tick(&mut self) {
        let mut is_any_idle = false;
        for watcher in self.watchers.iter_mut().filter(|watcher| watcher.progress_notify) {
            watcher.was_idle = !watcher.is_active;
            watcher.is_active = false;
            is_any_idle |= watcher.was_idle;
        }
        if is_any_idle {
            self.subscription.send(HubRequest::Progress(ProgressOrigin::Timer));
        }
    }
}

/// Creates the progress timer of one stream, with `interval` plus a random jitter of up to a tenth.
pub(super) fn progress_timer(interval: Duration) -> Interval {
    let jitter = (RandomState::new().hash_one(0_u8) % 1000) as u32;
    let period = interval.max(PROGRESS_INTERVAL_MIN);
    let period = period + period / 10_000 * jitter;
    let mut timer = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Waits for the next tick if `is_wanted` is set, and otherwise forever. This function is cancel
/// safe.
pub(super) async fn progress_tick(timer: &mut Interval, is_wanted: bool) {
    if is_wanted {
        timer.tick().await;
    } else {
        std::future::pending().await
    }
}
