//! Reads the keys of a [`Listing`] (a cursor over a large range) at the pace at which the client
//! receives them. If the listing delays a compaction and the memory budget has room, the remaining
//! keys are read at once, regardless of the client's pace.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt;
use kelson_api::Error;
use kelson_api::mvccpb::KeyValue;
use kelson_storage::{Listing, Reader};
use parking_lot::Mutex;

use crate::clients::blocking::BlockingPool;
use crate::clients::budget::Use;
use crate::clients::call::{Call, Listed};
use crate::clients::job::Job;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

type Chunk = Result<Vec<KeyValue>, Error>;

struct Rest {
    read_ahead: VecDeque<Chunk>,
    listing: Option<Box<Listing>>,
}

impl Rest {
    fn read(&mut self) -> Option<Chunk> {
        let mut listing = self.listing.take().filter(|listing| !listing.is_done())?;
        let chunk = listing.advance().and_then(|_| listing.take_chunk());
        self.listing = chunk.is_ok().then_some(listing);
        Some(chunk)
    }

    fn next(&mut self) -> Option<Chunk> {
        self.read_ahead.pop_front().or_else(|| self.read())
    }

    fn is_in_memory(&mut self) -> bool {
        let advanced = self
            .listing
            .as_mut()
            .filter(|listing| !listing.is_done())
            .map(|listing| listing.advance());
        advanced != Some(Ok(false))
    }
}

pub(super) fn listed(
    listing: Box<Listing>,
    reader: &Reader,
    blocking: &BlockingPool,
    call: &Call,
) -> Listed {
    let len = listing.encoded_len();
    let revision = listing.revision();
    let rest = Arc::new(Mutex::new(Rest { read_ahead: VecDeque::new(), listing: Some(listing) }));
    let shared = rest.clone();
    let reader = reader.clone();
    let pool = blocking.clone();
    let connection_budget = call.connection_budget.clone();
    let is_read = Arc::<AtomicBool>::default();
    call.listings_read.lock().push(Arc::clone(&is_read));
    let release = Job::spawn(async move {
        while reader.compacted() <= revision {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
        let mut reservation = connection_budget.reserve(Use::Backlog);
        let read_ahead = move || {
            let mut rest = shared.lock();
            let bytes = rest.listing.as_ref().map_or(0, |listing| listing.memory_max());
            if bytes <= connection_budget.budget.bytes / 2 && reservation.try_set(bytes) {
                rest.read_ahead = std::iter::from_fn(|| rest.read()).collect();
                is_read.store(true, Ordering::Relaxed);
            }
            reservation
        };
        pool.run(read_ahead).await
    });
    let chunks =
        futures::stream::try_unfold((rest, blocking.clone(), release), |state| async move {
            let rest = state.0.clone();
            let blocking = &state.1;
            let quick =
                rest.try_lock().and_then(|mut rest| rest.is_in_memory().then(|| rest.next()));
            let chunk = match quick {
                Some(chunk) => chunk,
                None => blocking.run(move || rest.lock().next()).await?,
            };
            Ok(chunk.transpose()?.map(|chunk| (chunk, state)))
        });
    Listed { len, chunks: chunks.boxed() }
}
