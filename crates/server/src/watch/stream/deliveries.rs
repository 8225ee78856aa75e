//! Handles the deliveries from the hub, and makes all responses with events.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::StreamExt;
use kelson_api::Error;
use parking_lot::Mutex;

use super::WatchStream;
use crate::watch::batched::{BatchedReply, ReplyParts};
use crate::watch::response::ReplyPart;
use crate::watch::subscription::{Delivery, ProgressOrigin};
use crate::watch::watchers::WatcherState;
use crate::watch::{SharedRevision, WatchReply, WatchSource, WatcherKey};

/// Events that are being sent. They are turned into responses for one watcher at a time, as fast as
/// the client reads.
#[derive(Default)]
pub(super) struct Sending {
    pub(super) events: Option<Arc<SharedRevision>>,
    /// The watchers that have not been served yet, in reverse order, each with the first revision
    /// that it needs.
    pub(super) watchers: Vec<(WatcherKey, i64)>,
    /// The watcher that is receiving a revision in batches because its events are too large to hold
    /// in memory, and the remaining parts of that response.
    batched: Option<(WatcherKey, Mutex<ReplyParts>)>,
}

impl<S: WatchSource, R> WatchStream<S, R> {
    pub(super) fn handle_delivery(&mut self, delivery: Delivery) {
        match delivery {
            Delivery::Events(events, watcher_keys, _) => {
                return self.begin_sending(events, &watcher_keys);
            }
            Delivery::Joined(watcher_keys) => {
                watcher_keys
                    .into_iter()
                    .for_each(|key| self.watchers.set_state(key, WatcherState::Live));
            }
            Delivery::Missed(watcher_keys, from) => self.resume(&watcher_keys, from),
            Delivery::Slice(events, joined) => self.handle_slice(events, &joined),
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
        self.rare_inputs.recheck();
    }

    pub(super) fn begin_sending(
        &mut self,
        events: Arc<SharedRevision>,
        watcher_keys: &[WatcherKey],
    ) {
        let with_start = |key: &WatcherKey| Some((*key, self.watchers.get(*key)?.interest.next));
        self.sending.watchers.extend(watcher_keys.iter().rev().filter_map(with_start));
        self.gauges.ready_bytes.store(events.bytes(), Relaxed);
        self.gauges.revision.store(events.revision(), Relaxed);
        self.sending.events = Some(events);
    }

    /// Returns the next part of the response, if a watcher is receiving a revision in batches.
    /// Cancel safe.
    pub(super) async fn next_batch(&mut self) -> Option<ReplyPart> {
        let (watcher_key, parts) = self.sending.batched.as_mut()?;
        match parts.get_mut().next().await {
            Some(Ok(part)) => {
                if let Some(watcher) = self.watchers.get_mut(*watcher_key)
                    && let Some(events) = &self.sending.events
                {
                    watcher.is_active = true;
                    watcher.notified_revision = events.revision();
                }
                return Some(part);
            }
            // End the stream. The client resumes the watch, and then receives the revision or a
            // compaction error.
            Some(Err(_)) => self.end(Err(Error::Stopped.into())),
            None => self.sending.batched = None,
        }
        None
    }

    /// Builds the response for the next watcher. Returns false if no watcher is left. This method
    /// is cancel safe.
    pub(super) async fn send_events(&mut self) -> bool {
        let (Some(events), Some(&(watcher_key, from))) =
            (&self.sending.events, self.sending.watchers.last())
        else {
            return false;
        };
        let watcher = self
            .watchers
            .get_mut(watcher_key)
            .expect("no request is handled while events are sent");
        if let Some(completion) = events.completion.as_ref().filter(|_| watcher.interest.prev_kv)
            && completion.clone().await.is_err()
        {
            // End the stream. The client resumes the watch, and then receives the previous
            // key-value pairs or a compaction error.
            self.end(Err(Error::Stopped.into()));
            return false;
        }
        self.sending.watchers.pop();
        if let Some(unread) = events.unread.as_ref().filter(|_| from <= events.revision()) {
            let header = self.source.header(events.revision());
            let reply = BatchedReply {
                head: WatchReply::events(header, watcher.watch_id, Vec::new()).head,
                fragment_bytes: if watcher.fragment {
                    self.options.fragment_bytes
                } else {
                    usize::MAX
                },
                hub: self.subscription.hub.clone(),
                connection_budget: Arc::clone(&self.connection_budget),
            };
            let parts = reply.parts(Arc::clone(&unread.batches), watcher.interest.selection());
            self.sending.batched = Some((watcher_key, Mutex::new(parts)));
            return true;
        }
        let (frames, count) = events.frames(&watcher.interest, from);
        if count > 0 {
            watcher.is_active = true;
            watcher.notified_revision = events.revision();
            self.subscription.hub.stats.count_events_sent(count as u64);
            let response =
                WatchReply::events(self.source.header(events.revision()), watcher.watch_id, frames);
            match watcher.fragment {
                true => self.ready.extend(response.into_fragments(self.options.fragment_bytes)),
                false => self.ready.push_back(response),
            }
        }
        true
    }
}
