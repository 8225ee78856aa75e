//! Large ranges that are read while they are sent. A listing holds a position at a pinned revision,
//! not the rows. It measures them first, because a gRPC message begins with its length.

use std::sync::Arc;

use kelson_api::etcdserverpb::request_op::Request;
use kelson_api::etcdserverpb::response_op::Response;
use kelson_api::etcdserverpb::{RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse};
use kelson_api::mvccpb::KeyValue;
use kelson_api::{Error, Message};
use prost::length_delimiter_len;

use super::compact::RevisionPin;
use super::range::{self, range, range_within};
use super::reader::{Reader, client_error};
use super::span::KeySpan;
use super::state::{RequestError, State, count};
use super::txn;
use super::walk::{FoundRow, KeyWalk, STEP, count_keys, resolve_all};
use crate::backend::pointer::INLINE_MAX;
use crate::base::handle::Wait;

/// A chunk ends with the row that makes it this long. Unit: bytes.
const CHUNK_BYTES: usize = 64 << 10;
/// Short rows on disk lie in the order of their revisions, so each chunk may decompress all their leaves. A chunk
/// therefore grows by the memory of these rows, up to this part of the memory for keys, and this many bytes.
const DISK_CHUNK_PART: i64 = 16;
const DISK_CHUNK_MAX: i64 = 256 << 20;
/// Memory of such a row beside its bytes, while it is read. Unit: bytes.
const READ_ROW_COST: usize = 256;

/// One call measures so many steps of a walk, which takes about half a millisecond.
const MEASURED_STEPS: usize = 8;

/// The keys that a response lacks. It is of no use before [`Listing::is_measured`]. No compaction removes them until the listing is dropped.
pub struct Listing {
    state: Arc<State>,
    pin: RevisionPin,
    request: RangeRequest,
    walk: KeyWalk,
    found: Vec<FoundRow>,
    /// Those of `found` that pass the filters, if memory had all of them.
    read: Option<Vec<KeyValue>>,
    /// The walk that measures, until it has ended.
    measuring: Option<KeyWalk>,
    is_cut: bool,
    /// Number of keys that are still to come.
    remaining: usize,
    encoded_len: usize,
    longest: usize,
    /// Memory of the short rows that only the disk has.
    disk_bytes: usize,
}

/// A response, and the keys that it lacks. They are in a box, because each small read moves this pair
/// several times.
type ListedRange = (RangeResponse, Option<Box<Listing>>);

impl Reader {
    /// As [`Reader::range`], but a [`Listing`] has the keys if their rows exceed `room` bytes and
    /// [`Listing::is_possible`].
    ///
    /// # Errors
    /// As `range`.
    pub fn list(&self, request: &RangeRequest, room: usize) -> Result<(ListedRange, i64), Error> {
        count(&self.state.counters.ranges, 1);
        self.at_newest(request.revision, |current| {
            list(&self.state, request, current, &mut { room })
        })
    }

    /// As [`Reader::list`], for a transaction that has only ranges. Each response has its place among
    /// the listings.
    ///
    /// # Errors
    /// As `range`.
    #[expect(clippy::type_complexity, reason = "it has the shape of `list`")]
    pub fn list_txn(
        &self,
        request: &TxnRequest,
        room: usize,
    ) -> Result<((TxnResponse, Vec<Option<Box<Listing>>>), i64), Error> {
        let state = &self.state;
        self.at_newest(0, |revision| {
            let branch = txn::select_branch(state, request, revision)?;
            txn::check(state, request, &branch, revision)?;
            branch.count_read(state, request);
            let mut responses = Vec::new();
            let mut listings = Vec::new();
            let mut room = room;
            for operation in branch.operations(request) {
                let Some(Request::RequestRange(range)) = &operation.request else { continue };
                count(&state.counters.ranges, 1);
                let (mut response, listing) = list(state, range, revision, &mut room)?;
                response.header = txn::header(revision);
                responses.push(ResponseOp { response: Some(Response::ResponseRange(response)) });
                listings.push(listing);
            }
            Ok((TxnResponse { header: None, succeeded: branch.succeeded, responses }, listings))
        })
    }
}

fn list(
    state: &Arc<State>,
    request: &RangeRequest,
    current: i64,
    room: &mut usize,
) -> Result<ListedRange, RequestError> {
    if !Listing::is_possible(request) {
        return Ok((range(state, request, current)?, None));
    }
    if let Some(whole) = range_within(state, request, current, room)? {
        return Ok((whole, None));
    }
    let revision = range::revision_to_read(state, request, current)?;
    let span = KeySpan::new(&request.key, &request.range_end);
    let mut listing = Listing {
        state: Arc::clone(state),
        pin: RevisionPin::new(Arc::clone(state), revision)?,
        request: request.clone(),
        walk: KeyWalk::new(span.clone(), revision).with_values(!request.keys_only),
        found: Vec::new(),
        read: None,
        measuring: Some(
            KeyWalk::new(span.clone(), revision)
                .with_values(!request.keys_only && !range::has_filters(request)),
        ),
        is_cut: false,
        remaining: 0,
        encoded_len: 0,
        longest: 0,
        disk_bytes: 0,
    };
    listing.measure_some()?;
    let count = count_keys(state, &span, revision)?;
    Ok((RangeResponse { count, ..RangeResponse::default() }, Some(Box::new(listing))))
}

impl Listing {
    /// Whether a request wants several keys in their order. Any other order needs all of them first.
    #[must_use]
    pub fn is_possible(request: &RangeRequest) -> bool {
        !request.range_end.is_empty() && range::is_key_order(request)
    }

    /// The revision that it keeps from being removed.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.pin.revision()
    }

    /// Whether its lengths and [`Listing::is_cut`] are known.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        self.measuring.is_none()
    }

    /// Measures some more keys. May read the disk.
    ///
    /// # Errors
    /// As [`Listing::take_chunk`].
    pub fn measure(&mut self) -> Result<(), Error> {
        self.measure_some().map_err(client_error)
    }

    /// The field `more` of the response.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// What the keys add to the length of their response. Unit: bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        self.encoded_len
    }

    /// No chunk has more bytes than this.
    #[must_use]
    pub fn chunk_bytes_max(&self) -> usize {
        self.encoded_len.min(CHUNK_BYTES + self.longest) + self.disk_chunk_bytes()
    }

    /// What the rows from disk add to a chunk.
    fn disk_chunk_bytes(&self) -> usize {
        let most = (self.state.memory.keys_max / DISK_CHUNK_PART).min(DISK_CHUNK_MAX);
        self.disk_bytes.min(most as usize)
    }

    /// No more memory than this holds all chunks. Unit: bytes.
    #[must_use]
    pub fn memory_max(&self) -> usize {
        self.encoded_len + self.remaining * size_of::<KeyValue>()
    }

    /// Whether all keys were taken.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.remaining == 0 || self.found.is_empty() && self.walk.is_done()
    }

    /// Finds the next rows. Returns whether [`Listing::take_chunk`] has them in memory.
    ///
    /// # Errors
    /// `Compacted` if the state was replaced by one without the revision.
    pub fn advance(&mut self) -> Result<bool, Error> {
        if self.read.is_some() {
            return Ok(true);
        }
        if self.found.is_empty() && !self.walk.is_done() {
            self.walk.step_within(&self.state, usize::MAX, CHUNK_BYTES, &mut self.found)?;
        }
        let request = &self.request;
        let needs_values = !self.request.keys_only;
        let is_known = |row: &FoundRow| {
            !row.may_need_disk() || !needs_values && matches!(row, FoundRow::Newest(_))
        };
        // The values are read at once, because the page cache may drop them.
        if self.found.iter().all(is_known) {
            let passing = self.found.iter().filter(|row| range::may_pass(request, row));
            self.read = passing
                .map(|row| row.in_memory(&self.state, needs_values, Wait::Never).ok())
                .collect();
        }
        Ok(self.read.is_some())
    }

    /// The keys that [`Listing::advance`] has found; there may be none.
    ///
    /// # Errors
    /// As `advance`; `Stopped` if this member is failing.
    pub fn take_chunk(&mut self) -> Result<Vec<KeyValue>, Error> {
        let revision = self.revision();
        let read = self.read.take();
        if read.is_none() {
            self.find_more()?;
        }
        let unread = self.found.drain(..).take(if read.is_some() { 0 } else { usize::MAX });
        let mut kvs = read.unwrap_or_default();
        range::resolve(&self.state, &self.request, revision, unread, &mut kvs)
            .map_err(client_error)?;
        kvs.truncate(self.remaining);
        self.remaining -= kvs.len();
        kvs.iter_mut().for_each(|kv| range::clear_unrequested(&self.request, kv));
        Ok(kvs)
    }

    /// Adds the next rows to a chunk that needs the disk.
    fn find_more(&mut self) -> Result<(), Error> {
        let needs_values = !self.request.keys_only;
        let memory = |row: &FoundRow| row.cost(needs_values) + READ_ROW_COST;
        let mut room = self.disk_chunk_bytes();
        // A step may exceed its bytes by one row, and by the cost of all its rows.
        let step_max = CHUNK_BYTES + self.longest + STEP * READ_ROW_COST;
        while room >= step_max && self.found.len() < self.remaining && !self.walk.is_done() {
            let before = self.found.len();
            self.walk.step_within(&self.state, usize::MAX, CHUNK_BYTES, &mut self.found)?;
            room = room.saturating_sub(self.found[before..].iter().map(memory).sum());
        }
        Ok(())
    }

    /// Counts the next keys and their bytes.
    fn measure_some(&mut self) -> Result<(), RequestError> {
        let Some(mut walk) = self.measuring.take() else { return Ok(()) };
        let limit = usize::try_from(self.request.limit).ok().filter(|limit| *limit > 0);
        for _ in 0..MEASURED_STEPS {
            for len in self.lengths(&mut walk)? {
                if Some(self.remaining) == limit {
                    self.is_cut = true;
                    return Ok(());
                }
                self.remaining += 1;
                // The number of the field takes one byte.
                self.encoded_len += 1 + length_delimiter_len(len) + len;
                self.longest = self.longest.max(len);
            }
            if walk.is_done() {
                return Ok(());
            }
        }
        self.measuring = Some(walk);
        Ok(())
    }

    /// Walks one step, and returns the lengths that its rows have in the response.
    fn lengths(&mut self, walk: &mut KeyWalk) -> Result<Vec<usize>, RequestError> {
        let request = &self.request;
        let mut found = Vec::new();
        if !request.keys_only && !range::has_filters(request) {
            walk.step(&self.state, usize::MAX, &mut found)?;
            let on_disk =
                found.iter().filter(|row| row.size() <= INLINE_MAX && row.may_need_disk());
            self.disk_bytes += on_disk.map(|row| row.size() + READ_ROW_COST).sum::<usize>();
            return Ok(found.iter().map(FoundRow::size).collect());
        }
        walk.step_within(&self.state, usize::MAX, range::READ_BYTES, &mut found)?;
        let sizes = Vec::from_iter(found.iter().map(FoundRow::size));
        let mut kvs = Vec::new();
        resolve_all(&self.state, self.revision(), false, found, &mut kvs)?;
        kvs.iter_mut().for_each(|kv| range::clear_unrequested(request, kv));
        let passing = kvs.iter().zip(sizes).filter(|(kv, _)| range::passes_filters(request, kv));
        Ok(passing
            .map(|(kv, size)| if request.keys_only { kv.encoded_len() } else { size })
            .collect())
    }
}
