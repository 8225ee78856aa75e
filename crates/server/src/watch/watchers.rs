//! The watchers of one stream: their ids, what they watch, and the revision that each has reached.
//! Only the stream's own task uses this data.

use std::collections::HashMap;

use kelson_api::Error;
use kelson_api::etcdserverpb::WatchCreateRequest;
use kelson_api::etcdserverpb::watch_create_request::FilterType;
use kelson_api::mvccpb::event::EventType;
use kelson_storage::EventSelection;

use super::read_notices::Topic;
use super::{IdMap, KeyRange, WatcherKey};
use crate::clients::budget::Reservation;

/// The maximum number of watchers on one stream. Any further watcher is canceled at once, with a
/// reason. This limits how much memory a client can use, and is far above what any known client
/// needs.
pub(super) const WATCHERS_MAX: usize = 100_000;

/// The types of events that a watcher filters out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventFilter {
    no_put: bool,
    no_delete: bool,
}

impl EventFilter {
    /// Reads the filters of a request; unknown values are ignored.
    fn parse(filters: &[i32]) -> EventFilter {
        let has = |filter: FilterType| filters.contains(&(filter as i32));
        EventFilter { no_put: has(FilterType::Noput), no_delete: has(FilterType::Nodelete) }
    }

    /// Whether events of this type pass the filter.
    pub(super) fn passes(self, kind: EventType) -> bool {
        match kind {
            EventType::Put => !self.no_put,
            EventType::Delete => !self.no_delete,
        }
    }
}

/// The description of a watcher that the hub and the history reader use.
#[derive(Clone, Debug)]
pub(super) struct Interest {
    pub(super) watcher_key: WatcherKey,
    pub(super) range: KeyRange,
    pub(super) filter: EventFilter,
    pub(super) prev_kv: bool,
    /// First revision that has not been sent.
    pub(super) next: i64,
    /// The watcher's connection and start key, each as a [`Topic`]. A client's KV read that matches
    /// either triggers a progress notification. `None` without `progress_notify`.
    pub(super) topics: Option<[Topic; 2]>,
}

impl Interest {
    pub(super) fn selection(&self) -> EventSelection {
        let mut kinds = vec![EventType::Put, EventType::Delete];
        kinds.retain(|kind| self.filter.passes(*kind));
        EventSelection { range: self.range.fields(), kinds, prev_kv: self.prev_kv }
    }
}

/// Where a watcher currently gets its events from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatcherState {
    /// The watcher receives its events from the hub.
    Live,
    /// The watcher has requested to join the hub, and waits for the answer.
    Joining,
    /// The watcher reads its events from history.
    Lagging,
}

/// One watcher of a stream.
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) watch_id: i64,
    pub(super) interest: Interest,
    /// The start revision in the create request. 0 means that the watcher starts at its creation.
    pub(super) start_revision: i64,
    pub(super) state: WatcherState,
    pub(super) fragment: bool,
    pub(super) progress_notify: bool,
    /// Whether an event was sent to the watcher since the previous tick of the progress timer.
    pub(super) is_active: bool,
    /// Whether the watcher was idle at the last tick, so that the hub's answer to that tick may be
    /// sent as a progress notification.
    pub(super) was_idle: bool,
    /// The revision up to which the client has been informed that the watcher has received all
    /// events.
    pub(super) notified_revision: i64,
    pub(super) reservation: Option<Reservation>,
}

impl Watcher {
    /// Whether every event up to `revision` has been sent, so that a progress response may name
    /// that revision. This is false for a watcher that starts at a later revision, because its
    /// client has not reached `revision`. It is also false for a watcher that has received later
    /// events from history while the hub's answer was queued, because its client would resume after
    /// `revision` and get those events twice.
    pub(super) fn is_synced(&self, revision: i64) -> bool {
        let is_sent = match self.state {
            WatcherState::Live => true,
            WatcherState::Joining => self.interest.next > revision,
            WatcherState::Lagging => false,
        };
        is_sent && self.start_revision <= revision && self.notified_revision <= revision
    }
}

/// Why a watcher could not be created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CreateError {
    #[error("{}", Error::Compacted.text())]
    NegativeStart,
    #[error("mvcc: watcher range is empty")]
    EmptyRange,
    #[error("mvcc: duplicate watch ID provided on the WatchStream")]
    DuplicateId,
    #[error("{}", Error::TooManyRequests.text())]
    TooMany,
}

/// The watchers of one stream, by their key and by the client's watch id.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_key: IdMap<Watcher>,
    keys_by_watch_id: HashMap<i64, WatcherKey>,
    next_key: WatcherKey,
    next_id: i64,
    lagging_count: usize,
    progress_notify_count: usize,
}

impl Watchers {
    /// Adds the watcher of a create request in [`WatcherState::Joining`] and returns its key.
    /// `revision` is the store revision in the response to that request.
    pub(super) fn create(
        &mut self,
        request: &WatchCreateRequest,
        revision: i64,
    ) -> Result<WatcherKey, CreateError> {
        if request.start_revision < 0 {
            return Err(CreateError::NegativeStart);
        }
        let range = KeyRange::parse(&request.key, &request.range_end);
        let range = range.ok_or(CreateError::EmptyRange)?;
        if self.keys_by_watch_id.contains_key(&request.watch_id) && request.watch_id != 0 {
            return Err(CreateError::DuplicateId);
        }
        if self.keys_by_watch_id.len() >= WATCHERS_MAX {
            return Err(CreateError::TooMany);
        }
        let watch_id = if request.watch_id == 0 { self.pick_id() } else { request.watch_id };
        let watcher_key = self.next_key;
        self.next_key += 1;
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        let filter = EventFilter::parse(&request.filters);
        let prev_kv = request.prev_kv;
        let watcher = Watcher {
            watch_id,
            interest: Interest { watcher_key, range, filter, prev_kv, next, topics: None },
            notified_revision: next - 1,
            start_revision: request.start_revision,
            state: WatcherState::Joining,
            fragment: request.fragment,
            progress_notify: request.progress_notify,
            is_active: false,
            reservation: None,
            was_idle: false,
        };
        self.progress_notify_count += usize::from(request.progress_notify);
        self.keys_by_watch_id.insert(watch_id, watcher_key);
        self.by_key.insert(watcher_key, watcher);
        Ok(watcher_key)
    }

    /// The next id that no watcher has. Ids count up from 0 during the life of the stream.
    fn pick_id(&mut self) -> i64 {
        while self.keys_by_watch_id.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// The key of the watcher with this watch id.
    pub(super) fn key_of(&self, watch_id: i64) -> Option<WatcherKey> {
        self.keys_by_watch_id.get(&watch_id).copied()
    }

    /// Removes a watcher; its watch id can then be used again.
    pub(super) fn remove(&mut self, watcher_key: WatcherKey) -> Option<Watcher> {
        let watcher = self.by_key.remove(&watcher_key)?;
        self.keys_by_watch_id.remove(&watcher.watch_id);
        self.lagging_count -= usize::from(watcher.state == WatcherState::Lagging);
        self.progress_notify_count -= usize::from(watcher.progress_notify);
        Some(watcher)
    }

    pub(super) fn get(&self, watcher_key: WatcherKey) -> Option<&Watcher> {
        self.by_key.get(&watcher_key)
    }

    /// Returns a watcher for modification. Its state must be changed only with
    /// [`Watchers::set_state`].
    pub(super) fn get_mut(&mut self, watcher_key: WatcherKey) -> Option<&mut Watcher> {
        self.by_key.get_mut(&watcher_key)
    }

    /// Changes the state of a watcher.
    pub(super) fn set_state(&mut self, watcher_key: WatcherKey, state: WatcherState) {
        if let Some(watcher) = self.by_key.get_mut(&watcher_key) {
            self.lagging_count -= usize::from(watcher.state == WatcherState::Lagging);
            self.lagging_count += usize::from(state == WatcherState::Lagging);
            watcher.state = state;
        }
    }

    /// All watchers, in arbitrary order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Watcher> {
        self.by_key.values()
    }

    /// Iterates over all watchers for modification. Their states must be changed only with
    /// [`Watchers::set_state`].
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Watcher> {
        self.by_key.values_mut()
    }

    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// How many watchers read history.
    pub(super) fn lagging_count(&self) -> usize {
        self.lagging_count
    }

    /// The number of watchers that have requested progress notifications.
    pub(super) fn progress_notify_count(&self) -> usize {
        self.progress_notify_count
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn request(watch_id: i64) -> WatchCreateRequest {
        WatchCreateRequest { key: Bytes::from("a"), watch_id, ..Default::default() }
    }

    fn create(watchers: &mut Watchers, watch_id: i64) -> Result<i64, CreateError> {
        let watcher_key = watchers.create(&request(watch_id), 10)?;
        Ok(watchers.get(watcher_key).expect("it was just made").watch_id)
    }

    #[test]
    fn ids_are_picked_from_zero_upward() {
        let mut watchers = Watchers::default();
        assert_eq!(create(&mut watchers, 0), Ok(0));
        assert_eq!(create(&mut watchers, 2), Ok(2));
        assert_eq!(create(&mut watchers, -7), Ok(-7));
        assert_eq!(create(&mut watchers, 0), Ok(1));
        assert_eq!(create(&mut watchers, 0), Ok(3));
        assert_eq!(create(&mut watchers, 2), Err(CreateError::DuplicateId));
        let watcher_key = watchers.key_of(0).expect("id 0 is in use");
        assert!(watchers.remove(watcher_key).is_some());
        assert_eq!(create(&mut watchers, 0), Ok(4));
        assert_eq!(watchers.len(), 5);
    }

    #[test]
    fn refusals_have_the_texts_that_clients_know() {
        let mut watchers = Watchers::default();
        let negative = WatchCreateRequest { start_revision: -1, ..request(0) };
        let error = watchers.create(&negative, 1).expect_err("negative start");
        assert_eq!(error.to_string(), "etcdserver: mvcc: required revision has been compacted");
        let empty = WatchCreateRequest { range_end: Bytes::from("a"), ..request(0) };
        let error = watchers.create(&empty, 1).expect_err("an empty range");
        assert_eq!(error.to_string(), "mvcc: watcher range is empty");
        assert_eq!(
            CreateError::DuplicateId.to_string(),
            "mvcc: duplicate watch ID provided on the WatchStream"
        );
    }

    #[test]
    fn filters_drop_their_kind_only() {
        let puts = EventFilter::parse(&[1, 99]);
        assert!(puts.passes(EventType::Put) && !puts.passes(EventType::Delete));
        let deletes = EventFilter::parse(&[0]);
        assert!(!deletes.passes(EventType::Put) && deletes.passes(EventType::Delete));
    }

    #[test]
    fn counts_follow_states() {
        let mut watchers = Watchers::default();
        let watcher_key = watchers.create(&request(0), 10).expect("a good request");
        watchers.set_state(watcher_key, WatcherState::Lagging);
        watchers.set_state(watcher_key, WatcherState::Lagging);
        assert_eq!(watchers.lagging_count(), 1);
        watchers.set_state(watcher_key, WatcherState::Live);
        assert_eq!(watchers.lagging_count(), 0);
        watchers.set_state(watcher_key, WatcherState::Lagging);
        watchers.remove(watcher_key);
        assert_eq!((watchers.lagging_count(), watchers.len()), (0, 0));
    }
}
