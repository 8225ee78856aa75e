//! Brings the watchers that lag back to the hub.

use std::sync::Arc;

use kelson_api::Error;

use super::WatchStream;
use crate::activity::job::Job;
use crate::watch::catch_up::{Slice, read_slice};
use crate::watch::subscription::HubRequest;
use crate::watch::watchers::WatcherState;
use crate::watch::{WatchSource, WatcherKey};

/// A read of history in progress.
pub(super) struct RunningSlice {
    members: Vec<WatcherKey>,
    pub(super) read: Job<Result<Slice, Error>>,
}

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Continues watchers that are outside the hub and lack nothing before `from`. Those that have caught
    /// up or have missed nothing join it, and the others read history.
    pub(super) fn resume(&mut self, watcher_keys: &[WatcherKey], from: i64, has_caught_up: bool) {
        let (revision, compacted, mut joining) =
            (self.source.revision(), self.source.compacted(), Vec::new());
        for &watcher_key in watcher_keys {
            let Some(watcher) = self.watchers.get_mut(watcher_key) else { continue };
            let interest = &mut watcher.interest;
            interest.next = interest.next.max(from);
            if interest.next <= revision && self.source.is_unchanged(&interest.range, interest.next)
            {
                interest.next = revision + 1;
            }
            if interest.next > revision || has_caught_up && interest.next >= compacted {
                joining.push(interest.clone());
                self.watchers.set_state(watcher_key, WatcherState::Joining);
            } else {
                self.lagging.insert((interest.next, watcher_key));
                self.watchers.set_state(watcher_key, WatcherState::Lagging);
            }
        }
        if !joining.is_empty() {
            self.subscription.send(HubRequest::Join(joining));
        }
    }

    /// Starts the next read, if a watcher needs one and none is running. Every other read is only for the
    /// foremost watchers, which would otherwise wait for one that may never catch up.
    pub(super) fn start_slice(&mut self) {
        let Some(&(foremost, _)) = self.lagging.last().filter(|_| self.slice.is_none()) else {
            return;
        };
        let hub = self.subscription.hub.clone();
        self.reads_for_all = !self.reads_for_all;
        let from = if self.reads_for_all { 0 } else { foremost - hub.tuning.join_gap };
        let members =
            Vec::from_iter(self.lagging.split_off(&(from, 0)).into_iter().map(|(_, key)| key));
        let interests =
            members.iter().filter_map(|key| Some(self.watchers.get(*key)?.interest.clone()));
        let read =
            read_slice(self.source.clone(), hub, Arc::clone(&self.holder), interests.collect());
        self.slice = Some(RunningSlice { members, read: Job::spawn(read) });
        self.rare_inputs.recheck();
    }

    pub(super) fn handle_slice(&mut self, slice: Result<Slice, Error>) {
        let Some(RunningSlice { members, .. }) = self.slice.take() else { return };
        match slice {
            Ok(Slice { events, is_last }) => {
                let next = events.revision() + 1;
                self.begin_sending(events, &members);
                self.resume(&members, next, is_last);
            }
            Err(Error::Compacted) => {
                let compacted = self.source.compacted();
                for &watcher_key in &members {
                    if self.watchers.get(watcher_key).is_some_and(|it| it.interest.next < compacted)
                    {
                        self.cancel_compacted(watcher_key, compacted);
                    }
                }
                self.resume(&members, 0, false);
            }
            Err(error) => self.end(Err(error.into())),
        }
    }
}
