//! Handles the deliveries from the hub: events, answers to join requests, and progress.

use kelson_storage::RecentRevisions;

use super::WatchStream;
use crate::activity::budget::Use;
use crate::watch::catch_up::{FoundEvent, Picker};
use crate::watch::hub::{Delivery, HubGone, JoinReply, Match, ProgressOrigin};
use crate::watch::watchers::WatcherState;
use crate::watch::{SharedRevision, WatchSource, WatcherKey};

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Handles one delivery. Returns the bytes of its events.
    pub(super) async fn handle_delivery(&mut self, delivery: Delivery) -> Result<usize, HubGone> {
        match delivery {
            Delivery::Events(revision, matches) => {
                let matches = matches.as_slice();
                self.hub.stats.move_pending_events(-(matches.len() as i64));
                if let Some(subscription) = &self.subscription {
                    subscription.queue_state.release(revision.bytes());
                }
                if revision.is_incomplete() {
                    let wanted = matches.iter().filter(|it| self.wants_prev_kv(it.watcher_key));
                    let wanted = wanted.map(|matched| matched.event_index).collect();
                    revision.complete(wanted, &self.source, &self.hub.slice_permits).await?;
                }
                self.handle_events(&revision, matches);
                let bytes = revision.bytes();
                self.ready_revisions.push(revision);
                return Ok(bytes);
            }
            Delivery::JoinReply(joined) => self.handle_join_reply(joined).await?,
            Delivery::Progress(position, ProgressOrigin::Client) => {
                self.answer_progress_request(position)
            }
            Delivery::Progress(position, ProgressOrigin::Timer) => {
                self.notify_idle_watchers(position)
            }
            Delivery::Progress(position, ProgressOrigin::Read(watcher_keys)) => {
                self.notify_after_read(&watcher_keys, position)
            }
        }
        Ok(0)
    }

    fn wants_prev_kv(&self, watcher_key: WatcherKey) -> bool {
        self.watchers.get(watcher_key).is_some_and(|watcher| watcher.interest.prev_kv)
    }

    fn handle_events(&mut self, revision: &SharedRevision, matches: &[Match]) {
        let header = self.source.header(revision.revision());
        for group in matches.chunk_by(|left, right| left.watcher_key == right.watcher_key) {
            // A watcher that is not live has left the hub after these events were queued. It reads
            // them from history, if it still exists.
            let watcher = self.watchers.get_mut(group[0].watcher_key);
            let Some(watcher) = watcher.filter(|watcher| watcher.state == WatcherState::Live)
            else {
                continue;
            };
            watcher.told = revision.revision();
            let prev_kv = watcher.interest.prev_kv;
            let frames =
                group.iter().map(|matched| revision.frame(matched.event_index, prev_kv)).collect();
            self.send_events(group[0].watcher_key, header, frames);
        }
    }

    /// Handles the answer to a join request. The watchers are live after the hub's position. Events
    /// up to there come from the feed, before anything that the hub delivers later.
    async fn handle_join_reply(&mut self, answer: JoinReply) -> Result<(), HubGone> {
        let JoinReply { position, joined, behind } = answer;
        for watcher_key in behind {
            // The hub is further ahead than `resume_watcher` assumed, so these watchers read
            // history first.
            if self.watchers.is_joining(watcher_key) {
                self.read_history(watcher_key);
            }
        }
        let mut gap = Vec::new();
        for watcher_key in joined {
            if !self.watchers.is_joining(watcher_key) {
                continue;
            }
            self.watchers.set_state(watcher_key, WatcherState::Live);
            let watcher = self.watchers.get(watcher_key);
            if watcher.is_some_and(|watcher| watcher.interest.next <= position) {
                gap.push(watcher_key);
            }
        }
        if gap.is_empty() {
            return Ok(());
        }
        if self.fill_gap(&gap, position).await? {
            Ok(())
        } else {
            self.return_to_history(&gap).await
        }
    }

    /// Sends the events in the feed up to `position` to watchers that have just joined there.
    /// Returns false if the feed does not reach back far enough or has too many events for one
    /// step or for the memory that is free. The watchers' `next` then says how far they got.
    async fn fill_gap(
        &mut self,
        watcher_keys: &[WatcherKey],
        position: i64,
    ) -> Result<bool, HubGone> {
        let interests = || {
            watcher_keys
                .iter()
                .filter_map(|watcher_key| Some(&self.watchers.get(*watcher_key)?.interest))
        };
        let first = interests().map(|interest| interest.next).min().unwrap_or(position + 1);
        let RecentRevisions::Batches(batches) = self.source.recent(first - 1) else {
            return Ok(false);
        };
        let mut picker = Picker::new(interests(), self.source.compacted());
        let mut next = first;
        for revised in batches.iter().take_while(|revised| revised.revision <= position) {
            if revised.revision != next || picker.is_full(&self.hub.tuning) {
                break;
            }
            // What the events in the feed lack is read below.
            let _complete = picker.pick(revised, |revised, _| Some(revised.clone()));
            next += 1;
        }
        let Some(hold) = self.holder.try_hold(Use::Response, picker.memory()) else {
            return Ok(false);
        };
        self.ready_holds.push(hold);
        let found = picker.finish();
        for (watcher_key, events) in &found {
            if !self.wants_prev_kv(*watcher_key) {
                continue;
            }
            let mut rest = events.as_slice();
            while let Some(FoundEvent { revision, .. }) = rest.first() {
                let count =
                    rest.partition_point(|it| it.revision.revision() == revision.revision());
                let wanted = rest[..count].iter().map(|found| found.event_index).collect();
                revision.complete(wanted, &self.source, &self.hub.slice_permits).await?;
                rest = &rest[count..];
            }
        }
        self.send_found(found, watcher_keys, next);
        Ok(next > position)
    }
}
