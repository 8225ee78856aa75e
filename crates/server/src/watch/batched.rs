//! Sends a huge revision to one watcher. A revision is called huge if its events are too large to
//! hold in memory, in a queue or in one read of history. The events are read from the store in
//! batches, as fast as the client reads them.

use std::sync::Arc;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use kelson_api::etcdserverpb::WatchResponse;
use kelson_api::{Error, Message};
use kelson_storage::{EventBatch, EventSelection};

use super::event::{BatchedRevision, encode_events, memory};
use super::response::ReplyPart;
use super::{HubHandle, WatchReply};
use crate::clients::budget::{ConnectionBudget, Reservation, Use};

pub(super) type ReplyParts = BoxStream<'static, Result<ReplyPart, Error>>;

pub(super) struct BatchedReply {
    pub(super) head: WatchResponse,
    /// A response of at least this size is split into fragments.
    pub(super) fragment_bytes: usize,
    pub(super) hub: HubHandle,
    pub(super) connection_budget: Arc<ConnectionBudget>,
}

struct Remaining {
    reply: BatchedReply,
    batches: std::vec::IntoIter<EventBatch>,
    total_bytes: usize,
    bytes: usize,
    /// Reserves memory for the largest batch. A response that has begun must never wait for memory,
    /// because the gateway may buffer much of the response until it ends.
    _reservation: Reservation,
}

impl BatchedReply {
    /// Returns the parts of the response. The stream is empty if no event is selected.
    pub(super) fn parts(self, revision: BatchedRevision, wanted: EventSelection) -> ReplyParts {
        let measure = async move {
            let batches = self.hub.readers.batches.run(move || revision(&wanted)).await;
            let batches = batches.map_err(|_| Error::Stopped)??.into_iter();
            let bytes = batches.as_slice().iter().map(|batch| batch.encoded_len).sum();
            let longest = batches.as_slice().iter().map(|batch| batch.encoded_len).max();
            let needed = memory(0, longest.unwrap_or(0));
            // Retry after a refusal, because a watcher has no deadline and its client would treat
            // the error as the end of the watch.
            let _reservation = loop {
                if let Ok(reservation) = self.connection_budget.wait_for(Use::Backlog, needed).await
                {
                    break reservation;
                }
            };
            let all = Remaining { reply: self, batches, total_bytes: bytes, bytes, _reservation };
            let parts = stream::try_unfold(all, Remaining::next);
            Ok(parts.map_ok(|parts| stream::iter(parts).map(Ok)).try_flatten())
        };
        measure.try_flatten_stream().boxed()
    }
}

impl Remaining {
    async fn next(mut self) -> Result<Option<(Vec<ReplyPart>, Self)>, Error> {
        let Some(EventBatch { encoded_len, read }) = self.batches.next() else { return Ok(None) };
        let BatchedReply { head, fragment_bytes, hub, .. } = &self.reply;
        let read = move || read().map(|events| (events.len(), encode_events(&events)));
        let (count, events) = hub.readers.batches.run(read).await.map_err(|_| Error::Stopped)??;
        if events.len() != encoded_len {
            // The size can change only if a compaction at exactly this revision has removed some of
            // its rows.
            return Err(Error::Compacted);
        }
        hub.stats.count_events_sent(count as u64);
        let is_first = self.bytes == self.total_bytes;
        self.bytes -= encoded_len;
        let parts = if head.encoded_len() + self.total_bytes >= *fragment_bytes {
            let reply = WatchReply { head: head.clone(), events: vec![events] };
            let mut fragments = reply.into_fragments(*fragment_bytes);
            fragments.iter_mut().for_each(|it| it.head.fragment |= self.bytes > 0);
            fragments.into_iter().map(ReplyPart::from).collect()
        } else {
            let head = is_first.then(|| head.clone());
            vec![ReplyPart { head, fields: vec![events], remaining: self.bytes }]
        };
        Ok(Some((parts, self)))
    }
}
