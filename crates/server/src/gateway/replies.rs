//! Converts the response of a call to JSON, in parts that are produced as the client reads. If each
//! part becomes an HTTP/1.1 chunk or a WebSocket frame, a whole line is sent as one part, as in
//! etcd, because clients parse each chunk or frame separately.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use http_body_util::BodyExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use super::json;
use super::routes::Route;
use super::transcode::{Text, Transcoder};
use crate::clients::Activity;
use crate::clients::budget::{Reservation, SMALL, Use};
use crate::clients::call::{Blockage, Call};
use crate::clients::job::Job;
use crate::clients::stalls::Stalls;
use crate::net::listen::HttpResponse;

/// Maximum size of a chunk. A longer line is sent in several chunks. Unit: bytes.
const CHUNK_MAX: usize = 32 << 20;
/// How often a response that waits for memory marks its connection as active, so that the client
/// does not count as a slow reader. The interval is shorter than the interval at which `Stalls`
/// checks for slow readers.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The parts of a JSON response. An error means that the response is aborted in the middle of a
/// value.
pub(super) type Texts = BoxStream<'static, Result<Text, Status>>;

/// Reads the response of a gRPC call and converts it to JSON. Dropping this value cancels the call.
pub(super) struct Replies {
    body: tonic::body::Body,
    transcoder: Transcoder,
    has_lines: bool,
    has_chunks: bool,
    is_inside_value: bool,
    /// The final status of the call, once it is known.
    status: Option<Status>,
    call: Arc<Call>,
    activity: Arc<Activity>,
    reservation: Reservation,
    /// The memory reservation of the most recent large chunk. The reservation is released when that
    /// chunk has been sent.
    last_chunk: Weak<Reservation>,
}

impl Replies {
    pub(super) fn new(
        route: &Route,
        response: HttpResponse,
        activity: Arc<Activity>,
        has_chunks: bool,
    ) -> Self {
        let (parts, body) = response.into_parts();
        let call: Arc<Call> = parts.extensions.get().cloned().unwrap_or_default();
        Self {
            body,
            transcoder: Transcoder::new(route.output.clone()),
            has_lines: route.gives_stream,
            has_chunks,
            is_inside_value: false,
            status: Status::from_header_map(&parts.headers),
            reservation: call.connection_budget.reserve(Use::Response),
            last_chunk: Weak::new(),
            call,
            activity,
        }
    }

    /// Returns the next part of the JSON response, or `None` when the call has ended successfully.
    pub(super) async fn next(&mut self) -> Result<Option<Text>, Status> {
        let begins_chunk = self.has_chunks && !self.is_inside_value;
        match self.next_part().await? {
            Some(first) if begins_chunk && first.json.len() >= SMALL => {
                // No part of the line has been sent yet, so an error line can replace it.
                self.join(first).await.map(Some).inspect_err(|_| self.is_inside_value = false)
            }
            other => Ok(other),
        }
    }

    /// Appends the remaining parts of a line to its first part, unless the line is too long for one
    /// chunk.
    async fn join(&mut self, mut line: Text) -> Result<Text, Status> {
        let left = self.transcoder.left();
        if left > CHUNK_MAX {
            return Ok(line);
        }
        // Base64 makes bytes a third longer, and field names add more than that to short events.
        let expected = CHUNK_MAX.min(line.json.len() + left + left / 2);
        let mut reservation = wait_for_memory(&self.call, expected, &self.last_chunk).await?;
        line.json.reserve_exact(expected.saturating_sub(line.json.len()));
        while !line.is_last && line.json.len() < CHUNK_MAX {
            let part = self.next_part().await?;
            let part = part.ok_or_else(|| Status::internal("the call ended inside a message"))?;
            line.json += &part.json;
            line.is_last = part.is_last;
            reservation.set(expected.max(line.json.len()));
        }
        self.reservation.set(self.transcoder.bytes.len());
        self.last_chunk = Arc::downgrade(line.reservation.insert(Arc::new(reservation)));
        Ok(line)
    }

    async fn next_part(&mut self) -> Result<Option<Text>, Status> {
        let mut busy = Duration::ZERO;
        loop {
            let start = Instant::now();
            let text = self.transcoder.next()?;
            busy += start.elapsed();
            self.reservation
                .set(self.transcoder.bytes.len() + text.as_ref().map_or(0, |text| text.json.len()));
            if let Some(Text { json, is_last, .. }) = text {
                let is_first = !std::mem::replace(&mut self.is_inside_value, !is_last);
                if !is_last {
                    self.activity.throttle.end_slice(busy).await;
                }
                let json = if self.has_lines {
                    json::line_part(is_first.then_some("result"), &json, is_last)
                } else {
                    json
                };
                return Ok(Some(Text { json, is_last, reservation: None }));
            }
            match &self.status {
                Some(status) if status.code() == Code::Ok => return Ok(None),
                Some(status) => return Err(status.clone()),
                None => {}
            }
            let frame = self.body.frame().await;
            match frame
                .ok_or_else(|| Status::internal("the call ended without a status"))??
                .into_data()
            {
                Ok(data) => self.transcoder.bytes.extend_from_slice(&data),
                Err(frame) => self.status = frame.trailers_ref().and_then(Status::from_header_map),
            }
        }
    }

    /// Returns all remaining parts. If a streaming call fails between two messages, the last part
    /// is a line with the error.
    pub(super) fn rest(self) -> Texts {
        let call = Arc::clone(&self.call);
        let activity = Arc::clone(&self.activity);
        let texts = stream::unfold(Some(self), |replies| async move {
            let mut replies = replies?;
            Some(match replies.next().await.transpose()? {
                Ok(text) => (Ok(text), Some(replies)),
                Err(status) if replies.is_inside_value || !replies.has_lines => (Err(status), None),
                Err(status) => {
                    (Ok(Text::whole(json::line("error", &json::of_status(&status)))), None)
                }
            })
        });
        let notes = call.notes();
        if notes.pinned.is_none() && notes.watch.is_none() {
            return texts.boxed();
        }
        drop(notes);
        // hyper's HTTP/1 server does not poll a blocked response. Only a separate task can
        // therefore release the response's pinned revision, or the events that the response shares
        // with other streams.
        let (sender, parts) = mpsc::channel(1);
        let pump = Job::spawn(pump(texts.boxed(), sender, call, activity));
        let end =
            stream::once(async move { pump.await? }).filter_map(async |end| end.err().map(Err));
        ReceiverStream::new(parts).map(Ok).chain(end).boxed()
    }
}

/// Waits until `bytes` of memory are reserved. Once the previous chunk has been sent, the client is
/// waiting for this member, so this function marks the connection as active to keep the client from
/// counting as a slow reader.
async fn wait_for_memory(
    call: &Call,
    bytes: usize,
    last_chunk: &Weak<Reservation>,
) -> Result<Reservation, Status> {
    let mut room = pin!(call.connection_budget.wait_for(Use::Response, bytes));
    loop {
        match tokio::time::timeout(PROGRESS_INTERVAL, &mut room).await {
            Ok(reservation) => return reservation,
            Err(_) if last_chunk.strong_count() == 0 => call.connection_budget.note_progress(),
            Err(_) => {}
        }
    }
}

async fn pump(
    mut texts: Texts,
    sender: mpsc::Sender<Text>,
    call: Arc<Call>,
    activity: Arc<Activity>,
) -> Result<(), Status> {
    let is_list = call.notes().pinned.is_some();
    while let Some(text) = texts.try_next().await? {
        if is_list {
            call.client.share.count_sent(text.json.len());
        }
        let queued = text.json.len();
        let mut sending = pin!(sender.send(text));
        let is_sent = poll_fn(|context| {
            let sent = sending.as_mut().poll(context).map(|sent| sent.is_ok());
            let blockage = Blockage { task: context.waker().clone(), queued };
            if sent.is_pending() && activity.stalls.block(&call, blockage) {
                Poll::Ready(false)
            } else {
                sent
            }
        });
        if !is_sent.await {
            return Err(Status::unavailable("the client does not read its response"));
        }
        Stalls::unblock(&call);
    }
    Ok(())
}
