//! Passes a leader's AppendEntries requests to openraft as they arrive, and returns the results in
//! order, each after its fsync. openraft's own pipeline holds only 64 requests, which would make
//! throughput depend on the fsync latency.

use std::sync::Arc;

use futures::future::{BoxFuture, MaybeDone, maybe_done};
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::errors::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::core::progress::Progress;
use crate::core::types::TypeConfig;
use crate::storage::state_machine::Raft;

/// The memory that a waiting request uses in addition to its entries.
const REQUEST_BYTES: usize = 256;

type Outcome = Result<AppendResult<TypeConfig>, RaftError<TypeConfig>>;
type Submitted = (MaybeDone<BoxFuture<'static, Outcome>>, OwnedSemaphorePermit);

/// The pipeline for incoming entries. All replication streams to this member share its limit on the
/// bytes in flight.
#[derive(Clone)]
pub(crate) struct Pipeline {
    raft: Raft,
    progress: Arc<Progress>,
    room: Arc<Semaphore>,
    bytes_max: u32,
}

impl Pipeline {
    pub(crate) fn new(raft: Raft, progress: Arc<Progress>, bytes_max: u32) -> Self {
        Self { raft, progress, room: Arc::new(Semaphore::new(bytes_max as usize)), bytes_max }
    }

    /// Submits `requests`, each paired with its size in bytes, and returns the stream of results.
    /// The stream of results ends after the first refusal.
    pub(crate) fn run(
        self,
        requests: impl Stream<Item = (AppendEntriesRequest<TypeConfig>, usize)> + Send + 'static,
    ) -> impl Stream<Item = Outcome> + Send {
        let (submitted, mut waiting) = mpsc::unbounded_channel::<Submitted>();
        let (results, mut finished) = mpsc::unbounded_channel();
        let reader = results.clone();
        let submit = async move {
            let mut requests = std::pin::pin!(
                requests.then(|request| self.submit(request)).take_until(reader.closed())
            );
            while let Some(request) = requests.next().await {
                submitted.send(request).ok();
            }
        };
        // This future outlives the stream, because the entries of a broken stream still occupy
        // memory until they are written.
        let finish = async move {
            while let Some((mut outcome, _room)) = waiting.recv().await {
                (&mut outcome).await;
                std::pin::Pin::new(&mut outcome)
                    .take_output()
                    .map(|outcome| results.send(outcome).is_ok());
            }
        };
        tokio::spawn(futures::future::join(submit, finish).map(drop).boxed());
        let mut is_refused = false;
        stream::poll_fn(move |context| match is_refused {
            true => None.into(),
            false => finished
                .poll_recv(context)
                .map(|next| next.inspect(|it| is_refused = !matches!(it, Ok(Ok(_))))),
        })
    }

    async fn submit(
        &self,
        (request, bytes): (AppendEntriesRequest<TypeConfig>, usize),
    ) -> Submitted {
        let bytes = (bytes + REQUEST_BYTES).min(self.bytes_max as usize) as u32;
        let blocked =
            (self.room.available_permits() < bytes as usize).then(|| self.progress.disk.block());
        let room =
            Arc::clone(&self.room).acquire_many_owned(bytes).await.expect("it is never closed");
        drop(blocked);
        let raft = self.raft.clone();
        let mut outcome = maybe_done(async move { raft.append_entries(request).await }.boxed());
        // The first poll puts the request into openraft's queue. If the queue is full, a later
        // request may overtake this one, which the leader sees as a conflict.
        tokio::task::unconstrained(&mut outcome).now_or_never();
        (outcome, room)
    }
}
