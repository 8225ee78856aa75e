//! Brings the watchers that lag back to the hub.

use std::collections::BTreeSet;
use std::sync::Arc;

use kelson_api::Error;
use parking_lot::Mutex;

use super::WatchStream;
use crate::clients::job::Job;
use crate::watch::catch_up::{Slice, read_slice};
use crate::watch::subscription::HubRequest;
use crate::watch::watchers::{Interest, WatcherState};
use crate::watch::{SharedRevision, WatchSource, WatcherKey};

/// A read of history in progress. Its events come through the hub, which follows the watchers that have
/// caught up from then on, even while their stream is parked.
pub(super) struct RunningSlice {
    members: Vec<WatcherKey>,
    /// The members that were canceled meanwhile. The read holds the lock while it sends, so the hub
    /// either never gets such a watcher, or gets it before it is told to remove it.
    pub(super) canceled: Arc<Mutex<BTreeSet<WatcherKey>>>,
    /// Ends only if the read fails.
    pub(super) read: Job<Error>,
}

/// Moves a watcher that lacks nothing before `from` past the revisions without its events. Returns
/// whether the hub can take it.
fn may_join(source: &impl WatchSource, interest: &mut Interest, from: i64, is_near: bool) -> bool {
    let revision = source.revision();
    interest.next = interest.next.max(from);
    if interest.next <= revision && source.is_unchanged(&interest.range, interest.next) {
        interest.next = revision + 1;
    }
    interest.next > revision || is_near && interest.next >= source.compacted()
}

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Continues watchers that are outside the hub and lack nothing before `from`. Those that have
    /// missed nothing join it, and the others read history.
    pub(super) fn resume(&mut self, watcher_keys: &[WatcherKey], from: i64) {
        let mut joining = Vec::new();
        for &watcher_key in watcher_keys {
            let Some(watcher) = self.watchers.get_mut(watcher_key) else { continue };
            if may_join(&self.source, &mut watcher.interest, from, false) {
                joining.push(watcher.interest.clone());
                self.watchers.set_state(watcher_key, WatcherState::Joining);
            } else {
                self.lagging.insert((watcher.interest.next, watcher_key));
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
        let interests: Arc<[Interest]> = interests.collect();
        let source = self.source.clone();
        let connection_budget = Arc::clone(&self.connection_budget);
        let gauges = Arc::clone(&self.gauges);
        let read = read_slice(source.clone(), hub, connection_budget, gauges, interests.clone());
        let send = self.subscription.sender();
        let canceled = Arc::<Mutex<BTreeSet<_>>>::default();
        let left = Arc::clone(&canceled);
        let read = async move {
            let Slice { events, is_last } = match read.await {
                Ok(slice) => slice,
                Err(error) => return error,
            };
            let mut joining = interests.to_vec();
            joining.retain_mut(|it| may_join(&source, it, events.revision() + 1, is_last));
            {
                let left = left.lock();
                joining.retain(|it| !left.contains(&it.watcher_key));
                send(HubRequest::Slice(events, joining));
            }
            std::future::pending().await
        };
        self.slice = Some(RunningSlice { members, canceled, read: Job::spawn(read) });
        self.rare_inputs.recheck();
    }

    /// `joined` are in the hub now, each from its revision on.
    pub(super) fn handle_slice(
        &mut self,
        events: Arc<SharedRevision>,
        joined: &[(WatcherKey, i64)],
    ) {
        let Some(RunningSlice { members, .. }) = self.slice.take() else { return };
        let from = events.revision() + 1;
        self.begin_sending(events, &members);
        for &(watcher_key, next) in joined {
            let Some(watcher) = self.watchers.get_mut(watcher_key) else { continue };
            watcher.interest.next = next;
            self.watchers.set_state(watcher_key, WatcherState::Joining);
        }
        for watcher_key in members {
            let watcher = self.watchers.get_mut(watcher_key);
            if let Some(watcher) = watcher.filter(|it| it.state == WatcherState::Lagging) {
                watcher.interest.next = watcher.interest.next.max(from);
                self.lagging.insert((watcher.interest.next, watcher_key));
            }
        }
    }

    pub(super) fn handle_failed_slice(&mut self, error: Error) {
        let Some(RunningSlice { members, .. }) = self.slice.take() else { return };
        if error != Error::Compacted {
            return self.end(Err(error.into()));
        }
        let compacted = self.source.compacted();
        for &watcher_key in &members {
            if self.watchers.get(watcher_key).is_some_and(|it| it.interest.next < compacted) {
                self.cancel_compacted(watcher_key, compacted);
            }
        }
        self.resume(&members, 0);
    }
}
