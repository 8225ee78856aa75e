//! A range that is read in chunks, all at the same revision.

use std::sync::Arc;

use kelson_api::Error;
use kelson_api::etcdserverpb::RangeRequest;
use kelson_api::mvccpb::KeyValue;

use super::range;
use super::reader::{Reader, client_error};
use super::span::KeySpan;
use super::state::{State, count};
use super::walk::{KeyWalk, count_keys};

impl Reader {
    /// Starts a range that is read in chunks, all at the same revision. The caller has already
    /// rejected requests with a sort order or filters.
    ///
    /// # Errors
    /// As `range`.
    pub fn range_chunks(&self, request: &RangeRequest) -> Result<StreamedRange, Error> {
        count(&self.state.counters.ranges, 1);
        let span = KeySpan::new(&request.key, &request.range_end);
        let ((revision, count), started) = self.at_newest(request.revision, |current| {
            let revision = range::revision_to_read(&self.state, request, current)?;
            Ok((revision, count_keys(&self.state, &span, revision)?))
        })?;
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0);
        Ok(StreamedRange {
            state: self.state.clone(),
            walk: KeyWalk::new(span, revision).with_values(range::needs_values(request)),
            revision,
            started,
            request: request.clone(),
            remaining: if request.count_only { 0 } else { limit.unwrap_or(usize::MAX) },
            more: !request.count_only && request.limit > 0 && count > request.limit,
            count,
        })
    }
}

/// A range that is read in chunks. It does not see later writes.
pub struct StreamedRange {
    state: Arc<State>,
    walk: KeyWalk,
    revision: i64,
    started: i64,
    request: RangeRequest,
    /// Number of keys that the limit still allows.
    remaining: usize,
    more: bool,
    count: i64,
}

/// One chunk of a streamed range.
#[derive(Clone, PartialEq, Debug)]
pub struct StreamChunk {
    /// The next keys in key order. Within the chunk they are sorted by the sort target of the
    /// request.
    pub kvs: Vec<KeyValue>,
    /// True if this is the last chunk of the range.
    pub is_last: bool,
}

impl StreamedRange {
    /// The store revision when the range was started, for the header of the last message.
    pub fn started_revision(&self) -> i64 {
        self.started
    }

    /// Number of keys in the whole range at its revision.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// Whether the range has more keys than the limit.
    pub fn more(&self) -> bool {
        self.more
    }

    /// Estimates the size in bytes of the chunk that [`StreamedRange::next_chunk_within`] would
    /// return.
    ///
    /// # Errors
    /// As [`StreamedRange::next_chunk_within`].
    pub fn next_bytes(&self, bytes: usize) -> Result<usize, Error> {
        let mut walk = self.walk.clone();
        let mut found = Vec::new();
        let mut total = 0;
        while total < bytes && !walk.is_done() {
            walk.step_within(&self.state, usize::MAX, bytes - total, &mut found)?;
            total += found
                .drain(..)
                .map(|row| row.cost(range::needs_values(&self.request)))
                .sum::<usize>();
        }
        Ok(total)
    }

    /// Returns the next chunk, with up to `keys` keys but at least one. The chunk also ends with
    /// the first row that brings its size to `bytes`. May read the disk and block. After the last
    /// chunk, further calls return empty chunks.
    ///
    /// # Errors
    /// `Compacted` if a compaction has passed the revision; `Stopped` if this member is failing.
    pub fn next_chunk_within(&mut self, keys: usize, bytes: usize) -> Result<StreamChunk, Error> {
        let wanted = keys.max(1).min(self.remaining);
        let mut found = Vec::new();
        let mut room = bytes.max(1);
        while found.len() < wanted && room > 0 && !self.walk.is_done() {
            let before = found.len();
            self.walk.step_within(&self.state, wanted - before, room, &mut found)?;
            room = room.saturating_sub(
                found[before..]
                    .iter()
                    .map(|row| row.cost(range::needs_values(&self.request)))
                    .sum(),
            );
        }
        let mut kvs = Vec::with_capacity(found.len());
        range::resolve(&self.state, &self.request, self.revision, found, &mut kvs)
            .map_err(client_error)?;
        range::sort(&self.request, &mut kvs);
        kvs.iter_mut().for_each(|kv| range::clear_unrequested(&self.request, kv));
        self.state.compaction.check_readable(self.revision)?;
        self.remaining -= kvs.len();
        Ok(StreamChunk { kvs, is_last: self.remaining == 0 || self.walk.is_done() })
    }
}
