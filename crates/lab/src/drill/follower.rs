//! A client that follows the keys of the load like a Kubernetes informer: it lists the keys once,
//! and then watches them. It lists them again only if the history that it needs has been compacted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kelson_api::etcdserverpb::{RangeRequest, WatchCreateRequest, WatchResponse};
use kelson_api::mvccpb::event::EventType;
use kelson_client::{CallError, Client, Watch, WatchEnd};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

/// After this long without an event, the follower switches to the next member. The load writes all the
/// time. A client that connects for longer prints a warning.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(100);

/// What the follower knows.
#[derive(Default)]
pub(super) struct View {
    /// The keys with their revisions.
    keys: BTreeMap<Bytes, i64>,
    /// The last revision that it has seen; 0 if it has to read all keys.
    revision: i64,
    /// The highest revision ever seen.
    newest: i64,
    /// A broken promise.
    problem: Option<String>,
}

/// The request for all keys with a prefix that ends with `/`.
pub(super) fn all_keys(prefix: &str) -> RangeRequest {
    RangeRequest {
        key: prefix.to_owned().into(),
        range_end: format!("{}0", prefix.trim_end_matches('/')).into(),
        keys_only: true,
        ..Default::default()
    }
}

/// Follows the keys until it is dropped.
pub(super) async fn follow(prefix: &str, view: Arc<Mutex<View>>, members: Arc<Mutex<Vec<Client>>>) {
    for member in 0..=usize::MAX {
        let client = {
            let members = members.lock();
            members[member % members.len()].clone()
        };
        // Whatever has happened, the next member may know more.
        let _failed = follow_member(prefix, &view, &client).await;
        sleep(PAUSE).await;
    }
}

async fn follow_member(prefix: &str, view: &Mutex<View>, client: &Client) -> Result<(), CallError> {
    let all = all_keys(prefix);
    if view.lock().revision == 0 {
        let reading = timeout(SILENCE_MAX, client.call(all.clone())).await;
        let read = reading.map_err(|_| CallError::DeadlineExceeded)??;
        let keys = read.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        view.lock().begin(keys, read.header.map_or(0, |header| header.revision));
    }
    let create = WatchCreateRequest {
        key: all.key,
        range_end: all.range_end,
        start_revision: view.lock().revision + 1,
        ..Default::default()
    };
    let mut watch = Watch::new(client.clone(), create);
    loop {
        match timeout(SILENCE_MAX, watch.next()).await {
            Ok(Ok(response)) => view.lock().apply(response),
            Ok(Err(WatchEnd::Canceled(response))) if response.compact_revision > 0 => {
                view.lock().revision = 0;
                return Ok(());
            }
            Ok(Err(end)) => return Err(end.into()),
            Err(_) => return Err(CallError::DeadlineExceeded),
        }
    }
}

impl View {
    /// Compares what the follower knows with the keys of a member. `None` if it may still get there.
    pub(super) fn compare(
        &self,
        stored: &BTreeMap<Bytes, i64>,
        is_last: bool,
    ) -> Option<Result<(), String>> {
        let seen = self.keys.len();
        let stored_count = stored.len();
        match &self.problem {
            Some(problem) => Some(Err(problem.clone())),
            None if self.keys == *stored => Some(Ok(())),
            None if is_last => Some(Err(format!(
                "a client that watches has {seen} keys instead of {stored_count}"
            ))),
            None => None,
        }
    }

    fn begin(&mut self, keys: BTreeMap<Bytes, i64>, revision: i64) {
        self.keys = keys;
        self.advance(revision);
    }

    fn apply(&mut self, response: WatchResponse) {
        let last = response.events.iter().filter_map(|event| event.kv.as_ref()).next_back();
        let Some(revision) = last.map(|kv| kv.mod_revision) else { return };
        for event in response.events {
            let kind = event.r#type();
            let Some(kv) = event.kv else { continue };
            match kind {
                EventType::Put => self.keys.insert(kv.key, kv.mod_revision),
                EventType::Delete => self.keys.remove(&kv.key),
            };
        }
        self.advance(revision);
    }

    fn advance(&mut self, revision: i64) {
        if revision < self.newest && self.problem.is_none() {
            let newest = self.newest;
            self.problem = Some(format!("a watch went back from revision {newest} to {revision}"));
        }
        self.revision = revision;
        self.newest = self.newest.max(revision);
    }
}

#[cfg(test)]
mod tests {
    use kelson_api::mvccpb::{Event, KeyValue};

    use super::*;

    fn event(kind: EventType, key: &'static str, mod_revision: i64) -> WatchResponse {
        let kv = KeyValue { key: key.into(), mod_revision, ..KeyValue::default() };
        let event = Event { r#type: kind.into(), kv: Some(kv), ..Event::default() };
        WatchResponse { events: vec![event], ..WatchResponse::default() }
    }

    #[test]
    fn the_follower_must_end_with_what_is_stored() {
        let mut view = View::default();
        view.begin(BTreeMap::from([("a".into(), 3)]), 5);
        view.apply(event(EventType::Put, "b", 6));
        view.apply(event(EventType::Delete, "a", 7));
        let stored = BTreeMap::from([("b".into(), 6)]);
        assert_eq!(view.compare(&stored, false), Some(Ok(())));
        let more = BTreeMap::from([("b".into(), 6), ("c".into(), 8)]);
        assert_eq!(view.compare(&more, false), None);
        assert!(view.compare(&more, true).is_some_and(|result| result.is_err()));
        view.begin(stored.clone(), 6);
        assert!(view.compare(&stored, false).is_some_and(|result| result.is_err()));
    }
}
