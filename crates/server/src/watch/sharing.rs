//! Decides what the queue of each stream keeps of a revision. Streams share the whole revision,
//! unless they watch only a small part of it. That part is then copied, so that a stream is not
//! charged for the values of other streams.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::FutureExt;
use kelson_api::Error;
use kelson_storage::{FeedEvent, RevisionEvents};

use super::event::memory;
use super::router::{Route, Routes};
use super::watchers::{EventFilter, Interest};
use super::{IdMap, KeyRange, SharedRevision, WatchSource};
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::{CHUNK, ConnectionBudget, Use};
use crate::clients::job::Job;

/// A part of a revision is copied only if the whole revision exceeds twice the size of the copy by
/// more than this margin. Unit: bytes.
const SAVED_MIN: usize = 4096;
/// The maximum number of events in a part that the hub copies, because all other streams wait
/// during the copy.
const COPIED_MAX: usize = 1024;

/// Events that are counted in the budget.
#[derive(Clone)]
pub(super) struct Counted {
    pub(super) events: Arc<SharedRevision>,
    /// The size of the events, including the previous key-value pairs that are still being read.
    pub(super) bytes: usize,
    /// Whether the budget has room for the events. If not, they may be queued only if they are no
    /// larger than a [`CHUNK`].
    pub(super) has_room: bool,
}

/// Distributes one revision to the queues of the streams.
pub(super) struct Sharing<'a, S> {
    source: &'a S,
    connection_budget: &'a Arc<ConnectionBudget>,
    readers: &'a BlockingPool,
    revised: &'a Arc<RevisionEvents>,
    routes: &'a Routes,
    whole: Option<Counted>,
    /// A view of the whole revision that is used only to select the events of the parts.
    searched: Option<SharedRevision>,
    /// The copied parts, keyed by their watchers' ranges and options. Streams with equal watchers
    /// share a part.
    parts: BTreeMap<Vec<(KeyRange, EventFilter, bool)>, Counted>,
}

impl<'a, S: WatchSource> Sharing<'a, S> {
    pub(super) fn new(
        source: &'a S,
        connection_budget: &'a Arc<ConnectionBudget>,
        readers: &'a BlockingPool,
        revised: &'a Arc<RevisionEvents>,
        routes: &'a Routes,
    ) -> Self {
        let parts = BTreeMap::new();
        Self {
            source,
            connection_budget,
            readers,
            revised,
            routes,
            whole: None,
            searched: None,
            parts,
        }
    }

    /// Returns the events to queue for one stream. `group` holds the routes of that stream, and
    /// `watchers` its watchers.
    pub(super) fn events_for(&mut self, group: &[Route], watchers: &IdMap<Interest>) -> Counted {
        let heaviest = group.iter().map(|route| route.weight).max().unwrap_or(0);
        if 2 * heaviest + SAVED_MIN < self.routes.weight
            && group.iter().all(|route| route.events <= COPIED_MAX)
            && let Some(part) = self.part(group, watchers)
        {
            return part;
        }
        let whole = self.whole.take();
        let whole =
            whole.unwrap_or_else(|| self.count(Arc::clone(self.revised), &self.routes.incomplete));
        self.whole.insert(whole).clone()
    }

    /// Copies the events that the watchers in `group` select. Returns `None` if they select too
    /// many events together.
    fn part(&mut self, group: &[Route], watchers: &IdMap<Interest>) -> Option<Counted> {
        let interests = group.iter().filter_map(|route| watchers.get(&route.watcher_key));
        let distinct = BTreeMap::from_iter(
            interests.map(|it| ((it.range.clone(), it.filter, it.prev_kv), it)),
        );
        let name = Vec::from_iter(distinct.keys().cloned());
        if let Some(part) = self.parts.get(&name) {
            return Some(part.clone());
        }
        let searched =
            self.searched.get_or_insert_with(|| SharedRevision::new(Arc::clone(self.revised)));
        let mut wants_prev_kv = BTreeMap::<u32, bool>::new();
        for interest in distinct.into_values() {
            for index in searched.select(interest, 0) {
                *wants_prev_kv.entry(index).or_default() |= interest.prev_kv;
            }
            if wants_prev_kv.len() > COPIED_MAX {
                return None;
            }
        }
        let mut events = Vec::with_capacity(wants_prev_kv.len());
        let mut incomplete = Vec::new();
        for (index, wants) in wants_prev_kv {
            let event = &self.revised.events[index as usize];
            if wants && event.lacks_prev_kv() {
                incomplete.push(events.len());
            }
            let prev_kv = event.prev_kv.clone().filter(|_| wants);
            events.push(FeedEvent { kind: event.kind, kv: event.kv.clone(), prev_kv });
        }
        let part = Arc::new(RevisionEvents { revision: self.revised.revision, events });
        let part = self.count(part, &incomplete);
        self.parts.insert(name, part.clone());
        Some(part)
    }

    /// Charges the events to the budget, and starts reading the previous key-value pairs that they
    /// lack before a compaction can remove those pairs.
    fn count(&self, revised: Arc<RevisionEvents>, incomplete: &[usize]) -> Counted {
        let changes =
            incomplete.iter().map(|at| (revised.events[*at].kv.key.clone(), revised.revision));
        let previous = (changes.len() > 0).then(|| self.source.previous(changes.collect()));
        let count = revised.events.len();
        let mut shared = SharedRevision::new(revised);
        let bytes = shared.bytes() + previous.iter().flat_map(|it| &it.sizes).sum::<usize>();
        let memory = memory(count, bytes);
        let mut reservation = self.connection_budget.reserve_for(Use::Response, true);
        // The first reservation of a revision also covers the queue entries of all its watchers.
        let is_first = self.whole.is_none() && self.parts.is_empty();
        reservation.set(memory + if is_first { size_of_val(&self.routes.watchers[..]) } else { 0 });
        // The budget admits a single response of any size. That exception is not used here, because
        // a large revision can be sent in batches instead.
        let has_room =
            reservation.is_within_limits() && memory <= self.connection_budget.budget.bytes / 2;
        shared.reservation = Some(reservation);
        if let Some(previous) = previous.filter(|_| has_room || bytes <= CHUNK) {
            let indexes = incomplete.to_vec();
            let read = move || {
                let pairs = (previous.read)(indexes.len())?.into_iter().zip(indexes);
                Ok(Arc::new(
                    pairs.filter_map(|(pair, index)| Some((index as u64, pair?))).collect(),
                ))
            };
            let readers = self.readers.clone();
            let job =
                Job::spawn(async move { readers.run(read).await.unwrap_or(Err(Error::Stopped)) });
            shared.completion = Some(async { job.await? }.boxed().shared());
        }
        Counted { events: Arc::new(shared), bytes, has_room }
    }
}
