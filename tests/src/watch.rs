//! A watcher of the whole key space, and a check of the responses it received against the writes:
//! each event arrives once and in order, events of one revision arrive together, each event has the
//! right current and previous key-value pair, and no progress notification is ahead of the events.

use std::collections::BTreeMap;
use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::{Event, KeyValue, event::EventType};
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

/// The changes of each revision, in order: key and new value, with `None` for a deletion.
pub type Written = BTreeMap<i64, Vec<(String, Option<String>)>>;

/// An open watch stream with one watcher.
pub struct Watcher {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

fn request(union: RequestUnion) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(union) }
}

/// A request to watch all keys from `revision` on, with previous key-value pairs.
pub fn all_from(revision: i64) -> pb::WatchRequest {
    request(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision: revision,
        prev_kv: true,
        ..Default::default()
    }))
}

impl Watcher {
    /// Watches all keys from revision `from` on, with previous key-value pairs.
    pub async fn open(channel: &Channel, from: i64) -> Watcher {
        Watcher::open_with(channel, all_from(from)).await
    }

    /// Opens a stream with this first request.
    pub async fn open_with(channel: &Channel, first: pb::WatchRequest) -> Watcher {
        let (requests, outgoing) = mpsc::channel(16);
        requests.send(first).await.expect("it is open");
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let responses = client.watch(ReceiverStream::new(outgoing)).await.expect("a stream");
        Watcher { requests, responses: responses.into_inner() }
    }

    /// A sender for further requests on this stream, such as [`progress`].
    pub fn questions(&self) -> mpsc::Sender<pb::WatchRequest> {
        self.requests.clone()
    }

    /// Returns the next response. `Err`: none came in time, or the stream or the watcher ended.
    pub async fn next(&mut self, within: Duration) -> Result<pb::WatchResponse, String> {
        let response = self.next_or_cancellation(within).await?;
        if response.canceled { Err(format!("canceled: {response:?}")) } else { Ok(response) }
    }

    /// Like [`Watcher::next`], but the response that ends the watcher is no error.
    pub async fn next_or_cancellation(
        &mut self,
        within: Duration,
    ) -> Result<pb::WatchResponse, String> {
        let message = tokio::time::timeout(within, self.responses.message()).await;
        let message = message.map_err(|_| "no response in time")?;
        let message = message.map_err(|status| format!("watch: {status}"))?;
        message.ok_or_else(|| "the stream ended".to_owned())
    }

    /// Returns all responses up to the events of `revision`. `Err`: the events did not arrive in
    /// time, or the stream ended.
    pub async fn until(
        &mut self,
        revision: i64,
        within: Duration,
    ) -> Result<Vec<pb::WatchResponse>, String> {
        let mut seen = Vec::new();
        let deadline = tokio::time::Instant::now() + within;
        loop {
            let response = self.next(deadline - tokio::time::Instant::now()).await;
            let response =
                response.map_err(|why| format!("revision {revision} within {within:?}: {why}"))?;
            let last = response.events.last().map_or(0, revision_of);
            seen.push(response);
            if last >= revision {
                return Ok(seen);
            }
        }
    }
}

/// A request for a progress notification.
pub fn progress() -> pb::WatchRequest {
    request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Compares the responses to a watcher that started at `from` with the writes. `Err` describes the
/// first difference.
pub fn check_events(
    responses: &[pb::WatchResponse],
    written: &Written,
    from: i64,
) -> Result<(), String> {
    let mut told = 0;
    let mut last = 0;
    let mut events = Vec::new();
    for response in responses {
        let header = response.header.as_ref().map_or(0, |header| header.revision);
        let (Some(first), Some(end)) = (response.events.first(), response.events.last()) else {
            if !response.created {
                if header < told.max(last) {
                    return Err(format!("progress goes back to {header}"));
                }
                told = header;
            }
            continue;
        };
        let first = revision_of(first);
        if first <= told {
            return Err(format!("events of {first} after progress was told at {told}"));
        }
        if first <= last {
            return Err(format!("a response begins with {first} after one that ended with {last}"));
        }
        if revision_of(end) > header {
            return Err(format!("events of {} under header {header}", revision_of(end)));
        }
        last = revision_of(end);
        events.extend(response.events.iter().cloned());
    }
    let expected = expected(written, from);
    for (event, expected) in events.iter().zip(&expected) {
        if event != expected {
            return Err(format!("expected {expected:?}\n but came {event:?}"));
        }
    }
    if events.len() != expected.len() {
        return Err(format!("{} events instead of {}", events.len(), expected.len()));
    }
    Ok(())
}

/// Computes the events of a history that starts with an empty store.
fn expected(written: &Written, from: i64) -> Vec<Event> {
    let mut state: BTreeMap<&str, KeyValue> = BTreeMap::new();
    let mut events = Vec::new();
    for (&revision, changes) in written {
        for (key, value) in changes {
            let before = state.remove(key.as_str());
            let mut kv =
                KeyValue { key: key.clone().into(), mod_revision: revision, ..KeyValue::default() };
            let mut kind = EventType::Delete;
            if let Some(value) = value {
                kind = EventType::Put;
                kv.value = value.clone().into();
                kv.create_revision = before.as_ref().map_or(revision, |kv| kv.create_revision);
                kv.version = before.as_ref().map_or(0, |kv| kv.version) + 1;
                state.insert(key, kv.clone());
            }
            if revision >= from {
                events.push(Event { r#type: kind as i32, kv: Some(kv), prev_kv: before });
            }
        }
    }
    events
}
