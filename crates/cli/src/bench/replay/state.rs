//! The state that all tasks of a replay share: the model, the connections, the record of written
//! objects, and the results so far.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kelson_api::mvccpb::KeyValue;
use kelson_client::Client;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::channel::Channel;
use super::model::{APISERVERS, Model, object_of};
use super::timeline::Timeline;
use crate::bench::histogram::Histogram;

/// A call fails after this time, as it does in the apiserver.
pub(super) const CALL_MAX: Duration = Duration::from_secs(60);

/// One value in so many is compared byte for byte. It is a prime, so that no period of the load
/// keeps a sort of value out of the sample.
const SAMPLE_ONE_IN: u64 = 31;

/// A kind and a number.
type Object = (usize, u64);
/// An object and its new version; 0 for a deletion.
type Write = (usize, u64, i64);

/// The lease that an apiserver gives to events: its id, its first use, and the number of uses.
type EventLease = tokio::sync::Mutex<Option<(i64, Instant, u64)>>;

pub(super) struct Replay {
    pub(super) model: Model,
    /// By apiserver and kind.
    pub(super) channels: Vec<Vec<Channel>>,
    /// By apiserver and kind: a read waits for the watcher.
    pub(super) behind: Vec<Vec<Notify>>,
    pub(super) event_leases: [EventLease; APISERVERS],
    /// The number of endpoints.
    pub(super) endpoints: usize,
    /// Logs in, and keeps the token.
    pub(super) client: Client,
    /// The number of values that were read.
    pub(super) values_read: AtomicU64,
    /// The newest revision and version of an object, while no write is on its way.
    pub(super) known: Mutex<HashMap<Object, (i64, i64)>>,
    /// When a write was planned, and how many watchers have not seen it.
    pub(super) unseen: Mutex<HashMap<Write, (Instant, usize)>>,
    pub(super) tally: Mutex<Tally>,
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) times: BTreeMap<&'static str, Histogram>,
    pub(super) timeline: Option<Timeline>,
    /// Calls that were refused or not answered, by their reasons.
    pub(super) errors: BTreeMap<String, u64>,
    /// Answers that cannot be right.
    pub(super) wrong: BTreeMap<&'static str, u64>,
}

impl Replay {
    /// The connection through which an object is written.
    pub(super) fn channel(&self, kind: usize, object: u64) -> &Channel {
        &self.channels[object as usize % APISERVERS][kind]
    }

    pub(super) fn fail(&self, reason: impl ToString) {
        *self.tally.lock().errors.entry(reason.to_string()).or_default() += 1;
    }

    /// Notes something that has ended now. It counts from its planned time, so that a store that
    /// falls behind gets no less load.
    pub(super) fn time(&self, name: &'static str, planned: Instant) {
        let mut tally = self.tally.lock();
        let took = planned.elapsed();
        tally.times.entry(name).or_default().add(took);
        if let Some(timeline) = &mut tally.timeline {
            timeline.add(name, planned, took);
        }
    }

    pub(super) fn expect(&self, is_right: bool, fault: &'static str) {
        if !is_right {
            *self.tally.lock().wrong.entry(fault).or_default() += 1;
        }
    }

    /// Checks the length of a value, and the bytes of a sample.
    pub(super) fn check(&self, kind: usize, kv: &KeyValue) {
        let values = &self.model.kinds[kind].values;
        let is_sample =
            self.values_read.fetch_add(1, Ordering::Relaxed).is_multiple_of(SAMPLE_ONE_IN);
        let is_equal = |object| kv.value == values.make(object, kv.version);
        let is_right = kv.value.len() == values.len()
            && (!is_sample || object_of(&kv.key).is_some_and(is_equal));
        self.expect(is_right, "a value is not what was written");
    }
}
