//! RangeStream: sends a range in chunks that all come from the same revision, so that neither side
//! holds a large list at once. A chunk is read only after the client has received the previous
//! chunk.

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse};
use kelson_api::{Error, Message};
use kelson_storage::{StreamChunk, StreamedRange};
use tonic::Status;

use super::admission::LeaderWatch;
use super::caller::ReadPermit;
use crate::app::App;
use crate::clients::blocking::BlockingPool;
use crate::clients::budget::{CHUNK, LARGE, Use};
use crate::clients::call::Call;
use crate::clients::job::Job;

/// The responses of one call.
pub(super) type Chunks =
    Pin<Box<dyn Stream<Item = Result<RangeStreamResponse, Status>> + Send + 'static>>;

/// Maximum number of keys in the first chunk. As in etcd, the limit doubles with each further
/// chunk.
const KEYS_FIRST: usize = 10;

/// The number of copies of a chunk in memory: one as rows, and one encoded.
const COPIES: usize = 2;
/// Most keys in a chunk, however small they are.
const KEYS_MAX: usize = 10_000;

/// Starts streaming a range that is already validated. The first chunk is read immediately, so that
/// an error in the request becomes the status of the call.
///
/// # Errors
/// As `Reader::range_chunks`.
pub(super) async fn start(
    app: &App,
    blocking: &BlockingPool,
    request: RangeRequest,
    conditions: StreamConditions,
) -> Result<Chunks, Status> {
    let blocking = &blocking.for_connection(&conditions.call.connection_budget);
    let bytes = chunk_bytes(app);
    let reader = app.reader.clone();
    let room = chunk_memory_max(app);
    let open = move || reader.range_chunks(&request);
    let (range, first) =
        read_chunk(&conditions.call, blocking, room, (KEYS_FIRST, bytes), Box::new(open)).await??;
    let app = app.clone();
    let blocking = blocking.clone();
    let chunks = RangeChunks {
        app,
        blocking,
        conditions,
        range: Some(range),
        next: Some(first),
        keys: KEYS_FIRST,
    };
    Ok(Box::pin(futures::stream::try_unfold(chunks, |mut chunks| async move {
        Ok(chunks.next().await?.map(|message| (message, chunks)))
    })))
}

/// Returns the size limit of the first chunk, which ends with the row that reaches the limit. Later
/// chunks are shorter, because a client that pauses keeps one chunk in memory.
fn chunk_bytes(app: &App) -> usize {
    app.limits.max_request_bytes / 2
}

fn chunk_memory_max(app: &App) -> usize {
    (chunk_bytes(app) + app.limits.max_request_bytes) * COPIES
}

/// What must remain true for the stream to continue.
pub(super) struct StreamConditions {
    pub(super) leader_watch: LeaderWatch,
    pub(super) permit: ReadPermit,
    pub(super) call: Arc<Call>,
}

/// Reads the next chunk. The memory reservation of the previous chunk is reused, so that a stream
/// whose client is reading does not queue behind unread streams. If `room` bytes for the largest
/// possible chunk cannot be reserved, a short chunk is read instead. A client that holds little
/// memory never waits for a short chunk.
fn read_chunk(
    call: &Arc<Call>,
    blocking: &BlockingPool,
    room: usize,
    (keys, mut bytes): (usize, usize),
    mut open: Box<dyn FnOnce() -> Result<StreamedRange, Error> + Send>,
) -> Job<Result<(StreamedRange, StreamChunk), Status>> {
    let call = Arc::clone(call);
    let blocking = blocking.clone();
    let mut reservation = call
        .notes()
        .response
        .take()
        .unwrap_or_else(|| call.connection_budget.reserve(Use::Response));
    Job::spawn(async move {
        let mut kept = 0;
        if !reservation.try_set(room) {
            let measure = move || open().and_then(|range| Ok((range.next_bytes(CHUNK)?, range)));
            let (needed, range) = blocking.run(measure).await??;
            if reservation.bytes() < COPIES * needed {
                drop(reservation);
                reservation = call.connection_budget.wait_in_turn(COPIES * needed).await?;
            }
            bytes = CHUNK;
            kept = reservation.bytes();
            open = Box::new(|| Ok(range));
        }
        let read = move || {
            let mut range = open()?;
            let chunk = range.next_chunk_within(keys, bytes)?;
            reservation
                .set(kept.max(COPIES * chunk.kvs.iter().map(Message::encoded_len).sum::<usize>()));
            call.notes().response = Some(reservation);
            Ok((range, chunk))
        };
        blocking.run(read).await?
    })
}

/// A range that is being sent.
struct RangeChunks {
    app: App,
    blocking: BlockingPool,
    conditions: StreamConditions,
    /// `None` once the last chunk is sent.
    range: Option<StreamedRange>,
    /// The first chunk, read before the call was answered.
    next: Option<StreamChunk>,
    /// Most keys in the next chunk.
    keys: usize,
}

impl RangeChunks {
    async fn next(&mut self) -> Result<Option<RangeStreamResponse>, Status> {
        let Some(mut range) = self.range.take() else {
            return Ok(None);
        };
        self.conditions.permit.recheck()?;
        let chunk = match self.next.take() {
            Some(first) => first,
            None => {
                let limits = (self.keys, chunk_bytes(&self.app).min(LARGE));
                let call = &self.conditions.call;
                let room = chunk_memory_max(&self.app);
                let read = read_chunk(call, &self.blocking, room, limits, Box::new(|| Ok(range)));
                let (back, chunk) = tokio::select! {
                    // Send a chunk that has been read, even if the leader is lost at the same time.
                    biased;
                    read = read => read??,
                    () = self.conditions.leader_watch.lost() => return Err(Error::NoLeader.into()),
                };
                range = back;
                chunk
            }
        };
        let mut response = RangeResponse { kvs: chunk.kvs, ..Default::default() };
        if chunk.is_last {
            response.header = self.app.header(range.started_revision());
            response.more = range.more();
            response.count = range.count();
        } else {
            self.keys = (self.keys * 2).min(KEYS_MAX);
            self.range = Some(range);
        }
        Ok(Some(RangeStreamResponse { range_response: Some(response) }))
    }
}
