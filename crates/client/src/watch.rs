//! A watch that resumes after a lost connection, a restart of a member or a change of leader. The
//! watch continues after the last revision that the caller has seen, so no event is lost or
//! repeated.

use std::time::Duration;

use kelson_api::Error;
use kelson_api::etcdserverpb::watch_client::WatchClient;
use kelson_api::etcdserverpb::watch_request::RequestUnion;
use kelson_api::etcdserverpb::{
    WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use super::cluster::Client;
use super::error::{CallError, may_pass};

/// Pause before a lost watch is opened again; it doubles up to the second value.
const PAUSE: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Requests that wait to be sent. More requests for progress are dropped: one answer is enough.
const REQUESTS_MAX: usize = 16;

/// Why a watch cannot go on.
#[derive(Debug)]
pub enum WatchEnd {
    /// The server has canceled it, for the reason in the response.
    Canceled(Box<WatchResponse>),
    /// The server refuses the stream.
    Refused(CallError),
}

/// A watch on a key or a range.
pub struct Watch {
    client: Client,
    /// The request that opens the stream, also after a lost connection. Its start revision follows
    /// the last response.
    create: WatchCreateRequest,
    stream: Option<OpenStream>,
    pause: Duration,
}

struct OpenStream {
    /// Number of the endpoint.
    endpoint: usize,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watch {
    /// Creates a watch. It connects when its first response is asked for.
    pub fn new(client: Client, create: WatchCreateRequest) -> Watch {
        Watch { client, create, stream: None, pause: PAUSE }
    }

    /// Returns the next response with events or about progress.
    ///
    /// # Errors
    /// The watch has ended for good, for example because its revision is compacted.
    ///
    /// # Cancel safety
    /// No response is lost if the future is dropped.
    pub async fn next(&mut self) -> Result<WatchResponse, WatchEnd> {
        loop {
            let received = match &mut self.stream {
                Some(stream) => stream.responses.message().await,
                None => match self.open().await {
                    Ok(stream) => {
                        self.stream = Some(stream);
                        continue;
                    }
                    Err(status) => Err(status),
                },
            };
            let status = match received {
                Ok(Some(response)) => match self.accept(response)? {
                    Some(response) => return Ok(response),
                    None => continue,
                },
                Ok(None) => Status::unavailable("the server has closed the watch"),
                Err(status) => status,
            };
            let endpoint = self.stream.take().map(|stream| stream.endpoint);
            if !may_pass(&status) && !self.client.is_expired(&status) {
                return Err(WatchEnd::Refused(status.into()));
            }
            if let Some(endpoint) = endpoint {
                self.client.leave(endpoint);
            }
            tokio::time::sleep(self.pause).await;
            self.pause = PAUSE_MAX.min(self.pause * 2);
        }
    }

    /// Asks the server how far it has sent all events. The answer is a response without events.
    pub fn request_progress(&self) {
        let union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
        if let Some(stream) = &self.stream {
            // If the queue is full, earlier requests still wait for their answer.
            let _ = stream.requests.try_send(WatchRequest { request_union: union });
        }
    }

    async fn open(&self) -> Result<OpenStream, Status> {
        // The token may have expired since the last stream was opened.
        self.client.log_in().await.map_err(|error| match error {
            CallError::Status(status) => status,
            other => Status::unavailable(other.to_string()),
        })?;
        let (endpoint, channel) = self.client.stream_channel().await;
        let (requests, waiting) = mpsc::channel(REQUESTS_MAX);
        let create = Some(RequestUnion::CreateRequest(self.create.clone()));
        // This cannot fail: the channel is empty.
        let _ = requests.try_send(WatchRequest { request_union: create });
        let mut request = Request::new(ReceiverStream::new(waiting));
        // A member without a leader ends the stream, and the watch goes on at another one.
        request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
        let mut client =
            WatchClient::new(channel).max_decoding_message_size(self.client.receive_max());
        let opened = client.watch(request).await;
        if opened.is_err() {
            self.client.leave(endpoint);
        }
        Ok(OpenStream { endpoint, requests, responses: opened?.into_inner() })
    }

    /// Records the revision from which a new stream would continue. Returns the response, unless it
    /// only confirms that the watch was created.
    fn accept(&mut self, response: WatchResponse) -> Result<Option<WatchResponse>, WatchEnd> {
        if response.canceled {
            return Err(WatchEnd::Canceled(Box::new(response)));
        }
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            self.pause = PAUSE;
            if self.create.start_revision == 0 {
                self.create.start_revision = revision + 1;
            }
            return Ok(None);
        }
        let last = response.events.last().and_then(|event| event.kv.as_ref());
        let seen = last.map_or(revision, |kv| kv.mod_revision);
        self.create.start_revision = self.create.start_revision.max(seen + 1);
        Ok(Some(response))
    }
}

impl From<WatchEnd> for CallError {
    fn from(end: WatchEnd) -> CallError {
        match end {
            WatchEnd::Refused(error) => error,
            WatchEnd::Canceled(response) if response.compact_revision > 0 => {
                Status::out_of_range(Error::Compacted.text()).into()
            }
            WatchEnd::Canceled(response) => Status::unknown(response.cancel_reason).into(),
        }
    }
}
