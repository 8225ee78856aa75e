//! Script commands for watch streams, which stay open between commands.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use pb::watch_client::WatchClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{Lines, MESSAGE_MAX, QUIET, RECV_TIMEOUT, Session};
use crate::format;
use crate::parse::{self, Words};

/// How long to wait for the headers of a new watch stream.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct WatchStream {
    requests: Option<mpsc::Sender<pb::WatchRequest>>,
    responses: Streaming<pb::WatchResponse>,
}

impl Session {
    pub(super) async fn watch_command(&mut self, words: &mut Words) -> Lines {
        use pb::watch_request::RequestUnion;
        let stream = words.string().expect("w STREAM create|cancel|progress|empty");
        let action = words.string().expect("w STREAM create|cancel|progress|empty");
        let request_union = match action.as_str() {
            "create" => Some(RequestUnion::CreateRequest(parse::watch_create(words))),
            "cancel" => {
                let request = pb::WatchCancelRequest { watch_id: words.number() };
                Some(RequestUnion::CancelRequest(request))
            }
            "progress" => Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
            "empty" => None,
            other => panic!("w knows no action {other:?}"),
        };
        let request = pb::WatchRequest { request_union };
        if let Some(open) = self.streams.get(&stream) {
            let requests = open.requests.as_ref().expect("the stream was closed by the script");
            let sent = requests.send(request).await;
            return Ok(if sent.is_ok() { vec![] } else { vec!["the stream has ended".into()] });
        }
        // Queue the first request before opening the stream: etcd sends no headers before its first
        // response.
        let (requests, outgoing) = mpsc::channel(64);
        requests.send(request).await.expect("the receiver is at hand");
        let mut client =
            WatchClient::new(self.auth_channel()).max_decoding_message_size(MESSAGE_MAX);
        let opening = client.watch(ReceiverStream::new(outgoing));
        let pending = tokio::time::timeout(HEADERS_TIMEOUT, opening).await;
        let Ok(opened) = pending else { return Ok(vec!["no headers".into()]) };
        let responses = opened?.into_inner();
        self.streams.insert(stream, WatchStream { requests: Some(requests), responses });
        Ok(vec![])
    }

    pub(super) async fn stream_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let stream_name = words.string().expect("the stream is named");
        let mut lines = Vec::new();
        let Some(stream) = self.streams.get_mut(&stream_name) else {
            return Ok(vec!["the stream never opened".into()]);
        };
        match name {
            "recv" | "recvset" => {
                let messages = if words.is_empty() { 1 } else { words.number() };
                let mut received = Vec::new();
                for _ in 0..messages {
                    let message = stream.responses.message();
                    received.push(match tokio::time::timeout(RECV_TIMEOUT, message).await {
                        Err(_) => vec!["nothing came".into()],
                        Ok(Ok(Some(response))) => format::watch(&response),
                        Ok(Ok(None)) => vec!["end of stream".into()],
                        Ok(Err(status)) => format::status(&status),
                    });
                }
                // The server may answer the watchers of one stream in any order.
                if name == "recvset" {
                    received.sort();
                }
                lines.extend(received.into_iter().flatten());
            }
            "sum" => lines.push(sum(&mut stream.responses, words.number()).await?),
            "quiet" => match tokio::time::timeout(QUIET, stream.responses.message()).await {
                Err(_) => lines.push("quiet".into()),
                Ok(Ok(Some(response))) => lines.extend(format::watch(&response)),
                Ok(Ok(None)) => lines.push("end of stream".into()),
                Ok(Err(status)) => lines.extend(format::status(&status)),
            },
            _ => stream.requests = None,
        }
        Ok(lines)
    }
}

/// Receives responses until `wanted` events have arrived, however they are grouped. Reports their
/// number, the first and last revision, whether they are in order, and whether every response
/// covers at most 1000 revisions.
async fn sum(responses: &mut Streaming<pb::WatchResponse>, wanted: i64) -> Result<String, Status> {
    let mut events = 0;
    let mut first = 0;
    let mut last = 0;
    let mut ordered = true;
    let mut largest = 0;
    while events < wanted {
        let message = tokio::time::timeout(RECV_TIMEOUT, responses.message()).await;
        let Ok(Some(response)) = message.unwrap_or(Ok(None)) else { break };
        let mut revisions = std::collections::BTreeSet::new();
        for revision in response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision)
        {
            first = if events == 0 { revision } else { first };
            ordered &= revision >= last;
            last = revision;
            events += 1;
            revisions.insert(revision);
        }
        largest = largest.max(revisions.len());
    }
    let bounded = largest <= 1000;
    Ok(format!("events={events} from={first} to={last} ordered={ordered} bounded={bounded}"))
}
