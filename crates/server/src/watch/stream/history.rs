//! Reads history for lagging watchers until they have caught up and can rejoin the hub.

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

/// A read of history in progress. Its events are delivered through the hub. The hub can then take
/// over the watchers that have caught up, even while their stream is blocked by flow control.
pub(super) struct RunningSlice {
    members: Vec<WatcherKey>,
    /// The watchers in `members` that were canceled during the read. The read holds this lock while
    /// it sends its result, so the hub either never receives such a watcher, or receives it before
    /// the request to remove it.
    pub(super) canceled: Arc<Mutex<BTreeSet<WatcherKey>>>,
    /// The task of the read. It completes only if the read fails.
    pub(super) read: Job<Error>,
}

/// Skips the revisions that have no events for a watcher. The watcher has received everything
/// before revision `from`. Returns whether it can join the hub.
fn may_join(source: &impl WatchSource, interest: &mut Interest, from: i64, is_near: bool) -> bool {
    let revision = source.revision();
    interest.next = interest.next.max(from);
    if interest.next <= revision && source.is_unchanged(&interest.range, interest.next) {
        interest.next = revision + 1;
    }
    interest.next > revision || is_near && interest.next >= source.compacted()
}

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Resumes watchers that are outside the hub and have received everything before `from`.
    /// Watchers that have missed no event join the hub, and the others read history.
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

    /// Starts the next read of history, if a watcher needs one and no read is running. Every second
    /// read serves only the watchers that are furthest ahead, which would otherwise wait for a
    /// watcher that may never catch up.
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

    /// Starts sending the events of a finished read of history. The watchers in `joined` have
    /// already joined the hub, each at the given revision.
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
