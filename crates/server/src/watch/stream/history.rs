//! Reads history for the watchers that lag behind the hub.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use kelson_api::Error;
use kelson_api::etcdserverpb::ResponseHeader;
use tokio::task::JoinHandle;

use super::WatchStream;
use crate::activity::budget::{Hold, Holder, SMALL, Use};
use crate::watch::catch_up::{FoundEvent, HistorySlice, read_slice};
use crate::watch::hub::HubHandle;
use crate::watch::watchers::{Interest, WatcherState};
use crate::watch::{WatchSource, WatcherKey};

/// A slice, and the hold on its memory.
type CountedSlice = (HistorySlice, Option<Hold>);

/// A read of history in progress. It is a separate task: a stream whose client accepts nothing is
/// not polled, and must not hold a permit that other streams need for their reads.
pub(super) struct RunningSlice {
    members: Vec<WatcherKey>,
    read: JoinHandle<CountedSlice>,
}

impl Drop for RunningSlice {
    /// A read that still waits for its permit is not needed any more.
    fn drop(&mut self) {
        self.read.abort();
    }
}

impl<S: WatchSource, R> WatchStream<S, R> {
    /// Starts the next read of history, if a watcher needs one and none is running.
    pub(super) fn start_slice(&mut self) {
        while self.slice.is_none() && !self.lagging.is_empty() {
            let above = (Bound::Excluded(self.last_read_group), Bound::Unbounded);
            let first = self.lagging.range(above).next().or(self.lagging.first_key_value());
            let Some(from) = first.map(|(from, _)| *from) else { return };
            self.last_read_group = from;
            let mut members = self.lagging.remove(&from).unwrap_or_default();
            members.retain(|watcher_key| self.watchers.get(*watcher_key).is_some());
            if members.is_empty() {
                continue;
            }
            // Stop where the next group begins, so that both continue as one group.
            let next_group = self.lagging.range(from..).next();
            let before = next_group.map_or(i64::MAX, |(from, _)| *from);
            let watchers = members.iter().filter_map(|watcher_key| self.watchers.get(*watcher_key));
            let interests = watchers.map(|watcher| watcher.interest.clone()).collect();
            let (source, hub, holder) =
                (self.source.clone(), self.hub.clone(), self.holder.clone());
            let read = tokio::spawn(run_slice(source, hub, holder, interests, (from, before)));
            self.slice = Some(RunningSlice { members, read });
            self.rare_inputs.recheck();
        }
    }

    pub(super) fn handle_slice(&mut self, slice: HistorySlice) {
        let Some(mut running) = self.slice.take() else { return };
        let members = std::mem::take(&mut running.members);
        match slice {
            HistorySlice::Read { found, next, .. } => {
                self.send_found(found, &members, next);
                let revision = self.source.revision();
                for watcher_key in members {
                    self.resume_watcher(watcher_key, revision);
                }
            }
            HistorySlice::Compacted(revision) => {
                for watcher_key in members {
                    self.cancel_compacted(watcher_key, revision);
                }
            }
            HistorySlice::Failed(error) => self.end(Err(error.into())),
        }
    }

    /// Sends events from history or from the feed, and moves these watchers to `next`.
    pub(super) fn send_found(
        &mut self,
        found: BTreeMap<WatcherKey, Vec<FoundEvent>>,
        watcher_keys: &[WatcherKey],
        next: i64,
    ) {
        let header = self.source.header(self.source.revision());
        for (watcher_key, events) in found {
            let Some(watcher) = self.watchers.get_mut(watcher_key) else { continue };
            watcher.told = events.last().map_or(watcher.told, |found| found.revision.revision());
            let prev_kv = watcher.interest.prev_kv;
            let history_end = if watcher.state == WatcherState::Lagging {
                i64::MAX
            } else {
                watcher.join_revision
            };
            let live = events.partition_point(|found| found.revision.revision() <= history_end);
            let (history, live) = events.split_at(live);
            let frames = |events: &[FoundEvent]| -> Vec<Bytes> {
                events
                    .iter()
                    .map(|found| found.revision.frame(found.event_index, prev_kv))
                    .collect()
            };
            if !history.is_empty() {
                self.send_events(watcher_key, header, frames(history));
            }
            for events in live.chunk_by(|a, b| a.revision.revision() == b.revision.revision()) {
                let header = ResponseHeader { revision: events[0].revision.revision(), ..header };
                self.send_events(watcher_key, header, frames(events));
            }
        }
        for watcher_key in watcher_keys {
            if let Some(watcher) = self.watchers.get_mut(*watcher_key) {
                watcher.interest.next = watcher.interest.next.max(next);
            }
        }
    }
}

/// Reads history on a blocking thread, once there is a permit. Events do not wait in memory for room:
/// fewer are read, and if even these do not fit, they are read again later.
async fn run_slice<S: WatchSource>(
    source: S,
    hub: HubHandle,
    holder: Arc<Holder>,
    interests: Arc<[Interest]>,
    (from, before): (i64, i64),
) -> CountedSlice {
    let (mut tuning, mut hold) = (hub.tuning, holder.hold(Use::Response));
    loop {
        let permit = Arc::clone(&hub.slice_permits).acquire_owned().await;
        // A slice ends with the revision that fills it, so it may be larger than its limit.
        if hold.bytes() == 0 && !hold.try_set(2 * tuning.slice_bytes) {
            tuning.slice_bytes = tuning.slice_bytes.min(SMALL);
        }
        let (source, interests) = (source.clone(), Arc::clone(&interests));
        let read = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            read_slice(&source, &interests, from, before, &tuning)
        });
        let slice = read.await.unwrap_or(HistorySlice::Failed(Error::Stopped));
        let HistorySlice::Read { bytes, .. } = slice else { return (slice, None) };
        if hold.try_set(bytes) {
            return (slice, Some(hold));
        }
        drop((slice, hold));
        // A watcher has no deadline, and its client would take a refusal for the end.
        hold = loop {
            if let Ok(hold) = holder.wait_for(Use::Response, bytes).await {
                break hold;
            }
        };
    }
}

/// Waits for the running read. Cancel safe: the read continues.
pub(super) async fn finished_slice(slice: &mut Option<RunningSlice>) -> CountedSlice {
    match slice {
        // A join error means that the read panicked or the runtime ends.
        Some(slice) => {
            (&mut slice.read).await.unwrap_or((HistorySlice::Failed(Error::Stopped), None))
        }
        None => std::future::pending().await,
    }
}
