//! What all tasks of a replay share: the model, the connections, what was written, and the result so far.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use kelson_api::mvccpb::KeyValue;
use kelson_client::{Call, Client};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::model::{APISERVERS, Model, object_of};
use crate::bench::histogram::Histogram;

/// A call fails after this time, as it does in the apiserver.
pub(super) const CALL_MAX: Duration = Duration::from_secs(60);

/// A kind and a number.
type Object = (usize, u64);
/// An object and its new version; 0 for a deletion.
type Write = (usize, u64, i64);

pub(super) struct Replay {
    pub(super) model: Model,
    /// By apiserver and kind.
    pub(super) clients: Vec<Vec<Client>>,
    /// The newest revision and version of an object, while no write is on its way.
    pub(super) known: Mutex<HashMap<Object, (i64, i64)>>,
    /// When a write was planned, and how many watchers have not seen it.
    pub(super) unseen: Mutex<HashMap<Write, (Instant, usize)>>,
    pub(super) tally: Mutex<Tally>,
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) times: BTreeMap<&'static str, Histogram>,
    /// Calls that were refused or not answered, by their reasons.
    pub(super) errors: BTreeMap<String, u64>,
    /// Answers that cannot be right.
    pub(super) wrong: BTreeMap<&'static str, u64>,
}

impl Replay {
    /// The connection through which an object is written.
    pub(super) fn client(&self, kind: usize, object: u64) -> &Client {
        &self.clients[object as usize % APISERVERS][kind]
    }

    /// Makes a call, and notes its failure.
    pub(super) async fn call<C: Call>(&self, client: &Client, request: C) -> Option<C::Response> {
        let client = client.until(Some(Instant::now() + CALL_MAX));
        client.call(request).await.inspect_err(|error| self.fail(error)).ok()
    }

    pub(super) fn fail(&self, reason: impl ToString) {
        *self.tally.lock().errors.entry(reason.to_string()).or_default() += 1;
    }

    /// Notes something that has ended now. It counts from its planned moment, so that a store that
    /// falls behind gets no less load.
    pub(super) fn time(&self, name: &'static str, planned: Instant) {
        self.tally.lock().times.entry(name).or_default().add(planned.elapsed());
    }

    pub(super) fn expect(&self, is_right: bool, fault: &'static str) {
        if !is_right {
            *self.tally.lock().wrong.entry(fault).or_default() += 1;
        }
    }

    /// Checks that a value is the one that was written.
    pub(super) fn check(&self, kind: usize, kv: &KeyValue) {
        let values = &self.model.kinds[kind].values;
        let is_right = object_of(&kv.key).is_some_and(|it| kv.value == values.make(it, kv.version));
        self.expect(is_right, "a value is not what was written");
    }
}
